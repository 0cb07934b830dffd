//! Results of the traffic simulator and of recorded traces as text.

use std::path::Path;

use rackferry_model::{counted, simulation::SimulatedAnswer, trace::Trace};
use serde_json::{Map, Value};

use crate::units::bytes;

/// What a plan comes to in the traffic simulator.
pub type Simulated = SimulatedAnswer<Map<String, Value>>;

/// A trace that was written.
pub fn saved(trace: &Trace, file: &Path) -> String {
    let memory = trace.vms.iter().map(|vm| vm.memory_bytes).sum();
    let vms = counted(trace.vms.len(), "VM");
    let file = file.display();
    let mut text = format!("Saved {file}: {vms}, {}.", bytes(memory));
    let disks: u64 = trace.vms.iter().filter_map(|vm| vm.disks).map(|it| it.bytes).sum();
    if disks > 0 {
        text += &format!(" Their local disks take {}.", bytes(disks));
    }
    let unknown = trace.vms.iter().filter(|vm| vm.content.is_none()).count();
    if unknown > 0 {
        text += &format!(
            "\nThe memory of {unknown} of them has not been scanned yet; record again in a few minutes."
        );
    }
    text + &format!(
        "\nTo simulate with these VMs, write in a scenario for rackferry-sim: [[vms]] trace = \"{file}\""
    )
}

/// What a plan comes to in the simulator.
pub fn simulated(simulated: &Simulated) -> String {
    let assumed: String = simulated.assumed.iter().map(|one| format!("\n  {one}")).collect();
    format!("\n\nSimulation: {}\nAssumed:{assumed}", simulated.text.trim_end())
}
