//! Waits for the scans of guests' memories, on which placement and forecasts depend.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::lab::site::Site;

/// A memory is scanned a second time 10 s after its first time: only then it is known what its
/// guest writes, and what others can have of it.
const PASSES: usize = 2;
const SCAN_WAIT: Duration = Duration::from_secs(180);
const LOOK: Duration = Duration::from_millis(500);

/// What each VM's memory holds, once all have been scanned twice since now.
pub fn wait(site: &Site<'_>, vms: &[&str]) -> Result<Vec<Value>> {
    let since = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis() as u64;
    let deadline = Instant::now() + SCAN_WAIT;
    let mut passes: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
    loop {
        let memory = |vm: &str| Ok(site.cli_json(&["vm", "show", vm])?["memory"].take());
        let memories = vms.iter().map(|vm| memory(vm)).collect::<Result<Vec<_>>>()?;
        for (vm, memory) in vms.iter().zip(&memories) {
            let taken = memory["taken_unix_ms"].as_u64().filter(|taken| *taken > since);
            passes.entry(vm).or_default().extend(taken);
        }
        if passes.values().all(|of_vm| of_vm.len() >= PASSES) {
            return Ok(memories);
        }
        ensure!(Instant::now() < deadline, "not all memories are scanned: {passes:?}");
        thread::sleep(LOOK);
    }
}
