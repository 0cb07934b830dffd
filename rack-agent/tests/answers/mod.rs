//! States of VMs on a busy machine, where a QEMU can miss the time limit of one question and count
//! as unknown.

use std::time::{Duration, Instant};

use rackferry_agent::vm::{VmManager, VmState, VmSummary};

const ANSWERS_WITHIN: Duration = Duration::from_secs(30);

/// Asks again while the answer is unknown.
pub async fn answered<T>(ask: impl AsyncFn() -> T, is_unknown: impl Fn(&T) -> bool) -> T {
    let deadline = Instant::now() + ANSWERS_WITHIN;
    loop {
        let answer = ask().await;
        if !is_unknown(&answer) || Instant::now() > deadline {
            return answer;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// The VMs of a host whose QEMUs all answer.
pub async fn list_of(vms: &VmManager) -> Vec<VmSummary> {
    let is_unknown = |list: &Vec<VmSummary>| list.iter().any(|vm| vm.run_state == VmState::Unknown);
    answered(async || vms.list().await, is_unknown).await
}
