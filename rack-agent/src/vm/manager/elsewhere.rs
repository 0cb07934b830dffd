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
        self.supervisor.note_departed(name).await;
    }
}

impl Supervisor {
    /// Notes that the coordinator has taken a VM from this host.
    pub(super) async fn note_departed(&self, name: &str) {
        self.set_elsewhere(name, true).await;
        self.forget_saved_disks(name).await;
    }

    /// Another host answers for the marks of a domain's changed disks from now on (decision 159).
    pub(crate) async fn forget_saved_disks(&self, name: &str) {
        let note = Note::mark(&kinds::SAVED_DISKS).of(&self.config.state_dir, name);
        if let Err(error) = note.discard().await {
            Fallback::OwnerNotNoted.report(name, causes(&error));
        }
    }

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vm::manager::tests::open_in;

    #[tokio::test]
    async fn only_a_domain_that_has_another_owner_loses_the_note_of_its_saved_disks() {
        let temp = tempfile::tempdir().unwrap();
        let vms = open_in(temp.path()).await;
        let (kind, state) = (Note::mark(&kinds::SAVED_DISKS), &vms.supervisor.config.state_dir);
        for name in ["db", "web"] {
            kind.of(state, name).write(&()).unwrap();
        }
        vms.note_refused(true).await;
        vms.note_elsewhere("db").await;
        assert_eq!(kind.names(state).unwrap(), ["web"]);
    }
}
