//! The local volumes that a domain has left (decision 191). A volume keeps its name, so it gives up
//! its head instead, without which nothing boots from it.

use std::fs::DirBuilder;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt};
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};

use crate::disks::left::Record;
use crate::host::storage::volume;
use crate::libvirt::copied::users;
use crate::libvirt::{FILES_WITHIN, Libvirt};
use crate::metrics::Fallback;
use crate::vm::{LocalRole, Supervisor};

const HEADS: &str = "volume-heads";
const LEFT: &str = "its domain has left with a copy of this volume";

impl Libvirt {
    /// Takes the head of a volume, and has `doctor` name the volume. Does nothing to a file.
    /// `is_confirmed`: no guest has run here since the copy.
    pub(super) async fn leave_volume(
        &self,
        supervisor: &Supervisor,
        record: &Record,
        is_confirmed: bool,
    ) -> Result<()> {
        let about = supervisor.storage.find(&record.path).await?;
        let Some(about) = about.filter(|it| it.file_type().is_block_device()) else {
            return Ok(());
        };
        if !is_of_this_move(record, &supervisor.state.vm(&record.vm).read_status()?.standing) {
            return Ok(());
        }
        let taken = async {
            ensure!(is_confirmed, "its domain may have run here after the copy");
            ensure!(record.mark.matches(&about), "another volume may have got its name");
            self.take_head(supervisor, record).await
        };
        let why = match taken.await {
            Ok(None) => LEFT.to_owned(),
            Ok(Some(head)) => {
                format!("{LEFT}. So that it does not boot, its start is in {}", head.display())
            }
            Err(why) => {
                let why = format!("it may still boot, because {why:#}");
                let shown = record.path.display();
                Fallback::LeftImageStays.report(&record.vm, format!("{shown}: {why}"));
                format!("{LEFT}, and {why}")
            }
        };
        supervisor.disks.note_spared(&record.vm, &record.path, why).await;
        Ok(())
    }

    async fn take_head(&self, supervisor: &Supervisor, record: &Record) -> Result<Option<PathBuf>> {
        let Record { vm, path, migration, .. } = record;
        let storage = &supervisor.storage;
        let mut others = supervisor.table.all();
        others.retain(|other| other.name() != vm.as_str());
        users::ensure_unused_by(storage, &others, Some(self), path, FILES_WITHIN).await?;
        let heads = supervisor.config.state_dir.join(HEADS);
        let name = path.file_name().unwrap_or_default().display();
        let kept = heads.join(format!("{vm}-{}-{name}", migration.0));
        let take = move |path: &Path| {
            DirBuilder::new().recursive(true).mode(0o700).create(&heads)?;
            volume::take_head(path, &kept)
        };
        Ok(storage.ask_within(FILES_WITHIN, path, take).await?)
    }
}

/// The record of an attempt that has failed lasts until another one replaces it. Its volume may have
/// been detached since, or found to be shared, and then no copy of it has left.
fn is_of_this_move(record: &Record, standing: &LocalRole) -> bool {
    standing.mark.is_some_and(|mark| mark.migration == record.migration)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::storage::version::ImageMark;
    use crate::vm::{Mark, MigrationId, Side};

    #[test]
    fn a_volume_that_only_an_earlier_attempt_has_offered_is_not_left() {
        let record = Record::new("db", MigrationId(1), "volume".into(), ImageMark::noted(1, None));
        let found = [Some(1), Some(2), None].map(|id| {
            let mark =
                id.map(|id| Mark { migration: MigrationId(id), generation: 1, side: Side::Source });
            is_of_this_move(&record, &LocalRole { mark, ..LocalRole::owned(0) })
        });
        assert_eq!(found, [true, false, false]);
    }
}
