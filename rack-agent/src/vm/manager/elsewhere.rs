//! VMs that this host knows to belong elsewhere: an empty file for each, `elsewhere/NAME` in the
//! state directory. While no coordinator answers, nothing else keeps a boot script from starting a
//! second copy of a VM that has left.

use std::fs;
use std::path::PathBuf;

use rackferry_text::causes;

use crate::metrics::Fallback;
use crate::vm::error::blocking;
use crate::vm::state_dir::{at, sync_dir, write_durably};
use crate::vm::{Supervisor, VmManager};

const FOLDER: &str = "elsewhere";
/// Stands for all VMs.
const ALL: &str = "*";

impl VmManager {
    /// Whether the last that this host has learned of a VM is that it does not belong here. Also
    /// true if that cannot be read.
    #[must_use]
    pub fn is_elsewhere(&self, name: &str) -> bool {
        [name, ALL]
            .iter()
            .any(|name| self.supervisor.elsewhere().join(name).try_exists().unwrap_or(true))
    }

    /// Notes whether the coordinator refuses this host. Any VM of a host that was declared dead may
    /// have been restarted elsewhere.
    pub async fn note_refused(&self, is_refused: bool) {
        self.supervisor.set_elsewhere(ALL, is_refused).await;
    }

    /// Notes that the coordinator has named another owner.
    pub async fn note_elsewhere(&self, name: &str) {
        self.supervisor.set_elsewhere(name, true).await;
    }
}

impl Supervisor {
    fn elsewhere(&self) -> PathBuf {
        self.config.state_dir.join(FOLDER)
    }

    /// A failure is only reported: a full disk must not keep a migration from ending.
    pub(super) async fn set_elsewhere(&self, name: &str, is_elsewhere: bool) {
        let state = self.config.state_dir.clone();
        let folder = self.elsewhere();
        let file = name.to_owned();
        let write = move || {
            let path = folder.join(&file);
            if path.try_exists().map_err(at(&path))? == is_elsewhere {
                return Ok(());
            }
            if is_elsewhere {
                fs::create_dir_all(&folder).map_err(at(&folder))?;
                write_durably(&folder, &file, &[])?;
                sync_dir(&state)
            } else {
                fs::remove_file(&path).map_err(at(&path))?;
                sync_dir(&folder)
            }
        };
        if let Err(error) = blocking(write).await {
            Fallback::OwnerNotNoted.report(name, causes(&error));
        }
    }
}
