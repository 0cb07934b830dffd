//! Post-copy with a few faults; `cargo xtask post-copy` has each at each step.

use std::path::Path;
use std::time::Duration;

use rackferry_tests::libvirt::{self, Release};
use rackferry_tests::trials::post_copy::{self, Fault, Options, Step};

/// Strikes while the only guest runs on its target. Gives the migrations by post-copy.
fn run(fault: Fault, libvirt: Option<Release>) -> usize {
    let logs = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("post-copy-{fault:?}"));
    let rounds = vec![(fault, Step::Running)];
    let options = Options {
        rounds,
        moves: 0,
        vms: 1,
        cut: Duration::ZERO,
        qemu: libvirt::QEMU,
        libvirt,
        logs,
    };
    post_copy::run(&options, &mut |line| println!("{line}")).unwrap()
}

#[test]
fn a_domain_that_lacks_pages_outlives_its_agent() {
    if libvirt::is_here("post-copy") {
        assert_eq!(run(Fault::TargetAgent, Some(Release::default())), 1);
    }
}

#[test]
#[ignore = "boots four guests, one after the other"]
fn the_death_of_either_qemu_is_reported_as_a_loss() {
    if libvirt::is_here("post-copy") {
        for libvirt in [None, Some(Release::default())] {
            run(Fault::SourceQemu, libvirt);
            run(Fault::TargetQemu, libvirt);
        }
    }
}
