//! VMs that have their place on this host, and whose QEMU cannot start before their source calls.

use std::sync::Arc;

use rackferry_agent_core::{Preparation, preparation};

use super::left;
use super::table::Taken;
use crate::disks::moving::NewImage;
use crate::spec::VmSpec;
use crate::vm::{LocalRole, MigrationId, Status, Supervisor, Vm, VmError, VmState, VmSummary};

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

    /// Starts the QEMU of an expected VM, with new images. The VM keeps its place if that fails:
    /// the migration then ends with its source's report, which has the cause.
    pub(crate) async fn boot_expected(
        &self,
        spec: VmSpec,
        migration: MigrationId,
        images: &[NewImage],
    ) -> Result<Arc<Vm>, VmError> {
        let name = spec.name();
        let is_expected = |vm: &VmSummary| {
            vm.run_state == VmState::Incoming
                && vm.standing.mark.is_some_and(|mark| mark.migration == migration)
        };
        let taken = self.table.take(name).await;
        if !matches!(&taken, Some((_, Taken::Left(left))) if is_expected(left)) {
            return Err(VmError::Unknown { name: name.to_owned() });
        }
        let status = self.state.vm(name).read_status()?;
        let confined = self.is_confined(&spec).await?;
        // The new folder is made for QEMU's user.
        self.remove_dir(name).await?;
        let booted = self.boot(spec.clone(), status.clone(), confined, images).await;
        match &booted {
            Ok(vm) => self.table.insert(name, Arc::clone(vm)),
            Err(_) => match self.create_dir(&spec, &status).await {
                Ok(_) | Err(VmError::Exists { .. }) => {}
                Err(_) => self.forget(name).await?,
            },
        }
        booted
    }
}
