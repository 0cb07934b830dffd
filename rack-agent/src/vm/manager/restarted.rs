//! Removal of a VM that was restarted elsewhere while this host counted as dead.

use std::time::Duration;

use anyhow::Result;
use rackferry_agent_core::Step;
use rackferry_agent_core::restarted::{Fate, Qemu};
use rackferry_proto::v1;

use crate::metrics::Fallback;
use crate::vm::{QemuProcess, VmManager, VmState, VmSummary};

impl VmManager {
    /// False if what is `listed` under the name of a restarted VM must stay.
    pub(crate) fn may_disown(&self, name: &str, uuid: &str, listed: Option<&VmSummary>) -> bool {
        let is_other = |vm: &VmSummary| {
            vm.standing.mark.is_some() || vm.uuid.as_deref().unwrap_or_default() != uuid
        };
        // A pair or a migration removes its own copies, and holds their autostart.
        !(self.is_paired(name) || listed.is_some_and(is_other))
    }

    /// Removes a VM that has no UUID. Its disks stay. May be repeated. Not cancel safe.
    pub(crate) async fn remove_restarted(&self, order: &v1::RecoveryOrder) -> Result<()> {
        let name = order.vm.as_str();
        let listed = self.summary(name).await;
        if !self.may_disown(name, "", listed.as_ref()) {
            return Ok(());
        }
        let lives = listed.is_some_and(|vm| vm.run_state != VmState::Dead);
        // The agent has never paused such a VM, so a paused one counts too.
        let is_kept = |process: &QemuProcess| facts(order, process, lives).fate() == Fate::Keep;
        if self.get(name).is_ok_and(|vm| vm.process().is_some_and(is_kept)) {
            stays(name);
            return Ok(());
        }
        self.note_elsewhere(name).await;
        if lives {
            ran_twice(name);
        }
        if let Some((_busy, taken)) = self.supervisor.table.take(name).await {
            self.supervisor.step_of(&taken, Step::Kill).await?;
        }
        Ok(())
    }
}

/// What is known of any QEMU that an order to remove its VM finds.
pub(crate) fn facts(order: &v1::RecoveryOrder, process: &QemuProcess, runs: bool) -> Qemu {
    Qemu {
        age: process.age(),
        recovery_age: Duration::from_millis(order.age_ms),
        runs_nowhere_else: order.runs_nowhere_else,
        runs,
        autostart: None,
    }
}

pub(crate) fn stays(name: &str) {
    let why = "it was restarted elsewhere, but somebody has started it here since, so it stays";
    Fallback::DefinitionStays.report(name, why);
}

pub(crate) fn ran_twice(name: &str) {
    Fallback::RanTwice.report(name, "it was restarted elsewhere and ran here too: check its disks");
}
