//! Preflight checks for domains that are shut off, and for restarts. Their disks are not copied,
//! and no hook is called for them.

use anyhow::{Context, Result, bail};
use futures::future::join_all;
use rackferry_libvirt::client::Client;
use rackferry_libvirt::disks::{Source, Startup, drives};
use rackferry_libvirt::domain::{Description, Obstacle};
use rackferry_libvirt::identity;
use rackferry_libvirt::needs::Needs;
use rackferry_libvirt::wire::{Domain, call};
use rackferry_proto::v1::{self, FindingCode};

use super::disks::judge::{self, Verdict};
use super::disks::{self};
use super::{Preflight, blocks, domain, target, warns};
use crate::spec::VmSpec;
use crate::vm::domains::copied::Survey;
use crate::vm::driver::libvirt::identity::vm_name;
use crate::vm::driver::libvirt::{note_user, off, optional_media, spec};
use crate::vm::{Vm, VmManager};

fn spec_of(xml: &str) -> Result<(Description, VmSpec)> {
    let described = Description::read(xml)?;
    let name = vm_name(&identity::domain(xml)?);
    let spec = spec(&Description { name, ..described.clone() }, |_| false)?;
    Ok((described, spec))
}

/// Warnings about a domain that can leave, and the list of its disks.
pub async fn leaves(
    vms: &VmManager,
    client: &Client,
    domain: &Domain,
    xml: &str,
) -> Result<(Vec<v1::Finding>, Vec<v1::DiskPlace>)> {
    let libvirt = vms.libvirt().context("no libvirt")?;
    let (described, _) = spec_of(xml)?;
    let stays = |cause: &str, remedy| Err(Obstacle { cause: cause.to_owned(), remedy }.into());
    let cause = "it is shut off: only its definition moves";
    let mut findings = vec![warns(FindingCode::VmState, cause, "none needed")];
    findings.extend(domain::shared_tpm(vms.storage(), described.has_tpm).await);
    if let Some(obstacle) = libvirt.obstacles(described, xml).into_iter().next() {
        bail!(obstacle);
    }
    if vms.left_alone().contains(&vm_name(domain)) {
        return stays("it was detached", "rackferry-agent vm attach");
    }
    if client.call(call::has_saved_memory(domain)).await? {
        return stays("its memory is saved on this host", "start it, and it moves while it runs");
    }
    if client.call(call::snapshots(domain)).await? > 0 {
        let remedy = "delete them, or with --metadata only what libvirt knows of them: virsh snapshot-delete";
        return stays("it has snapshots", remedy);
    }
    findings.extend(domain::checkpoints_stay(client, domain).await?);
    Ok((findings, disks_of(vms, domain, xml, None).await?))
}

async fn disks_of(
    vms: &VmManager,
    domain: &Domain,
    xml: &str,
    running: Option<(&Vm, &[Source])>,
) -> Result<Vec<v1::DiskPlace>> {
    let survey =
        Survey::of_definition(vms, vms.libvirt().context("no libvirt")?, domain, xml).await?;
    if let Some(own) = survey.disks.iter().find(|disk| disk.is_own) {
        let cause = format!("its disk {} is on this host alone", own.path.display());
        bail!(Obstacle {
            cause,
            remedy: "start it, and the disk is copied along: virsh start --paused"
        });
    }
    let state = Needs::read(xml)?.memory_files.into_iter().chain(off::variables_elsewhere(xml));
    disks::with_digests(vms, &spec_of(xml)?.1, Some(&survey), state, running).await
}

/// The disks that another host needs to boot a VM; `xml` is the definition of a domain.
pub async fn to_restart(vms: &VmManager, vm: &Vm, xml: &str) -> Result<Vec<v1::DiskPlace>> {
    let Some(driver) = vm.domain() else {
        let variables = vm.spec().flash().iter().filter(|it| !it.readonly);
        let variables: Vec<_> = variables.map(|it| it.path.clone()).collect();
        let files = vm.spec().needs().files.into_iter().map(|(path, _)| path.to_owned());
        let open: Vec<_> = files.chain(vm.spec().further_disks()).map(Source::Path).collect();
        let running = Some((vm, &open[..]));
        return disks::with_digests(vms, vm.spec(), None, variables.into_iter(), running).await;
    };
    let client = vms.libvirt().context("no libvirt")?.connect().await?;
    let live = client.call(call::live_xml(driver.domain())).await?;
    let open = drives(&live)?.into_iter().map(|drive| drive.source);
    let open: Vec<_> = open.chain(identity::nvram(&live).map(Source::Path)).collect();
    disks_of(vms, driver.domain(), xml, Some((vm, &open))).await
}

/// What this host lacks for a domain.
pub async fn arrives(
    preflight: &Preflight,
    definition: &v1::Definition,
) -> Result<Vec<v1::Finding>> {
    let (described, spec) = spec_of(&definition.xml)?;
    note_user(&definition.xml);
    let optional = optional_media(&definition.xml, Startup::Optional);
    let mut findings = target::lacks(preflight, &spec, &optional).await;
    if findings.iter().any(|one| one.severity() == v1::Severity::Blocks) {
        return Ok(findings);
    }
    findings.extend(domain::shared_tpm(preflight.vms.storage(), described.has_tpm).await);
    findings.extend(domain::arrives(&preflight.vms, &definition.xml, true).await);
    findings.extend(judge_all(&preflight.vms, &definition.disks, &optional).await);
    let barred =
        definition.disks.iter().map(|it| judge::barred(&preflight.vms, it, &definition.xml));
    findings.extend(join_all(barred).await.into_iter().flatten());
    Ok(findings)
}

/// Findings about those of the disks that this host lacks.
pub async fn has_disks(vms: &VmManager, all: &[v1::DiskPlace]) -> Vec<v1::Finding> {
    judge_all(vms, all, &[]).await
}

async fn judge_all(
    vms: &VmManager,
    all: &[v1::DiskPlace],
    optional: &[Source],
) -> Vec<v1::Finding> {
    let verdicts = all.iter().map(|one| judge::verdict(vms, one, optional, disks::READ_OFF));
    Vec::from_iter(join_all(verdicts).await.into_iter().filter_map(|verdict| match verdict {
        Verdict::Same => None,
        Verdict::Open(path) => {
            let cause = format!("the contents of {} are not compared yet", path.display());
            Some(blocks(FindingCode::File, cause, disks::READS_ON))
        }
        Verdict::Missing(finding) | Verdict::Refused(finding) => Some(finding),
    }))
}
