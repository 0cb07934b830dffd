//! Policies of the inventory: priority of VMs and their tolerated disruption.

use rackferry_model::{AskedOptions, MoveOptions, VmName};

use super::survey::Leaving;
use crate::{
    groups,
    records::{MovePolicy, USUAL_PRIORITY},
    state::State,
};

/// How a VM is moved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manner {
    /// The policies that are for it, in the order of the inventory.
    pub policies: Vec<String>,
    /// The lowest goes first, 0 to 100.
    pub priority: u8,
    /// What was asked for, else what the policies say, else the default.
    pub options: MoveOptions,
}

/// Numbers of VMs in the order in which they move: by priority, and as they are given.
pub(crate) fn turns(leaving: &[Leaving]) -> Vec<usize> {
    let mut turns: Vec<usize> = (0..leaving.len()).collect();
    turns.sort_by_key(|&number| leaving[number].manner.priority);
    turns
}

/// How a VM is moved if this was asked for. Of several policies the first that says something
/// counts.
pub(super) fn manner(state: &State, vm: &VmName, asked: AskedOptions) -> Manner {
    let known = state.store.inventory().into_iter().flat_map(|known| &known.topology.policies);
    let policies: Vec<&MovePolicy> = known.filter(|policy| policy.vms.contains(vm)).collect();
    let max_downtime_ms = policies.iter().find_map(|policy| policy.max_downtime_ms);
    let disruption = policies.iter().find_map(|policy| policy.disruption);
    // A group stays suspended until its VMs run, and their devices need all their pages.
    let post_copy = asked.post_copy.unwrap_or_else(|| allows_post_copy(state, vm))
        && groups::suspend_group_of(state, vm).is_none()
        && !state.store.is_managed(vm);
    let asked = AskedOptions { post_copy: Some(post_copy), ..asked };
    Manner {
        policies: policies.iter().map(|policy| policy.name.clone()).collect(),
        priority: state.topology().map_or(USUAL_PRIORITY, |it| it.priority_of(vm)),
        options: asked.or(max_downtime_ms, disruption),
    }
}

/// Whether the policies allow post-copy for a VM.
pub(super) fn allows_post_copy(state: &State, vm: &VmName) -> bool {
    let known = state.topology().into_iter().flat_map(|known| &known.policies);
    let mut policies = known.filter(|policy| policy.vms.contains(vm));
    policies.find_map(|policy| policy.post_copy) == Some(true)
}
