//! What would keep a VM on this host, as far as that is known without a target.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result};
use rackferry_libvirt::domain::Description;
use rackferry_libvirt::moves::{Disks, may_leave};
use rackferry_libvirt::wire::{Domain, call};
use rackferry_migrator::qmp::Accelerator;
use rackferry_model::sample::{Finding, VmSample};
use rackferry_proto::v1;
use tokio::time::timeout;
use uuid::Uuid;

use super::warning;
use crate::host::storage::Storage;
use crate::migration::preflight::{Departure, crashes, loses_writes};
use crate::vm::Libvirt;
use crate::vm::domains::copied::{Survey, users};
use crate::vm::driver::libvirt::{note_user, qemu_version, spec};
use crate::vm::foreign::ForeignQemu;

const ANSWERED_WITHIN: Duration = Duration::from_secs(20);
const BY_MANAGER: &str = "let Rackferry carry that manager's migrations: see managers.md";

/// Adds findings and local disks to a VM.
pub async fn check(qemu: &ForeignQemu, vm: &mut VmSample) {
    if let Some(manager) = qemu.manager {
        let cause = format!("it belongs to {manager}, which alone may move it");
        return vm.findings.push(warning(cause, BY_MANAGER));
    }
    if !qemu.is_domain {
        let cause = "it is no domain of libvirt, so its devices and disks were not checked";
        return vm
            .findings
            .push(warning(cause, "attach it to an agent (vms.md), and run rackferry check"));
    }
    let checked = timeout(ANSWERED_WITHIN, domain(vm)).await;
    match checked.context("libvirt or its storage does not answer").flatten() {
        Ok(()) => vm.is_checked = true,
        Err(error) => {
            let cause = format!("its devices and disks were not checked: {error:#}");
            vm.findings.push(warning(cause, "assess again when `virsh dominfo` answers for it"));
        }
    }
}

async fn domain(vm: &mut VmSample) -> Result<()> {
    let libvirt = Libvirt::without_settings();
    let storage = Storage::default();
    let client = libvirt.connect().await?;
    let domain = client.call(call::lookup_by_uuid(Uuid::parse_str(&vm.uuid)?.into_bytes())).await?;
    let xml = client.call(call::live_xml(&domain)).await?;
    let description = Description::read(&xml)?;
    note_user(&xml);
    // libvirt also knows which folders this host exports. Its refusal is reported below.
    let copied = match may_leave(&client, &domain, &Disks::default()).await {
        Ok(_) => Vec::new(),
        Err(_) => local_disks(&libvirt, &storage, &domain, vm).await?,
    };
    libvirt.find_pools(&client).await;
    let is_pool = |name: &str| libvirt.pools().iter().any(|pool| pool.name == name);
    let spec = spec(&Description { name: vm.name.clone(), ..description.clone() }, is_pool)?;
    let has_functions = !spec.devices().is_empty();
    let departure =
        Departure { libvirt: &libvirt, storage: &storage, domain: &domain, has_functions };
    let (mut findings, _) = departure.check(copied).await;
    findings.extend(crashes(&spec));
    if !description.kvm {
        let version = qemu_version(client.call(call::qemu_version()).await?);
        findings.extend(
            Accelerator::Emulation.loses_writes(version).then(|| loses_writes(version, true)),
        );
    }
    let managers: Vec<_> = description.obstacles.iter().filter(|it| it.is_manager()).collect();
    vm.findings.extend(findings.into_iter().map(|it| {
        if managers.iter().any(|manager| manager.cause == it.cause) {
            return warning(it.cause, BY_MANAGER);
        }
        Finding { blocks: it.severity() == v1::Severity::Blocks, cause: it.cause, fix: it.fix }
    }));
    Ok(())
}

/// The disks that a migration would copy, by libvirt's names.
async fn local_disks(
    libvirt: &Libvirt,
    storage: &Storage,
    domain: &Domain,
    vm: &mut VmSample,
) -> Result<Vec<String>> {
    let survey = Survey::of_running(storage, libvirt, domain.clone()).await?;
    let obstacle = survey.obstacle().or(users::other(storage, libvirt, &survey, &[]).await?);
    vm.findings.extend(obstacle.map(|it| Finding { blocks: true, ..warning(it.cause, it.remedy) }));
    let mut names = Vec::new();
    let mut folders = BTreeSet::new();
    for disk in survey.own().filter(|disk| !disk.is_detached) {
        vm.local_disk_bytes += storage.taken(&disk.path).await?;
        folders.extend(disk.path.parent());
        names.push(disk.drive.name.clone());
    }
    if !names.is_empty() {
        let cause = format!("it has local disks, which must be copied: {}", names.join(", "));
        let fix = format!("set libvirt.local_disks = {:?} in agent.toml", Vec::from_iter(folders));
        vm.findings.push(warning(cause, fix));
    }
    Ok(names)
}
