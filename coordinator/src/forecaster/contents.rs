//! Latest memory statistics of each VM, from its agent. Not persisted: they improve plans, and
//! nothing depends on them. Agents send them again on every new stream.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use rackferry_dedup_index::VmContent;
use rackferry_fleet::VmName;

/// Most bytes of all VMs together: 50,000 VMs of 8 GiB take half of it. Beyond it those heard of
/// longest ago are dropped.
const BYTES_MAX: usize = 1 << 30;
/// Bytes of a sample.
const SAMPLE: usize = 9;
/// Bytes of a VM beside its samples: names, sums, entries of maps.
const ENTRY: usize = 512;

/// Contents of VMs, shared by the streams of agents and those who plan.
#[derive(Clone, Debug, Default)]
pub struct Contents(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    vms: HashMap<VmName, Heard>,
    /// VMs by the turn in which they were last heard of.
    order: BTreeMap<u64, VmName>,
    turn: u64,
    bytes: usize,
}

#[derive(Debug)]
struct Heard {
    turn: u64,
    content: Arc<VmContent>,
}

fn bytes_of(content: &VmContent) -> usize {
    ENTRY + content.sketch.len() * SAMPLE
}

impl rackferry_planner::Memories for Contents {
    fn vm(&self, vm: &VmName) -> Option<Arc<VmContent>> {
        Self::vm(self, vm)
    }
}

impl Contents {
    /// Notes what a VM's memory holds.
    pub fn put_vm(&self, vm: VmName, content: VmContent) {
        self.state().put(vm, content, BYTES_MAX);
    }

    /// What a VM's memory holds, if that is known.
    pub fn vm(&self, vm: &VmName) -> Option<Arc<VmContent>> {
        self.state().vms.get(vm).map(|heard| heard.content.clone())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Held for a few map operations, never across an await; a panic leaves at worst a VM
        // without content.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn put(&mut self, vm: VmName, content: VmContent, bytes_max: usize) {
        self.remove(&vm);
        self.turn += 1;
        self.bytes += bytes_of(&content);
        self.order.insert(self.turn, vm.clone());
        self.vms.insert(vm, Heard { turn: self.turn, content: Arc::new(content) });
        while self.bytes > bytes_max
            && let Some((_, oldest)) = self.order.pop_first()
        {
            self.remove(&oldest);
        }
    }

    fn remove(&mut self, vm: &VmName) {
        if let Some(heard) = self.vms.remove(vm) {
            self.order.remove(&heard.turn);
            self.bytes -= bytes_of(&heard.content);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_heard_of_longest_ago_makes_room() {
        let mut state = State::default();
        for vm in ["a", "b", "a", "c"] {
            state.put(vm.into(), VmContent::default(), 2 * ENTRY);
        }
        let mut names: Vec<_> = state.vms.keys().map(VmName::as_str).collect();
        names.sort_unstable();
        assert_eq!(names, ["a", "c"]);
        assert_eq!((state.bytes, state.order.len()), (2 * ENTRY, 2));
        state.put("huge".into(), VmContent::default(), ENTRY - 1);
        assert_eq!((state.bytes, state.vms.len(), state.order.len()), (0, 0, 0));
    }
}
