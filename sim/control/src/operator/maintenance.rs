//! An operator who works on whole hosts. He cuts the power of an evacuation's sources as soon as
//! `rackferry evacuate` has ended with exit code 0, and does not always wait for that.

use rackferry_fleet::{EvacuationId, EvacuationState, Fleet, HostName, Key, Record};

use super::{Reply, Request, vm_name};
use crate::clock::{MS, SECOND};
use crate::coverage::{COPYING, HANDED_OVER};
use crate::faults::Kind;
use crate::invariants::hosts_spared;
use crate::world::{Happening, World};

/// Between two snapshots that a watching client gets.
const WATCH_EVERY: u64 = 200 * MS;

/// What the command asks last, to decide on its exit code.
pub(super) fn emptied(fleet: &Fleet, id: EvacuationId) -> Reply {
    let done = fleet.evacuation(id).filter(|view| view.state == EvacuationState::Done);
    let empty = done.filter(|_| fleet.since_end(id).is_empty());
    Reply::Empty(empty.map(|view| view.record.source_hosts.clone()).unwrap_or_default())
}

impl World {
    /// A source has come to a phase. Random faults would too seldom meet the rules for these acts.
    pub fn maintain_at(&mut self, host: usize, vm: usize, phase: &str) {
        let kind = match phase {
            COPYING => Kind::KillGuards,
            HANDED_OVER => Kind::ShutDown,
            _ => return,
        };
        if self.plan.kinds.contains(&kind) && self.dice.chance(200) {
            self.clock.after(0, Happening::Strike(kind, host, vm));
        }
    }

    /// The command watches its evacuation until that ends, or is forgotten.
    pub fn follow(&mut self, id: EvacuationId) {
        if !self.plan.cuts_power || self.healing {
            return;
        }
        let goes_on =
            |fleet: &Fleet| fleet.evacuation(id).is_some_and(|view| view.record.ended.is_none());
        if self.fleet().is_none_or(goes_on) {
            self.clock.after(WATCH_EVERY, Happening::Follow(id));
        } else {
            self.call(Request::Emptied(id));
        }
    }

    /// The operator has moved a domain here by `virsh migrate`, and the coordinators do not have it here
    /// yet. The manual warns that an evacuation may miss it.
    fn has_unrecorded_arrival(&self, host: usize) -> bool {
        let host = &self.hosts[host];
        (0..self.plan.vms).any(|vm| {
            let record = self.truth.records.get(&Key::Vm(vm_name(vm).as_str().into()));
            let is_recorded = matches!(record, Some(Record::Vm(it)) if it.owner == host.name);
            host.domains[vm].is_redefined && host.runs(vm) && !is_recorded
        })
    }

    /// This is no fault, so it excuses nothing in any invariant.
    pub(super) fn switch_off_empty(&mut self, names: &[HostName]) {
        for host in 0..self.hosts.len() {
            let name = &self.hosts[host].name;
            if self.healing || !names.contains(name) || self.has_unrecorded_arrival(host) {
                continue;
            }
            self.trace.say(self.clock.now, || format!("operator: cuts the power of {name}"));
            if let Some(what) = hosts_spared::is_called_empty(self, host) {
                self.violated("hosts spared", what);
            }
            *self.coverage.phases.entry("emptied").or_default() += 1;
            let pause = self.dice.between(100 * MS, 5 * SECOND);
            self.switch_off(host, pause);
        }
    }
}
