//! The local images that domains have left on this host (decision 89). Migrations only record them;
//! the daemon's image collector renames and deletes.

mod former;
mod lineage;
mod off;
pub(super) mod volume;

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use rackferry_libvirt::wire::Domain;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::copied::{Located, Survey};
use super::{FILES_WITHIN, Libvirt};
use crate::disks::left::{OFFERED, Quota, Record};
use crate::host::note::NoteFile;
use crate::host::storage::version::{ImageMark, Version};
use crate::metrics::Fallback;
use crate::vm::identity::{uuid, vm_name};
use crate::vm::{MigrationId, Supervisor};
use former::FORMER;

/// The end of a migration waits so long for the new names, so that the VM can return at once.
pub const RENAMED_WITHIN: Duration = Duration::from_secs(3);
const LOOK_AGAIN: Duration = Duration::from_millis(100);

impl Libvirt {
    fn keeps_images(&self) -> bool {
        self.settings.left_images_mib > 0
    }

    /// Notes which files a migration is about to copy.
    pub(super) async fn note_images(
        &self,
        supervisor: &Supervisor,
        domain: &Domain,
        migration: MigrationId,
        survey: &Survey,
    ) {
        if (self.keeps_images() || survey.own().any(|disk| disk.is_device))
            && let Err(why) = note(self, supervisor, domain, migration, survey).await
        {
            Fallback::LeftImageStays.report(&vm_name(domain), format!("{why:#}"));
        }
    }

    /// Hands the noted images to the collector once the domain's QEMU and definition are gone. May be
    /// repeated. A failure is only reported: a full disk must not keep a migration from ending.
    /// There are `seals` if libvirt has ended the domain as migrated.
    pub(super) async fn leave_images(
        &self,
        supervisor: &Supervisor,
        vm: &str,
        seals: Option<Vec<Version>>,
    ) {
        let offered = OFFERED.at(supervisor.state.vm(vm));
        let state = supervisor.config.state_dir.clone();
        let leave = async {
            let records = offered.read()?.unwrap_or_default();
            for record in records.iter().filter(|it| it.keeps_name) {
                Box::pin(self.leave_volume(supervisor, record, seals.is_some())).await?;
            }
            leave_named(supervisor, vm, records).await?;
            if !self.keeps_images() {
                return Ok(());
            }
            let files =
                spawn_blocking(move || record(&offered, &state, seals.as_deref())).await??;
            let deadline = Instant::now() + RENAMED_WITHIN;
            for file in files {
                while file.read()?.is_some_and(|it| !it.is_renamed) && Instant::now() < deadline {
                    supervisor.disks.news.notify_one();
                    sleep(LOOK_AGAIN).await;
                }
            }
            anyhow::Ok(())
        };
        if let Err(why) = leave.await {
            Fallback::LeftImageStays.report(vm, format!("{why:#}"));
        }
    }
}

async fn note(
    libvirt: &Libvirt,
    supervisor: &Supervisor,
    domain: &Domain,
    migration: MigrationId,
    survey: &Survey,
) -> Result<()> {
    let mut kept = Vec::from_iter(survey.variables.clone());
    for disk in survey.own() {
        kept.extend(disk.bases.iter().map(|(_, path)| path.clone()));
    }
    let mut records = libvirt.former_files(&supervisor.storage, domain, migration, kept).await?;
    for Located { drive, path, is_device, .. } in survey.own() {
        let about =
            supervisor.storage.ask_within(FILES_WITHIN, path, |it| fs::metadata(it)).await?;
        records.push(Record {
            uuid: uuid(domain),
            quota: Quota::Libvirt,
            keeps_name: *is_device,
            is_qcow2: drive.format == "qcow2",
            pinned: drive.is_slice.then(|| "only a slice of it was copied".to_owned()),
            ..Record::new(&vm_name(domain), migration, path.clone(), ImageMark::of(&about))
        });
    }
    let dir = supervisor.state.vm(&vm_name(domain));
    Ok(OFFERED.at(dir).save(&records).await?)
}

/// Notes the offered images that keep their names.
async fn leave_named(supervisor: &Supervisor, vm: &str, mut offered: Vec<Record>) -> Result<()> {
    offered.retain(|record| record.keeps_name);
    for record in &mut offered {
        record.left_at = SystemTime::now();
    }
    if !offered.is_empty() {
        FORMER.of(&supervisor.config.state_dir, vm).save(&offered).await?;
    }
    Ok(())
}

/// Gives the files of the records. One that fails does not keep the others from being saved. Blocks.
fn record(
    offered: &NoteFile<Vec<Record>>,
    state: &Path,
    seals: Option<&[Version]>,
) -> Result<Vec<NoteFile<Record>>> {
    let mut files = Vec::new();
    for record in offered.read()?.into_iter().flatten().filter(|it| !it.keeps_name) {
        let (vm, file) = (record.vm.clone(), record.note(state));
        match record.leave_sent(state, seals) {
            Ok(()) => files.push(file),
            Err(why) => Fallback::LeftImageStays.report(&vm, format!("{why:#}")),
        }
    }
    Ok(files)
}
