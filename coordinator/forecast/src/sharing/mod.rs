//! Content that a VM shares with others of its rack.

mod common;
mod rack;

use std::sync::Arc;

use rackferry_dedup_index::{Sketch, VmContent};
use rackferry_fleet::{Published, VmName};
use rackferry_planner::Memories;

pub use common::{Common, common};
pub use rack::RackSharing;

/// What a VM's memory holds, and how much of it its neighbours have.
#[derive(Clone, Debug, PartialEq)]
pub struct Sharing {
    /// What it holds.
    pub content: Arc<VmContent>,
    /// Part of its compressed bytes that other VMs of its rack have too, 0 to 1.
    pub shared_ratio: f64,
}

impl Sharing {
    /// What a VM shares; none if its contents are not known.
    pub fn of(vm: &VmName, memories: &impl Memories, published: &Published) -> Option<Self> {
        let content = memories.vm(vm)?;
        let all = published.vms();
        let rack = all.iter().find(|view| view.name == *vm).map(|view| &view.rack);
        let neighbours = all.iter().filter(|view| Some(&view.rack) == rack && view.name != *vm);
        // What is left of it when every neighbour has taken away its part.
        let alone = neighbours
            .filter_map(|view| memories.vm(&view.name))
            .try_fold(content.sketch.clone(), |alone: Sketch, other| {
                alone.difference(&other.sketch)
            });
        let left = alone.map_or(1.0, |alone| {
            let all = content.sketch.coarser(alone.threshold_bits()).bytes().expected;
            if all > 0.0 { alone.bytes().expected / all } else { 1.0 }
        });
        Some(Self { content, shared_ratio: 1.0 - left })
    }
}
