//! The coordinators are restored at any moment of a failover, and know nothing of it.

use rackferry_fleet::ProblemCode;
use rackferry_model::protection::ProtectionMode;

use super::host::{Host, VM};
use super::{HEALED_STEPS, World};
use crate::Bug;
use crate::invariants::Violation;

/// A failover takes about so many.
const STEPS: u64 = 16;

impl World<'_> {
    /// Begins with a VM that is protected.
    pub(super) fn restore_in_failover(&mut self, bug: Option<Bug>) -> Result<(), Violation> {
        let Some(primary) = self.hosts.iter_mut().find(|it| it.vm.is_some()) else { return Ok(()) };
        match self.dice.below(3) {
            0 => primary.kill_qemus(&mut self.clients),
            1 if self.mode == ProtectionMode::Full => {
                (primary.reaches_peers, primary.reaches_coordinator) = (false, false);
            }
            _ => self.fail_over(),
        }
        for _ in 0..self.dice.between(0, STEPS) {
            self.disturb(bug);
            self.step()?;
        }
        self.trace.say(self.now.0, || "protection: the coordinators are restored".into());
        self.log.restore();
        self.elect(bug);
        self.newest = None;
        for _ in 0..STEPS {
            self.disturb(bug);
            self.start_anywhere();
            self.step()?;
        }
        for _ in 0..HEALED_STEPS {
            self.hosts.iter_mut().for_each(|host| host.repair(self.now));
            let answers = self.clients.answers;
            self.give_up_backup();
            self.start_anywhere();
            self.step()?;
            let copies = self.hosts.iter().filter(|host| lives(host)).count();
            if copies == 1 && self.clients.answers > answers && !self.is_held() {
                return Ok(());
            }
        }
        let what = format!("{:?}", self.fleet.problems(""));
        Err(Violation { invariant: "runs after a restore", what })
    }

    fn disturb(&mut self, bug: Option<Bug>) {
        let host = &mut self.hosts[self.dice.index(3)];
        match self.dice.below(12) {
            0 => host.kill_agent(),
            1 | 2 => host.reaches_coordinator = false,
            3..6 => host.repair(self.now),
            6 => self.elect(bug),
            _ => {}
        }
    }

    fn is_held(&self) -> bool {
        self.fleet.problems("").iter().any(|it| it.kind == ProblemCode::OwnerUncertain)
    }

    /// As `doctor` says, if the backup was removed before the restore.
    fn give_up_backup(&mut self) {
        let is_replaced = |host: &Host| host.vm.iter().any(|vm| vm.life != self.clients.life);
        if self.is_held() && !self.hosts.iter().any(|it| it.standby.is_some() || is_replaced(it)) {
            self.turn(|fleet, now, out| fleet.unprotect(&VM.into(), true, now, out).is_ok());
        }
    }

    /// An operator who finds all agents connected, and the VM nowhere, tries to start it.
    fn start_anywhere(&mut self) {
        let is_heard = |it: &Host| it.reaches_coordinator && it.stream.is_some();
        if self.hosts.iter().any(|it| lives(it) || !is_heard(it)) {
            return;
        }
        for at in 0..self.hosts.len() {
            self.hosts[at].report(self.now);
            self.deliver(at);
        }
        let at = self.dice.index(self.hosts.len());
        let name = self.hosts[at].name.clone();
        if !self.hosts[at].is_paired()
            && self.turn(|fleet, now, out| fleet.begin_start(&VM.into(), &name, now, out)).is_none()
        {
            self.hosts[at].boot(&mut self.clients);
        }
    }
}

fn lives(host: &Host) -> bool {
    host.vm.as_ref().is_some_and(|vm| !vm.is_dead)
}
