//! The record of a host.

use std::sync::Arc;

use rackferry_model::{EvacuationId, Generation, HostId, HostName, Installation, RackName};
use serde::{Deserialize, Serialize};

use super::{name::Moment, recovery::Recovery};

/// A host that has been connected at least once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRecord {
    pub name: HostName,
    /// Its number in page frames.
    pub id: HostId,
    /// The rack it was last in.
    pub rack: RackName,
    /// Its whole memory.
    pub memory_bytes: u64,
    /// The host takes no more VMs.
    #[serde(default)]
    pub cordoned: bool,
    /// The evacuation that has cordoned it; none: an operator.
    #[serde(default)]
    pub cordoned_by: Option<EvacuationId>,
    /// The note of the operator who has cordoned the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cordon_note: Option<Box<CordonNote>>,
    /// An operator vouches that no domain comes to the host before its agent connects again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_vouched_for: bool,
    /// The installation of an agent that speaks for it; none until one has said which it is.
    #[serde(default)]
    pub installation: Option<Installation>,
    /// An operator has declared it dead for good.
    #[serde(default)]
    pub declared_dead: bool,
    /// When it was declared dead, and so was known to be off. Older records lack that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dead_since: Option<Moment>,
    /// What it owned with generations up to this one may have run on an installation that is dead:
    /// that a later one does not list it proves nothing.
    #[serde(default)]
    pub lost_up_to: Generation,
    /// Its last recovery.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<Arc<Recovery>>,
}

impl HostRecord {
    /// A host that has just been heard of.
    pub fn new(name: HostName, id: HostId, rack: RackName, memory_bytes: u64) -> Self {
        Self {
            name,
            id,
            rack,
            memory_bytes,
            cordoned: false,
            cordoned_by: None,
            cordon_note: None,
            is_vouched_for: false,
            installation: None,
            declared_dead: false,
            dead_since: None,
            recovery: None,
            lost_up_to: Generation::default(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CordonNote {
    /// The name in the caller's certificate.
    pub by: String,
    pub reason: String,
    pub since: Moment,
    /// The reason was given for this host, not for its rack.
    pub is_own: bool,
}
