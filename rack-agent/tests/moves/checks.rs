//! Checks block a migration for a state that lasts, not for one that passes in a moment.

use std::time::Duration;

use rackferry_agent::spec::VmSpec;
use rackferry_proto::v1::connect_request::Message as Up;
use rackferry_proto::v1::connect_response::Message as Down;
use rackferry_proto::v1::{self, FindingCode};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::sleep;

use super::played::{Host, Stream};
use super::{id, prepare, prepared};
use crate::qemus::qemus;

const SPEC: &str = "name = 'mover'\nmemory = '64MiB'\n";
/// Longer than one question to a QEMU may take.
const A_MOMENT: Duration = Duration::from_millis(500);

async fn fix_for(stream: &mut Stream, code: FindingCode) -> Option<String> {
    let Up::CheckReport(report) = stream.hears(|up| matches!(up, Up::CheckReport(_))).await else {
        unreachable!()
    };
    report.findings.into_iter().find(|finding| finding.code() == code).map(|finding| finding.fix)
}

#[tokio::test]
async fn a_copy_that_is_being_removed_does_not_take_its_name() {
    let Some((_, qemu)) = qemus().into_iter().next() else { return };
    let mut host = Host::start("target", &qemu).await;
    let mut to = host.stream(2).await;
    to.order(prepare(SPEC)).await;
    to.hears(|up| matches!(up, Up::TargetReady(_))).await;
    let check =
        v1::CheckTarget { vm: "mover".into(), spec_toml: SPEC.into(), ..Default::default() };
    to.order(Down::CheckTarget(check.clone())).await;
    assert!(fix_for(&mut to, FindingCode::NameTaken).await.is_some(), "the copy stays");

    to.order(Down::CheckTarget(check)).await;
    sleep(A_MOMENT).await;
    let discard = v1::DiscardTarget { migration_id: id(), reason: String::new() };
    to.order(Down::DiscardTarget(discard)).await;
    assert_eq!(fix_for(&mut to, FindingCode::NameTaken).await, None);
}

#[tokio::test]
async fn a_vm_whose_qemu_answers_late_may_leave() {
    let Some((_, qemu)) = qemus().into_iter().next() else { return };
    let mut host = Host::start("source", &qemu).await;
    let mut from = host.stream(1).await;
    let vm = host.agent.vms().start(VmSpec::parse(SPEC).unwrap(), 1).await.unwrap();
    let pid = Pid::from_raw(vm.process().unwrap().id().pid.cast_signed()).unwrap();
    kill_process(pid, Signal::STOP).unwrap();
    let check = v1::CheckSource { vm: "mover".into(), ..Default::default() };
    from.order(Down::CheckSource(check)).await;
    sleep(A_MOMENT).await;
    kill_process(pid, Signal::CONT).unwrap();
    assert_eq!(fix_for(&mut from, FindingCode::VmState).await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_vm_that_migrates_is_waited_for_not_stopped_or_destroyed() {
    let Some((_source, _target, mut from, _to)) = prepared().await else { return };
    from.hears(|up| matches!(up, Up::SwitchoverRequest(_))).await;
    let check = v1::CheckSource { vm: "mover".into(), ..Default::default() };
    from.order(Down::CheckSource(check)).await;
    let fix = fix_for(&mut from, FindingCode::QemuBlocks).await;
    assert_eq!(fix.unwrap(), "wait until that migration has ended");
    let check =
        v1::CheckTarget { vm: "mover".into(), spec_toml: SPEC.into(), ..Default::default() };
    from.order(Down::CheckTarget(check)).await;
    let fix = fix_for(&mut from, FindingCode::NameTaken).await;
    assert_eq!(fix.unwrap(), "wait until mig-7 has ended");
}
