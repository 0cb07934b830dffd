//! An operator who types `virsh`: in the middle of migrations, and to bring domains back at the
//! end.
//!
//! Nothing can keep two copies apart that a person starts by hand while an order to resume one is
//! on its way. So this operator starts a domain only where it ran last, and only if no such order
//! can be under way. He removes a bar that is in his way. The acts without such care are in
//! [`super::unsafe_virsh`].

use rackferry_agent_core::definition::{goes_when_destroyed, is_kept};
use rackferry_agent_core::{Event, Role, Side, VmState};
use rackferry_fleet::{Fleet, Key, OwnerState, Phase, Record, Stranger, VmName};

use super::vm_name;
use crate::faults::Kind;
use crate::host::qemu::{Copy, Qemu};
use crate::host::{Definition, Host};
use crate::invariants::waits_for_a_person;
use crate::net::Purpose;
use crate::world::{Happening, World};

impl World {
    /// `virsh start`, `suspend` or `destroy`, whichever can be done to a VM.
    pub fn type_virsh(&mut self, vm: usize, pause: u64) {
        let host = self.watch.ran_last[vm];
        if !self.hosts[host].libvirt_is_up() {
            return;
        }
        if !self.hosts[host].is_active(vm) {
            if self.may_start(host, vm) {
                self.trace.say(self.clock.now, || format!("virsh start v{vm} on host {host}"));
                self.start_domain(host, vm);
            }
        } else if self.dice.chance(300) {
            self.kill_qemu(host, vm);
        } else if let Some(copy) = &mut self.hosts[host].copies[vm] {
            copy.suspended = true;
            self.trace.say(self.clock.now, || format!("virsh suspend v{vm} on host {host}"));
            self.clock.after(pause, Happening::Unsuspend(host, vm));
            self.agent_event(host, Event::Changed);
        }
    }

    /// `virsh resume` after `virsh suspend`.
    pub fn unsuspend(&mut self, host: usize, vm: usize) {
        let copy = self.hosts[host].copies[vm].as_mut();
        if copy.is_some_and(|copy| std::mem::take(&mut copy.suspended)) {
            self.agent_event(host, Event::Changed);
        }
    }

    pub(super) fn fleet(&self) -> Option<&Fleet> {
        self.nodes.iter().find_map(|node| node.leader()?.fleet())
    }

    fn may_start(&self, host: usize, vm: usize) -> bool {
        let mut others = self.hosts.iter().enumerate().filter(|(other, _)| *other != host);
        others.all(|(_, other)| {
            let may_be_resumed = other.copies[vm].as_ref().is_some_and(|copy| {
                copy.standing.mark.is_some_and(|mark| mark.side == Side::Target)
                    && !self.waits_for_operator(host, vm, copy)
            });
            let is_kept = other.copies[vm].as_ref().is_some_and(|copy| is_kept(&copy.standing))
                || other.domains[vm].definition.is_some_and(|it| it.autostart);
            !may_be_resumed && !is_kept && !other.domains[vm].unmanaged
        })
    }

    /// The source has booted after the commit, and the coordinator leaves what its target has
    /// loaded to a person.
    fn waits_for_operator(&self, source: usize, vm: usize, loaded: &Copy) -> bool {
        let state = &self.hosts[source];
        let record = self.truth.records.get(&Key::Vm(VmName::new(vm_name(vm))));
        let Some(Record::Vm(record)) = record else { return false };
        let OwnerState::Committed { migration, source_stopped: false } = record.standing else {
            return false;
        };
        let boot = state.agent.as_ref().map(|agent| &agent.boot);
        let is_heard = |fleet: &Fleet| {
            fleet.migration(migration).is_some_and(|view| view.phase == Phase::OwnerUnknown)
                && fleet.hosts().iter().any(|it| it.name == state.name && it.boot.as_ref() == boot)
        };
        let is_cut = self.net.conns.values().all(|it| it.purpose != Purpose::Pipe(migration.0));
        loaded.qemu == Qemu::Loaded
            && !loaded.let_run
            && is_cut
            && boot.is_some()
            && state.domains[vm].saved_in.is_some_and(|boot| boot != state.boots)
            && self.fleet().is_some_and(is_heard)
    }

    /// `rackferry-agent vm destroy --force`.
    pub(super) fn destroy_by_force(&mut self, host: usize, vm: usize) {
        self.trace.say(self.clock.now, || format!("operator: destroys v{vm} on host {host}"));
        let facts = self.hosts[host].facts(vm);
        let mark = facts.as_ref().and_then(|facts| facts.standing.mark);
        self.qemu_dies(host, vm);
        if !(facts.is_some_and(|facts| goes_when_destroyed(&facts)) && self.undefines(host, vm))
            && let Some(definition) = &mut self.hosts[host].domains[vm].definition
        {
            definition.by_hand = true;
            definition.lift_bar();
        }
        self.hosts[host].copies[vm] = None;
        self.agent_event(host, Event::Changed);
        if let Some(mark) = mark {
            self.agent_event(host, Event::Destroyed(mark.migration));
        }
    }

    /// One operator starts a domain on its source, which has booted after the commit. Another, who
    /// does not know that, removes the dead copy there so that the target goes on. True while they
    /// are at it.
    pub(super) fn remove_dead_sources(&mut self) -> bool {
        if !self.plan.kinds.contains(&Kind::Virsh) {
            return false;
        }
        let mut any = false;
        for vm in 0..self.plan.vms {
            let host = self.watch.ran_last[vm];
            let state = &self.hosts[host];
            let mut copies = self.hosts.iter().filter_map(|host| host.copies[vm].as_ref());
            if !state.copies[vm].as_ref().is_some_and(|copy| copy.qemu == Qemu::Dead)
                || !copies.any(|copy| self.waits_for_operator(host, vm, copy))
            {
                continue;
            }
            let is_it = |one: &Stranger| one.staying.vm.as_str() == vm_name(vm);
            let places = [state.name.to_string()];
            let reported =
                self.fleet().is_some_and(|it| it.strangers_on(&places).iter().any(is_it));
            if state.domains[vm].unmanaged && reported {
                self.destroy_by_force(host, vm);
            } else {
                self.start_domain(host, vm);
            }
            any = true;
        }
        any
    }

    /// When nothing else happens any more: starts domains that are down, and sees to definitions
    /// that were left to an operator. True if there was anything to do.
    pub fn tend_domains(&mut self) -> bool {
        let is_quiet =
            self.fleet().is_some_and(|it| !it.migrations().any(|m| m.record.is_active()));
        let is_heard = self.hosts.iter().all(|it| it.agent.as_ref().is_some_and(|it| it.taken));
        if !self.plan.definitions || !is_quiet || !is_heard {
            return false;
        }
        (0..self.plan.vms).filter(|vm| self.tend_domain(*vm)).count() > 0
    }

    /// What a target has of a domain that is not on record is left to a person, if it is whole or
    /// may have run.
    fn remove_unrecorded(&mut self, vm: usize) {
        if self.truth.records.contains_key(&Key::Vm(VmName::new(vm_name(vm)))) {
            return;
        }
        for host in 0..self.hosts.len() {
            let is_left = self.hosts[host].facts(vm).is_some_and(|it| {
                let died = it.state == VmState::Dead && it.may_have_run;
                it.standing.role == Role::Incoming && (died || it.state == VmState::Loaded)
            });
            if is_left {
                self.destroy_by_force(host, vm);
            }
        }
    }

    /// Starts a domain on the host that was given it, or else where it ran last, or else where its
    /// only definition is.
    fn bring_back(&mut self, vm: usize) -> bool {
        self.remove_unrecorded(vm);
        let keeps = |host: &Host| host.domains[vm].definition.is_some_and(|it| it.autostart);
        let defines = |host: &usize| self.hosts[*host].domains[vm].definition.is_some();
        let mut others = std::iter::once(self.watch.ran_last[vm]).chain(0..self.hosts.len());
        let Some(host) = self.hosts.iter().position(keeps).or_else(|| others.find(defines)) else {
            return false;
        };
        let is_only = (0..self.hosts.len()).filter(defines).count() == 1;
        let is_stale =
            |copy: &Copy| copy.qemu == Qemu::Postmigrate && waits_for_a_person(self, vm, copy);
        if is_only && self.hosts[host].copies[vm].as_ref().is_some_and(is_stale) {
            self.destroy_by_force(host, vm);
        }
        let starts = !self.hosts[host].is_active(vm) && self.may_start(host, vm);
        if starts {
            self.start_domain(host, vm);
        }
        starts
    }

    /// After `virsh migrate` has overtaken a migration, the manual says to remove what that has left
    /// on its source. True if there was anything.
    fn remove_overtaken(&mut self, vm: usize) -> bool {
        let is_left = |copy: &Copy| {
            copy.qemu == Qemu::Dead && copy.standing.mark.is_some_and(|it| it.side == Side::Source)
        };
        let found = self.hosts.iter().position(|it| it.copies[vm].as_ref().is_some_and(is_left));
        found.inspect(|&host| self.destroy_by_force(host, vm)).is_some()
    }

    fn tend_domain(&mut self, vm: usize) -> bool {
        let runs = |host: &Host| host.runs(vm);
        let Some(host) = self.hosts.iter().position(runs) else { return self.bring_back(vm) };
        let mut any = self.hosts[host].domains[vm].is_redefined && self.remove_overtaken(vm);
        for (at, state) in self.hosts.iter_mut().enumerate() {
            let domain = &mut state.domains[vm];
            if let Some(left) = domain.definition.filter(|it| it.by_hand) {
                let own = Definition { whole: left.whole, ..Definition::ORIGINAL };
                (domain.definition, domain.saved_in) = ((at == host).then_some(own), None);
                any = true;
            }
        }
        any
    }
}
