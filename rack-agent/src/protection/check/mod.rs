//! Answers whether a VM could be protected, by the tests that a new pair makes (decision 100).
//!
//! **Invariant:** nothing is changed, and no domain is tainted.

mod drawbacks;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;

use anyhow::Error;
use rackferry_libvirt::domain::Obstacle;
use rackferry_migrator::replication::{Primary, check_room};
use rackferry_model::protection::ProtectionMode;
use rackferry_proto::convert::word;
use rackferry_proto::v1::{self, DiskUsage, FindingCode};

use super::ProtectionContext;
use super::backend::ensure_free;
use super::offer::READ_WITHIN;
use crate::migration::preflight::{self, blocks};
use crate::spec::VmSpec;
use crate::vm::{DiskKind, VmManager};

/// Also gives what the hosts for a backup compare, as for a migration.
pub async fn primary(context: ProtectionContext, order: v1::CheckSource) -> v1::CheckReport {
    let vms = &context.vms;
    let vm = vms.get(&order.vm);
    let mode = word(order.protect).unwrap_or(ProtectionMode::Full);
    let mut report = v1::CheckReport { check: order.check, ..Default::default() };
    if !order.targets.is_empty() || vm.is_err() {
        report = Box::pin(preflight::check_source(context.preflight.clone(), order)).await;
    }
    report.of_protection = true;
    let Ok(vm) = vm else { return report };
    let mut errors = context.backends.of(vm.spec()).obstacles(vms, &vm, mode).await;
    if let Some(process) = vm.process().filter(|_| !vms.is_paired(vm.name())) {
        errors.extend(Primary::check_host(process.id().pid).into_iter().map(Error::from));
    }
    // A migration lists UEFI variables only if it copies them.
    for flash in vm.spec().flash() {
        if !flash.readonly && report.disks.iter().all(|it| Path::new(&it.path) != flash.path) {
            // A failure is among the obstacles.
            if let Ok((DiskKind::Local, mut disk)) = vms.disk_kind(&flash.path).await {
                disk.set_usage(DiskUsage::Copied);
                report.disks.push(disk);
            }
        }
    }
    for disk in &mut report.disks {
        errors.extend(describe(vms, disk).await.err());
    }
    let description = vm.driver().description(&vm).await;
    let drawbacks = description.as_deref().map(drawbacks::of).unwrap_or_default();
    errors.extend(description.err().map(Error::from));
    errors.dedup_by_key(|error| format!("{error:#}"));
    report.findings = errors.iter().map(|error| finding(FindingCode::VmState, error)).collect();
    report.findings.extend(drawbacks);
    report
}

/// Says what a backup needs for a disk of a migration's list.
async fn describe(vms: &VmManager, disk: &mut v1::DiskPlace) -> anyhow::Result<()> {
    // A backup is sent no base images.
    (disk.sendable, disk.takes) = (false, 0);
    if !matches!(disk.usage(), DiskUsage::Written | DiskUsage::Copied) || disk.detached {
        return Ok(());
    }
    let path = Path::new(&disk.path);
    let kind = vms.disk_kind(path).await?.0;
    if kind != DiskKind::Device {
        disk.takes = vms.storage().taken(path).await?;
    }
    if kind == DiskKind::Local {
        disk.set_usage(DiskUsage::Copied);
    }
    Ok(())
}

pub async fn backup(context: ProtectionContext, mut order: v1::CheckTarget) -> v1::CheckReport {
    let mut findings = lack_of_room(&context.vms, &order.disks).await;
    let mut created = Vec::new();
    if let Ok(spec) = VmSpec::parse(&order.spec_toml) {
        let backend = context.backends.of(&spec);
        findings.extend(backend.adapt_check(&context.vms, &spec, &mut order, &mut created).await);
    }
    for path in &created {
        let taken = ensure_free(&context.vms, path.as_ref()).await.err();
        findings.extend(taken.map(|error| finding(FindingCode::File, &error)));
    }
    let mut report = Box::pin(preflight::check_target(context.preflight.clone(), order)).await;
    report.findings.retain(|it| !created.contains(&it.path));
    report.findings.extend(findings);
    v1::CheckReport { of_protection: true, ..report }
}

async fn lack_of_room(vms: &VmManager, disks: &[v1::DiskPlace]) -> Vec<v1::Finding> {
    let mut needs = BTreeMap::<&Path, u64>::new();
    // A pool may have another folder here.
    let is_copied = |disk: &v1::DiskPlace| disk.takes > 0 || disk.usage() == DiskUsage::Copied;
    for disk in disks.iter().filter(|disk| is_copied(disk) && disk.pool.is_empty()) {
        let path = Path::new(&disk.path);
        let sum = needs.entry(path.parent().unwrap_or(path)).or_default();
        *sum = sum.saturating_add(disk.takes);
    }
    let mut findings = Vec::new();
    for (folder, bytes) in needs {
        // With the dot, nothing but a folder is opened.
        let check = move |folder: &Path| check_room(folder, &File::open(folder.join("."))?, bytes);
        if let Err(error) = vms.storage().ask_within(READ_WITHIN, folder, check).await {
            let error = Error::from(error)
                .context(format!("its copies need the folder {}", folder.display()));
            findings.push(finding(FindingCode::File, &error));
        }
    }
    findings
}

/// Refusals have their fix behind a semicolon.
fn finding(code: FindingCode, error: &Error) -> v1::Finding {
    if let Some(Obstacle { cause, remedy }) = error.downcast_ref::<Obstacle>() {
        return blocks(code, cause, *remedy);
    }
    let text = format!("{error:#}");
    let (cause, fix) = text.split_once("; ").unwrap_or((&text, "change that, and check again"));
    blocks(code, cause, fix)
}
