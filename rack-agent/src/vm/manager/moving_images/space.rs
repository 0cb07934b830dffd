//! The space that left images take. Operators delete them, so only their former names are recorded.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rackferry_model::control::LeftImages;

use super::files::LEFT;
use crate::host::files::{names_in, read_json, unless_missing};
use crate::host::storage::STORAGE_LIMIT;
use crate::vm::error::blocking;
use crate::vm::state_dir::{at, write_durably};
use crate::vm::{Supervisor, VmError};

/// In the state directory: the paths of all disks that were copied from or to this host.
const RECORD: &str = "moved-disks.json";

impl Supervisor {
    pub(super) async fn record_moved(&self, disks: Vec<PathBuf>) -> Result<(), VmError> {
        let state = self.config.state_dir.clone();
        let lock = self.moved_disks.clone();
        blocking(move || {
            let _writing = lock.lock();
            record(&state, disks)
        })
        .await
    }

    /// Adds the images that VMs without libvirt have left.
    pub(crate) async fn add_left_images(&self, left: &mut LeftImages) {
        if self.local_disks.is_empty() {
            return;
        }
        let record = self.config.state_dir.join(RECORD);
        match self.storage.ask_within(STORAGE_LIMIT, &record, left_bytes).await {
            Ok(bytes) => left.bytes += bytes,
            Err(error) => {
                left.problems.push(format!("old images in local_disks are not counted: {error}"));
            }
        }
    }
}

fn read(record: &Path) -> io::Result<BTreeSet<PathBuf>> {
    Ok(read_json(record)?.unwrap_or_default())
}

fn record(state: &Path, disks: Vec<PathBuf>) -> Result<(), VmError> {
    let path = state.join(RECORD);
    let mut all = read(&path).map_err(at(&path))?;
    all.extend(disks);
    let text = serde_json::to_vec(&all).map_err(|error| at(&path)(error.into()))?;
    write_durably(state, RECORD, &text)
}

fn left_bytes(record: &Path) -> io::Result<u64> {
    let disks = read(record)?;
    let folders: BTreeSet<&Path> = disks.iter().filter_map(|disk| disk.parent()).collect();
    let mut bytes = 0;
    for folder in folders {
        for name in names_in(folder)? {
            // Those of domains may lie in the same folder, and are counted already.
            if name.rsplit_once(LEFT).is_some_and(|(disk, _)| disks.contains(&folder.join(disk))) {
                let about = unless_missing(fs::metadata(folder.join(&name)))?;
                bytes += about.map_or(0, |about| about.blocks() * 512);
            }
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_left_images_of_recorded_disks_count() {
        let temp = tempfile::tempdir().unwrap();
        let path = |name: &str| temp.path().join(name);
        for name in ["a", "a.rackferry-left-7", "domain.rackferry-left-8"] {
            fs::write(path(name), [1_u8; 8192]).unwrap();
        }
        assert_eq!(left_bytes(&path(RECORD)).unwrap(), 0);
        record(temp.path(), vec![path("a")]).unwrap();
        record(temp.path(), vec![path("deleted/b")]).unwrap();
        let takes = fs::metadata(path("a.rackferry-left-7")).unwrap().blocks() * 512;
        assert_eq!(left_bytes(&path(RECORD)).unwrap(), takes);
    }
}
