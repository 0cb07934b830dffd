//! Conversion of agents' messages.

use rackferry_fleet::Said;
use rackferry_proto::{
    convert::{Invalid, readable},
    v1::{self, connect_request::Message},
};

use super::vms::{Details, cpu_properties};

/// The most findings about a VM.
const FINDINGS_LIMIT: usize = 64;
/// The most disks of a VM: a spec has no room for more.
const DISKS_LIMIT: usize = 4096;
/// The most hosts that a VM's host says anything of.
const TARGETS_LIMIT: usize = 10_000;
/// The most tap devices of a VM: QEMU has no room for more.
const TAPS_LIMIT: usize = 256;
/// The longest description of a domain, bytes.
const DOMAIN_LIMIT: usize = 256 << 10;
/// The longest text of a finding.
const TEXT_LIMIT: usize = 1000;

/// What an agent found out about a VM: as much of it as people can read.
pub fn check_report(mut report: v1::CheckReport) -> v1::CheckReport {
    report.findings.truncate(FINDINGS_LIMIT);
    report.cpu_properties = cpu_properties(std::mem::take(&mut report.cpu_properties));
    report.taps.truncate(TAPS_LIMIT);
    for v1::TapLink { tap, bridge, vlans, .. } in &mut report.taps {
        for text in [tap, bridge, vlans] {
            *text = readable(std::mem::take(text), TEXT_LIMIT);
        }
    }
    for texts in [&mut report.device_models, &mut report.devices_missing] {
        let some = std::mem::take(texts).into_iter().take(FINDINGS_LIMIT);
        *texts = some
            .map(|(key, text)| (readable(key, TEXT_LIMIT), readable(text, TEXT_LIMIT)))
            .collect();
    }
    let paused = std::mem::take(&mut report.disk_errors).into_iter().take(DISKS_LIMIT);
    report.disk_errors = paused.map(|vm| readable(vm, TEXT_LIMIT)).collect();
    report.post_copy_obstacle =
        report.post_copy_obstacle.take().map(|why| readable(why, TEXT_LIMIT));
    report.disks.truncate(DISKS_LIMIT);
    report.network_disks.truncate(DISKS_LIMIT);
    report.not_compared = readable(std::mem::take(&mut report.not_compared), TEXT_LIMIT);
    report.targets.truncate(TARGETS_LIMIT);
    if report.domain_xml.len() > DOMAIN_LIMIT {
        report.domain_xml.clear();
    }
    report.targets.iter_mut().for_each(|target| target.findings.truncate(FINDINGS_LIMIT));
    let of_targets = report.targets.iter_mut().flat_map(|target| &mut target.findings);
    for finding in report.findings.iter_mut().chain(of_targets) {
        for text in [&mut finding.cause, &mut finding.fix] {
            *text = text.chars().filter(|c| !c.is_control()).take(TEXT_LIMIT).collect();
        }
    }
    report
}

/// What an agent says to the fleet after its introduction.
pub fn said(message: Message, details: &mut Details) -> Result<Said, Invalid> {
    match message {
        Message::HostReport(report) => {
            let vms = details.vms(report.vms)?;
            Ok(Said::Report { memory_free_bytes: report.memory_free_bytes, vms })
        }
        message => message.try_into(),
    }
}
