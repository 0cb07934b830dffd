//! The task that renames left images, and deletes superseded ones and those beyond the limits.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Result, anyhow, bail, ensure};
use async_trait::async_trait;
use rackferry_agent_core::disks::Left;
use rackferry_model::ProblemCode;
use rackferry_model::control::{HostProblem, LeftImages};
use rackferry_proto::v1::{GetDepartureRequest, GetDepartureResponse};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::{debug, info};

use crate::disks::left::{LEFT_IMAGE, Quota, Record};
use crate::host::note::NoteFile;
use crate::libvirt::left_images::RENAMED_WITHIN;
use crate::libvirt::{Libvirt, ensure_image_unused, extras};
use crate::metrics::Fallback;
use crate::vm::VmManager;
use crate::vm::left_images::LOOKED_AT_WITHIN;
use crate::vm::left_images::lineage::own_disks;

const LOOK_EVERY: Duration = Duration::from_secs(30);
/// The first look waits until libvirt and the coordinator are likely to answer.
const FIRST_LOOK: Duration = Duration::from_secs(5);
/// The pause while images need an operator, so that `doctor` follows what that does.
const LOOK_SOON: Duration = Duration::from_secs(2);
/// The coordinator has heard of the end of a VM within this.
const HEARD_WITHIN: Duration = Duration::from_secs(20);
const USERS_WITHIN: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Knows what has become of a VM that has left.
#[async_trait]
pub trait Coordinator: Sync {
    async fn departure(&self, request: GetDepartureRequest) -> Result<GetDepartureResponse>;
}

/// The settings `left_images_mib`, `left_days` and `keep_left_images`.
#[derive(Clone, Copy, Default)]
pub struct Limits {
    pub mib: u64,
    pub days: u32,
    pub keeps: bool,
}

pub struct ImageCollector<'a> {
    pub vms: &'a VmManager,
    pub libvirt: Option<&'a Libvirt>,
    pub of_domains: Limits,
    /// The limits for other VMs. Without space, their images are counted and never deleted.
    pub of_others: Limits,
    pub coordinator: &'a dyn Coordinator,
}

impl ImageCollector<'_> {
    /// Runs until the agent ends.
    pub async fn run(self) {
        let shared = &self.vms.supervisor().left_images;
        let mut pause = FIRST_LOOK;
        loop {
            tokio::select! { () = self.vms.supervisor().disks.news.notified() => {}, () = sleep(pause) => {} }
            let report = self.look().await;
            let (mut problems, has_doubts) = self.doubted().await;
            problems.extend(self.vms.supervisor().spared_images().await);
            pause = if has_doubts || !problems.is_empty() { LOOK_SOON } else { LOOK_EVERY };
            self.vms.supervisor().problems.set("images", problems);
            let mut last = shared.report.lock();
            for problem in report.problems.iter().filter(|it| !last.problems.contains(it)) {
                Fallback::LeftImageStays.report("", problem);
            }
            *last = report;
        }
    }

    async fn look(&self) -> LeftImages {
        let mut problems = Vec::new();
        let found = self.find_all(&mut problems).await;
        let mut found = self.delete_undone(found, &mut problems).await;
        for (record, _) in found.iter_mut().filter(|(record, _)| !record.is_renamed) {
            if let Some(why) = &record.rename_error {
                problems.push(problem(record, "is not renamed", &anyhow!("{why}")));
                continue;
            }
            // At first the target's report may still be on its way.
            if let Err(why) = self.rename(record).await
                && record.age() > RENAMED_WITHIN
            {
                problems.push(problem(record, "is not renamed", &why));
            }
        }
        found.retain(|(record, _)| record.is_renamed);
        let mut bytes = found.iter().map(|(_, takes)| takes).sum();
        found.sort_by_key(|(record, _)| std::cmp::Reverse(record.left_at));
        for quota in [Quota::Libvirt, Quota::Agent] {
            let found = found.extract_if(.., |(record, _)| record.quota == quota).collect();
            if let mib @ 1.. = self.limits(quota).mib {
                bytes -= self.trim(found, mib.saturating_mul(1 << 20), &mut problems).await;
            }
        }
        LeftImages { bytes, problems, ..LeftImages::default() }
    }

    /// Deletes the copies of undone migrations whose VMs have gone on, and gives all other images.
    async fn delete_undone(
        &self,
        found: Vec<(Record, u64)>,
        problems: &mut Vec<String>,
    ) -> Vec<(Record, u64)> {
        let mut others = Vec::new();
        for (record, takes) in found {
            // For as long as such a copy may be needed, `doubted` names it.
            if record.is_undone && self.expired(&record).await.is_ok() {
                let Err(why) = self.delete(&record).await else { continue };
                problems.push(problem(&record, "is not deleted", &why));
            } else if record.is_unsealed && !record.is_doubted {
                let why = anyhow::Error::msg(record.pinned.clone().unwrap_or_default());
                problems.push(problem(&record, "is not deleted", &why));
                continue;
            }
            others.push((record, takes));
        }
        others
    }

    /// The images that may be the current disks of their VMs, and whether that is still open for
    /// some. [`Self::look`] reports the records that cannot be read.
    async fn doubted(&self) -> (Vec<HostProblem>, bool) {
        let mut found = self.find_all(&mut Vec::new()).await;
        found.retain(|(record, _)| record.is_doubted);
        let has_doubts = !found.is_empty();
        let mut problems = Vec::new();
        for (record, _) in found {
            let known = self.departure(&record).await.unwrap_or_default();
            // At first the VM may be alive only by this host's last report.
            if known.has_moved || known.is_alive && record.age() > HEARD_WITHIN {
                if let Err(why) = self.save(Record { is_doubted: false, ..record.clone() }).await {
                    Fallback::LeftImageStays.report(&record.vm, format!("{why:#}"));
                }
            } else if !known.is_alive && (record.pinned.is_some() || record.age() > RENAMED_WITHIN)
            {
                let (cause, fix) = record.doubt();
                let vm = Some(record.vm.as_str().into());
                problems.push(HostProblem { code: ProblemCode::Disk, vm, cause, fix });
            }
        }
        (problems, has_doubts)
    }

    /// The first images get the room. One that does not fit, and cannot be deleted, takes none of it.
    /// Gives the bytes that were freed.
    async fn trim(
        &self,
        found: Vec<(Record, u64)>,
        mut room: u64,
        problems: &mut Vec<String>,
    ) -> u64 {
        let mut freed = 0;
        let mut kept = HashSet::new();
        for (record, takes) in found {
            let fits = takes <= room && !self.has_expired(&record);
            // A return needs only the newest image of each disk.
            if fits && kept.insert((record.vm.clone(), record.uuid.clone(), record.path.clone())) {
                room -= takes;
                continue;
            }
            match self.delete(&record).await {
                Ok(()) => freed += takes,
                Err(why) if fits => {
                    debug!("{}", problem(&record, "stays beside a newer one", &why));
                    room -= takes;
                }
                Err(why) => problems.push(problem(&record, "stays beyond the limits", &why)),
            }
        }
        freed
    }

    /// The recorded images that are there, with the bytes that they take.
    async fn find_all(&self, problems: &mut Vec<String>) -> Vec<(Record, u64)> {
        let names = LEFT_IMAGE.names(self.state()).unwrap_or_else(|why| {
            problems.push(format!("cannot list {}: {}", why.path.display(), why.source));
            Vec::new()
        });
        let mut found = Vec::new();
        for file in names.iter().map(|name| LEFT_IMAGE.of(self.state(), name)) {
            match self.find(&file).await {
                Ok(image) => found.extend(image),
                Err(why) => {
                    problems.push(format!("the image in {}: {why:#}", file.path().display()))
                }
            }
        }
        found
    }

    async fn find(&self, file: &NoteFile<Record>) -> Result<Option<(Record, u64)>> {
        let Some(mut record) = file.read()? else { return Ok(None) };
        if record.quota == Quota::Libvirt && self.of_domains.mib == 0 {
            return Ok(None);
        }
        if !record.is_renamed
            && self.bytes_at(&record, &record.aside(&record.path)).await?.is_some()
        {
            // An agent was killed after the rename.
            self.note_renamed(&mut record).await?;
        }
        let bytes = self.bytes_at(&record, &record.present_path()).await?;
        // Not sooner: its file system may not be mounted yet.
        if bytes.is_none() && self.has_expired(&record) {
            file.remove()?;
        }
        Ok(bytes.map(|bytes| (record, bytes)))
    }

    async fn rename(&self, record: &mut Record) -> Result<()> {
        let GetDepartureResponse { has_moved, is_alive, .. } = self.departure(record).await?;
        let left = without_doubt(Left::Named { has_moved, is_alive })?;
        self.check_unused(record).await?;
        // An overlay that has left too is renamed first, and this image at the next look.
        self.vms.supervisor().disks.ensure_no_overlay(&record.vm, &record.path, Vec::new()).await?;
        self.follow(record, left).await?;
        info!(vm = record.vm, image = %record.path.display(), "a left image is renamed");
        self.note_renamed(record).await
    }

    async fn delete(&self, record: &Record) -> Result<()> {
        if let Some(why) = &record.pinned {
            bail!("{why}");
        }
        // No search finds every overlay, so the operator says whether a former disk may go.
        let is_kept = self.limits(record.quota).keeps && !record.is_undone;
        ensure!(!is_kept, "with keep_left_images, only an operator deletes it");
        self.expired(record).await?;
        let path = record.present_path();
        if record.is_qcow2 {
            let look = |path: &Path| extras(path).map_err(io::Error::other);
            let extras = self.vms.storage().ask_within(LOOKED_AT_WITHIN, &path, look).await?;
            ensure!(extras.is_empty(), "its copy lacks {}", extras.join(", "));
        }
        self.check_unused(record).await?;
        // Those checks may have taken a minute.
        self.follow(record, self.expired(record).await?).await?;
        info!(vm = record.vm, image = %path.display(), "a left image is deleted");
        Ok(record.note(self.state()).remove().map(drop)?)
    }

    async fn departure(&self, record: &Record) -> Result<GetDepartureResponse> {
        let Record { vm, uuid, migration, id, generation, .. } = record.clone();
        let image = if record.is_undone { Some(own_disks(&vm)) } else { id };
        let (migration, generation) = (migration.0, generation.map(|it| it.0));
        let request =
            GetDepartureRequest { vm, uuid, migration, image, generation, ..Default::default() };
        self.coordinator.departure(request).await
    }

    /// What the rule needs to know before it deletes the image. Fails if that rule would refuse.
    async fn expired(&self, record: &Record) -> Result<Left> {
        let GetDepartureResponse { has_moved, is_settled, .. } = self.departure(record).await?;
        // A recovered cluster may have given the number of an undone migration to another one.
        let is_settled = is_settled && !(record.is_undone && has_moved);
        without_doubt(Left::Expired { is_pinned: record.pinned.is_some(), is_settled })
    }

    async fn check_unused(&self, record: &Record) -> Result<()> {
        ensure_image_unused(self.vms, self.libvirt, &record.present_path(), USERS_WITHIN).await
    }

    async fn follow(&self, record: &Record, left: Left) -> Result<()> {
        let own = record.clone();
        let follow = move |folder: &File, file: &Path| own.follow(left, folder, file);
        Ok(self
            .vms
            .supervisor()
            .disks
            .in_folder(&record.vm, &record.present_path(), follow)
            .await?)
    }

    async fn bytes_at(&self, record: &Record, path: &Path) -> Result<Option<u64>> {
        let record = record.clone();
        Ok(self
            .vms
            .storage()
            .ask_within(LOOKED_AT_WITHIN, path, move |it| record.bytes_at(it))
            .await?)
    }

    async fn note_renamed(&self, record: &mut Record) -> Result<()> {
        record.is_renamed = true;
        record.handled_at = Some(SystemTime::now());
        self.save(record.clone()).await
    }

    async fn save(&self, record: Record) -> Result<()> {
        let state = self.state().to_owned();
        spawn_blocking(move || record.save(&state)).await?
    }

    fn limits(&self, quota: Quota) -> Limits {
        match quota {
            Quota::Libvirt => self.of_domains,
            Quota::Agent => self.of_others,
        }
    }

    fn has_expired(&self, record: &Record) -> bool {
        let days = self.limits(record.quota).days;
        days > 0 && record.age() > DAY * days
    }

    fn state(&self) -> &Path {
        &self.vms.supervisor().config.state_dir
    }
}

/// Spares the slow checks of an image that the rule would not touch anyway.
fn without_doubt(left: Left) -> Result<Left> {
    left.doubt().map_or(Ok(left), |doubt| Err(doubt.into()))
}

fn problem(record: &Record, what: &str, why: &anyhow::Error) -> String {
    let path = record.present_path();
    format!("the old image {} of {} {what}: {why:#}", path.display(), record.vm)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::disks::left::tests::left;
    use crate::policy::Policy;
    use crate::vm::ManagerConfig;

    #[async_trait]
    impl Coordinator for GetDepartureResponse {
        async fn departure(&self, _: GetDepartureRequest) -> Result<Self> {
            Ok(*self)
        }
    }

    async fn manager(state: &Path) -> VmManager {
        let config = ManagerConfig {
            state_dir: state.to_owned(),
            memory_ceiling_bytes: 0,
            qemu: Default::default(),
            preallocate: None,
            policy: Policy { is_enforced: false, ..Policy::default() },
            qemu_uids: Default::default(),
            devices: Default::default(),
        };
        VmManager::open(config).await.unwrap().0
    }

    #[tokio::test]
    async fn without_libvirt_an_image_goes_only_beyond_a_limit_and_with_every_proof() {
        let temp = tempfile::tempdir().unwrap();
        let state = temp.path().join("state");
        let vms = &manager(&state).await;
        let [sent, doubtful] = [true, false].map(|is_confirmed| {
            let record = left(temp.path().join(is_confirmed.to_string()));
            let record = Record { is_renamed: true, namesakes: 1, ..record };
            let mut noise = vec![0; 2 << 20];
            blake3::Hasher::new().finalize_xof().fill(&mut noise);
            fs::write(&record.path, noise).unwrap();
            fs::rename(&record.path, record.present_path()).unwrap();
            record.clone().leave(&state, is_confirmed).unwrap();
            record.present_path()
        });
        for (mib, is_settled, problems, stays) in
            [(0, true, 0, true), (9, true, 0, true), (1, false, 2, true), (1, true, 1, false)]
        {
            let coordinator = &GetDepartureResponse { has_moved: true, is_alive: true, is_settled };
            let of_others = Limits { mib, days: 7, keeps: false };
            let collector = ImageCollector {
                vms,
                libvirt: None,
                of_domains: Limits::default(),
                of_others,
                coordinator,
            };
            let report = collector.look().await;
            assert_eq!((report.problems.len(), sent.exists()), (problems, stays), "{report:?}");
            assert!(doubtful.exists() && report.bytes > 0);
        }
    }

    #[tokio::test]
    async fn an_image_that_is_left_to_the_operator_is_named_beyond_a_limit() {
        let temp = tempfile::tempdir().unwrap();
        let state = temp.path().join("state");
        let vms = &manager(&state).await;
        let record =
            Record { quota: Quota::Libvirt, is_renamed: true, ..left(temp.path().join("a")) };
        let image = record.present_path();
        fs::rename(&record.path, &image).unwrap();
        File::open(&image).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        Record { left_at: SystemTime::UNIX_EPOCH, handled_at: None, ..record }
            .save(&state)
            .unwrap();
        for keeps in [true, false] {
            let collector = ImageCollector {
                vms,
                libvirt: None,
                of_domains: Limits { mib: 1, days: 7, keeps },
                of_others: Limits::default(),
                coordinator: &GetDepartureResponse {
                    has_moved: true,
                    is_alive: true,
                    is_settled: true,
                },
            };
            let problems = collector.look().await.problems.concat();
            assert_eq!((problems.contains("keep_left_images"), image.exists()), (keeps, keeps));
        }
    }

    #[tokio::test]
    async fn an_image_that_may_be_the_current_one_is_named_until_its_vm_has_run_elsewhere() {
        let temp = tempfile::tempdir().unwrap();
        let state = temp.path().join("state");
        let vms = &manager(&state).await;
        let record = Record { is_renamed: true, is_doubted: true, ..left(temp.path().join("a")) };
        fs::rename(&record.path, record.present_path()).unwrap();
        record.leave(&state, false).unwrap();
        for (has_moved, is_alive, named, is_warned) in [
            (false, false, 1, true),
            (false, true, 0, true),
            (false, false, 1, true),
            (true, false, 0, false),
            (false, false, 0, false),
        ] {
            let coordinator = &GetDepartureResponse { has_moved, is_alive, is_settled: false };
            let none = Limits::default();
            let collector = ImageCollector {
                vms,
                libvirt: None,
                of_domains: none,
                of_others: none,
                coordinator,
            };
            assert_eq!(collector.doubted().await.0.len(), named);
            assert_eq!(vms.doubts_about_images("web").is_some(), is_warned);
        }
    }

    #[tokio::test]
    async fn the_copy_of_an_undone_migration_goes_without_limits_once_its_vm_has_gone_on() {
        let temp = tempfile::tempdir().unwrap();
        let state = temp.path().join("state");
        let vms = &manager(&state).await;
        let record = Record { is_renamed: true, is_undone: true, ..left(temp.path().join("a")) };
        let image = record.present_path();
        fs::rename(&record.path, &image).unwrap();
        record.leave(&state, true).unwrap();
        fs::write(LEFT_IMAGE.of(&state, "damaged").path(), "{").unwrap();
        assert_eq!(vms.recorded_images().unwrap(), [&*image]);
        for is_settled in [false, true] {
            let coordinator =
                &GetDepartureResponse { has_moved: false, is_alive: true, is_settled };
            let none = Limits::default();
            let collector = ImageCollector {
                vms,
                libvirt: None,
                of_domains: none,
                of_others: none,
                coordinator,
            };
            assert_eq!(collector.look().await.problems.len(), 1, "the damaged record is named");
            assert_eq!(image.exists(), !is_settled);
        }
    }

    /// The owner of `web` vouches for this id.
    struct Owner(u64);

    #[async_trait]
    impl Coordinator for Owner {
        async fn departure(&self, request: GetDepartureRequest) -> Result<GetDepartureResponse> {
            let is_settled = request.image == Some(self.0);
            Ok(GetDepartureResponse { has_moved: false, is_alive: true, is_settled })
        }
    }

    #[tokio::test]
    async fn an_undone_copy_goes_only_if_the_owner_vouches_for_the_disks_of_its_vm() {
        let temp = tempfile::tempdir().unwrap();
        let state = temp.path().join("state");
        let vms = &manager(&state).await;
        let record = Record { is_renamed: true, is_undone: true, ..left(temp.path().join("a")) };
        let image = record.present_path();
        fs::rename(&record.path, &image).unwrap();
        record.leave(&state, true).unwrap();
        for (vouched, stays) in [("db", true), ("web", false)] {
            let collector = ImageCollector {
                vms,
                libvirt: None,
                of_domains: Limits::default(),
                of_others: Limits::default(),
                coordinator: &Owner(own_disks(vouched)),
            };
            collector.look().await;
            assert_eq!(image.exists(), stays, "{vouched}");
        }
    }

    #[tokio::test]
    async fn a_copy_of_an_undone_migration_that_cannot_be_deleted_is_a_problem() {
        let temp = tempfile::tempdir().unwrap();
        let state = temp.path().join("state");
        let vms = &manager(&state).await;
        let record = Record { is_renamed: true, is_undone: true, ..left(temp.path().join("a")) };
        fs::hard_link(&record.path, record.present_path()).unwrap();
        record.leave(&state, true).unwrap();
        let collector = ImageCollector {
            vms,
            libvirt: None,
            of_domains: Limits::default(),
            of_others: Limits::default(),
            coordinator: &GetDepartureResponse { is_settled: true, ..Default::default() },
        };
        let problems = collector.look().await.problems;
        assert!(problems.concat().contains("of web is not deleted"), "{problems:?}");
    }

    #[tokio::test]
    async fn a_spared_image_is_named_until_it_is_gone() {
        let temp = tempfile::tempdir().unwrap();
        let vms = manager(&temp.path().join("state")).await;
        let image = left(temp.path().join("a")).path;
        vms.supervisor().disks.spare("web", &image, "it is in use").await;
        fs::write(&image, "").unwrap();
        assert_eq!(vms.supervisor().spared_images().await.len(), 1);
        fs::remove_file(&image).unwrap();
        assert_eq!(vms.supervisor().spared_images().await, []);
    }

    #[tokio::test]
    async fn a_spared_volume_is_still_named_after_a_boot() {
        use crate::disks::spared::{SPARED, Spared};
        use crate::host::storage::version::ImageMark;

        let temp = tempfile::tempdir().unwrap();
        let vms = manager(&temp.path().join("state")).await;
        let path = temp.path().join("volume");
        let note = Spared {
            vm: "web".to_owned(),
            path: path.clone(),
            why: String::new(),
            mark: Some(ImageMark::noted(0, None)),
            boot: Some("earlier".to_owned()),
        };
        let file = SPARED.of(&vms.supervisor().config.state_dir, "a");
        file.save(&note).await.unwrap();
        assert_eq!(vms.supervisor().spared_images().await, []);
        fs::write(&path, "").unwrap();
        assert_eq!(vms.supervisor().spared_images().await.len(), 1);
        fs::remove_file(&path).unwrap();
        assert_eq!(vms.supervisor().spared_images().await, []);
        assert!(file.read().unwrap().is_none());
    }

    #[tokio::test]
    async fn a_failed_rename_is_a_problem_until_the_name_is_free() {
        let temp = tempfile::tempdir().unwrap();
        let state = temp.path().join("state");
        let vms = &manager(&state).await;
        let rename_error = Some("it is a link".to_owned());
        let record = Record { rename_error, ..left(temp.path().join("a")) };
        record.save(&state).unwrap();
        let coordinator =
            &GetDepartureResponse { has_moved: true, is_alive: true, is_settled: true };
        let limits = Limits { mib: 1, days: 7, keeps: false };
        let collector = ImageCollector {
            vms,
            libvirt: None,
            of_domains: limits,
            of_others: limits,
            coordinator,
        };
        assert!(collector.look().await.problems.concat().ends_with("is not renamed: it is a link"));
        fs::rename(&record.path, temp.path().join("b")).unwrap();
        assert!(collector.look().await.problems.is_empty());
    }

    #[tokio::test]
    async fn an_image_is_not_renamed_while_it_has_an_overlay() {
        use crate::host::storage::image::tests::header;

        let temp = tempfile::tempdir().unwrap();
        let state = temp.path().join("state");
        let vms = &manager(&state).await;
        let mut record = left(temp.path().join("a"));
        let overlay = temp.path().join("linked");
        fs::write(&overlay, header(3, "a", Some("raw"))).unwrap();
        let collector = ImageCollector {
            vms,
            libvirt: None,
            of_domains: Limits::default(),
            of_others: Limits::default(),
            coordinator: &GetDepartureResponse {
                has_moved: true,
                is_alive: true,
                is_settled: true,
            },
        };
        let why = format!("{:#}", collector.rename(&mut record).await.unwrap_err());
        assert!(why.contains("it is the backing file of linked") && record.path.exists(), "{why}");
        fs::remove_file(&overlay).unwrap();
        collector.rename(&mut record).await.unwrap();
        assert!(!record.path.exists());
    }

    #[tokio::test]
    async fn images_stay_while_they_may_be_the_last_ones() {
        let temp = tempfile::tempdir().unwrap();
        let state = temp.path().join("state");
        let vms = &manager(&state).await;
        let of_domains = Limits { mib: 1, days: 7, keeps: false };
        let record = Record {
            quota: Quota::Libvirt,
            left_at: SystemTime::UNIX_EPOCH,
            ..left(temp.path().join("a"))
        };
        record.save(&state).unwrap();
        let problems = async |has_moved, is_alive| {
            let coordinator = &GetDepartureResponse { has_moved, is_alive, is_settled: false };
            let collector = ImageCollector {
                vms,
                libvirt: None,
                of_domains,
                of_others: Limits::default(),
                coordinator,
            };
            collector.look().await.problems.concat()
        };
        assert!(problems(false, true).await.contains("not known to have moved"));
        assert!(problems(true, false).await.contains("not renamed: the VM is not known to run"));
        // As an agent that is killed before it notes the rename.
        let aside = record.aside(&record.path);
        fs::rename(&record.path, &aside).unwrap();
        assert!(problems(true, false).await.contains("beyond the limits: the VM is"));
        // An operator takes it back.
        fs::rename(&aside, &record.path).unwrap();
        assert_eq!(problems(true, false).await, "");
        assert!(record.path.exists() && !record.note(&state).exists());
    }
}
