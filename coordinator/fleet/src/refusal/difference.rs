//! What has changed between a plan and its start.

use rackferry_model::{HostName, VmName};
use thiserror::Error;

/// Something that is not as it was planned.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Difference {
    /// A VM has come to a source.
    #[error("VM {0} is on {1}, but not in the plan")]
    Unplanned(VmName, HostName),
    /// A VM has ended.
    #[error("VM {0} is gone")]
    Gone(VmName),
    /// Another host owns the VM.
    #[error("VM {vm} is on {now}, not on {planned}")]
    Elsewhere {
        vm: VmName,
        /// Its owner in the plan.
        planned: HostName,
        /// Its owner.
        now: HostName,
    },
    /// The VM is on a host that is not to be emptied.
    #[error("VM {0} is on {1}, which is not a source")]
    NoSource(VmName, HostName),
    /// The VM has another size.
    #[error("VM {vm} has {} MiB, not {} MiB", now >> 20, planned >> 20)]
    Resized {
        vm: VmName,
        /// Its guest memory in the plan, bytes.
        planned: u64,
        /// Its guest memory, bytes.
        now: u64,
    },
    /// The VM cannot move now.
    #[error("VM {0} cannot move: {1}")]
    Stuck(VmName, String),
    /// An agent is not connected.
    #[error("the agent of {0} is not connected")]
    Away(HostName),
    /// The VM would go to a host whose agent was not asked about it.
    #[error("VM {0} would now go to {1}")]
    Unchecked(VmName, HostName),
    /// A target takes no more VMs.
    #[error("{0} is cordoned")]
    Cordoned(HostName),
    /// A host is none of the targets, or is being emptied.
    #[error("{0} is no longer a target, or is being emptied")]
    NoTarget(HostName),
    /// The VM would come to a host that has one of its anti-affinity group.
    #[error("VM {vm} would share {host} with {other} of its anti-affinity group {group}")]
    Together {
        vm: VmName,
        /// The target.
        host: HostName,
        /// The one that is there, or shall come there too.
        other: VmName,
        group: String,
    },
    /// A target has not the memory.
    #[error("{host} has {} MiB free, the plan needs {} MiB", free >> 20, needed >> 20)]
    NoRoom {
        /// The target.
        host: HostName,
        /// What it can still take, bytes.
        free: u64,
        /// What the plan brings there, bytes.
        needed: u64,
    },
    /// A target has too few devices of a kind.
    #[error("{0} has fewer free devices of the kind {1} than the plan needs")]
    NoDevice(HostName, String),
}
