//! A model of a host whose VMs have shared disks without locks.

use std::collections::BTreeMap;

use rackferry_fleet::{
    Connection, HostName, RecoveryAnswer, RecoveryStep, RunState, SavedDefinition, VmName, VmReport,
};

use crate::invariants::Violation;
use crate::solo;

pub struct Host {
    pub name: HostName,
    /// False while it is powered off, and while it runs but is cut off.
    pub is_reachable: bool,
    pub connection: Option<Connection>,
    pub vms: BTreeMap<VmName, RunState>,
    /// Its VMs are domains.
    pub has_libvirt: bool,
    /// Its operator has stopped its agent.
    pub is_agent_stopped: bool,
}

impl Host {
    /// With one VM, which has the host's name.
    pub fn new(name: &str, has_libvirt: bool) -> Self {
        let vms = [(name.into(), RunState::Running)].into();
        Self {
            name: name.into(),
            is_reachable: true,
            connection: None,
            vms,
            has_libvirt,
            is_agent_stopped: false,
        }
    }

    pub fn power_off(&mut self) {
        self.is_reachable = false;
        self.vms.values_mut().for_each(|state| *state = RunState::Dead);
    }

    pub fn answers(&self) -> bool {
        self.is_reachable && !self.is_agent_stopped
    }

    pub fn runs(&self, vm: &VmName) -> bool {
        self.vms.get(vm) == Some(&RunState::Running)
    }

    pub fn list(&self) -> Vec<VmReport> {
        let report = |(name, state): (&VmName, &RunState)| VmReport {
            uuid: self.has_libvirt.then(|| name.to_string()),
            ..solo::vm_report(name.clone(), *state)
        };
        self.vms.iter().map(report).collect()
    }

    /// `failure` is the answer if the step fails.
    pub fn obey(
        &mut self,
        step: &RecoveryStep,
        failure: Option<RecoveryAnswer>,
    ) -> Result<RecoveryAnswer, Violation> {
        match (step, failure) {
            (RecoveryStep::Start { vm, .. }, _) if self.runs(vm) => {}
            (RecoveryStep::Remove { vm, .. }, _) if self.runs(vm) => {
                let what = format!("{} is to remove {vm}, which runs there", self.name);
                return Err(Violation { invariant: "only old copies are removed", what });
            }
            (_, Some(failure)) => return Ok(failure),
            (RecoveryStep::Fence(_), None) => self.power_off(),
            (RecoveryStep::Start { vm, .. }, None) => {
                self.vms.insert(vm.clone(), RunState::Running);
            }
            (RecoveryStep::Remove { vm, .. }, None) => _ = self.vms.remove(vm),
            (RecoveryStep::Save(asked), None) => {
                let saved = SavedDefinition {
                    digest: "digest".into(),
                    packed: "definition".into(),
                    is_unlocked: self.has_libvirt,
                    ..SavedDefinition::default()
                };
                let all = asked.keys().filter(|vm| self.runs(vm));
                return Ok(RecoveryAnswer::Saved(
                    all.map(|vm| (vm.clone(), saved.clone())).collect(),
                ));
            }
        }
        Ok(RecoveryAnswer::Done)
    }
}
