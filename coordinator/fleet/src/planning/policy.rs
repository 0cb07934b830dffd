//! Policies of the inventory: priority of VMs and their tolerated disruption.

use std::collections::BTreeSet;

use rackferry_model::AskedOptions;
use serde::{Deserialize, Serialize};

use crate::{Disruption, Fleet, Leaving, MoveOptions, VmName};

/// The priority of VMs of which no policy says any: others go before them, or behind them.
pub const USUAL_PRIORITY: u8 = 50;

/// A policy of the inventory, and the VMs that it is for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovePolicy {
    pub name: String,
    pub vms: BTreeSet<VmName>,
    /// The lowest goes first, 0 to 100.
    pub priority: Option<u8>,
    /// The longest pause, milliseconds.
    pub max_downtime_ms: Option<u32>,
    /// What a VM that does not converge may be subjected to.
    pub disruption: Option<Disruption>,
}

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

impl Fleet {
    /// How a VM is moved if this was asked for. Of several policies the first that says something
    /// counts.
    pub(crate) fn manner(&self, vm: &VmName, asked: AskedOptions) -> Manner {
        let known = self.store.inventory().into_iter().flat_map(|known| &known.topology.policies);
        let policies: Vec<&MovePolicy> = known.filter(|policy| policy.vms.contains(vm)).collect();
        let max_downtime_ms = policies.iter().find_map(|policy| policy.max_downtime_ms);
        let disruption = policies.iter().find_map(|policy| policy.disruption);
        Manner {
            policies: policies.iter().map(|policy| policy.name.clone()).collect(),
            priority: policies.iter().find_map(|one| one.priority).unwrap_or(USUAL_PRIORITY),
            options: asked.or(max_downtime_ms, disruption),
        }
    }
}
