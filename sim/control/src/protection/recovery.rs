//! Hosts that are fenced and recovered, and the copies of the disks that this needs.

use rackferry_fleet::{
    Event, Fleet, HostName, Key, PairStage, Record, RecoveryAnswer, RecoveryStep,
};

use super::World;
use super::host::{Host, VM, Vm};
use super::routine::spare_arrival;
use crate::invariants::Violation;

impl World<'_> {
    /// An operator powers a host off, and recovers it.
    pub(super) fn recover(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        let name = host.name.clone();
        let stream = host.stream.take();
        host.cut_power(&mut self.clients);
        (host.is_off, host.missed_autostart) = (true, true);
        stream.into_iter().for_each(|stream| self.handle(Event::Disconnected(stream.connection)));
        let is_refused =
            self.turn(|fleet, now, out| fleet.recover(&name, Vec::new(), true, now, out).is_err());
        // The coordinator has not noticed the end of an earlier connection.
        self.hosts[at].is_off = !is_refused;
    }

    /// An operator recovers a host that has returned without the VM that it owns.
    pub(super) fn recover_empty_owner(&mut self) {
        let is_idle = |host: &Host| host.vm.is_none() && host.stream.is_some() && !host.is_paired();
        let owner = self.fleet.vm(&VM.into()).map(|vm| vm.owner.clone());
        let at = self.hosts.iter().position(|host| Some(&host.name) == owner.as_ref());
        if let Some(at) = at.filter(|_| self.hosts.iter().all(is_idle)) {
            self.recover(at);
        }
    }

    /// Carries out the tasks of recoveries.
    pub(super) fn restart(&mut self) {
        for task in self.turn(Fleet::recovery_tasks) {
            let at = self.hosts.iter().position(|host| {
                host.name == task.host && host.stream.is_some() && host.reaches_coordinator
            });
            let answer = match (&task.step, at.map(|at| &mut self.hosts[at])) {
                (_, None) => RecoveryAnswer::Unknown("its agent does not answer".into()),
                (
                    &RecoveryStep::Remove { runs_nowhere_else, age_ms, .. },
                    Some(Host { vm: Some(vm @ Vm { arrived: Some(_), .. }), .. }),
                ) => spare_arrival(vm, runs_nowhere_else, age_ms, self.now),
                (step, Some(host)) if host.has_device => {
                    super::device::recover(step, host, &mut self.clients)
                }
                (step, Some(host)) if let Some(files) = &mut self.files => {
                    files.recover(step, host, &mut self.clients)
                }
                (RecoveryStep::Start { copy: Some(session), .. }, Some(host)) => {
                    host.start_copy(*session, &mut self.clients)
                }
                (RecoveryStep::Remove { .. }, Some(host)) => {
                    host.remove_leftover();
                    RecoveryAnswer::Done
                }
                _ => RecoveryAnswer::Refused("its disks are local".into()),
            };
            // An agent sends its list before its answer.
            if let Some(at) = at {
                self.hosts[at].report(self.now);
                self.deliver(at);
            }
            self.turn(|fleet, now, out| fleet.recovery_answered(&task, answer, now, out));
        }
        for host in &mut self.hosts {
            host.is_off &= self.fleet.recovery(&host.name).is_some_and(|it| !it.is_over());
        }
    }

    /// If the VM's host were lost now, the log would lead to a copy that exists, and that is no
    /// older than any that it has relied on.
    pub(super) fn check_copies(&mut self) -> Result<(), Violation> {
        let record = match self.log.get(&Key::Protection(VM.into())) {
            Some(Record::Protection(record))
                if record.is_wanted && self.device.is_none() && self.files.is_none() =>
            {
                record
            }
            _ => {
                self.newest = None;
                return Ok(());
            }
        };
        let is_relied_on = |stage| !matches!(stage, PairStage::Seeding | PairStage::TakenOver);
        let pair = record.pair.as_ref().filter(|pair| is_relied_on(pair.stage));
        let named = pair.map(|pair| &pair.backup).or(record.kept.as_ref().map(|it| &it.host));
        let copy = |name: &HostName| self.hosts.iter().find(|host| host.name == *name)?.copy();
        let found = named.and_then(copy).map(|copy| copy.at);
        // The copy is lost with its host, or the VM boots from it.
        if self.hosts.iter().any(|host| self.is_declared_dead(&host.name)) {
            self.newest = None;
        } else if found < self.newest {
            let what = format!("the log names {named:?} with {found:?}, not {:?}", self.newest);
            return Err(Violation { invariant: "newest usable copy never deleted", what });
        } else if pair.is_some() {
            self.newest = found;
        }
        Ok(())
    }

    fn is_declared_dead(&self, host: &HostName) -> bool {
        matches!(self.log.get(&Key::Host(host.clone())), Some(Record::Host(it)) if it.declared_dead)
    }
}
