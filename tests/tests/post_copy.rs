//! Post-copy with a few faults; `cargo xtask post-copy` has each at each step.

use std::path::Path;
use std::time::Duration;

use rackferry_tests::libvirt::{self, Release};
use rackferry_tests::trials::post_copy::{self, Fault, Options, Step};

/// Moves one guest with a local disk, once for each round. Gives a line for each that it survives.
fn run(rounds: &[(Fault, Step)], libvirt: Option<Release>) -> Vec<String> {
    let options = Options {
        rounds: rounds.to_vec(),
        moves: 0,
        vms: 1,
        // Longer than every limit for an answer of QEMU, libvirt or a peer.
        cut: Duration::from_secs(70),
        qemu: libvirt::QEMU,
        local_disk: true,
        libvirt,
        logs: Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("post-copy-{:?}", rounds[0].0)),
    };
    let mut lines = Vec::new();
    post_copy::run(&options, &mut |line| lines.push(line)).unwrap();
    lines
}

/// Each fault must find pages missing, and must not roll the migration back.
fn survives(rounds: &[(Fault, Step)], libvirt: Option<Release>) {
    for line in run(rounds, libvirt) {
        assert!(line.contains("1 lacked pages, 1 moved by post-copy"), "{line}");
    }
}

/// An own VM and a domain, if this machine can run them.
fn kinds() -> impl Iterator<Item = Option<Release>> {
    [None, Some(Release::default())].into_iter().filter(|_| libvirt::is_here("post-copy"))
}

#[test]
fn a_domain_that_lacks_pages_outlives_its_agent() {
    if libvirt::is_here("post-copy") {
        survives(&[(Fault::TargetAgent, Step::Running)], Some(Release::default()));
    }
}

#[test]
#[ignore = "restarts all daemons twice"]
fn an_upgrade_does_not_resume_the_source() {
    if libvirt::is_here("post-copy") {
        survives(&[(Fault::Upgrade, Step::Running); 2], Some(Release::default()));
    }
}

#[test]
#[ignore = "restarts libvirt eight times"]
fn no_daemon_of_libvirt_gets_the_answer_to_an_earlier_one() {
    if libvirt::is_here("post-copy") {
        survives(&[(Fault::OwedAnswer, Step::Running)], Some(Release::default()));
    }
}

#[test]
#[ignore = "restarts all daemons"]
fn killed_guards_are_replaced() {
    if libvirt::is_here("post-copy") {
        survives(&[(Fault::Guards, Step::Running)], Some(Release::default()));
    }
}

#[test]
#[ignore = "boots a guest"]
fn a_guest_that_had_stopped_itself_is_lent_again_after_restarts() {
    if libvirt::is_here("post-copy") {
        survives(&[(Fault::StoppedGuest, Step::Running)], Some(Release::default()));
    }
}

#[test]
#[ignore = "waits 30 s for libvirt's lock"]
fn a_lender_without_its_agent_cannot_be_reset_after_a_restart_of_libvirt() {
    if libvirt::is_here("post-copy") {
        survives(&[(Fault::SourceReset, Step::Running)], Some(Release::default()));
    }
}

#[test]
#[ignore = "cuts the link twice for 70 s"]
fn a_long_cut_only_pauses() {
    kinds().for_each(|libvirt| survives(&[(Fault::Cut, Step::Resuming)], libvirt));
}

#[test]
#[ignore = "boots a guest"]
fn a_source_that_is_resumed_by_hand_serves_no_more_pages() {
    if rackferry_tests::runs_here("post-copy") {
        run(&[(Fault::SourceResumed, Step::Running)], None);
    }
}

#[test]
#[ignore = "boots four guests, one after the other"]
fn a_vm_is_lost_with_either_qemu_and_can_be_started_again() {
    for libvirt in kinds() {
        run(&[(Fault::SourceQemu, Step::Running)], libvirt);
        run(&[(Fault::TargetQemu, Step::Running)], libvirt);
    }
}
