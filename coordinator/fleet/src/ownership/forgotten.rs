//! Copies of VMs whose migration is not on record: forgotten, or known only to the log of an
//! earlier cluster.

use rackferry_model::{
    HostName, MigrationId, RunState,
    control::{Order, VmReport},
};

use super::{adopt, astray, unmanaged};
use crate::{
    records::{OwnerState, VmRecord},
    state::State,
};

/// The record of its VM alone says what becomes of a copy.
pub(super) fn sweep_forgotten(state: &mut State, host: &HostName, vm: &VmReport) {
    let Some(id) = vm.migration else { return };
    let Some(record) = unmanaged::record_of(state, host, vm) else {
        // An incoming copy goes even if its VM has ended. What has arrived whole is left to a
        // person.
        if vm.run_state == RunState::Incoming {
            state.tell(host, Order::DiscardTarget(id, "it is over".to_owned()));
        }
        return;
    };
    if is_undecided(state, record, id, vm.run_state) {
        return;
    }
    let owns = record.owner == *host;
    let generation = record.generation;
    let stable = record.standing == OwnerState::Stable;
    // The copy never ran, or died, and the VM is another host's. On which side of its move it was
    // is not known any more.
    let useless = matches!(vm.run_state, RunState::Incoming | RunState::Loaded | RunState::Dead);
    if !owns && useless {
        state.tell(host, Order::DiscardTarget(id, "it is over".to_owned()));
    }
    // Stopped memory is of no use any more once the VM runs where it belongs.
    let outrun = stable
        && vm.run_state == RunState::MovedOut
        && !vm.lends_pages()
        && adopt::runs_at_owner(state, &vm.name);
    // Until then a dead domain may have the only definition.
    let is_dead = vm.run_state == RunState::Dead;
    if !owns && (outrun || is_dead && (!vm.is_domain() || adopt::runs_at_owner(state, &vm.name))) {
        state.tell(host, Order::ReleaseSource { migration: id, generation, resume: false });
    }
    if !owns || !stable {
        return;
    }
    match vm.run_state {
        RunState::MovedOut => {
            if planted!(state, OnlyCopyStranded)
                || astray::alive_beside(state, &vm.name, &[host]).is_some()
            {
                return;
            }
            let order = Order::ReleaseSource { migration: id, generation, resume: true };
            state.tell(host, order);
        }
        RunState::Dead if vm.may_have_run => adopt::keep_dead(state, host, vm, id, generation),
        _ => {}
    }
}

/// Another log has decided which copy goes on after this move, and perhaps its target runs
/// already, at a host that is not heard yet. Whole copies wait for a person, unless their VM
/// has run at its owner for longer than a switchover takes.
fn is_undecided(state: &State, record: &VmRecord, id: MigrationId, run_state: RunState) -> bool {
    let whole = matches!(run_state, RunState::Loaded | RunState::MovedOut);
    whole && record.found_in == Some(id) && !has_run_on(state, record)
}

fn has_run_on(state: &State, record: &VmRecord) -> bool {
    let owner = state.reports.agents.get(&record.owner);
    adopt::runs_at_owner(state, &record.name)
        && owner.is_some_and(|agent| {
            let runs_for = state.now.since(agent.state_since(&record.name));
            runs_for > state.limits.host_silence_timeout_ns
        })
}
