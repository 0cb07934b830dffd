//! VMs that this host knows to belong elsewhere: an empty file for each, `elsewhere/NAME` in the
//! state directory. While no coordinator answers, nothing else keeps a boot script from starting a
//! second copy of a VM that has left.

use rackferry_text::causes;

use crate::host::note::{Note, kinds};
use crate::metrics::Fallback;
use crate::vm::error::blocking;
use crate::vm::{Supervisor, VmManager};

const ELSEWHERE: Note<()> = Note::mark(&kinds::ELSEWHERE);
/// Stands for all VMs.
const ALL: &str = "*";

impl VmManager {
    /// Whether the last that this host has learned of a VM is that it does not belong here. Also
    /// true if that cannot be read.
    #[must_use]
    pub fn is_elsewhere(&self, name: &str) -> bool {
        [name, ALL]
            .iter()
            .any(|name| ELSEWHERE.of(&self.supervisor.config.state_dir, name).exists())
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
    /// A failure is only reported: a full disk must not keep a migration from ending.
    pub(super) async fn set_elsewhere(&self, name: &str, is_elsewhere: bool) {
        let note = ELSEWHERE.of(&self.config.state_dir, name);
        let write = move || {
            if !is_elsewhere {
                note.remove()?;
            } else if note.read()?.is_none() {
                note.write(&())?;
            }
            Ok(())
        };
        if let Err(error) = blocking(write).await {
            Fallback::OwnerNotNoted.report(name, causes(&error));
        }
    }
}
