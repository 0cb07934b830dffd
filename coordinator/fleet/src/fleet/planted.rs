//! Bugs made on purpose in the turn itself.

use super::{
    Fleet,
    leader::{Gate, Outputs},
};
use crate::{
    planted::PlantedBug,
    records::{Change, OwnerState, Record},
};

impl Fleet {
    /// Puts a bug in.
    pub fn plant(&mut self, bug: PlantedBug) {
        self.state.planted = Some(bug);
    }

    /// Lets outputs out too early.
    pub(super) fn spoil<A>(
        &self,
        gate: Gate,
        at_once: Outputs<A>,
        held: Outputs<A>,
    ) -> (Gate, Outputs<A>, Outputs<A>) {
        match gate {
            Gate::Write(_) if self.state.has(PlantedBug::SaysBeforeDurable) => {
                let notices = at_once.notices;
                (gate, Outputs { notices, ..held }, Outputs::default())
            }
            Gate::Barrier if self.state.has(PlantedBug::NoBarrier) => (Gate::Open, at_once, held),
            gate => (gate, at_once, held),
        }
    }

    /// Keeps the record of a commit back until the next turn.
    pub(super) fn hold_commits(&mut self, changes: &mut Vec<Change>) {
        let mut held = std::mem::take(&mut self.held);
        let (late, now) = std::mem::take(changes).into_iter().partition(is_commit);
        self.held = late;
        *changes = now;
        held.append(changes);
        *changes = held;
    }
}

fn is_commit(change: &Change) -> bool {
    matches!(
        change,
        Change::Put(Record::Vm(vm))
            if matches!(vm.standing, OwnerState::Committed { source_stopped: false, .. })
    )
}
