//! Preflight checks at the source.

use std::path::Path;

use rackferry_migrator::qmp::{Accelerator, Obstacle, QemuVersion, QmpError};
use rackferry_migrator::sender::recorder::FreePages;
use rackferry_proto::v1::{self, DiskUsage, FindingCode, Severity};

use super::{
    Advice, Preflight, SourceCheck, blocks, devices, free_space, hook, host, needs_source, network,
    network_disks, post_copy, settled, unless_late, warns,
};
use crate::spec::{DiskFormat, VmSpec};
use crate::vm::{DriverError, Vm, VmState};

/// Devices with which QEMU crashes as it sends or loads their state, seen with 7.2 and 10.0: the
/// first two take the VM along.
const CRASHES: [&str; 3] = ["pci-serial-2x", "vmbus-bridge", "isa-vga"];

fn advice(preflight: &Preflight, vm: &Vm) -> Advice {
    preflight.backends.of(vm.spec()).advice(&preflight.config.host, vm.name())
}

fn does_not_run(preflight: &Preflight, vm: &Vm, state: VmState) -> v1::Finding {
    let Advice { silent, resume, .. } = advice(preflight, vm);
    let fix = match state {
        VmState::Unknown => {
            let fix = "check whether that process is running, stopped, or waiting for storage";
            return blocks(FindingCode::VmState, format!("{silent} does not answer"), fix);
        }
        VmState::Paused => resume,
        VmState::Dead => format!(
            "start it again: rackferry-agent vm start {}; or, if it is not needed: rackferry-agent vm destroy {} \
             --unless-running",
            vm.dir().path().join("spec.toml").display(),
            vm.name()
        ),
        _ => "wait until it runs".to_owned(),
    };
    blocks(FindingCode::VmState, format!("it is {state}"), fix)
}

/// What speaks against the move of a VM of this host, and what targets compare. `group`: the one
/// that is suspended for it, if any.
pub async fn findings(preflight: &Preflight, name: &str, group: &str) -> v1::CheckReport {
    let Ok(vm) = preflight.vms.get(name) else {
        let cause = format!("there is no VM {name} on {}", preflight.config.host);
        let fix = "find its host: rackferry vm list";
        let findings = vec![blocks(FindingCode::VmState, cause, fix)];
        return v1::CheckReport { findings, ..Default::default() };
    };
    // A QEMU on a busy host answers late.
    let state = settled(|| vm.run_state(), |state| *state == VmState::Unknown).await;
    let mut findings = Vec::new();
    let moves_paused = state == VmState::Paused && vm.moves_paused().await;
    if state != VmState::Running && !moves_paused {
        findings.push(does_not_run(preflight, &vm, state));
    }
    if let Err(error) = vm.has_no_other_manager() {
        let fix = format!("give it back: rackferry-agent vm detach {name}");
        findings.push(blocks(FindingCode::VmState, error.to_string(), fix));
    }
    findings.extend(devices::leaves(vm.spec()));
    findings.extend(free_space::finding(&preflight.config.state_dir));
    findings.extend(hook::finding(&preflight.hooks, &preflight.config.host));
    let backend = preflight.backends.of(vm.spec());
    findings.extend(backend.check_host().await);
    let SourceCheck {
        findings: obstacles,
        disks,
        domain_xml,
        has_host_cpu,
        firmware_bytes,
        is_silent,
    } = backend.check_source(&preflight.vms, &vm).await;
    findings.extend(obstacles);
    findings.extend(needs_source::mounted(preflight.vms.storage(), &disks).await);
    let network_disks = match is_silent {
        true => Vec::new(),
        false => network_disks::check(&**backend, &preflight.vms, &vm, &disks, &mut findings).await,
    };
    if free_pages(vm.spec().text(), &domain_xml) == FreePages::Hinted {
        let cause =
            "it hints free pages, which QEMU leaves out: --verify compares only what QEMU sends";
        findings.push(warns(FindingCode::VmState, cause, "none needed without --verify"));
    }
    findings.extend(qemu(preflight, &vm, state, &disks).await);
    if state == VmState::Running {
        findings.extend(running(preflight, &vm, group).await);
    }
    let needs = vm.spec().needs();
    let cpu_features =
        if needs.host_cpu || has_host_cpu { host::cpu_features() } else { Vec::new() };
    let taps = network::links(&needs.taps).await;
    let known = backend.cpu_features(preflight, &vm).await;
    let cpu_properties = known.unwrap_or_else(|error| {
        let cause = format!("the features of its CPU are unknown and were not compared: {error:#}");
        let fix = unless_late(&error, "correct cpu in the VM's spec");
        findings.push(warns(FindingCode::CpuFeatures, cause, fix));
        Vec::new()
    });
    v1::CheckReport {
        findings,
        cpu_features,
        cpu_properties,
        taps,
        disks,
        network_disks,
        domain_xml,
        firmware_bytes,
        memory_unreadable: vm.memory().is_none() && state != VmState::Dead,
        post_copy_obstacle: Some(post_copy::vm_obstacle(&vm).unwrap_or_default().to_owned()),
        device_models: devices::models(&vm).await,
        ..Default::default()
    }
}

/// What the balloon of a VM does with free pages, by its spec and the XML of a domain.
pub fn free_pages(spec: &str, xml: &str) -> FreePages {
    let has = |property: &str| {
        let mut values = [spec, xml].into_iter().flat_map(|text| text.split(property).skip(1));
        values.any(|value| !["=off", "=false", "=no"].iter().any(|off| value.starts_with(off)))
    };
    if has("free-page-hint") {
        FreePages::Hinted
    } else if has("free-page-reporting") || xml.contains("freePageReporting='on'") {
        FreePages::Reported
    } else {
        FreePages::Kept
    }
}

/// What only a VM that runs can tell.
async fn running(preflight: &Preflight, vm: &Vm, group: &str) -> Vec<v1::Finding> {
    let mut findings = preflight.backends.of(vm.spec()).check_drift(preflight, vm).await;
    if !group.is_empty() {
        findings.push(
            devices::suspends(&preflight.ports, vm, group, advice(preflight, vm).group_port).await,
        );
    } else if vm.spec().has_group_port() {
        let cause = "it has group_port, but no group is suspended when it moves";
        findings.push(warns(
            FindingCode::Device,
            cause,
            "give it the label suspend_group in the inventory",
        ));
    }
    findings
}

/// What its QEMU says against it, and what is known of such QEMUs.
async fn qemu(
    preflight: &Preflight,
    vm: &Vm,
    state: VmState,
    disks: &[v1::DiskPlace],
) -> Vec<v1::Finding> {
    let mut findings = crashes(vm.spec());
    let checked = vm.check_source().await;
    if let Ok((version, _)) = &checked {
        findings.extend(misses_disk_writes(*version, vm.spec(), disks));
    }
    match checked {
        Err(DriverError::Qmp(QmpError::Blocked { mut reasons })) => {
            let given = devices::detached(vm);
            reasons.retain(|reason| !devices::is_about(&reason.to_string(), &given));
            findings.extend(reasons.into_iter().map(|reason| {
                let fix = match reason {
                    Obstacle::Migrating(_) => "wait until that migration has ended",
                    Obstacle::Other(_) => "remove that from the VM, or stop the VM",
                };
                blocks(FindingCode::QemuBlocks, reason.to_string(), fix)
            }));
        }
        Err(error) if state == VmState::Running => {
            let fix = "read its qemu.log";
            let cause = format!("its QEMU does not answer: {error}");
            findings.push(blocks(FindingCode::QemuBlocks, cause, fix));
        }
        Ok((version, accelerator)) if accelerator.loses_writes(version) => {
            let mut finding = loses_writes(version, vm.memory().is_some());
            if preflight.config.allow_lost_writes {
                finding.set_severity(Severity::Warns);
            }
            findings.push(finding);
        }
        Ok((version, Accelerator::Emulation)) if !preflight.config.allow_lost_writes => {
            let cause = format!(
                "QEMU {version} without KVM can, rarely, lose a guest's writes to its memory \
                 during a migration"
            );
            let fix = "run the VM under KVM, or move it with --verify";
            findings.push(warns(FindingCode::DirtyTracking, cause, fix));
        }
        _ => {}
    }
    findings
}

/// Warns if a QEMU whose mirrors miss writes would copy a qcow2 image (decision 95).
fn misses_disk_writes(
    version: QemuVersion,
    spec: &VmSpec,
    disks: &[v1::DiskPlace],
) -> Option<v1::Finding> {
    // No version of 10.2 is known to have the fix.
    let is_mended = match (version.major, version.minor) {
        (10, 0) => version.micro >= 9,
        (10, 1) => version.micro >= 5,
        _ => !version.at_least(8, 2) || version.at_least(11, 0),
    };
    // A spec does not name the volumes of pools.
    let is_raw = |path: &str| {
        spec.writable().any(|it| it.path == Path::new(path) && it.format() == DiskFormat::Raw)
    };
    let is_at_risk = |it: &&v1::DiskPlace| it.usage() == DiskUsage::Copied && !is_raw(&it.path);
    let disk = disks.iter().find(is_at_risk).filter(|_| !is_mended)?;
    let cause = format!(
        "QEMU {version} can miss its guest's writes while it copies {}; the agent then sends them, or rolls back if it cannot read the image",
        disk.path
    );
    let fix = "none needed unless an image is encrypted; else move it while it writes little, or restart it under a QEMU with the fix, such as 10.0.9 or 10.1.5";
    Some(warns(FindingCode::File, cause, fix))
}

pub fn crashes(spec: &VmSpec) -> Vec<v1::Finding> {
    let crash = |device| {
        let cause = format!("QEMU crashes when a VM with the device {device} migrates");
        blocks(FindingCode::QemuBlocks, cause, "remove that from the VM, or stop the VM")
    };
    spec.more_devices().filter(|device| CRASHES.contains(device)).map(crash).collect()
}

pub fn loses_writes(version: QemuVersion, can_verify: bool) -> v1::Finding {
    let cause = format!(
        "QEMU {version} without KVM loses writes of its guest during migrations (fixed in 9.0)"
    );
    let fix = if can_verify {
        "restart the VM under QEMU 9.0 or later, or move it with --verify"
    } else {
        "restart the VM under QEMU 9.0 or later; on test sites: allow_lost_writes in agent.toml"
    };
    blocks(FindingCode::DirtyTracking, cause, fix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn balloons_are_told_by_what_they_do_with_free_pages() {
        let of_spec = |more| free_pages(&format!("['-device', 'virtio-balloon{more}']"), "");
        assert_eq!(of_spec(",free-page-hint=off"), FreePages::Kept);
        assert_eq!(of_spec(",free-page-reporting=on"), FreePages::Reported);
        assert_eq!(of_spec(",free-page-reporting=on,free-page-hint=on"), FreePages::Hinted);
        let of_xml = |is| free_pages("", &format!("<memballoon freePageReporting='{is}'/>"));
        assert_eq!([of_xml("on"), of_xml("off")], [FreePages::Reported, FreePages::Kept]);
    }

    #[test]
    fn a_qemu_whose_mirror_misses_writes_is_named_if_it_copies_a_qcow2_image() {
        let warns = |[major, minor, micro]: [u32; 3], format: &str, usage: DiskUsage| {
            let spec =
                format!("name = 'a'\nmemory = '64MiB'\n[[disk]]\npath = '/a'\nformat = '{format}'");
            let disks =
                [v1::DiskPlace { path: "/a".into(), usage: usage.into(), ..Default::default() }];
            let version = QemuVersion { major, minor, micro };
            misses_disk_writes(version, &VmSpec::parse(&spec).unwrap(), &disks).is_some()
        };
        for version in [[8, 2, 0], [9, 2, 4], [10, 0, 8], [10, 1, 4], [10, 2, 1]] {
            assert!(warns(version, "qcow2", DiskUsage::Copied), "{version:?}");
            assert!(!warns(version, "raw", DiskUsage::Copied), "{version:?}");
            assert!(!warns(version, "qcow2", DiskUsage::Written), "{version:?}");
        }
        for version in [[7, 2, 22], [8, 1, 5], [10, 0, 9], [10, 1, 5], [11, 0, 0]] {
            assert!(!warns(version, "qcow2", DiskUsage::Copied), "{version:?}");
        }
    }
}
