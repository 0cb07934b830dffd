//! An operator who types `virsh` where that is not safe for Rackferry, above all while an agent is
//! down. He leaves out only what the manual forbids because no agent can know of it.

use rackferry_agent_core::domain::leaving::Handover;
use rackferry_agent_core::{Event, Moment, Role};

use crate::clock::SECOND;
use crate::faults::Kind;
use crate::host::qemu::{Copy, Qemu, Step};
use crate::host::{Definition, Host};
use crate::world::{Happening, World};

impl World {
    /// The operator notices that a host's agent has died, and sees to the domains that migrate there.
    pub fn notice_dead_agent(&mut self, host: usize) {
        if self.healing || !self.plan.kinds.contains(&Kind::VirshMigrate) {
            return;
        }
        for vm in 0..self.plan.vms {
            if self.hosts[host].copies[vm].as_ref().is_some_and(|it| it.standing.mark.is_some()) {
                for kind in [Kind::UnsafeVirsh, Kind::VirshMigrate] {
                    let pause = self.dice.below(2 * SECOND);
                    self.clock.after(pause, Happening::Strike(kind, host, vm));
                }
            }
        }
    }

    /// `virsh migrate --live --persistent --undefinesource` to any host that can take the domain. Half
    /// of these are cut before Confirm: the old copy then stays paused for `pause`.
    pub fn virsh_migrate(&mut self, vm: usize, pause: u64) {
        let from = self.watch.ran_last[vm];
        let targets = (0..self.hosts.len()).filter(|&to| self.may_migrate(vm, from, to));
        let targets: Vec<usize> = targets.collect();
        if let Some(to) = self.dice.pick(&targets) {
            self.virsh_migrate_to(vm, [from, to], pause);
        }
    }

    /// While the operator reads that a copy is to be removed, a colleague may move the domain there.
    /// True if he does.
    pub(super) fn outrun_advice(&mut self, vm: usize, to: usize) -> bool {
        let from = self.watch.ran_last[vm];
        let may_act = self.plan.kinds.contains(&Kind::VirshMigrate);
        let acts = may_act && self.may_migrate(vm, from, to) && self.dice.chance(500);
        if acts {
            self.virsh_migrate_to(vm, [from, to], SECOND);
        }
        acts
    }

    fn virsh_migrate_to(&mut self, vm: usize, [from, to]: [usize; 2], pause: u64) {
        let is_cut = self.dice.chance(500);
        self.trace.say(self.clock.now, || {
            format!("virsh migrate v{vm} from host {from} to host {to}, cut: {is_cut}")
        });
        self.operator.arrivals.insert(to, self.clock.now);
        let left = std::mem::take(&mut self.hosts[from].domains[vm]);
        let whole = left.definition.is_some_and(|it| it.whole);
        let arrived = &mut self.hosts[to].domains[vm];
        arrived.definition = Some(Definition { whole, ..Definition::ORIGINAL });
        (arrived.saved_in, arrived.is_redefined) = (None, true);
        // To the agents, the domain has ended on one host and was started on the other.
        self.watch.killed_copies[vm] += 1;
        self.start_domain(to, vm);
        match self.hosts[from].copies[vm].as_mut().filter(|it| is_cut && it.qemu.runs()) {
            Some(copy) => {
                copy.qemu = Qemu::Postmigrate;
                self.qemu_later(from, vm, pause, Step::Destroy);
            }
            None => self.qemu_dies(from, vm),
        }
        self.agent_event(from, Event::Changed);
    }

    fn may_migrate(&self, vm: usize, from: usize, to: usize) -> bool {
        let (source, target) = (&self.hosts[from], &self.hosts[to]);
        let is_whole = |copy: &Copy| {
            let is_settled = copy.standing.role == Role::Run && copy.lacks().is_none();
            copy.qemu == Qemu::Running && !copy.suspended && is_settled
        };
        let runs = source.domains[vm].unmanaged || source.copies[vm].as_ref().is_some_and(is_whole);
        // A third host that may have run the domain starts it, if it hears of no other copy.
        let is_harmless = |copy: &Copy| {
            let is_empty = matches!(copy.qemu, Qemu::Incoming | Qemu::Dead);
            copy.standing.role == Role::Incoming && !copy.standing.about_to_run && is_empty
        };
        let mut others = self.hosts.iter().enumerate().filter(|(at, _)| ![from, to].contains(at));
        runs && !source.has_source_session(vm)
            && [source, target].into_iter().all(Host::libvirt_is_up)
            && !target.is_active(vm)
            && !target.domains[vm].other_disk
            && others.all(|(_, other)| other.copies[vm].as_ref().is_none_or(is_harmless))
    }

    /// Tries to run each copy of a domain that its migration has left standing or defined.
    pub fn unsafe_virsh(&mut self, vm: usize) {
        for host in 0..self.hosts.len() {
            if self.hosts[host].libvirt_is_up() {
                self.start_target(host, vm);
                self.revive_source(host, vm);
            }
        }
    }

    /// `virsh start` with the definition that an agent has put on a target.
    fn start_target(&mut self, host: usize, vm: usize) {
        let definition = self.hosts[host].domains[vm].definition;
        if definition.is_some_and(|it| it.awaits_domain && !it.is_barred) {
            self.trace.say(self.clock.now, || format!("virsh start v{vm} on target {host}"));
            self.start_domain(host, vm);
        }
    }

    /// `virsh resume` of a stopped source whose agent is down. If the latch refuses that,
    /// `virsh destroy` and `virsh start`.
    fn revive_source(&mut self, host: usize, vm: usize) {
        let state = &self.hosts[host];
        let is_left = |copy: &&Copy| {
            let is_ours = copy.standing.mark.is_some() && !copy.notes.is_incomplete;
            // Without a guard, the pause may be that of his own `virsh migrate`.
            let is_ours = is_ours && !copy.notes.has_lost_guard;
            copy.qemu == Qemu::Postmigrate && is_ours && state.agent.is_none()
        };
        let Some(copy) = state.copies[vm].as_ref().filter(is_left) else { return };
        self.trace.say(self.clock.now, || format!("virsh resume v{vm} on source {host}"));
        let Some(sent_at) = copy.notes.sent_at else {
            let serial = copy.serial;
            return self.qemu_steps(host, vm, serial, Step::Cont);
        };
        let handover = Handover { sent_at, lends_pages: copy.part().is_some(), has_agent: false };
        self.kill_qemu(host, vm);
        if !handover.is_bar_due(Moment(self.clock.now)) {
            self.start_domain(host, vm);
        }
    }
}
