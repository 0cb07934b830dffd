//! Preflight findings.

use insta::assert_snapshot;
use rackferry_proto::v1;

use super::views;
use crate::render::{check, json};

pub(super) fn checks() -> Vec<v1::VmCheck> {
    let finding =
        |severity: v1::Severity, code: v1::FindingCode, cause: &str, fix: &str| v1::Finding {
            severity: severity.into(),
            code: code.into(),
            cause: cause.to_owned(),
            fix: fix.to_owned(),
            ..v1::Finding::default()
        };
    let target = |host: &str, findings| v1::TargetCheck { host: host.to_owned(), findings };
    let older = finding(
        v1::Severity::Warns,
        v1::FindingCode::QemuOlder,
        "QEMU 7.2.22 of this host is older than the VM's 10.0.2",
        "choose a target that is not older, if there is one",
    );
    let blocked = finding(
        v1::Severity::Blocks,
        v1::FindingCode::QemuBlocks,
        "VFIO device doesn't support migration",
        "remove that from the VM, or stop the VM",
    );
    let memory = finding(
        v1::Severity::Blocks,
        v1::FindingCode::Memory,
        "needs 4096 MiB, 1024 MiB are free",
        "choose another target, or move VMs away",
    );
    vec![
        v1::VmCheck {
            vm: "web-1".to_owned(),
            host: "r1-h1".to_owned(),
            targets: vec![target("r2-h1", vec![memory]), target("r2-h2", vec![older])],
            can_move: true,
            ..v1::VmCheck::default()
        },
        v1::VmCheck {
            vm: "gpu-1".to_owned(),
            host: "r1-h2".to_owned(),
            findings: vec![blocked],
            ..v1::VmCheck::default()
        },
    ]
}

#[test]
fn a_qemu_that_no_agent_manages_is_named_and_does_not_change_the_result() {
    let all = checks();
    let text = json::checks(&views(&all[..1]), &views(&all[1..]));
    let answer: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!(
        (&answer["result_code"], &answer["unmanaged"][0]["vm"]),
        (&0.into(), &"gpu-1".into())
    );
}

#[test]
fn what_keeps_vms_from_moving() {
    assert_snapshot!("checks", check::vms(&views(&checks()), "move"));
    assert_snapshot!("json_checks", json::checks(&views(&checks()), &[]));
    assert_snapshot!("no_checks", check::vms(&[], "move"));
}
