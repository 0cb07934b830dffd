//! An operator who works on whole hosts. He cuts the power of an evacuation's sources as soon as
//! `rackferry evacuate` has ended with exit code 0, and does not always wait for that.

use std::collections::BTreeMap;

use rackferry_fleet::{EvacuationId, EvacuationState, Fleet, HostName, Moment};

use super::{Reply, Request};
use crate::clock::{MS, SECOND};
use crate::coverage::{COPYING, HANDED_OVER};
use crate::faults::Kind;
use crate::invariants::hosts_spared;
use crate::net::Frame;
use crate::world::{Happening, World};

/// Between two snapshots that a watching client gets.
const WATCH_EVERY: u64 = 200 * MS;
/// How long a roll call waits for agents.
const ROLL_CALL: u64 = 20 * SECOND;

/// What the coordinator's shell keeps while it asks the sources of an evacuation.
#[derive(Clone, Debug)]
pub struct RollCall {
    /// When the command began to ask.
    pub began: u64,
    /// When each agent answered first.
    pub answers: BTreeMap<HostName, Moment>,
}

/// What the command asks last, to decide on its exit code.
pub(super) fn emptied(fleet: &Fleet, id: EvacuationId, roll_call: &RollCall) -> Reply {
    let done = fleet.evacuation(id).filter(|view| view.state == EvacuationState::Done);
    let empty = done.filter(|_| fleet.remains_after_roll_call(id, &roll_call.answers).is_empty());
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
        if self.fleet().is_none_or(goes_on) || self.asks_sources(id) {
            self.clock.after(WATCH_EVERY, Happening::Follow(id));
        } else if let Some(roll_call) = self.operator.roll_calls.remove(&id) {
            self.call(Request::Emptied(id, roll_call));
        }
    }

    /// Puts a question to each source that the fleet wants to hear. False if the roll call is over.
    fn asks_sources(&mut self, id: EvacuationId) -> bool {
        let new = RollCall { began: self.clock.now, answers: BTreeMap::new() };
        let RollCall { began, answers } = self.operator.roll_calls.entry(id).or_insert(new).clone();
        let Some(fleet) = self.fleet().filter(|_| self.clock.now < began + ROLL_CALL) else {
            return false;
        };
        let mut open = fleet.emptied_by(id);
        open.retain(|host| fleet.agent_to_ask(host, answers.get(host).copied()).is_some());
        let hosts = self.hosts.iter().filter(|host| open.contains(&host.name));
        let streams: Vec<_> = hosts.filter_map(|host| host.agent.as_ref()?.stream).collect();
        for stream in streams {
            self.send(stream, 1, Frame::Question(id));
        }
        !open.is_empty()
    }

    /// This is no fault, so it excuses nothing in any invariant. The operator spares only a host to
    /// which he has moved a domain after the command `asked` its sources.
    pub(super) fn switch_off_empty(&mut self, names: &[HostName], asked: u64) {
        for host in 0..self.hosts.len() {
            let name = &self.hosts[host].name;
            let is_refilled = self.operator.arrivals.get(&host).is_some_and(|&at| at >= asked);
            if self.healing || !names.contains(name) || is_refilled {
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
