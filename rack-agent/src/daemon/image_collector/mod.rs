//! The task that renames left images, and deletes superseded ones and those beyond the limits.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Result, anyhow, bail, ensure};
use async_trait::async_trait;
use rackferry_agent_core::disks::Left;
use rackferry_model::ProblemCode;
use rackferry_model::control::{HostProblem, LeftImages};
use rackferry_proto::v1::{GetDepartureRequest, GetDepartureResponse};
use tokio::time::sleep;
use tracing::{debug, info};

use crate::disks::left::{LEFT_IMAGE, Quota, Record};
use crate::host::note::NoteFile;
use crate::host::storage::open_files::{self, FileKey};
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
            let why = match &record.rename_error {
                Some(why) => anyhow!("{why}"),
                None => match self.rename(record).await {
                    Err(why) if record.age() > RENAMED_WITHIN => why,
                    // At first the target's report may still be on its way.
                    _ => continue,
                },
            };
            if !self.is_disk_again(record).await {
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

    /// Whether its VM is known to write the image again, as after a `virsh migrate` back onto it. The
    /// record stays, because that may be a second copy, which the coordinator reports.
    async fn is_disk_again(&self, record: &Record) -> bool {
        let vm = self.vms.get(&record.vm).ok();
        let Some(pid) = vm.and_then(|vm| Some(vm.process()?.id().pid)) else { return false };
        let is_written = move |path: &Path| {
            let key = FileKey::of(&fs::metadata(path)?);
            Ok(open_files::of_process(pid)?.iter().any(|file| file.key == key && file.is_written))
        };
        let asked = self.vms.storage().ask_within(LOOKED_AT_WITHIN, &record.path, is_written);
        asked.await.unwrap_or(false)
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
        record.save_in_background(self.state()).await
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
mod tests;
