//! What is special about a protected domain (decision 69).
//!
//! **Invariant:** neither host of a pair starts the domain after a boot, whether by autostart or by
//! `virsh`.

use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Error, Result, anyhow, bail, ensure};
use async_trait::async_trait;
use futures::future::BoxFuture;
use rackferry_libvirt::disks::drives;
use rackferry_libvirt::domain::Description;
use rackferry_libvirt::moves::{Offer, may_leave};
use rackferry_libvirt::wire::{Domain, DomainState, Reason, call};
use rackferry_migrator::qmp::Qmp;
use rackferry_migrator::replication::{Image, OutputGate, Replicas, Unfit};
use rackferry_migrator::vm::ArrivingVm;
use rackferry_model::protection::{Duty, ProtectionMode};
use rackferry_proto::v1;
use tokio::time::timeout;

use super::boot_bar::{self, Cause};
use super::copied::Survey;
use super::definitions::{bar_file, defined};
use super::driver::guards;
use super::migration::dialogue::{FromPrimary, ToBackup};
use super::preflight::domain::{refused, shared_tpm};
use super::shared_devices::{self, Devices};
use super::superseded::steady;
use super::{
    CopiedDisk, Domains, Handover, Libvirt, bar, disk_socket, displays, shared_files, sockets, tpm,
    unfit,
};
use crate::metrics::Fallback;
use crate::migration::moves;
use crate::migration::preflight::{compare_disks, warns};
use crate::peer::{Address, Call};
use crate::protection::backend::{Configuration, Offered, ProtectionBackend};
use crate::protection::session::Session;
use crate::protection::{ProtectionContext, devices, local_disks, offer, unmerged};
use crate::spec::VmSpec;
use crate::vm::{DiskKind, NotedDomain, ReplicaNote, Vm, VmManager};

/// The end of a replaced primary waits no longer for what libvirt knows of it.
const COMPARED_WITHIN: Duration = Duration::from_secs(5);

#[async_trait]
impl ProtectionBackend for Domains {
    async fn begin(&self, vm: &Vm) -> Result<Option<Box<dyn Configuration>>> {
        Ok(Some(Box::new(DomainXml::read(self.libvirt()?, self.driver(vm)?.domain()).await?)))
    }

    async fn obstacles(&self, vms: &VmManager, vm: &Vm, mode: ProtectionMode) -> Vec<Error> {
        let found = async { unfit::all(vms, self.libvirt()?, vm).await };
        let mut all = found.await.unwrap_or_else(|error| vec![error]);
        if let Some(process) = vm.process().filter(|_| mode == ProtectionMode::Full) {
            all.extend(OutputGate::check_process(process.id().pid).await.err().map(Error::from));
        }
        if !vms.is_paired(vm.name()) {
            all.extend(Box::pin(check_departure(self, vms, vm)).await.err());
        }
        all
    }

    async fn adapt_check(
        &self,
        vms: &VmManager,
        _spec: &VmSpec,
        order: &mut v1::CheckTarget,
        created: &mut Vec<String>,
    ) -> Vec<v1::Finding> {
        // A backup also copies local disks that are not in `local_disks`.
        for disk in std::mem::take(&mut order.disks) {
            let is_unlisted = disk.usage() == v1::DiskUsage::Copied
                && matches!(vms.is_own_disk(disk.path.as_ref()).await, Ok(false));
            if !is_unlisted {
                order.disks.push(disk);
            } else if !vms.sees_local(&disk).await {
                created.push(disk.path);
            }
        }
        let has_tpm = Description::read(&order.domain_xml).is_ok_and(|it| it.has_tpm);
        let mut findings = Vec::from_iter(shared_tpm(vms.storage(), has_tpm).await);
        if displays::to_loopback(&mut order.domain_xml) {
            let fix = "have it listen at 0.0.0.0, or on a network of libvirt";
            findings.push(warns(v1::FindingCode::Network, displays::MOVED, fix));
        }
        findings
    }

    async fn offer(&self, session: &Session, duty: &Duty, vm: &Vm, qmp: &Qmp) -> Result<Offered> {
        let ProtectionContext { vms, peers, preflight, .. } = &session.context;
        let libvirt = self.libvirt()?;
        let driver = self.driver(vm)?;
        if let Some(error) = unfit::all(vms, libvirt, vm).await?.into_iter().next() {
            return Err(error);
        }
        let (copied, devices) = check(vms, libvirt, vm).await?;
        offer::check_qemu(vm, qmp, duty.mode).await?;
        let mut images: Vec<_> = copied.iter().map(|disk| disk.path.clone()).collect();
        let (handover, mut disks) =
            hold(session, libvirt, driver.domain(), qmp, copied, &devices).await?;
        disks.extend(shared_files::list(vms, &handover).await?);
        let shared = DiskKind::SharedFile.paths(&disks);
        let socket = sockets::mirror_socket(driver.domain())?;
        let mut call = offer::send(session, duty, disks).await?;
        ToBackup(&mut call).offer(&handover).await.with_context(|| offer::cannot_reach(duty))?;
        tpm::send(vms.storage(), &mut call, &handover.offer.xml).await?;
        let first_copy = offer::wait_until_prepared(session, &mut call, duty).await?;
        compare_disks(preflight, peers, session.id, vm, Address::from(&duty.peer), false).await?;
        let mut shared = vms.find_copies(session.id, &shared).await?;
        shared.iter_mut().for_each(|file| file.is_unmirrored = !images.contains(&file.path));
        images.retain(|path| shared.iter().all(|file| file.path != *path));
        let devices = devices.into_list();
        Ok(Offered {
            call,
            images,
            shared,
            devices,
            noted: Some(noted(&handover)),
            socket,
            first_copy,
        })
    }

    async fn prepare_backup(
        &self,
        session: &Session,
        duty: &Duty,
        spec: VmSpec,
        call: &mut Call,
        offered: &[v1::DiskPlace],
    ) -> Result<(Arc<Vm>, Replicas)> {
        let ProtectionContext { preflight, memories, .. } = &session.context;
        let mut handover = FromPrimary(&mut *call).read_offer(offer::READ_WITHIN).await?;
        displays::adapt(session.vm.as_str(), &mut handover);
        let storage = session.context.vms.storage();
        let xml = handover.offer.xml.clone();
        let tpm_files = tpm::receive(storage, call, &xml).await?;
        offer::note_backup(session, &spec, Some(noted(&handover))).await?;
        moves::admit(preflight, memories, &spec, &duty.cpu_properties).await?;
        let prepared = Box::pin(prepare(self, session, spec.clone(), handover, offered)).await;
        let prepared = unmerged::name_outdated(session, &spec, prepared).await?;
        tpm::store(storage, &xml, tpm_files).await?;
        Ok(prepared)
    }

    async fn is_suspended(&self, vm: &Vm) -> Result<bool> {
        let domain = self.driver(vm)?.domain().clone();
        let state = self.libvirt()?.connect().await?.call(call::state(&domain)).await?;
        Ok(state == DomainState::Paused(Reason::Operator))
    }

    async fn bar_after_boot(&self, vms: &VmManager, name: &str) -> Result<()> {
        let Some(libvirt) = &self.0 else { return Ok(()) };
        // Only the bar of a definition that is held is lifted again.
        let Some(domain) = libvirt.definitions(vms.supervisor()).held_domain(name)? else {
            return Ok(());
        };
        boot_bar::set(&domain.name, Cause::Pair).await;
        if vms.get(name).is_ok_and(|vm| !vm.is_dead()) {
            // When the pair has ended, an automatic recovery may boot its kept copy.
            libvirt.bar_from_next_boot(&domain.name).await?;
        }
        bar_file(&domain).await
    }

    fn guard_start(&self, vm: &Vm) -> Result<Option<UnixStream>> {
        Ok(Some(guards::start::start(self.driver(vm)?.domain(), vm.dir())?))
    }

    async fn end_start_guard(&self, session: &Session, last_step: BoxFuture<'_, ()>) {
        end_guard(session, last_step, false).await;
    }

    async fn after_revocation(&self, session: &Session) {
        end_guard(session, async {}, true).await;
    }

    async fn before_removal(&self, session: &Session) {
        if let Some(libvirt) = &self.0 {
            // What the domain runs with ends with its QEMU. Its definition is compared again later.
            let name = session.vm.as_str();
            let definitions = libvirt.definitions(session.context.vms.supervisor());
            let kept = timeout(COMPARED_WITHIN, definitions.keep_uncopied(name)).await;
            if let Err(error) = kept.context("libvirt does not answer").flatten() {
                Fallback::DefinitionNotCompared.report(name, format!("{error:#}"));
            }
        }
        // The removal reports a note that cannot be read.
        let note = session.note().ok().flatten().filter(|note| note.session == session.id);
        if let Some(domain) = note.and_then(|note| note.domain) {
            tpm::set_aside(session.context.vms.storage(), session.vm.as_str(), &domain.xml).await;
        }
    }

    async fn before_backup_removal(&self, session: &Session) {
        let disown = || async {
            if is_replaced_here(self, session).await? {
                local_disks::disown(session, "somebody has defined the domain here").await?;
            }
            Ok(())
        };
        // The removal needs libvirt too, and would wait for it.
        session.retry_until_done(disown).await;
    }

    async fn finish_load(&self, arriving: &dyn ArrivingVm) -> Result<()> {
        arriving.finish().await?;
        // Only now has QEMU given the TPM its state, which this makes durable.
        Ok(arriving.loaded().await?)
    }

    async fn lost(&self, arriving: &dyn ArrivingVm) -> Error {
        arriving.hangs().await;
        anyhow!("its libvirt is gone")
    }
}

async fn end_guard(session: &Session, last_step: impl Future<Output = ()>, is_revoked: bool) {
    let name = session.vm.as_str();
    let dir = session.context.vms.supervisor().state.vm(name);
    if let Err(error) = guards::start::end(&dir, last_step, is_revoked).await {
        Fallback::DefinitionStays.report(name, format!("it may keep a bar: {error:#}"));
    }
}

/// Whether a backup's definition has lost its bar, as by `virsh migrate --copy-storage-all` to this
/// host while the agent was away. The backup's local images may then be the domain's only disks.
async fn is_replaced_here(domains: &Domains, session: &Session) -> Result<bool> {
    let (vms, name) = (&session.context.vms, session.vm.as_str());
    let note = session.note()?.filter(|it| it.session == session.id && !it.images.is_empty());
    let noted = note.and_then(|note| note.domain).filter(|domain| !domain.transient);
    let Some((noted, libvirt)) = noted.zip(domains.0.as_ref()) else { return Ok(false) };
    let is_backup = vms.standing(name).is_some_and(|standing| standing.is_backup());
    if !is_backup || !libvirt.definitions(vms.supervisor()).is_held(name) {
        return Ok(false);
    }
    let domain = rackferry_libvirt::identity::domain(&noted.xml)?;
    let client = libvirt.connect().await?;
    Ok(client.state(&domain).await?.is_some()
        && client.call(call::is_persistent(&domain)).await?
        && !bar::is_in(&client.call(call::definition(&domain)).await?))
}

/// A domain as its backup has it.
struct DomainXml {
    libvirt: Libvirt,
    domain: Domain,
    xml: Vec<String>,
}

impl DomainXml {
    async fn read(libvirt: &Libvirt, domain: &Domain) -> Result<Self> {
        let client = libvirt.connect().await?;
        let mut xml = vec![steady(&client.call(call::migratable_xml(domain)).await?)];
        if client.call(call::is_persistent(domain)).await? {
            // Its guard sets and lifts a bar.
            xml.push(bar::set(&client.call(call::definition(domain)).await?, false));
        }
        Ok(Self { libvirt: libvirt.clone(), domain: domain.clone(), xml })
    }
}

#[async_trait]
impl Configuration for DomainXml {
    async fn is_unchanged(&self) -> Result<()> {
        let client = self.libvirt.connect().await?;
        let autostart = client.call(call::autostart(&self.domain)).await?;
        let is_same = !autostart && Self::read(&self.libvirt, &self.domain).await?.xml == self.xml;
        ensure!(is_same, "the domain was changed, so it needs a new backup");
        Ok(())
    }
}

/// The disks that a backup needs copies of. Refuses what libvirt shows to be unfit, before the
/// monitor taints the domain.
async fn check(vms: &VmManager, libvirt: &Libvirt, vm: &Vm) -> Result<(Vec<CopiedDisk>, Devices)> {
    let mut survey = Survey::of(vms, libvirt, vm).await?;
    for disk in &mut survey.disks {
        if disk.drive.readonly || disk.is_detached {
            continue;
        }
        match vms.disk_kind(&disk.path).await?.0 {
            // A backup takes no copy into a volume.
            DiskKind::Device => disk.is_own = false,
            DiskKind::Local if disk.is_own => {}
            DiskKind::Local | DiskKind::SharedFile => {
                shared_files::check(disk)?;
                // It is copied like one.
                disk.is_own = true;
            }
        }
        // The image is renamed or rolled back after a failover.
        if let Some(breach) = vms.breach_of_disk(&disk.path).await? {
            bail!("{breach}: {}", breach.fix());
        }
    }
    let devices = Devices::of(vms, &survey).await?;
    Ok((survey.copied(vms, libvirt, vm).await?, devices))
}

/// What [`check`], QEMU and [`hold`] would have against the domain and its disks.
async fn check_departure(domains: &Domains, vms: &VmManager, vm: &Vm) -> Result<()> {
    let libvirt = domains.libvirt()?;
    let driver = domains.driver(vm)?;
    let (copied, _) = check(vms, libvirt, vm).await?;
    let along = CopiedDisk::along(&copied, disk_socket(driver.domain()));
    if let Err(error) = may_leave(&libvirt.connect().await?, driver.domain(), &along).await {
        let v1::Finding { cause, fix, .. } = refused(&error);
        bail!(Unfit { cause, fix });
    }
    if let Some(name) = copied.iter().flat_map(|disk| &disk.snapshots).next() {
        let cause = format!("a failover would lose the internal snapshot {name}");
        bail!(Unfit::new(cause, "shut it down: qemu-img snapshot -d"));
    }
    Ok(())
}

/// Holds the domain's definition. Returns what its backup needs: also the name under which libvirt
/// will export each writable disk, as a path.
async fn hold(
    session: &Session,
    libvirt: &Libvirt,
    domain: &Domain,
    qmp: &Qmp,
    copied: Vec<CopiedDisk>,
    devices: &Devices,
) -> Result<(Handover, Vec<v1::DiskPlace>)> {
    let vms = &session.context.vms;
    let name = session.vm.as_str();
    let definitions = libvirt.definitions(vms.supervisor());
    let exports: Vec<_> =
        qmp.writable_disks().await?.iter().map(|it| devices.offer(export(&it.device))).collect();
    ensure!(
        exports.iter().filter(|it| !it.path.is_empty() && !it.device).count() == copied.len(),
        "it writes to a disk on the network; each copy needs a file"
    );
    let along = CopiedDisk::along(&copied, disk_socket(domain));
    let offer = may_leave(&libvirt.connect().await?, domain, &along).await?;
    sockets::make_folder(domain, &offer.xml)?;
    // The note keeps autostart from being restored.
    session.set_note(Some(ReplicaNote { session: session.id, ..ReplicaNote::default() })).await?;
    let autostart = definitions.hold(name, domain).await?;
    let settings = definitions.settings(name, domain).await?.context("the domain has ended")?;
    definitions.note_copied(name, &settings).await?;
    if offer.persistent && defined(domain).is_none() {
        let why = "libvirt's file of its definition is not found, so nothing bars it after a boot";
        Fallback::GuardMissing.report(name, why);
    }
    let definition = match offer.persistent {
        true => Some(definitions.read_out(name, domain, &offer.xml).await?),
        false => None,
    };
    Ok((Handover { offer, autostart, copied, sends_bases: false, definition }, exports))
}

/// What a copy needs to boot the domain later.
fn noted(Handover { offer, autostart, definition, .. }: &Handover) -> NotedDomain {
    let mut xml = definition.as_ref().map_or(&offer.xml, |definition| &definition.xml).clone();
    displays::to_loopback(&mut xml);
    NotedDomain { xml, autostart: *autostart, transient: definition.is_none() }
}

/// None of the flash for UEFI variables.
pub(super) fn export(device: &str) -> Option<String> {
    let alias = device.strip_prefix("/machine/peripheral/").unwrap_or(device).split('/').next();
    alias.filter(|alias| !alias.is_empty()).map(|alias| format!("drive-{alias}"))
}

/// Has libvirt start the backup's QEMU. Not cancel safe.
async fn prepare(
    domains: &Domains,
    session: &Session,
    spec: VmSpec,
    mut handover: Handover,
    offered: &[v1::DiskPlace],
) -> Result<(Arc<Vm>, Replicas)> {
    let (shared, exports): (Vec<_>, Vec<_>) =
        offered.iter().cloned().partition(|it| DiskKind::of(it) == DiskKind::SharedFile);
    // Finish is part of loading, and must not let it run.
    handover.offer = Offer { paused: true, ..handover.offer };
    handover.definition.iter_mut().for_each(|it| it.xml = bar::set(&it.xml, true));
    let is_blank = handover.copied.iter().all(|disk| disk.base.is_none() && disk.luks.is_none());
    let vms = &session.context.vms;
    let libvirt = domains.libvirt()?;
    let vm = libvirt.prepare_backup(vms, spec, &mut handover, &shared).await?;
    let copied = handover.copied;
    let paths = vm.dir().copies().disks();
    session.change_note(|note| note.images.clone_from(&paths)).await?;
    let driver = domains.driver(&vm)?;
    let domain = driver.domain();
    let socket = sockets::mirror_socket(domain)?;
    let name = |disk: &v1::DiskPlace| {
        Some(disk.path.clone()).filter(|name| !name.is_empty() && !disk.device)
    };
    let names: Vec<_> = exports.iter().map(name).collect();
    let mut disks = Replicas::connect(&socket, &names).await?;
    if is_blank {
        disks.assume_blank();
    }
    let client = libvirt.connect().await?;
    let drives = drives(&super::xml::live(&client, domain).await?)?;
    let on_devices = shared_devices::of_backup(&client, &drives, &exports).await?;
    let mut images = devices::prepare(session, &mut disks, on_devices).await?;
    let mut paths = paths.into_iter();
    for copy in &copied {
        let path = copy.shared_copy.clone().or_else(|| paths.next());
        let path = path.with_context(|| format!("no copy of {} was made", copy.name))?;
        let drive = drives.iter().find(|drive| drive.name == copy.name);
        let name = drive.and_then(|drive| export(drive.alias.as_deref()?));
        let disk = names.iter().position(|it| it.is_some() && *it == name);
        let disk = disk.with_context(|| format!("the primary does not mirror {}", copy.name))?;
        images.push((Image { disk: disk as u16, path, format: copy.format.clone() }, copy.used));
    }
    let is_encrypted = copied.iter().any(|disk| disk.luks.is_some());
    offer::guard(session, &mut disks, images, is_encrypted).await?;
    Ok((vm, disks))
}
