//! The planning problem.

use std::sync::Arc;

use rackferry_dedup_index::VmContent;
use rackferry_fleet::{
    RackName,
    placement::{Demand, Room},
};

use crate::Pace;

/// Of the memory of a VM of which nothing is known, the part that crosses, as forecasts assume.
const UNKNOWN: f64 = 0.25;
/// References of a VM, in parts of its memory: 20 bytes for a page of 4 KiB.
const REFERENCES: f64 = 20.0 / 4096.0;

/// VMs that move, and racks that take them.
#[derive(Clone, Debug, Default)]
pub struct Problem {
    pub vms: Vec<Vm>,
    /// The racks, each with at least one host.
    pub racks: Vec<Rack>,
    /// How many VMs move at a time.
    pub together: usize,
    /// How fast links and hosts are.
    pub pace: Pace,
    /// Fewer bytes are worth more time.
    pub prefer_bytes: bool,
}

/// A VM that moves.
#[derive(Clone, Debug)]
pub struct Vm {
    /// What it needs.
    pub demand: Demand,
    /// Bytes of disks that go along.
    pub disk_bytes: u64,
    /// Those of them that the sketch of `content` does not cover.
    pub raw_disk_bytes: u64,
    /// The rack it leaves.
    pub source: RackName,
    /// What its memory holds, if that is known. A VM without it is placed by its memory.
    /// The sketch includes its disks.
    pub content: Option<Arc<VmContent>>,
    /// The lowest goes first, 0 to 100.
    pub priority: u8,
    /// The VM is not expected to converge: it goes last, when the links are empty.
    pub is_last: bool,
}

/// A rack that takes VMs.
#[derive(Clone, Debug)]
pub struct Rack {
    pub name: RackName,
    /// Its hosts that take VMs.
    pub rooms: Vec<Room>,
    /// Memories of VMs that run there, and images: its hosts can hand out what they hold.
    pub served: Vec<Arc<VmContent>>,
}

impl Vm {
    /// Bytes that its hosts go through.
    pub(crate) fn work_bytes(&self) -> u64 {
        self.demand.memory_bytes + self.disk_bytes
    }

    /// Bytes that it sends to any other rack, beside contents that are known: disks, and references
    /// or unknown memory.
    pub(crate) fn other_bytes(&self) -> f64 {
        let part = if self.content.is_some() { REFERENCES } else { UNKNOWN };
        self.raw_disk_bytes as f64 + self.demand.memory_bytes as f64 * part
    }
}
