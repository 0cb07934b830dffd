//! Tests with an RDMA device: Soft-RoCE in an emulated machine (Lab B), as kernels of build
//! machines lack RDMA.
//!
//! The tests of `inside` run there, one after the other; outside they pass without doing anything.
#![allow(clippy::unwrap_used, reason = "a test stops at what it does not expect")]

mod inside;
mod rig;

use std::time::Duration;

use rackferry_tests::lab_b::{self, Job, Options};

/// Set in the emulated machine.
const INSIDE: &str = "RACKFERRY_RDMA_INSIDE";
/// Boot takes 15 s and the tests as long, several times that on a busy machine.
const LIMIT: Duration = Duration::from_secs(600);

#[test]
#[ignore = "needs `cargo xtask setup --lab-b`"]
fn reads_work_in_an_emulated_machine() {
    if std::env::var_os(INSIDE).is_some() || !lab_b::runs_here() {
        return;
    }
    let results = tempfile::tempdir().unwrap();
    let options = Options {
        memory_mib: 2048,
        soft_roce: true,
        ..Options::of(results.path().to_path_buf(), LIMIT)
    };
    let job = Job::own_tests(&["inside::", "--test-threads=1"]).unwrap().variable(INSIDE, "1");
    assert_eq!(lab_b::run(&options, &job).unwrap(), 0, "the tests inside have failed");
}
