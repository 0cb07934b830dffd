//! VMs that have their place on this host, and whose QEMU cannot start before their source calls.

use rackferry_agent_core::{Preparation, preparation};

use super::left;
use crate::spec::VmSpec;
use crate::vm::{LocalRole, Status, Supervisor, VmError, VmState, VmSummary};

impl Supervisor {
    /// Keeps a VM's name, memory and devices. May be repeated for a migration.
    pub(crate) async fn expect(&self, spec: VmSpec, standing: LocalRole) -> Result<(), VmError> {
        let name = spec.name().to_owned();
        let _busy = self.table.busy(&name).await;
        let facts = match self.table.get(&name) {
            Some(vm) => Some(vm.facts().await),
            None => self.table.left(&name).as_ref().map(left::facts),
        };
        let step = match standing.mark {
            Some(mark) => preparation(facts.as_ref(), mark.migration),
            None => facts.map_or(Preparation::Boot, |_| Preparation::Taken),
        };
        match step {
            Preparation::Ready => return Ok(()),
            Preparation::Taken => return Err(VmError::Exists { name }),
            Preparation::Replace => self.forget(&name).await?,
            Preparation::Boot => {}
        }
        // No QEMU starts yet, so the answer matters only if it is a refusal.
        self.is_confined(&spec).await?;
        let devices = self.reserve(&spec, false)?;
        let status = Status { devices, ..Status::new(standing, false) };
        if let Err(error) = self.create_dir(&spec, &status).await {
            self.table.vacate(&name);
            return Err(error);
        }
        let expected = VmSummary::without_qemu(&name, Some(&spec), VmState::Incoming, standing);
        self.insert_left(expected);
        Ok(())
    }
}
