//! Sources whose guards die. A living agent replaces a guard at once, so they die together with it.

use rackferry_agent_core::Side;

use super::qemu::{Copy, Qemu, Step};
use crate::world::World;

impl Copy {
    fn leaves(&self) -> bool {
        self.standing.mark.is_some_and(|mark| mark.side == Side::Source)
    }

    /// An agent that adopts a source notes what is unproven, and only then starts a new guard.
    pub(super) fn adopt_guard(&mut self) {
        let has_guard = !std::mem::take(&mut self.notes.has_lost_guard);
        if self.noted().is_unproven(has_guard) {
            (self.notes.is_incomplete, self.notes.is_unproven) = (true, true);
        }
    }

    /// No agent resumes it, because another migration may have stopped it.
    fn is_left_paused(&self) -> bool {
        self.notes.is_unproven && self.qemu == Qemu::Postmigrate
    }
}

impl World {
    /// Half of these are upgrades from 0.5, whose agents do not note that a stream is incomplete.
    pub fn kill_guards(&mut self, host: usize, pause: u64) {
        let is_upgrade = self.dice.chance(500);
        self.kill_agent(host);
        for copy in self.hosts[host].copies.iter_mut().flatten().filter(|copy| copy.leaves()) {
            copy.notes.has_lost_guard = true;
            copy.notes.is_incomplete &= !is_upgrade;
        }
        self.start_agent_later(host, pause);
    }

    /// As the manual says, an operator resumes a domain that its agent has left paused, if it runs on
    /// no other host. True if there was one.
    pub fn resume_left_paused(&mut self) -> bool {
        let mut any = false;
        for vm in 0..self.plan.vms {
            let active = (0..self.hosts.len()).filter(|&host| self.hosts[host].is_active(vm));
            let [host] = active.collect::<Vec<_>>()[..] else { continue };
            let is_his = |copy: &&Copy| {
                copy.is_left_paused() && !copy.leaves() && copy.memory == self.watch.memories[vm]
            };
            if let Some(copy) = self.hosts[host].copies[vm].as_ref().filter(is_his) {
                self.trace.say(self.clock.now, || format!("virsh resume v{vm} on host {host}"));
                self.qemu_steps(host, vm, copy.serial, Step::Cont);
                any = true;
            }
        }
        any
    }
}
