//! Preflight checks for domains that are shut off, and for restarts. No hook is called for them.

use std::path::Path;

use crate::libvirt::copied::users::refuse_writer;
use crate::libvirt::files::{self, Original};
use anyhow::{Context, Result, bail};
use futures::future::join_all;
use rackferry_libvirt::client::Client;
use rackferry_libvirt::disks::{Drive, Source, Startup, drives};
use rackferry_libvirt::domain::{Description, Obstacle};
use rackferry_libvirt::identity;
use rackferry_libvirt::needs::Needs;
use rackferry_libvirt::wire::{Domain, call};
use rackferry_proto::v1::{self, DiskUsage, FindingCode};
use rackferry_text::unit::show_size;

use super::{domain, firmware, headers, images};
use crate::libvirt::copied::Survey;
use crate::libvirt::{Libvirt, note_user, off, optional_media, spec, variables};
use crate::migration::preflight::disks::{self, judge};
use crate::migration::preflight::{
    Preflight, Strictness, ensure_unblocked, listed, network_disks, target, warns,
};
use crate::spec::VmSpec;
use crate::vm::identity::vm_name;
use crate::vm::{Vm, VmManager};

fn spec_of(xml: &str) -> Result<(Description, VmSpec)> {
    let described = Description::read(xml)?;
    let name = vm_name(&identity::domain(xml)?);
    let spec = spec(&Description { name, ..described.clone() }, |_| false)?;
    Ok((described, spec))
}

/// Warnings about a domain that can leave, and the list of its disks. Local ones keep it here,
/// unless it moves `with_disks`.
pub async fn leaves(
    vms: &VmManager,
    libvirt: &Libvirt,
    client: &Client,
    domain: &Domain,
    xml: &str,
    with_disks: bool,
) -> Result<(Vec<v1::Finding>, Vec<v1::DiskPlace>)> {
    let (described, _) = spec_of(xml)?;
    let stays = |cause: &str, remedy| Err(Obstacle { cause: cause.to_owned(), remedy }.into());
    let mut findings = Vec::from_iter(domain::shared_tpm(vms.storage(), described.has_tpm).await);
    if let Some(tie) = libvirt.obstacles(described, xml).into_iter().next() {
        bail!(tie.against_move());
    }
    if vms.is_left_alone(&vm_name(domain)) {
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
    let mut survey = Survey::of_definition(vms, libvirt, domain, xml).await?;
    files::refuse_written(vms.storage(), variables::file_of(domain, xml).as_slice()).await?;
    if with_disks {
        Box::pin(refuse_writer(vms, &survey)).await?;
    }
    if !with_disks || survey.own().next().is_none() {
        refuse_own(&survey)?;
        let cause = "it is shut off: only its definition moves";
        findings.insert(0, warns(FindingCode::VmState, cause, "none needed"));
        let mut disks = disks_of(vms, &survey, xml, None).await?;
        if with_disks {
            files::mark_bases(vms, &mut disks).await?;
        }
        return Ok((findings, disks));
    }
    survey.examine_files(vms, libvirt).await?;
    let chains =
        survey.own().flat_map(|disk| disk.bases.iter().map(|it| &it.1).chain([&disk.path]));
    let images: Vec<_> = chains.cloned().collect();
    files::refuse_written(vms.storage(), &images).await?;
    let mut disks = disks_of(vms, &survey, xml, None).await?;
    files::mark_bases(vms, &mut disks).await?;
    for disk in disks.iter_mut().filter(|disk| disk.usage() == DiskUsage::Copied) {
        let original = Original::open(vms.storage(), Path::new(&disk.path)).await;
        let original = original.with_context(|| disk.path.clone())?;
        disk.bytes = original.header.takes;
        disk.version = original.header.version.to_string();
        findings.push(is_copied(disk, &original.lost));
    }
    Ok((findings, disks))
}

fn is_copied(disk: &v1::DiskPlace, lost: &[String]) -> v1::Finding {
    let size = show_size(disk.bytes);
    let mut cause = format!("it is shut off, and its disk {} is copied whole: {size}", disk.path);
    if !lost.is_empty() {
        cause += &format!("; the copy will lack {}", listed(lost));
    }
    warns(FindingCode::File, cause, "allow for the time, or leave the VM out: --exclude")
}

fn refuse_own(survey: &Survey) -> Result<()> {
    if let Some(own) = survey.disks.iter().find(|disk| disk.is_own) {
        let cause = format!("its disk {} is on this host alone", own.path.display());
        bail!(Obstacle {
            cause,
            remedy: "start it, and the disk is copied along: virsh start --paused"
        });
    }
    Ok(())
}

async fn disks_of(
    vms: &VmManager,
    survey: &Survey,
    xml: &str,
    running: Option<(&Vm, &[Source])>,
) -> Result<Vec<v1::DiskPlace>> {
    let variables =
        off::variables_elsewhere(xml).filter(|it| survey.own().all(|own| own.path != *it));
    let state = Needs::read(xml)?.memory_files.into_iter().chain(variables);
    disks::with_digests(vms, &spec_of(xml)?.1, images::chains(survey), state, running).await
}

/// The disks that another host needs to boot a running domain by the definition `xml`.
pub async fn to_restart(
    vms: &VmManager,
    libvirt: &Libvirt,
    vm: &Vm,
    domain: &Domain,
    xml: &str,
) -> Result<Vec<v1::DiskPlace>> {
    let client = libvirt.connect().await?;
    let live = client.call(call::live_xml(domain)).await?;
    let open = drives(&live)?.into_iter().map(|drive| drive.source);
    let open: Vec<_> = open.chain(identity::nvram(&live).map(Source::Path)).collect();
    let survey = Survey::of_definition(vms, libvirt, domain, xml).await?;
    refuse_own(&survey)?;
    refuse_other_images(&drives(&live)?, &drives(xml)?)?;
    disks_of(vms, &survey, xml, Some((vm, &open))).await
}

/// A definition from before a snapshot, which somebody has defined again, would boot a base.
pub fn refuse_other_images(live: &[Drive], defined: &[Drive]) -> Result<()> {
    for drive in live.iter().filter(|drive| !drive.readonly) {
        let mut bases = drive.bases.iter().flatten().filter_map(|base| base.source.as_ref());
        if bases.any(|base| defined.iter().any(|it| !it.readonly && it.source == *base)) {
            let cause = format!("its definition names a base of {} as a disk", drive.name);
            bail!(Obstacle { cause, remedy: "name the image that it runs from: virsh edit" });
        }
    }
    Ok(())
}

/// What this host lacks for a domain. `coming`: the files that its source would send.
pub async fn arrives(
    preflight: &Preflight,
    libvirt: &Libvirt,
    definition: &v1::Definition,
    coming: Vec<Source>,
    strictness: Strictness,
) -> Result<Vec<v1::Finding>> {
    let (described, spec) = spec_of(&definition.xml)?;
    note_user(&definition.xml);
    let optional = optional_media(&definition.xml, Startup::Optional);
    let mut findings = target::lacks(preflight, &spec, &[coming, optional.clone()].concat()).await;
    if findings.iter().any(|one| one.severity() == v1::Severity::Blocks) {
        return Ok(findings);
    }
    findings.extend(domain::shared_tpm(preflight.vms.storage(), described.has_tpm).await);
    findings.extend(domain::arrives(&preflight.vms, libvirt, &definition.xml, true).await);
    findings.extend(judge::for_boot(&preflight.vms, &definition.disks, &optional).await);
    findings.extend(firmware::unfit(preflight.vms.storage(), &definition.xml, 0).await);
    findings.extend(
        network_disks::at_target(preflight, &definition.xml, &definition.network_disks, strictness)
            .await,
    );
    if ensure_unblocked(&findings).is_ok() {
        findings.extend(headers::before_boot(libvirt, &definition.xml, strictness).await);
    }
    let barred =
        definition.disks.iter().map(|it| images::barred(&preflight.vms, it, &definition.xml));
    findings.extend(join_all(barred).await.into_iter().flatten());
    Ok(findings)
}
