//! A coordinator's plan and the traffic simulator's answer: what `rackferry-sim plan` reads and
//! prints, as JSON.

use serde::{Deserialize, Serialize};

use crate::{Disruption, LinkLimit, MoveOptions, trace::Trace};

/// A plan, and what the coordinator knows of the site.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SimulatedPlan {
    /// Racks or hosts that are emptied, as asked.
    pub sources: Vec<String>,
    /// Racks or hosts that take the VMs, as asked.
    pub targets: Vec<String>,
    /// The moves in their order.
    pub moves: Vec<SimulatedMove>,
    /// What the VMs have in memory.
    pub trace: Trace,
    /// The inventory as it was imported; empty if there is none.
    pub inventory: String,
    /// What moves may put on links; of several limits of a link the lowest counts.
    pub link_limits: Vec<(String, LinkLimit)>,
    /// How many moves may be under way; none: the coordinator's defaults.
    pub limits: Option<MovesAtOnce>,
    /// How VMs move.
    pub options: MoveOptions,
    /// When the sources shall be empty, milliseconds from the beginning; 0: there is no deadline.
    pub deadline_ms: u64,
    /// Guest memory that a host copies for one VM, bytes per second; none if that is not known.
    pub host_speed: Option<u64>,
}

/// A move of a plan.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SimulatedMove {
    pub vm: String,
    /// The host that it leaves, and its rack.
    pub source: (String, String),
    /// The host that it reaches, and its rack.
    pub target: (String, String),
    /// What the inventory's policies make of the request, if one is for the VM.
    #[serde(default)]
    pub by_policy: Option<Accepted>,
}

/// The disruption that a VM accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accepted {
    /// The longest stop, milliseconds.
    pub max_downtime_ms: u32,
    /// What becomes of it if it does not converge to that.
    pub disruption: Disruption,
}

/// How many moves and switchovers may be under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovesAtOnce {
    /// Moves, in all.
    pub moves_total: u32,
    /// Moves leaving a host.
    pub outgoing_per_host: u32,
    /// Moves reaching a host.
    pub incoming_per_host: u32,
    /// VMs stopped for a switchover, in all.
    pub switchovers_total: u32,
    /// VMs stopped for a switchover, by host.
    pub switchovers_per_host: u32,
}

/// What the simulator found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SimulatedAnswer<A> {
    /// For people.
    pub text: String,
    /// What had to be assumed: a sentence each.
    pub assumed: Vec<String>,
    /// For programs.
    pub answer: A,
}
