//! The questions to the agents about one VM's move, and what the coordinator makes of their answers.

use std::time::Duration;

use futures::{StreamExt, stream};
use rackferry_fleet::{Candidate, Connection, HostName};
use rackferry_proto::v1::{
    CheckReport, CheckSource, CheckTarget, Finding, FindingCode, Severity, TargetAddr, TargetCheck,
    VmCheck,
};

use super::{
    Addresses, SEE_DOCTOR, Wish, add_obstacles, blocker, is_blocked, network_disks, post_copy,
    warning,
};
use crate::{clock, driver::Handle, questions::Question};

/// Targets of one VM that are asked at a time.
const TARGETS: usize = 16;
/// Clocks that differ by more make logs of several hosts unreadable.
const CLOCK: Duration = Duration::from_secs(2);

/// Has the agents of a VM and of its targets look at its move.
pub(super) async fn one(
    handle: &Handle,
    wish: Wish,
    addresses: &Addresses,
    post_copy: bool,
) -> VmCheck {
    let Wish { candidate, mut targets, verify, emptied, .. } = wish;
    targets.retain(|(host, _)| *host != candidate.host);
    let mut findings = Vec::new();
    let reached = targets.iter().filter_map(|(host, _)| {
        let page_addr = addresses.get(host)?.clone();
        Some(TargetAddr { host: host.to_string(), page_addr })
    });
    let question = Question::Source(CheckSource {
        vm: candidate.vm.to_string(),
        targets: reached.collect(),
        suspend_group: candidate.suspend_group.clone().unwrap_or_default(),
        ..CheckSource::default()
    });
    let report = ask(handle, candidate.connection, question).await;
    match &report {
        Ok(report) => {
            findings.extend(report.findings.iter().cloned());
            findings.extend(clock(report));
            // A source that refuses the VM for its disks may not list them.
            if report.findings.iter().all(|it| it.severity() != Severity::Blocks) {
                findings.extend(network_disks::unlisted(&report.domain_xml, &report.network_disks));
            }
            findings.extend(emptied.serving(&candidate.host, &report.network_disks));
            if post_copy {
                findings.extend(post_copy::of_source(report, &candidate.spec_toml));
            }
        }
        Err(silent) => findings.push(silent.clone()),
    }
    if verify {
        findings.retain_mut(verified);
    }
    if report.as_ref().is_ok_and(|report| report.memory_unreadable) {
        findings.push(unreadable(verify));
    }
    add_obstacles(&candidate, &mut findings);
    if report.is_err() && candidate.spec_toml.is_empty() {
        // Targets would only report that the spec is empty.
        targets.clear();
    }
    let report = report.unwrap_or_default();
    let checks = targets.into_iter().map(|(host, connection)| {
        let question = Question::Target(target_question(&candidate, &report));
        target(handle, host, connection, question, report.page_protocol_version, post_copy)
    });
    let mut targets: Vec<TargetCheck> = stream::iter(checks).buffered(TARGETS).collect().await;
    for TargetCheck { host, findings } in report.targets {
        if let Some(target) = targets.iter_mut().find(|target| target.host == host) {
            target.findings.extend(findings);
        }
    }
    targets.iter_mut().for_each(|target| correct_name_taken(&candidate, target));
    emptied.block(&candidate.host, &mut findings);
    targets.iter_mut().for_each(|target| emptied.block(&candidate.host, &mut target.findings));
    let can_move = !is_blocked(&findings)
        && (targets.is_empty() || targets.iter().any(|t| !is_blocked(&t.findings)));
    VmCheck {
        vm: candidate.vm.to_string(),
        host: candidate.host.to_string(),
        findings,
        targets,
        can_move,
    }
}

pub(super) fn target_question(candidate: &Candidate, report: &CheckReport) -> CheckTarget {
    CheckTarget {
        vm: candidate.vm.to_string(),
        spec_toml: candidate.spec_toml.clone(),
        machine_type: candidate.machine_type.clone(),
        qemu_version: candidate.qemu_version.clone(),
        cpu_features: report.cpu_features.clone(),
        cpu_properties: report.cpu_properties.clone(),
        taps: report.taps.clone(),
        disks: report.disks.clone(),
        network_disks: report.network_disks.clone(),
        domain_xml: report.domain_xml.clone(),
        firmware_bytes: report.firmware_bytes,
        copied_disk_bytes: candidate.copied_disk_bytes,
        device_models: report.device_models.clone(),
        ..CheckTarget::default()
    }
}

/// An agent that has a VM of the name cannot know what else has it, and may advise to remove the
/// wrong one.
fn correct_name_taken(candidate: &Candidate, target: &mut TargetCheck) {
    let namesake = candidate.namesakes.iter().find(|(host, _)| host.as_str() == target.host);
    let fix = namesake.map(|(_, fix)| fix.as_str()).or(candidate.has_rival.then_some(SEE_DOCTOR));
    let Some(fix) = fix else { return };
    let taken = target.findings.iter_mut().filter(|one| one.code() == FindingCode::NameTaken);
    taken.for_each(|finding| fix.clone_into(&mut finding.fix));
}

/// Verify mode would copy such a VM, pause it, and only then roll back.
fn unreadable(verify: bool) -> Finding {
    if verify {
        let cause = "--verify needs memory that the agent can read, and it cannot read this VM's";
        blocker(
            FindingCode::VmState,
            cause,
            "see the agent's log for the reason, or move it without --verify",
        )
    } else {
        let cause = "the agent cannot read its memory, so its pages serve no other VM";
        warning(FindingCode::VmState, cause, "see the agent's log for the reason")
    }
}

/// Verify mode notices lost writes, and rolls back. So a QEMU that loses them often is only worth a
/// warning, and one that does so rarely is worth none. Returns whether the finding stays.
fn verified(finding: &mut Finding) -> bool {
    if finding.code() != FindingCode::DirtyTracking {
        return true;
    }
    let is_frequent = finding.severity() == Severity::Blocks;
    finding.set_severity(Severity::Warns);
    is_frequent
}

async fn target(
    handle: &Handle,
    host: HostName,
    connection: Option<Connection>,
    question: Question,
    protocol: u32,
    post_copy: bool,
) -> TargetCheck {
    let network_disks = match &question {
        Question::Target(question) => question.network_disks.clone(),
        _ => Vec::new(),
    };
    let findings = match ask(handle, connection, question).await {
        Ok(mut report) => {
            report.findings.extend(network_disks::not_compared(&network_disks, &report));
            let theirs = report.page_protocol_version;
            let differs = (protocol != 0 && theirs != protocol).then(|| {
                let cause = format!(
                    "its agent has version {theirs} of the page protocol, the agent of the VM's host has version \
                     {protocol}"
                );
                let fix = "update the older agent";
                blocker(FindingCode::Protocol, &cause, fix)
            });
            let clock = clock(&report);
            let obstacle = post_copy::obstacle(&report).filter(|_| post_copy);
            report.findings.into_iter().chain(differs).chain(clock).chain(obstacle).collect()
        }
        Err(silent) => vec![silent],
    };
    TargetCheck { host: host.to_string(), findings }
}

pub(super) async fn ask(
    handle: &Handle,
    whom: Option<Connection>,
    question: Question,
) -> Result<CheckReport, Finding> {
    let silent = |cause: &str| {
        let fix = "start the agent, or read its log: journalctl -u rackferry-agent";
        blocker(FindingCode::Silent, cause, fix)
    };
    let connection = whom.ok_or_else(|| silent("its agent is not connected"))?;
    handle.check(connection, question).await.ok_or_else(|| silent("its agent does not answer"))
}

/// A finding about an agent's clock, if that is far from the coordinator's.
pub fn clock(report: &CheckReport) -> Option<Finding> {
    let apart = clock::unix().abs_diff(Duration::from_millis(report.clock_unix_ms));
    (apart > CLOCK).then(|| {
        let cause =
            format!("its clock and the coordinator's are {:.1} s apart", apart.as_secs_f64());
        let fix = "synchronise both clocks with NTP";
        warning(FindingCode::Clock, &cause, fix)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::preflight::blocked;
    use crate::preflight::tests::{check, found};

    #[test]
    fn a_qemu_that_loses_writes_moves_its_vm_in_verify_mode_only() {
        let mut loses = found(Severity::Blocks, FindingCode::DirtyTracking);
        assert!(blocked(&check(vec![loses.clone()])).is_some());
        assert!(verified(&mut loses));
        assert!(!verified(&mut found(Severity::Warns, FindingCode::DirtyTracking)));
        assert_eq!(blocked(&check(vec![loses])), None);
        let mut away = found(Severity::Blocks, FindingCode::File);
        assert!(verified(&mut away));
        assert!(blocked(&check(vec![away])).is_some());
    }

    #[test]
    fn clocks_may_differ_a_little() {
        let now = clock::unix().as_millis() as u64;
        let report = |clock_unix_ms| CheckReport { clock_unix_ms, ..CheckReport::default() };
        assert_eq!(clock(&report(now - 100)), None);
        assert_eq!(clock(&report(now - 60_000)).unwrap().severity(), Severity::Warns);
        assert!(clock(&report(0)).is_some());
    }
}
