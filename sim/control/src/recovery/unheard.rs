//! An operator who moves a domain with `virsh migrate` between two hosts that reach no coordinator,
//! and then powers the source off.

use rackferry_fleet::{HostName, RecoveryAnswer, RecoveryStep, RunState, VmName};

use super::World;

/// What the host of a restart answers. The disks have no locks here, so only the fleet's word counts.
pub fn refusal(step: &RecoveryStep) -> Option<RecoveryAnswer> {
    let may_run = matches!(step, RecoveryStep::Start { unheard: Some(_), .. });
    may_run.then(|| RecoveryAnswer::Locked("another host may run it".into()))
}

impl World<'_> {
    /// The fleet may lack its record or its definition, so only its operator can start it again.
    pub(super) fn has_died_astray(&self, vm: &VmName) -> bool {
        self.strayed.contains(vm) && !self.hosts.iter().any(|host| host.runs(vm))
    }

    /// A domain is like any other again once its new owner has saved its definition.
    pub(super) fn note_found(&mut self, host: &HostName, answer: &RecoveryAnswer) {
        let RecoveryAnswer::Saved(all) = answer else { return };
        for vm in all.keys() {
            if self.runs_on_owner(vm) && self.fleet.vm(vm).is_some_and(|it| it.owner == *host) {
                self.strayed.remove(vm);
            }
        }
    }

    /// Both hosts are at rest until then, so neither is declared dead or has an old copy.
    pub(super) fn migrate_unheard(&mut self, from: usize) {
        let to = (from + 1) % self.hosts.len();
        let is_at_rest = |at: usize| {
            let host = &self.hosts[at];
            let is_recovered = self.fleet.recovery(&host.name).is_some();
            host.connection.is_some() && host.answers() && !is_recovered
        };
        let may_move = |vm: &&_| {
            self.owner(vm) == Some(from)
                && self.hosts[from].runs(vm)
                && !self.hosts[to].vms.contains_key(*vm)
        };
        let vm = self.hosts[from].vms.keys().find(may_move).cloned();
        let Some(vm) = vm.filter(|_| is_at_rest(from) && is_at_rest(to)) else { return };
        self.changed.remove(&vm);
        self.strayed.insert(vm.clone());
        self.hosts[from].vms.remove(&vm);
        self.hosts[to].vms.insert(vm, RunState::Running);
        self.hosts[to].is_reachable = false;
        self.recover(from, true);
    }
}
