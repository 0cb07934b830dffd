//! An operator uses `virsh` on a primary whose agent is dead or cut off, while the coordinators and
//! the backup's host are well.
//!
//! **Invariants:** in full mode, a QEMU that he has started or migrated does not run beside the backup.
//! In standby mode, the backup does not replace a primary that he has ended.

use std::ops::Range;
use std::time::Duration;

use rackferry_agent_core::protection::custody::OVERDUE_AFTER;
use rackferry_agent_core::protection::primary::Findings;
use rackferry_agent_core::protection::start_guard::{Look, Qemu, QemuState, StartGuard};
use rackferry_fleet::Moment;
use rackferry_model::protection::ProtectionMode;

use super::host::{Host, Vm};
use super::{FAILOVER_STEPS, STEP_NS, World};
use crate::invariants::Violation;

/// The operator acts within so many steps: before the bar, or after it.
const ACTS_WITHIN: u64 = 10;

/// No migration ends sooner after a cut, because the guard is simulated only while its bar is due.
const OVERDUE_STEPS: u64 = OVERDUE_AFTER.as_nanos() as u64 / STEP_NS;

/// What the operator does to a silent primary in full mode.
struct Acts {
    restarts: bool,
    /// The steps during which his `virsh migrate` copies the domain.
    migration: Option<Range<u64>>,
}

/// The process that guards the start of a primary.
struct Guard {
    rule: StartGuard,
    began: Moment,
    checkpointed: Option<Moment>,
    is_barred: bool,
}

impl Guard {
    /// It has begun with the primary's last checkpoint.
    fn of(host: &Host) -> Option<Self> {
        let began = host.session.as_ref()?.checkpointed();
        let rule = StartGuard::new(host.vm.as_ref().map(|vm| vm.life), true, [].into());
        Some(Self { rule, began, checkpointed: Some(began), is_barred: false })
    }

    /// True if the guard cancels a migration that is under way.
    fn look(&mut self, host: &mut Host, now: Moment) -> bool {
        let checkpointed = host.session.as_ref().map(|session| session.checkpointed());
        let has_checkpoint = checkpointed > std::mem::replace(&mut self.checkpointed, checkpointed);
        let at = Duration::from_nanos(now.since(self.began));
        let bars = self.rule.bars(Look { at, has_checkpoint, has_agent: host.has_agent });
        self.is_barred = bars.unwrap_or(self.is_barred);
        let Some(vm) = host.vm.as_mut().filter(|_| bars == Some(true)) else { return false };
        if self.rule.suspends(qemu(vm)) {
            vm.is_paused = true;
            self.rule.has_suspended();
        }
        self.rule.cancels_migration(vm.life, true)
    }

    fn end(&self, host: &mut Host, is_revoked: bool) -> Result<(), Violation> {
        let Some(vm) = &mut host.vm else { return Ok(()) };
        vm.is_paused &= !self.rule.resumes(qemu(vm), is_revoked);
        if is_revoked && vm.is_paused {
            let what = format!("the new QEMU on {} stays suspended", host.name);
            return Err(Violation { invariant: "a start runs once its backup is revoked", what });
        }
        Ok(())
    }
}

fn qemu(vm: &Vm) -> Qemu {
    let state = match vm {
        Vm { is_dead: true, .. } => QemuState::Other,
        Vm { is_paused: true, .. } => QemuState::Suspended,
        _ => QemuState::Running,
    };
    Qemu { pid: vm.life, state }
}

impl World<'_> {
    /// Begins with a VM that is protected.
    pub(super) fn act_unwatched(&mut self) -> Result<(), Violation> {
        let Some((primary, backup)) = self.ready_hosts() else { return Ok(()) };
        match self.mode {
            // With a block device, silence causes no failover.
            _ if self.device.is_some() => Ok(()),
            // The backup sees a start from shared files itself, as in `by_hand`.
            ProtectionMode::Full if self.files.is_some() => Ok(()),
            ProtectionMode::Full => {
                self.act_under_guard(primary, backup, Acts { restarts: true, migration: None })
            }
            ProtectionMode::Standby => self.end_unwatched(primary, backup),
        }
    }

    /// Begins with a VM that is protected. Only in full mode, and without a block device, does silence
    /// cause a failover.
    pub(super) fn migrate_unwatched(&mut self) -> Result<(), Violation> {
        if self.mode != ProtectionMode::Full || self.device.is_some() {
            return self.migrate_by_hand();
        }
        let Some((primary, backup)) = self.ready_hosts() else { return Ok(()) };
        let ends = OVERDUE_STEPS + 1 + self.dice.below(FAILOVER_STEPS - OVERDUE_STEPS - 1);
        let migration = Some(self.dice.below(ends)..ends);
        let restarts = self.files.is_none() && self.dice.chance(500);
        self.act_under_guard(primary, backup, Acts { restarts, migration })
    }

    fn act_under_guard(
        &mut self,
        primary: usize,
        backup: usize,
        Acts { restarts, mut migration }: Acts,
    ) -> Result<(), Violation> {
        let host = &mut self.hosts[primary];
        let Some(mut guard) = Guard::of(host) else { return Ok(()) };
        (host.reaches_coordinator, host.reaches_peers) = (false, false);
        if self.dice.chance(300) {
            host.kill_agent();
        }
        let acts = self.dice.below(ACTS_WITHIN);
        // After `virsh managedsave` or `virsh define`, a start does not meet the bar.
        let passes_bar = self.dice.chance(500);
        let heals = [(); 2].map(|()| self.dice.below(FAILOVER_STEPS));
        let (mut is_guarded, mut is_restarted) = (true, false);
        for step in 0..FAILOVER_STEPS {
            if migration.as_ref().is_some_and(|steps| steps.end == step)
                && let Some(third) = self.switch_over(primary, backup)
            {
                self.trace.say(self.now.0, || "protection: virsh migrate has ended".to_owned());
                return self.check_arrival([primary, backup, third]);
            }
            let host = &mut self.hosts[primary];
            [host.reaches_peers, host.reaches_coordinator] = heals.map(|at| step >= at);
            if restarts && is_guarded && step == acts && (passes_bar || !guard.is_barred) {
                self.trace.say(self.now.0, || "protection: virsh destroy; virsh start".to_owned());
                host.boot(&mut self.clients);
                is_restarted = true;
                migration.take_if(|steps| steps.start < step);
            }
            // libvirt ends only a suspension that comes during the migration. A domain that was
            // suspended before would arrive so, and do no harm.
            let is_suspended = is_restarted && host.vm.as_ref().is_some_and(|vm| vm.is_paused);
            migration.take_if(|steps| is_suspended && steps.start == step);
            if is_guarded {
                let cancels = guard.look(host, self.now);
                if migration.take_if(|steps| cancels && steps.contains(&step)).is_some() {
                    // libvirt ends a suspension with the migration. The guard looks ten times a step.
                    host.vm.iter_mut().for_each(|vm| vm.is_paused &= !is_restarted);
                    guard.look(host, self.now);
                }
                let is_pair_over = host.has_agent && host.session.is_none();
                let is_revoked = self.revoke(primary, backup);
                if is_revoked || is_pair_over {
                    is_guarded = false;
                    guard.end(&mut self.hosts[primary], is_revoked)?;
                }
            }
            if is_restarted {
                // The answers of a start that precedes the bar are lost, and its disk is only kept.
                (self.newest, self.clients.seen) = (None, 0);
            }
            self.step()?;
            self.check_second_copy(primary, backup)?;
        }
        Ok(())
    }

    /// An agent that has found a new QEMU, or none, calls the backup. True if that has confirmed the
    /// call.
    pub(super) fn revoke(&mut self, primary: usize, backup: usize) -> bool {
        let host = &self.hosts[primary];
        let found = host.session.as_ref().and_then(|session| session.findings());
        let calls = found.is_some_and(Findings::outdate_backup);
        let is_heard = calls && host.reaches_peers;
        let Host { session: Some(session), standby, .. } = &mut self.hosts[backup] else {
            return false;
        };
        standby.iter_mut().for_each(|standby| standby.is_outdated |= is_heard);
        is_heard && session.wanted().confirms_revocation()
    }

    /// The pair's own QEMU may run on, because it is mute.
    fn check_second_copy(&self, primary: usize, backup: usize) -> Result<(), Violation> {
        let (host, successor) = (&self.hosts[primary], &self.hosts[backup]);
        let runs = host.vm.as_ref().is_some_and(|vm| qemu(vm).state == QemuState::Running);
        if runs && host.note.is_none() && successor.vm.is_some() {
            let what = format!("{} runs a new QEMU, and {} its backup", host.name, successor.name);
            return Err(Violation { invariant: "no start beside a backup", what });
        }
        Ok(())
    }

    /// The guest answers its clients without checkpoints, until `virsh destroy` ends it.
    fn end_unwatched(&mut self, primary: usize, backup: usize) -> Result<(), Violation> {
        self.hosts[primary].kill_agent();
        (0..=self.dice.below(ACTS_WITHIN)).try_for_each(|_| self.step())?;
        self.trace.say(self.now.0, || "protection: virsh destroy without an agent".to_owned());
        let host = &mut self.hosts[primary];
        host.vm.iter_mut().for_each(|vm| vm.is_dead = true);
        host.start_agent(self.now);
        for _ in 0..FAILOVER_STEPS {
            self.step()?;
            let successor = &self.hosts[backup];
            if successor.vm.is_some() {
                let what = format!("{} continues from before the agent's end", successor.name);
                return Err(Violation { invariant: "no backup replaces a later QEMU", what });
            }
        }
        Ok(())
    }
}
