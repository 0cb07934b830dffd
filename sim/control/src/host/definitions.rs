//! Definitions of domains, their autostart and their disks: a model of what agents and libvirt do
//! with them, driven by the production rules of `rackferry_agent_core::definition`. Only in worlds
//! whose plan has definitions.

use rackferry_agent_core::definition::is_kept;
use rackferry_agent_core::{Event, MigrationId, Preparation, start};
use rackferry_fleet::{Key, Record, Strangers};

use super::Host;
use super::qemu::{Copy, Qemu};
use crate::Bug;
use crate::operator::vm_name;
use crate::world::{Happening, World};

/// What a host has of a domain beside its agent's copy.
#[derive(Clone, Copy, Debug, Default)]
pub struct Domain {
    /// Its definition in libvirt.
    pub definition: Option<Definition>,
    /// The agent has saved that it starts with its host, in this boot of the host.
    pub saved_in: Option<u64>,
    /// libvirt has started it, and the agent does not manage it.
    pub unmanaged: bool,
    /// The file under the path of its disk is not its disk: a mount is missing.
    pub other_disk: bool,
    /// `virsh migrate` has defined it here, so no migration of ours holds that definition.
    pub is_redefined: bool,
}

/// A definition. Every domain is meant to start with its host.
#[derive(Clone, Copy, Debug)]
pub struct Definition {
    /// It has the changes that wait for the domain's next start.
    pub whole: bool,
    /// libvirt starts the domain when the host boots.
    pub autostart: bool,
    /// An operator has removed the agent's copy by force: the definition is that operator's to see
    /// to.
    pub by_hand: bool,
    /// An agent has put it on a target, and has not heard that the domain belongs there.
    pub awaits_domain: bool,
    /// libvirt refuses to start it.
    pub is_barred: bool,
}

impl Definition {
    /// As its user has made it.
    pub const ORIGINAL: Self = Self {
        whole: true,
        autostart: true,
        by_hand: false,
        awaits_domain: false,
        is_barred: false,
    };

    /// The definition is its operator's from now on.
    pub fn lift_bar(&mut self) {
        (self.awaits_domain, self.is_barred) = (false, false);
    }
}

impl Host {
    /// A QEMU of this domain is there, managed or not.
    pub fn is_active(&self, vm: usize) -> bool {
        let lives = |copy: &Copy| copy.qemu != Qemu::Dead;
        self.domains[vm].unmanaged || self.copies[vm].as_ref().is_some_and(lives)
    }

    /// The VM runs here, managed or not, or would without a further order.
    pub fn runs(&self, vm: usize) -> bool {
        self.domains[vm].unmanaged || self.copies[vm].as_ref().is_some_and(|it| it.qemu.may_run())
    }

    /// libvirt answers.
    pub fn libvirt_is_up(&self) -> bool {
        self.libvirt.is_some_and(|daemon| daemon.up)
    }

    /// What its agent reports beside its VMs.
    pub(super) fn strangers(&self) -> Strangers {
        let named = |which: &dyn Fn(usize) -> bool| -> Vec<String> {
            (0..self.domains.len()).filter(|&vm| which(vm)).map(vm_name).collect()
        };
        let names = named(&|vm| self.domains[vm].unmanaged);
        let off = named(&|vm| self.domains[vm].definition.is_some() && !self.is_active(vm));
        Strangers { count: names.len() as u32, names, off, ..Strangers::default() }
    }
}

impl World {
    /// A source saves a domain's autostart and turns it off; false if it cannot.
    pub(super) fn holds_autostart(&mut self, host: usize, vm: usize) -> bool {
        let state = &mut self.hosts[host];
        let may = state.libvirt_is_up() && !state.full;
        let boots = state.boots;
        let domain = &mut state.domains[vm];
        let Some(definition) = &mut domain.definition else { return true };
        if may && std::mem::take(&mut definition.autostart) {
            domain.saved_in = Some(boots);
        }
        domain.is_redefined &= !may;
        may
    }

    /// A target defines a domain by its source's offer; false if it cannot, or has another disk.
    pub(super) fn defines(&mut self, host: usize, vm: usize, id: u64) -> bool {
        if !self.plan.definitions {
            return true;
        }
        let record = self.truth.records.get(&Key::Migration(MigrationId(id)));
        let is_retry = matches!(record, Some(Record::Migration(it)) if it.attempt > 1);
        let compares = !(is_retry && self.bug == Some(Bug::DisksComparedOnce));
        let state = &mut self.hosts[host];
        let may = state.libvirt_is_up() && !state.full;
        let boots = state.boots;
        let domain = &mut state.domains[vm];
        if !may || domain.unmanaged || domain.is_redefined || domain.other_disk && compares {
            return false;
        }
        let whole = self.bug != Some(Bug::DefinedByCookie);
        let is_barred = self.bug != Some(Bug::TargetNotBarred);
        domain.definition = Some(Definition {
            whole,
            autostart: false,
            by_hand: false,
            awaits_domain: true,
            is_barred,
        });
        domain.saved_in = Some(boots);
        true
    }

    /// libvirt finishes a migration. It has the source's last cookie if that agent still has its
    /// session.
    pub(super) fn takes_cookie(&mut self, host: usize, vm: usize) {
        let mut agents = self.hosts.iter().filter_map(|host| host.agent.as_ref());
        let has_come = agents.any(|agent| agent.sources.values().any(|one| one.vm == vm));
        if let Some(definition) = &mut self.hosts[host].domains[vm].definition {
            definition.whole |= has_come;
        }
    }

    /// An agent removes a definition; false if libvirt does not.
    pub(crate) fn undefines(&mut self, host: usize, vm: usize) -> bool {
        let state = &mut self.hosts[host];
        if state.domains[vm].definition.is_none() || state.domains[vm].is_redefined {
            return true;
        }
        if !state.libvirt_is_up() || state.domains[vm].unmanaged {
            return false;
        }
        (state.domains[vm].definition, state.domains[vm].saved_in) = (None, None);
        self.trace.say(self.clock.now, || format!("  {host}/v{vm} is undefined"));
        true
    }

    /// A host that keeps a VM turns its autostart on again, and starts it if it has booted
    /// meanwhile.
    pub(super) fn restores_autostart(&mut self, host: usize, vm: usize) {
        let state = &mut self.hosts[host];
        let kept = state.copies[vm].as_ref().is_some_and(|copy| is_kept(&copy.standing));
        if !kept || !state.libvirt_is_up() {
            return;
        }
        let domain = &mut state.domains[vm];
        let Some((definition, boot)) = domain.definition.as_mut().zip(domain.saved_in.take())
        else {
            return;
        };
        definition.autostart = true;
        definition.lift_bar();
        if boot != state.boots {
            self.start_domain(host, vm);
        }
    }

    /// An agent looks at its host's domains: it manages those that run, and lets go of those that
    /// have ended.
    pub(super) fn finds_domains(&mut self, host: usize) {
        if !self.plan.definitions || !self.hosts[host].libvirt_is_up() {
            return;
        }
        for vm in 0..self.plan.vms {
            if self.is_busy(host, vm) {
                continue;
            }
            self.restores_autostart(host, vm);
            let facts = self.hosts[host].facts(vm);
            if start(facts.as_ref()) == Preparation::Taken
                || facts.as_ref().is_some_and(|facts| facts.standing.destroyed)
            {
                continue;
            }
            if std::mem::take(&mut self.hosts[host].domains[vm].unmanaged) {
                let copy = Copy { memory: self.watch.memories[vm], ..self.running_copy(vm) };
                self.hosts[host].copies[vm] = Some(copy);
                self.agent_event(host, Event::Changed);
            } else if facts.is_some() && self.dice.chance(300) {
                self.destroy(host, vm);
            }
        }
    }

    /// libvirt starts a domain from its disks, unless it is active.
    pub fn start_domain(&mut self, host: usize, vm: usize) {
        if self.hosts[host].is_active(vm) || self.hosts[host].domains[vm].definition.is_none() {
            return;
        }
        self.trace.say(self.clock.now, || format!("  {host}/v{vm} boots"));
        self.hosts[host].domains[vm].unmanaged = true;
        self.hosts[host].domains[vm].definition.iter_mut().for_each(Definition::lift_bar);
        // Its memory was lost, and it may be off record until its agent lists it.
        self.watch.killed_running[vm] = true;
        self.watch.memories[vm] += 1;
        self.watch.ran_last[vm] = host;
        self.agent_event(host, Event::Changed);
    }

    /// A host has lost its power. Its libvirt comes back a little before its agent, or after it.
    pub fn cut_power(&mut self, host: usize, pause: u64) {
        if !self.plan.definitions {
            return;
        }
        let state = &mut self.hosts[host];
        state.boots += 1;
        state.has_booted = true;
        state.domains.iter_mut().for_each(|domain| domain.unmanaged = false);
        state.libvirt = state.libvirt.map(super::Daemon::killed);
        let pause = self.dice.between(pause / 2, pause + pause / 4);
        self.clock.after(pause, Happening::StartLibvirt(host));
    }

    /// libvirt's first start after a boot.
    pub(super) fn autostarts(&mut self, host: usize) {
        if !std::mem::take(&mut self.hosts[host].has_booted) {
            return;
        }
        for vm in 0..self.plan.vms {
            if self.hosts[host].domains[vm].definition.is_some_and(|it| it.autostart) {
                self.start_domain(host, vm);
            }
        }
    }

    /// A host that has nothing of a VM lacks the mount with its disk, until faults heal.
    pub fn lose_mount(&mut self, host: usize) {
        let state = &mut self.hosts[host];
        for (domain, copy) in state.domains.iter_mut().zip(&state.copies) {
            domain.other_disk |= domain.definition.is_none() && copy.is_none();
        }
    }
}
