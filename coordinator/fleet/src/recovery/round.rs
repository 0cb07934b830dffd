//! The order of restarts, and the room that is kept for those that have to wait.
//!
//! **Invariant:** no VM is started in room that is kept for a VM of a better [`rank`].

use std::{cmp::Reverse, collections::BTreeMap};

use rackferry_model::{HostName, VmName};

use crate::{
    hosts::capacity,
    placement::{Demand, Room},
    records::{Moment, USUAL_PRIORITY, VmRecord},
    state::State,
};

/// The lowest is restarted first: by priority, then the largest, which has the fewest places.
pub(crate) fn rank(state: &State, vm: &VmName) -> (u8, Reverse<u64>) {
    let priority = state.topology().map_or(USUAL_PRIORITY, |it| it.priority_of(vm));
    (priority, Reverse(state.store.vm(vm).map_or(0, |vm| vm.memory_bytes)))
}

/// One pass over the open restarts of all dead hosts, by rank.
#[derive(Debug, Default)]
pub(super) struct Round {
    kept: BTreeMap<HostName, Vec<Demand>>,
    /// The priority that is being started: later ones wait, as it may yet need another host.
    turn: Option<u8>,
}

impl Round {
    pub(super) fn keep(&mut self, state: &State, vm: &VmRecord, host: &HostName) {
        let demand = capacity::demand(state, &vm.name, vm.memory_bytes);
        self.kept.entry(host.clone()).or_default().push(demand);
    }

    /// A room without what is kept there.
    pub(super) fn rest_of(&self, mut room: Room) -> Room {
        self.kept.get(&room.host).into_iter().flatten().for_each(|demand| room.reserve(demand));
        room
    }

    pub(super) fn take_turn(&mut self, state: &State, vm: &VmName) {
        self.turn.get_or_insert(rank(state, vm).0);
    }

    pub(super) fn is_turn_of(&self, state: &State, vm: &VmName) -> bool {
        self.turn.is_none_or(|turn| turn == rank(state, vm).0)
    }
}

/// A start has found a disk of a VM locked.
#[derive(Debug, Default)]
pub(super) struct Lock {
    /// The last time.
    pub(super) at: Moment,
    /// Nothing else has kept the VM from this host.
    pub(super) host: Option<HostName>,
    /// How often the disk has not answered a host, which may be that host's own fault.
    pub(super) hangs: BTreeMap<HostName, u32>,
}

impl Lock {
    /// The lowest is tried next.
    pub(super) fn preference(&self, host: &HostName) -> (bool, u32) {
        (self.host.as_ref() != Some(host), self.hangs.get(host).copied().unwrap_or(0))
    }
}
