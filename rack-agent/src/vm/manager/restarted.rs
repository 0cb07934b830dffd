//! Removal of a VM that was restarted elsewhere while this host counted as dead.

use anyhow::Result;
use rackferry_agent_core::Step;

use crate::metrics::Fallback;
use crate::vm::{VmManager, VmState, VmSummary};

impl VmManager {
    /// Notes that a VM belongs elsewhere. False if what is `listed` under its name must stay.
    pub(crate) async fn disown(&self, name: &str, uuid: &str, listed: Option<&VmSummary>) -> bool {
        let is_other = |vm: &VmSummary| {
            vm.standing.mark.is_some() || vm.uuid.as_deref().unwrap_or_default() != uuid
        };
        // A pair or a migration removes its own copies, and holds their autostart.
        if self.is_paired(name) || listed.is_some_and(is_other) {
            return false;
        }
        self.note_elsewhere(name).await;
        true
    }

    /// Removes a VM that has no UUID. Its disks stay. May be repeated. Not cancel safe.
    pub(crate) async fn remove_restarted(&self, name: &str) -> Result<()> {
        let listed = self.summary(name).await;
        if !self.disown(name, "", listed.as_ref()).await {
            return Ok(());
        }
        if listed.is_some_and(|vm| vm.run_state != VmState::Dead) {
            ran_twice(name);
        }
        if let Some((_busy, taken)) = self.supervisor.table.take(name).await {
            self.supervisor.step_of(&taken, Step::Kill).await?;
        }
        Ok(())
    }
}

pub(crate) fn ran_twice(name: &str) {
    Fallback::RanTwice.report(name, "it was restarted elsewhere and ran here too: check its disks");
}
