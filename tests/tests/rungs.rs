//! Guest memory arrives whole although every batch gets a random rung, and connections are stalled
//! and cut.

use std::path::Path;

use rackferry_migrator_protocol::session::ladder::Rung;
use rackferry_tests::image::Qemu;
use rackferry_tests::lab::accel::Accel;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::runs_here;
use rackferry_tests::trials::memory::{self, Options};

/// Each host has two VMs, because only one of several connections is struck.
fn nothing_differs(moves: usize, hosts: u8, pipelines: Option<[u8; 2]>) {
    if !runs_here("rungs change") {
        return;
    }
    let options = Options {
        moves,
        hosts,
        vms_per_host: 2,
        memory_mib: 96,
        wss_mib: 1,
        core: Rate::mbit(100),
        qemu: Qemu::V10_0,
        accel: Accel::default(),
        rdma: None,
        libvirt: false,
        pipelines,
        random_rungs: true,
        evacuate: Vec::new(),
        logs: Path::new(env!("CARGO_TARGET_TMPDIR")).join("rungs"),
    };
    let report = memory::run(&options, &mut |line| println!("{line}")).unwrap();
    println!("{report:?}");
    assert_eq!(report.differences, [""; 0]);
    // A frame that cannot be unpacked would show only as a further attempt.
    assert!(report.disturbed.cuts >= report.again.max(1), "{report:?}");
    // Agents that steer by their links would leave some rung out, or try it for a few batches.
    let all: u64 = report.rung_bytes.values().sum();
    for rung in Rung::ALL {
        let bytes = report.rung_bytes.get(rung.name()).copied().unwrap_or(0);
        assert!(bytes > all / 100, "{rung:?}: {report:?}");
    }
}

#[test]
fn memory_arrives_whole_on_changing_rungs_and_after_a_cut() {
    nothing_differs(2, 1, None);
}

#[test]
#[ignore = "200 migrations"]
fn many_migrations_on_changing_rungs_and_with_cuts_show_no_difference() {
    nothing_differs(100, 2, None);
    nothing_differs(100, 1, Some([4, 2]));
}
