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

/// Why a VM with this spec cannot use post-copy, or what it risks by that.
pub fn of_source(report: &CheckReport, spec: &str) -> Vec<Finding> {
    if let Some(obstacle) = obstacle(report) {
        return vec![obstacle];
    }
    let risk = "if post-copy begins, the death of either QEMU or host loses the VM until all \
                its pages have arrived";
    let fix = "accept that, or use --post-copy=false";
    let watchdog = has_watchdog(&report.domain_xml, spec).then(|| {
        let cause = "it has a watchdog, which runs on while the guest waits for pages: a cut link or \
                     a stopped agent in its post-copy can reset the guest or power it off";
        let fix = "stop the watchdog in the guest during the migration, or use --post-copy=false";
        warning(FindingCode::Device, cause, fix)
    });
    [warning(FindingCode::VmState, risk, fix)].into_iter().chain(watchdog).collect()
}

/// `xml` is as libvirt writes it, and is empty unless the VM is a domain.
fn has_watchdog(xml: &str, spec: &str) -> bool {
    const MODELS: [&str; 2] = ["i6300esb", "ib700"];
    let mut tags = xml.split("<watchdog ").skip(1).filter_map(|rest| rest.split('>').next());
    tags.any(|tag| !tag.contains("action='none'"))
        || xml.is_empty() && MODELS.iter().any(|model| spec.contains(model))
}

fn unavailable(why: &str) -> Finding {
    let cause = format!("post-copy is not available: {why}");
    warning(FindingCode::VmState, &cause, "none needed if it converges; else see --disruption")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watchdog_that_acts_is_named_wherever_post_copy_may_be_used() {
        let dog = |action| format!("<watchdog model='itco' action='{action}'/><video/>");
        for (domain_xml, spec, obstacle, is_named) in [
            (dog("reset"), "", "", true),
            (dog("none") + &dog("poweroff"), "", "", true),
            (dog("none"), "", "", false),
            (dog("reset"), "", "its memory is locked", false),
            ("<video/>".to_owned(), "", "", false),
            (String::new(), "extra_args = ['-device', 'i6300esb']", "", true),
            (String::new(), "name = 'web'", "", false),
        ] {
            let post_copy_obstacle = Some(obstacle.to_owned());
            let report = CheckReport { domain_xml, post_copy_obstacle, ..CheckReport::default() };
            let found = of_source(&report, spec);
            let named = found.iter().any(|finding| finding.code() == FindingCode::Device);
            assert_eq!(named, is_named, "{found:?}");
        }
    }
}
