//! libvirt on a host: a model of its daemon, and a driver of the production rules for who may run a
//! domain.
//!
//! The daemon kills an unfinished copy when the connection that prepared it closes. It lets a
//! source run when that connection closes before the end of its stream, and leaves it paused
//! afterwards. A daemon that starts again does the same at once.

use rackferry_agent_core::Event as Happened;
use rackferry_agent_core::domain::arriving::never_ran;
use rackferry_libvirt::phases::{Copy as Known, Source, SourceEvent, Step, Target, TargetEvent};
use rackferry_libvirt::wire::{DomainState, Reason};
use rackferry_migrator_protocol::session::{source, target};

use super::Host;
use super::chores::{Chore, SessionEvent};
use super::qemu::{self, Copy, Qemu};
use crate::clock::MS;
use crate::invariants::waits_for_a_person;
use crate::world::{Happening, World};

/// Pause before a daemon that does not answer is asked again.
const AGAIN: u64 = 100 * MS;

/// libvirt's daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Daemon {
    pub up: bool,
    /// Counts the daemon's starts.
    life: u64,
}

impl Default for Daemon {
    fn default() -> Self {
        Self { up: true, life: 1 }
    }
}

impl Daemon {
    /// This daemon after it was killed.
    pub(super) const fn killed(self) -> Self {
        Self { up: false, life: self.life + 1 }
    }
}

/// A domain's part in a migration. Its agent holds it with a connection to the daemon.
#[derive(Debug)]
pub struct Part {
    /// The start of the daemon that it is connected to.
    daemon: u64,
    rules: Rules,
}

#[derive(Debug)]
enum Rules {
    /// Its stream is being sent, or was.
    Leaves {
        rules: Source,
        /// QEMU is told that the target has everything.
        shut: bool,
        sending: bool,
    },
    Arrives(Target),
}

impl Host {
    /// Whoever must be asked about a VM answers: its QEMU, or libvirt.
    pub(super) fn answers(&self) -> bool {
        !self.slow && self.libvirt.is_none_or(|daemon| daemon.up)
    }

    /// Its agent can end a VM: a domain that it manages by libvirt alone.
    pub(super) fn may_end(&self, vm: usize) -> bool {
        let is_left = self.agent.as_ref().is_some_and(|agent| agent.unreachable.contains(&vm));
        let is_dead = self.copies[vm].as_ref().is_some_and(|copy| copy.qemu == Qemu::Dead);
        self.libvirt.is_none_or(|daemon| daemon.up) || is_left || is_dead
    }

    /// The connection that holds a domain's part lives.
    fn holds(&self, vm: usize) -> bool {
        let part = self.agent.as_ref().and_then(|agent| agent.domains.get(&vm));
        let daemon = self.libvirt.filter(|daemon| daemon.up);
        part.zip(daemon).is_some_and(|(part, daemon)| part.daemon == daemon.life)
    }

    /// libvirt was told to let a domain run, and its agent does not know yet whether it did.
    pub(super) fn is_being_let_run(&self, vm: usize) -> bool {
        let part = self.agent.as_ref().and_then(|agent| agent.domains.get(&vm));
        let rules = part.map(|part| &part.rules);
        matches!(rules, Some(Rules::Arrives(rules)) if rules.copy() == Known::Unknown)
    }

    /// A domain begins to take part in a migration; false if libvirt does not answer. Of other VMs
    /// nothing is known here.
    fn takes_part(&mut self, vm: usize, rules: Rules) -> bool {
        let Some(daemon) = self.libvirt else { return true };
        match &mut self.agent {
            Some(agent) if daemon.up => {
                agent.domains.insert(vm, Part { daemon: daemon.life, rules });
            }
            // The part of an earlier QEMU says nothing about one that runs now.
            Some(agent) if matches!(rules, Rules::Leaves { .. }) => _ = agent.domains.remove(&vm),
            _ => {}
        }
        daemon.up
    }

    /// A domain is prepared to arrive.
    pub(super) fn awaits(&mut self, vm: usize) -> bool {
        self.takes_part(vm, Rules::Arrives(Target::new(false)))
    }

    /// A domain's stream begins.
    pub(super) fn sends(&mut self, vm: usize) -> bool {
        let rules = Source::default();
        self.takes_part(vm, Rules::Leaves { rules, shut: false, sending: true })
    }

    fn leaving(&mut self, vm: usize) -> Option<(&mut Source, &mut bool, &mut bool)> {
        match &mut self.agent.as_mut()?.domains.get_mut(&vm)?.rules {
            Rules::Leaves { rules, shut, sending } => Some((rules, shut, sending)),
            Rules::Arrives(_) => None,
        }
    }

    fn arriving(&mut self, vm: usize) -> Option<&mut Target> {
        match &mut self.agent.as_mut()?.domains.get_mut(&vm)?.rules {
            Rules::Arrives(rules) => Some(rules),
            Rules::Leaves { .. } => None,
        }
    }

    /// libvirt has not reported the end of a domain's stream yet.
    pub(super) fn awaits_stream(&self, vm: usize) -> bool {
        let part = self.agent.as_ref().and_then(|agent| agent.domains.get(&vm));
        part.is_some_and(|part| matches!(part.rules, Rules::Leaves { sending: true, .. }))
    }

    /// QEMU is about to be told that the target has everything.
    pub(super) fn tells_shut(&mut self, vm: usize) {
        if let Some(copy) = &mut self.copies[vm] {
            copy.notes.is_incomplete = false;
        }
        if let Some((_, shut, _)) = self.leaving(vm) {
            *shut = true;
        }
    }

    /// The connection that prepared a domain is lost: libvirt kills it, or has forgotten it.
    pub(super) fn has_lost(&self, vm: usize) -> bool {
        self.libvirt.is_some() && !self.holds(vm)
    }
}

/// What libvirt says of a copy.
fn standing(copy: &Copy) -> DomainState {
    match copy.qemu {
        Qemu::Running | Qemu::Sending => DomainState::Running,
        Qemu::Dead if copy.abandoned => DomainState::Off(Reason::NeverRan),
        Qemu::Dead => DomainState::Off(Reason::Other(3)),
        _ => DomainState::Paused(Reason::Migration),
    }
}

impl World {
    /// The daemon of a host is killed, and started again after a while. What it was told a moment
    /// before it may have done.
    pub fn kill_libvirt(&mut self, host: usize, pause: u64) {
        let Some(daemon) = self.hosts[host].libvirt.filter(|daemon| daemon.up) else {
            return;
        };
        self.trace.say(self.clock.now, || format!("{}'s libvirt dies", self.hosts[host].name));
        (0..self.plan.vms).for_each(|vm| self.finishes_unheard(host, vm, 500));
        self.hosts[host].libvirt = Some(daemon.killed());
        self.clock.after(pause, Happening::StartLibvirt(host));
        for vm in 0..self.plan.vms {
            // What it has just started it may not have written down.
            let forgets = self.dice.chance(100);
            if let Some(copy) = &mut self.hosts[host].copies[vm] {
                copy.forgotten |= forgets && copy.qemu == Qemu::Incoming;
            }
            if self.hosts[host].leaving(vm).is_some_and(|(_, _, sending)| *sending) {
                let pause = self.dice.between(MS / 10, 30 * MS);
                self.later(host, pause, Chore::StreamOver(vm));
            }
        }
    }

    /// The daemon starts again: it ends every migration that it finds.
    pub fn start_libvirt(&mut self, host: usize) {
        if self.hosts[host].libvirt.is_none_or(|daemon| daemon.up) {
            return;
        }
        for vm in 0..self.plan.vms {
            self.guard_monitor(host, vm);
            let Some(copy) = &self.hosts[host].copies[vm] else { continue };
            match copy.qemu {
                Qemu::Incoming | Qemu::Receiving(_) | Qemu::Loaded if !copy.forgotten => {
                    self.abandon(host, vm);
                }
                Qemu::Sending | Qemu::Finishing => {
                    self.qemu_steps(host, vm, copy.serial, qemu::Step::Settle);
                }
                _ => {}
            }
        }
        if let Some(daemon) = &mut self.hosts[host].libvirt {
            daemon.up = true;
        }
        (0..self.plan.vms).for_each(|vm| self.notice_loss(host, vm));
        self.autostarts(host);
        self.trace.say(self.clock.now, || format!("{}'s libvirt starts", self.hosts[host].name));
    }

    /// Between two daemons, the guard of a monitor asks a QEMU whose Finish has no answer. It ends a
    /// guest that never ran, and notes that.
    fn guard_monitor(&mut self, host: usize, vm: usize) {
        let is_arriving = self.hosts[host].is_being_let_run(vm);
        let Some(copy) = &mut self.hosts[host].copies[vm] else { return };
        if copy.qemu != Qemu::Dead && never_ran(!copy.qemu.runs(), is_arriving) {
            copy.noted = true;
            self.abandon(host, vm);
        }
    }

    /// The agent notices that a source that was stopped has lost its connection.
    fn notice_loss(&mut self, host: usize, vm: usize) {
        let stopped = self.hosts[host].leaving(vm).filter(|(rules, _, sending)| {
            !**sending && rules.is_held() && rules.copy() == Known::Stopped
        });
        if stopped.and_then(|(rules, ..)| rules.handle(SourceEvent::Lost)) == Some(Step::Back) {
            self.goes_on(host, vm);
        }
    }

    /// The agent of a host dies, and with it its connections: libvirt kills what was to arrive,
    /// unless it was told to let it run.
    pub(super) fn connections_close(&mut self, host: usize) {
        if self.hosts[host].libvirt.is_none() {
            return;
        }
        for vm in 0..self.plan.vms {
            let state = &self.hosts[host];
            if state.is_being_let_run(vm) && !state.holds(vm) {
                // Nobody is left who could tell whether it has run.
                self.watch.killed_copies[vm] += 1;
            }
            self.finishes_unheard(host, vm, 1000);
            let pause = self.dice.between(MS / 10, 300 * MS);
            self.qemu_later(host, vm, pause, qemu::Step::Abandon);
        }
    }

    /// libvirt was told to let a domain run, and does so in so many of a thousand cases though
    /// nobody hears of it.
    fn finishes_unheard(&mut self, host: usize, vm: usize, often: u64) {
        let told = self.hosts[host].is_being_let_run(vm) && self.hosts[host].holds(vm);
        if told && self.dice.chance(often) {
            self.goes_on(host, vm);
        }
    }

    /// libvirt kills a copy that was never let run.
    pub(super) fn abandon(&mut self, host: usize, vm: usize) {
        // Where a fault has killed the source, this was the last copy.
        self.watch.killed_running[vm] |= self.watch.killed_copies[vm] > 0 && self.is_last(host, vm);
        if let Some(copy) = &mut self.hosts[host].copies[vm] {
            copy.abandoned = true;
        }
        self.qemu_dies(host, vm);
    }

    /// libvirt says that a domain's stream is over, or its connection is lost.
    pub(super) fn stream_over(&mut self, host: usize, vm: usize) {
        let held = self.hosts[host].holds(vm);
        let moved =
            self.hosts[host].copies[vm].as_ref().is_some_and(|c| c.qemu == Qemu::Postmigrate);
        let leaving = self.hosts[host].leaving(vm);
        if let Some((rules, shut, sending)) = leaving.filter(|(_, _, sending)| **sending) {
            *sending = false;
            if *shut {
                rules.handle(SourceEvent::Shut);
            }
            rules.handle(match (held, moved) {
                (false, _) => SourceEvent::Lost,
                (true, true) => SourceEvent::Performed,
                (true, false) => SourceEvent::Failed,
            });
            // QEMU that was told of the target's success may have completed all the same.
            if !held && !*shut {
                let failed = source::Event::QemuFailed("libvirt was lost".to_owned());
                self.tell_source_of(host, vm, failed);
            }
        }
        self.look_at_source(host, vm);
    }

    /// The agent looks what has become of a domain whose stream is over, until libvirt tells.
    pub(super) fn look_at_source(&mut self, host: usize, vm: usize) {
        let up = self.hosts[host].libvirt.is_some_and(|daemon| daemon.up);
        let seen = self.hosts[host].copies[vm].as_ref().map(standing);
        let Some((rules, ..)) = self.hosts[host].leaving(vm) else {
            // Its stream could not begin.
            if !up {
                return self.later(host, AGAIN, Chore::LookAtSource(vm));
            }
            return self.tell_source_of(host, vm, source::Event::Resumed);
        };
        if rules.copy() == Known::Unknown {
            let step = if up { rules.handle(SourceEvent::Seen(seen)) } else { Some(Step::Look) };
            match step {
                Some(Step::Look) => return self.later(host, AGAIN, Chore::LookAtSource(vm)),
                Some(Step::Back) => self.goes_on(host, vm),
                _ => {}
            }
        }
        let Some((rules, ..)) = self.hosts[host].leaving(vm) else { return };
        let event = match rules.copy() {
            Known::Stopped => source::Event::Postmigrate,
            Known::Runs if self.is_closed(host, vm) => source::Event::Resumed,
            Known::Runs => source::Event::QemuFailed("not completed".to_owned()),
            // Its process's end is told by itself.
            Known::Gone | Known::Ended | Known::Unknown => return,
        };
        self.tell_source_of(host, vm, event);
    }

    fn is_closed(&self, host: usize, vm: usize) -> bool {
        let mut sources = self.hosts[host].agent.iter().flat_map(|agent| agent.sources.values());
        sources.any(|session| session.vm == vm && !session.over && session.closed)
    }

    fn tell_source_of(&mut self, host: usize, vm: usize, event: source::Event) {
        let mut sources = self.hosts[host].agent.iter().flat_map(|agent| &agent.sources);
        let id = sources.find(|(_, session)| session.vm == vm && !session.over).map(|(&id, _)| id);
        if let Some(id) = id {
            // The session asks now and then.
            let pause = self.dice.between(MS / 10, 100 * MS);
            self.later(host, pause, Chore::Session(SessionEvent::Source(id, event)));
        }
    }

    /// libvirt resumes a domain.
    fn goes_on(&mut self, host: usize, vm: usize) {
        if let Some(serial) = self.hosts[host].copies[vm].as_ref().map(|copy| copy.serial) {
            self.qemu_steps(host, vm, serial, qemu::Step::Cont);
        }
    }

    /// A target session lets its domain run.
    pub(super) fn finish_soon(&mut self, host: usize, id: u64, vm: usize) {
        let pause = self.dice.between(1, 60) * MS;
        match self.tell_to_run(host, vm) {
            Some(step) => self.later(host, pause, Chore::Arrive(id, vm, step)),
            None => self.arrived_at_last(host, Some(id), vm),
        }
    }

    /// Tells libvirt to let a domain run that has arrived, if it can be told. What follows.
    fn tell_to_run(&mut self, host: usize, vm: usize) -> Option<Step> {
        let state = &mut self.hosts[host];
        let up = state.libvirt.is_some_and(|daemon| daemon.up);
        let held = state.holds(vm);
        let stopped = state.arriving(vm)?.copy() == Known::Stopped;
        let copy = state.copies[vm].as_mut()?;
        copy.noted &= !(stopped && held);
        copy.let_run = !copy.noted;
        if !up {
            return None;
        }
        state.arriving(vm)?.handle(if held { TargetEvent::Go } else { TargetEvent::Lost })
    }

    /// The next step of a domain that arrives.
    pub(super) fn arrive(&mut self, host: usize, id: Option<u64>, vm: usize, step: Step) {
        let up = self.hosts[host].libvirt.is_some_and(|daemon| daemon.up);
        let held = self.hosts[host].holds(vm);
        let event = match step {
            Step::Finish if held => {
                self.takes_cookie(host, vm);
                self.goes_on(host, vm);
                let runs = self.hosts[host].copies[vm].as_ref().is_some_and(|c| c.qemu.runs());
                if runs { TargetEvent::Finished } else { TargetEvent::Failed }
            }
            Step::Finish => TargetEvent::Lost,
            Step::End => {
                self.abandon(host, vm);
                TargetEvent::Seen(Some(DomainState::Off(Reason::NeverRan)))
            }
            _ if up => TargetEvent::Seen(self.hosts[host].copies[vm].as_ref().map(standing)),
            _ => match id {
                Some(id) => return self.later(host, AGAIN, Chore::Arrive(id, vm, step)),
                None => return,
            },
        };
        let next = self.hosts[host].arriving(vm).and_then(|rules| rules.handle(event));
        match next.filter(|step| *step != Step::Undefine) {
            Some(step) => self.arrive(host, id, vm, step),
            None => self.arrived_at_last(host, id, vm),
        }
    }

    /// What became of a domain that was to run is known.
    fn arrived_at_last(&mut self, host: usize, id: Option<u64>, vm: usize) {
        let known = self.hosts[host].arriving(vm).map(|rules| rules.copy());
        if let Some(copy) =
            self.hosts[host].copies[vm].as_mut().filter(|_| known == Some(Known::Gone))
        {
            (copy.noted, copy.let_run) = (true, false);
            self.agent_event(host, Happened::Changed);
        }
        if let Some(id) = id {
            let event = match known {
                Some(Known::Runs) => target::Event::Resumed,
                _ => target::Event::QemuFailed("cont".to_owned()),
            };
            self.later(host, MS, Chore::Session(SessionEvent::Target(id, event)));
        }
    }

    /// An act lets a domain run.
    pub(super) fn resume_domain(&mut self, host: usize, vm: usize) {
        if self.hosts[host].is_sent_by_others(vm) {
            return;
        }
        if self.hosts[host].arriving(vm).is_some() {
            if let Some(step) = self.tell_to_run(host, vm) {
                self.arrive(host, None, vm, step);
            }
            return;
        }
        if !self.hosts[host].libvirt.is_some_and(|daemon| daemon.up) {
            return;
        }
        let known =
            self.hosts[host].leaving(vm).filter(|(rules, ..)| rules.copy() == Known::Stopped);
        let step = match known {
            Some((rules, ..)) => rules.handle(SourceEvent::Stays),
            // An earlier agent has left it so.
            None => Source::left(false).handle(SourceEvent::Stays),
        };
        if step == Some(Step::Back) {
            self.goes_on(host, vm);
        }
    }

    /// An operator sees that a VM is paused on its host and is nowhere else, and resumes it by
    /// `virsh`. libvirt lets nobody do that as long as it holds the domain for its migration.
    pub fn resume_by_hand(&mut self) {
        for vm in 0..self.plan.vms {
            let alive = |host: &usize| {
                self.hosts[*host].copies[vm].as_ref().is_some_and(|copy| copy.qemu != Qemu::Dead)
            };
            let hosts: Vec<usize> = (0..self.hosts.len()).filter(alive).collect();
            let [host] = hosts[..] else { continue };
            let state = &self.hosts[host];
            let Some(copy) = &state.copies[vm] else { continue };
            let is_newest = copy.memory == self.watch.memories[vm];
            let up = state.libvirt.is_some_and(|daemon| daemon.up);
            let stands = copy.qemu == Qemu::Postmigrate && !waits_for_a_person(self, vm, copy);
            let runs_elsewhere = self.hosts.iter().any(|other| other.domains[vm].unmanaged);
            if stands && is_newest && !runs_elsewhere && up && !state.holds(vm) {
                self.trace.say(self.clock.now, || format!("virsh resume v{vm} on {}", state.name));
                return self.goes_on(host, vm);
            }
        }
    }
}
