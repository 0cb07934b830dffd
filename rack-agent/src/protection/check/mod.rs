//! Answers whether a VM could be protected, by the tests that a new pair makes (decision 100).
//!
//! **Invariant:** nothing is changed, and no domain is tainted.

mod drawbacks;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;

use anyhow::Error;
use rackferry_libvirt::domain::Obstacle;
use rackferry_migrator::replication::{Primary, ReplicationError, Unfit, check_room};
use rackferry_model::protection::ProtectionMode;
use rackferry_proto::convert::word;
use rackferry_proto::v1::{self, DiskUsage, FindingCode};

use super::ProtectionContext;
use super::backend::ensure_free;
use super::offer::READ_WITHIN;
use crate::host::storage::StorageError;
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
    let drawbacks = description.as_deref().map(|it| drawbacks::of(it, vm.monitor().version()));
    let drawbacks = drawbacks.unwrap_or_default();
    errors.extend(description.err().map(Error::from));
    errors.dedup_by_key(|error| format!("{error:#}"));
    report.findings = errors.iter().map(|error| finding(FindingCode::VmState, error)).collect();
    report.findings.extend(drawbacks);
    report
}

/// Says what a backup needs for a disk of a migration's list.
async fn describe(vms: &VmManager, disk: &mut v1::DiskPlace) -> anyhow::Result<()> {
    // A backup is sent no base images.
    (disk.sendable, disk.dispensable, disk.takes) = (false, false, 0);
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

/// The fix is that of the refusal within the error, if there is one.
fn finding(code: FindingCode, error: &Error) -> v1::Finding {
    if let Some(Obstacle { cause, remedy }) = error.downcast_ref::<Obstacle>() {
        return blocks(code, cause, *remedy);
    }
    let mut causes = Vec::new();
    let mut fix = "change that, and check again";
    for link in error.chain() {
        if let Some(unfit) = as_unfit(link) {
            causes.push(unfit.cause.clone());
            fix = &unfit.fix;
            break;
        }
        causes.push(link.to_string());
    }
    blocks(code, causes.join(": "), fix)
}

/// Looks into the errors that carry a refusal without naming it as their source.
fn as_unfit<'a>(link: &'a (dyn std::error::Error + 'static)) -> Option<&'a Unfit> {
    if let Some(ReplicationError::Unfit(unfit)) = link.downcast_ref::<ReplicationError>() {
        return Some(unfit);
    }
    let failed = match link.downcast_ref::<StorageError>() {
        Some(StorageError::Failed(failed)) => Some(failed),
        _ => link.downcast_ref::<io::Error>(),
    };
    match failed {
        Some(failed) => failed.get_ref()?.downcast_ref::<Unfit>(),
        None => link.downcast_ref::<Unfit>(),
    }
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    fn parts(error: &Error) -> [String; 2] {
        let found = finding(FindingCode::File, error);
        [found.cause, found.fix]
    }

    #[test]
    fn a_refusal_keeps_its_fix_whatever_carries_it_and_whatever_its_texts_hold() {
        let unfit = || Unfit::new("a; b is full", "free it; or wait");
        for error in [
            anyhow!(unfit()),
            Error::from(ReplicationError::Unfit(unfit())),
            Error::from(io::Error::other(unfit())),
            Error::from(StorageError::Failed(io::Error::other(unfit()))),
        ] {
            assert_eq!(parts(&error.context("/x; y")), ["/x; y: a; b is full", "free it; or wait"]);
        }
    }

    #[test]
    fn another_error_is_a_cause_as_a_whole() {
        let error = anyhow!("one; two").context("/x");
        assert_eq!(parts(&error), ["/x: one; two", "change that, and check again"]);
    }
}
