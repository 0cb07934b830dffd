//! The local images that domains have left on this host (decision 89). Migrations only record them;
//! the [`Keeper`] alone renames and deletes.

mod keeper;
mod lineage;
mod off;
mod record;

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::Result;
use parking_lot::Mutex;
use rackferry_libvirt::wire::Domain;
use rackferry_model::control::LeftImages;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::copied::{Located, Survey};
use super::{FILES_WITHIN, Libvirt};
use crate::host::files::read_json;
use crate::metrics::Fallback;
use crate::vm::identity::{uuid, vm_name};
use crate::vm::manager::ImageMark;
use crate::vm::{MigrationId, Supervisor, VmManager, write_durably};
pub use keeper::{Coordinator, Keeper};
use record::Record;

/// In the folder of a VM: the images of its last offer.
const OFFERED: &str = "offered-images.json";
/// The end of a migration waits so long for the new names, so that the VM can return at once.
const RENAMED_WITHIN: Duration = Duration::from_secs(3);
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// What the keeper shares with migrations and reports.
#[derive(Debug, Default)]
pub struct Shared {
    wake: Notify,
    report: Mutex<LeftImages>,
    /// By VM.
    proofs: Mutex<HashMap<String, lineage::Proof>>,
}

impl Libvirt {
    /// As the keeper has last seen them.
    #[must_use]
    pub fn left_images(&self, vms: &VmManager) -> LeftImages {
        let continued = self.continued(vms);
        LeftImages { continued, ..self.left.report.lock().clone() }
    }

    fn keeps_images(&self) -> bool {
        self.settings.left_mib > 0
    }

    /// Notes which files a migration is about to copy.
    pub(super) async fn note_images(
        &self,
        supervisor: &Supervisor,
        domain: &Domain,
        migration: MigrationId,
        survey: &Survey,
    ) {
        if self.keeps_images()
            && let Err(why) = note(supervisor, domain, migration, survey).await
        {
            Fallback::LeftImageStays.report(&vm_name(domain), format!("{why:#}"));
        }
    }

    /// Hands them to the keeper once the domain's QEMU and definition are gone. May be repeated. A
    /// failure is only reported: a full disk must not keep a migration from ending.
    pub(super) async fn leave_images(&self, supervisor: &Supervisor, vm: &str, is_confirmed: bool) {
        let offered = supervisor.state.vm(vm).path().join(OFFERED);
        let state = supervisor.config.state_dir.clone();
        let leave = async {
            let files = spawn_blocking(move || record(&offered, &state, is_confirmed)).await??;
            let deadline = Instant::now() + RENAMED_WITHIN;
            for file in files {
                while read_json::<Record>(&file)?.is_some_and(|it| !it.is_renamed)
                    && Instant::now() < deadline
                {
                    self.left.wake.notify_one();
                    sleep(LOOK_AGAIN).await;
                }
            }
            anyhow::Ok(())
        };
        if self.keeps_images()
            && let Err(why) = leave.await
        {
            Fallback::LeftImageStays.report(vm, format!("{why:#}"));
        }
    }
}

async fn note(
    supervisor: &Supervisor,
    domain: &Domain,
    migration: MigrationId,
    survey: &Survey,
) -> Result<()> {
    let mut records = Vec::new();
    let now = SystemTime::now();
    let seconds = now.duration_since(SystemTime::UNIX_EPOCH)?.as_secs();
    for Located { drive, path, .. } in survey.own() {
        let about =
            supervisor.storage.ask_within(FILES_WITHIN, path, |it| fs::metadata(it)).await?;
        records.push(Record {
            name: format!("{seconds}-{}-{}.json", migration.0, records.len()),
            id: Some(uuid::Uuid::new_v4().as_u64_pair().1),
            vm: vm_name(domain),
            uuid: uuid(domain),
            migration,
            path: path.clone(),
            is_qcow2: drive.format == "qcow2",
            mark: ImageMark::of(&about),
            left_at: now,
            pinned: drive.is_slice.then(|| "only a slice of it was copied".to_owned()),
            is_renamed: false,
        });
    }
    let dir = supervisor.state.vm(&vm_name(domain));
    let text = serde_json::to_vec(&records)?;
    Ok(spawn_blocking(move || write_durably(dir.path(), OFFERED, &text)).await??)
}

/// Gives the files of the records. Blocks.
fn record(offered: &Path, state: &Path, is_confirmed: bool) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for mut record in read_json::<Vec<Record>>(offered)?.unwrap_or_default() {
        let file = record.file(state);
        if !file.try_exists()? {
            record.left_at = SystemTime::now();
            if !is_confirmed {
                record.pinned = Some("its domain may have run here after the copy".to_owned());
            }
            record.save(state)?;
        }
        files.push(file);
    }
    Ok(files)
}
