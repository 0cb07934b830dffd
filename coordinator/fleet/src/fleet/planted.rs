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
                (gate, Outputs { notices: at_once.notices, ..held }, Outputs::default())
            }
            Gate::Barrier if self.state.has(PlantedBug::NoBarrier) => (Gate::Open, at_once, held),
            gate => (gate, at_once, held),
        }
    }

    /// Keeps the record of a commit back until the next turn.
    pub(super) fn hold_commits(&mut self, changes: Vec<Change>) -> Vec<Change> {
        if !self.state.has(PlantedBug::CommitWrittenLate) {
            return changes;
        }
        let (late, now) = changes.into_iter().partition(is_commit);
        [std::mem::replace(&mut self.held, late), now].concat()
    }
}

fn is_commit(change: &Change) -> bool {
    matches!(
        change,
        Change::Put(Record::Vm(vm))
            if matches!(vm.standing, OwnerState::Committed { source_stopped: false, .. })
    )
}
