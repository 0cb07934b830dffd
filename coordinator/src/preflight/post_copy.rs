//! Warnings about VMs that may move by post-copy: its risk, or why it is not available.

use rackferry_proto::v1::{CheckReport, Finding, FindingCode};

use super::{Wish, warning};

/// What rules post-copy out, whatever agents find.
pub fn excluded(Wish { candidate, verify, .. }: &Wish) -> Option<Finding> {
    let reasons = [
        (candidate.managed.is_some(), "its manager migrates it"),
        (candidate.is_protected, "it is protected"),
        (candidate.suspend_group.is_some(), "it is suspended with its group"),
        (*verify, "--verify compares whole memories"),
    ];
    reasons.into_iter().find_map(|(holds, why)| holds.then(|| unavailable(why)))
}

/// What an agent has found against it.
pub fn obstacle(report: &CheckReport) -> Option<Finding> {
    let why = report.post_copy_obstacle.as_deref().unwrap_or("an agent is too old");
    (!why.is_empty()).then(|| unavailable(why))
}

pub fn of_source(report: &CheckReport) -> Finding {
    let risk = "if post-copy begins, the death of either QEMU or host loses the VM until all \
                its pages have arrived";
    let fix = "accept that, or use --post-copy=false";
    obstacle(report).unwrap_or_else(|| warning(FindingCode::VmState, risk, fix))
}

fn unavailable(why: &str) -> Finding {
    let cause = format!("post-copy is not available: {why}");
    warning(FindingCode::VmState, &cause, "none needed if it converges; else see --disruption")
}
