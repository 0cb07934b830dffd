//! An operator treats a protected domain like any other. He suspends it, and against the manual's
//! advice he also changes its devices, and in the end moves it with `virsh migrate`.
//!
//! **Invariants:** the backup does not take over from a primary that has migrated, and its new host
//! may pause it, but does not end it. The invariants of the first run judge his other acts.

use std::time::Duration;

use rackferry_agent_core::restarted::{Fate, Qemu};
use rackferry_fleet::{Moment, RecoveryAnswer};

use super::host::Vm;
use super::{FAILOVER_STEPS, World};
use crate::invariants::Violation;

impl World<'_> {
    /// libvirt needs no agent for these commands. It ignores a suspension of a paused domain.
    pub(super) fn use_virsh(&mut self) {
        let act = self.dice.below(16);
        let at = self.dice.index(self.hosts.len());
        let Some(vm) = self.hosts[at].vm.as_mut().filter(|vm| !vm.is_dead && !vm.is_hung) else {
            return;
        };
        let command = match act {
            0 | 1 if !vm.is_paused => {
                (vm.is_paused, vm.is_suspended) = (true, true);
                "suspend"
            }
            2..5 if vm.is_suspended => {
                vm.end_suspension();
                "resume"
            }
            // A snapshot and `blockcommit` are the same to the pair.
            5 => {
                vm.has_other_devices = true;
                "attach-disk"
            }
            _ => return,
        };
        self.trace.say(self.now.0, || format!("protection: virsh {command} on host {at}"));
    }

    /// Begins with a VM that is protected. Only one part of Rackferry may be able to tell of the
    /// migration: the source's agent to the coordinators or to the backup, or the target's agent. That
    /// part does so in time, because one that is late by seconds is as good as dead.
    pub(super) fn migrate_by_hand(&mut self) -> Result<(), Violation> {
        let Some((primary, backup)) = self.ready_hosts() else { return Ok(()) };
        let Some(third) = self.switch_over(primary, backup) else { return Ok(()) };
        let faults = self.dice.below(4);
        self.trace.say(self.now.0, || format!("protection: virsh migrate, with faults {faults}"));
        match faults {
            0 => {
                self.hosts[primary].kill_agent();
                self.hosts[third].report(self.now);
                self.deliver(third);
            }
            1 => {
                self.hosts[third].kill_agent();
                self.hosts[primary].reaches_peers = false;
            }
            2 => {
                self.hosts[third].kill_agent();
                self.hosts[primary].reaches_coordinator = false;
                (0..FAILOVER_STEPS).try_for_each(|_| self.run_agent(primary))?;
            }
            _ => {}
        }
        self.check_arrival([primary, backup, third])
    }

    /// Ends a `virsh migrate` of the primary, if that has a QEMU. Gives the place of its new host.
    pub(super) fn switch_over(&mut self, primary: usize, backup: usize) -> Option<usize> {
        let third = (0..self.hosts.len()).find(|at| ![primary, backup].contains(at))?;
        let vm = self.hosts[primary].vm.take()?;
        // The filter that holds its packets stays behind.
        self.hosts[third].vm =
            Some(Vm { released: None, is_paused: false, arrived: Some(self.now), ..vm });
        Some(third)
    }

    /// Runs on after the domain has migrated to the third host, for as long as a failover takes.
    pub(super) fn check_arrival(
        &mut self,
        [primary, backup, third]: [usize; 3],
    ) -> Result<(), Violation> {
        for _ in 0..FAILOVER_STEPS {
            self.revoke(primary, backup);
            // The migration has made the backup's copy useless.
            self.newest = None;
            self.step()?;
            let successor = &self.hosts[backup];
            if successor.vm.is_some() {
                let what = format!("{} continues from before virsh migrate", successor.name);
                return Err(Violation { invariant: "no backup replaces a later QEMU", what });
            }
            let target = &self.hosts[third];
            if target.vm.as_ref().is_none_or(|vm| vm.is_dead) {
                let what = format!("{} has ended the domain that has migrated to it", target.name);
                return Err(Violation { invariant: "only old copies are removed", what });
            }
        }
        Ok(())
    }
}

/// The answer of a recovered host that is to remove its old copy, and has the migrated domain instead.
pub fn spare_arrival(
    vm: &mut Vm,
    runs_nowhere_else: bool,
    age_ms: u64,
    now: Moment,
) -> RecoveryAnswer {
    let qemu = Qemu {
        age: Duration::from_nanos(vm.arrived.map_or(u64::MAX, |at| now.since(at))),
        recovery_age: Duration::from_millis(age_ms),
        runs_nowhere_else,
        runs: !vm.is_paused,
        autostart: None,
    };
    match qemu.fate() {
        Fate::Keep => {}
        Fate::End => vm.is_dead = true,
        Fate::Pause => {
            vm.is_paused = true;
            return RecoveryAnswer::Refused("it is paused for its operator".into());
        }
    }
    RecoveryAnswer::Done
}
