//! Traces: how much VMs have in memory and on copied disks, and which of them have it in common.
//! There is no content in them, and nothing by which one could be found.
//!
//! The serde forms are those of trace files (`rackferry trace record`).

use serde::{Deserialize, Serialize};

/// The version of the format.
pub const VERSION: u32 = 1;

/// VMs, and what they have in common.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Trace {
    /// [`VERSION`].
    pub version: u32,
    /// The VMs. A plan has them in the order in which they move.
    pub vms: Vec<TracedVm>,
    /// Contents that more than one VM has, or a VM and a target.
    pub shared: Vec<SharedContents>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TracedVm {
    pub name: String,
    /// The host that it was on.
    pub host: String,
    /// The host that a plan sends it to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Guest memory.
    pub memory_bytes: u64,
    /// What is in it; none: nothing is known of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content: Option<TracedContent>,
    /// None if no disk is copied with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disks: Option<TracedDisks>,
}

/// The disks that are copied with a VM, together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TracedDisks {
    /// What they take on storage.
    pub bytes: u64,
    /// The part that the other fields describe.
    pub read_bytes: u64,
    /// Blocks of zeros.
    pub zero_bytes: u64,
    /// Other blocks, each content once.
    pub distinct_bytes: u64,
    /// Those, compressed by zstd.
    pub compressed_bytes: u64,
}

/// What a VM has in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TracedContent {
    /// Pages of zeros.
    pub zero_bytes: u64,
    /// Other pages, each content once; all the rest are copies of them.
    pub distinct_bytes: u64,
    /// Those, compressed by zstd.
    pub compressed_bytes: u64,
    /// How much the guest wrote: the length of each window in milliseconds, and the pages written
    /// in it, each once.
    pub written: Vec<(u32, u64)>,
}

/// Contents that the same VMs have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SharedContents {
    /// Their size.
    pub bytes: u64,
    /// Those, compressed by zstd; none: like the rest of their VMs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compressed_bytes: Option<u64>,
    /// The VMs that have them in memory, by their places in the list, ascending.
    pub vms: Vec<u32>,
    /// The VMs that have them on their disks, by their places in the list, ascending.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<u32>,
    /// Racks that have them already.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub racks: Vec<String>,
}
