//! An operator who runs the commands that `doctor` advises. The advice is the fleet's own text, and
//! he reads it as the soak's operator does.

use rackferry_agent_core::may_be_in_use;
use rackferry_fleet::Problem;
use rackferry_manual::advice::{self, Facts};

use super::{Request, vm_number};
use crate::clock::MS;
use crate::host::qemu::Qemu;
use crate::world::World;

/// The commands of one fix, each with its host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Advice {
    vm: usize,
    commands: Vec<(usize, String)>,
}

impl World {
    /// Follows one piece of advice that `doctor` has also given at the last look, because a person
    /// takes a moment to read. None is followed twice, unless an agent has refused it as outdated.
    /// True while there is any to follow.
    pub fn follow_doctor(&mut self) -> bool {
        if let Some(Advice { vm, commands }) = self.operator.outdated.take() {
            self.type_advised(commands[0].0, vm, &commands[0].1);
            return true;
        }
        let Some(fleet) = self.fleet().filter(|_| self.operator.is_thorough) else { return false };
        let problems = fleet.problems("");
        let mut open: Vec<Advice> = problems.iter().filter_map(|it| self.read_advice(it)).collect();
        open.retain(|it| !self.operator.followed.contains(it));
        if let Some(advice) = open.iter().find(|it| self.operator.advised.contains(it)).cloned() {
            self.trace.say(self.clock.now, || format!("doctor: {problems:?}"));
            *self.coverage.phases.entry("advised").or_default() += 1;
            let (host, first) = &advice.commands[0];
            if first.contains("vm destroy") && self.outrun_advice(advice.vm, *host) {
                self.operator.outdated = Some(advice);
            } else if advice
                .commands
                .iter()
                .all(|(host, it)| self.type_advised(*host, advice.vm, it))
            {
                self.operator.followed.push(advice);
            }
        }
        self.operator.advised = open;
        !self.operator.advised.is_empty()
    }

    /// None if the fix has no command whose condition holds.
    fn read_advice(&self, problem: &Problem) -> Option<Advice> {
        let vm = vm_number(problem.vm.as_ref()?)?;
        let running = || self.hosts.iter().filter(move |host| host.runs(vm));
        let mut copies = self.hosts.iter().filter_map(|host| host.copies[vm].as_ref());
        let facts = Facts {
            hosts: self.hosts.iter().map(|host| host.name.as_str()).collect(),
            runs_on: running().map(|host| host.name.as_str()).collect(),
            ran_last: self.hosts[self.watch.ran_last[vm]].name.as_str(),
            is_persistent: running().any(|host| host.domains[vm].definition.is_some()),
            is_suspended: copies.any(|copy| copy.suspended),
            has_changed_disks: false,
        };
        let mut commands = Vec::new();
        for (name, command) in advice::commands(&problem.fix, problem.host.as_str(), &facts) {
            commands.push((facts.hosts.iter().position(|it| *it == name)?, command));
        }
        (!commands.is_empty()).then_some(Advice { vm, commands })
    }

    /// Commands that only read, or that the model does not have, do nothing. False if the agent
    /// says that the advice is outdated.
    fn type_advised(&mut self, host: usize, vm: usize, command: &str) -> bool {
        self.trace.say(self.clock.now, || format!("operator: on host {host}: {command}"));
        let words: Vec<&str> = command.split(' ').collect();
        let state = &mut self.hosts[host];
        match words[..] {
            ["virsh", ..] if !state.libvirt_is_up() => {}
            ["virsh", "start", ..] => self.start_domain(host, vm),
            ["virsh", "destroy", ..] => {
                let ends = self.ends_by_advice(host, vm);
                if ends {
                    self.qemu_dies(host, vm);
                }
            }
            ["virsh", "autostart", "--disable", ..] => {
                if let Some(definition) = &mut state.domains[vm].definition {
                    definition.by_hand |= std::mem::take(&mut definition.autostart);
                }
            }
            ["virsh", "undefine", ..] => {
                (state.domains[vm].definition, state.domains[vm].saved_in) = (None, None);
            }
            ["rackferry-agent", "vm", "destroy", ..] => {
                let facts = self.hosts[host].facts(vm);
                let is_in_use = facts.as_ref().is_some_and(|it| may_be_in_use(it, false));
                if is_in_use && words.contains(&"--unless-running") {
                    return false;
                }
                let is_forced = words.contains(&"--force");
                let may = facts.is_some_and(|it| is_forced || it.standing.mark.is_none());
                if may && self.ends_by_advice(host, vm) {
                    self.destroy_by_force(host, vm);
                }
            }
            ["rackferry", "doctor", "--repair"] => {
                self.call(Request::Repair);
            }
            ["systemctl", "restart", "rackferry-agent"] => {
                self.kill_agent(host);
                self.start_agent_later(host, 100 * MS);
            }
            _ => {}
        }
        true
    }

    /// Only one copy ever runs, so no advice may end one that does. False if this advice would.
    fn ends_by_advice(&mut self, host: usize, vm: usize) -> bool {
        let qemu = self.hosts[host].copies[vm].as_ref().map_or(Qemu::Dead, |copy| copy.qemu);
        if qemu.runs() {
            let what = format!("doctor says to end v{vm} on host {host}, where it runs");
            self.violated("advice ends no running copy", what);
            return false;
        }
        if qemu != Qemu::Dead {
            self.watch.killed(vm, qemu, false);
        }
        true
    }
}
