//! What is special about a protected domain (decision 69).
//!
//! **Invariant:** neither host of a pair starts the domain when it boots.

use std::convert::Infallible;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rackferry_libvirt::disks::drives;
use rackferry_libvirt::domain::Description;
use rackferry_libvirt::moves::{Offer, may_leave};
use rackferry_libvirt::wire::{Domain, call};
use rackferry_migrator::qmp::Qmp;
use rackferry_migrator::replication::{Image, Replicas};
use rackferry_model::protection::ProtectionMode;
use rackferry_proto::v1;
use tokio::time::sleep;

use super::offer;
use super::session::Session;
use crate::spec::VmSpec;
use crate::vm::domains::copied::Survey;
use crate::vm::driver::libvirt::{Handover, images, qemu_conf, sockets};
use crate::vm::{CopiedDisk, NotedDomain, ReplicaNote, Vm, VmManager, disk_socket};

const COMPARE_EVERY: Duration = Duration::from_secs(2);
/// The guest changes these lines, and its checkpoints have what they say.
const VOLATILE: [&str; 2] = ["<currentMemory", "<clock"];

/// A domain as its backup has it.
pub struct Configuration {
    domain: Domain,
    xml: Vec<String>,
}

impl Configuration {
    pub async fn read(vms: &VmManager, domain: &Domain) -> Result<Self> {
        let client = vms.libvirt().context("no libvirt")?.connect().await?;
        let mut xml = vec![client.call(call::migratable_xml(domain)).await?];
        let is_kept = |line: &&str| !VOLATILE.iter().any(|tag| line.trim().starts_with(tag));
        xml[0] = xml[0].lines().filter(is_kept).collect();
        if client.call(call::is_persistent(domain)).await? {
            xml.push(client.call(call::definition(domain)).await?);
        }
        Ok(Self { domain: domain.clone(), xml })
    }

    pub async fn is_unchanged(&self, vms: &VmManager) -> Result<()> {
        let client = vms.libvirt().context("no libvirt")?.connect().await?;
        let autostart = client.call(call::autostart(&self.domain)).await?;
        let is_same = !autostart && Self::read(vms, &self.domain).await?.xml == self.xml;
        ensure!(is_same, "the domain was changed, so it needs a new backup");
        Ok(())
    }

    pub async fn watch(&self, vms: &VmManager) -> Result<Infallible> {
        loop {
            self.is_unchanged(vms).await?;
            sleep(COMPARE_EVERY).await;
        }
    }
}

/// The disks that a backup needs copies of. Refuses what libvirt shows to be unfit, before the
/// monitor taints the domain.
pub async fn check(vms: &VmManager, vm: &Vm, mode: ProtectionMode) -> Result<Vec<CopiedDisk>> {
    let Some((survey, libvirt)) = Survey::of(vms, vm).await?.zip(vms.libvirt()) else {
        return Ok(Vec::new());
    };
    ensure!(
        !qemu_conf::has_lock_manager(),
        "libvirt would release its disk leases at the first checkpoint; unset lock_manager in {}",
        qemu_conf::PATH
    );
    let xml = crate::migration::domains::description(vms, vm).await?;
    let described = Description::read(&xml)?;
    ensure!(!described.has_tpm, "checkpoints do not cover its TPM; remove that device");
    if let Some(obstacle) = libvirt.obstacles(described, &xml).into_iter().next() {
        bail!(obstacle);
    }
    ensure!(
        mode == ProtectionMode::Standby || !has_vhost(vm)?,
        "full mode cannot hold packets of vhost-net; give each <interface> a <driver \
         name='qemu'/>, or use --mode standby"
    );
    for disk in survey.disks.iter().filter(|disk| !disk.drive.readonly && !disk.is_detached) {
        ensure!(
            disk.is_own,
            "{} is shared, or not in libvirt.local_disks; each copy needs a file on its own host",
            disk.path.display()
        );
        // It is renamed after a failover.
        if let Some(breach) = vms.breach_of_disk(&disk.path).await? {
            bail!("{breach}: {}", breach.fix());
        }
    }
    if let Some(path) = rackferry_libvirt::identity::nvram(&xml) {
        let is_shared = vms.storage().place(&path).await?.is_shared();
        ensure!(!is_shared, "{} is on shared storage; each copy needs its own", path.display());
    }
    survey.copied(vms, vm).await
}

fn has_vhost(vm: &Vm) -> Result<bool> {
    let pid = vm.process().context("its process is not known")?.id().pid;
    let mut files = fs::read_dir(format!("/proc/{pid}/fd"))?.flatten();
    Ok(files.any(|file| fs::read_link(file.path()).is_ok_and(|it| it.ends_with("vhost-net"))))
}

/// Holds the domain's definition. Returns what its backup needs: also the name under which libvirt
/// will export each writable disk, as a path.
pub async fn offer(
    session: &Session,
    domain: &Domain,
    qmp: &Qmp,
    copied: Vec<CopiedDisk>,
) -> Result<(Handover, Vec<v1::DiskPlace>)> {
    let (vms, name) = (&session.mover.vms, session.vm.as_str());
    let (libvirt, definitions) = vms.libvirt().zip(vms.definitions()).context("no libvirt")?;
    let exports: Vec<_> = qmp.writable_disks().await?.iter().map(|it| export(&it.device)).collect();
    ensure!(
        exports.iter().flatten().count() == copied.len(),
        "it writes to a disk on the network; each copy needs a file on its own host"
    );
    let along = CopiedDisk::along(&copied, disk_socket(domain));
    let offer = may_leave(&libvirt.connect().await?, domain, &along).await?;
    sockets::make_folder(domain, &offer.xml)?;
    // The note keeps autostart from being restored.
    session.set_note(Some(ReplicaNote { session: session.id, ..ReplicaNote::default() })).await?;
    let autostart = definitions.hold(name, domain).await?;
    let definition = match offer.persistent {
        true => Some(definitions.read_out(name, domain, &offer.xml).await?),
        false => None,
    };
    let place =
        |name: Option<_>| v1::DiskPlace { path: name.unwrap_or_default(), ..Default::default() };
    Ok((
        Handover { offer, autostart, copied, definition },
        exports.into_iter().map(place).collect(),
    ))
}

/// What a copy needs to boot the domain later.
pub fn noted(Handover { offer, autostart, definition, .. }: &Handover) -> NotedDomain {
    let xml = definition.as_ref().map_or(&offer.xml, |definition| &definition.xml).clone();
    NotedDomain { xml, autostart: *autostart, transient: definition.is_none() }
}

/// None of the flash for UEFI variables.
fn export(device: &str) -> Option<String> {
    let alias = device.strip_prefix("/machine/peripheral/").unwrap_or(device).split('/').next();
    alias.filter(|alias| !alias.is_empty()).map(|alias| format!("drive-{alias}"))
}

/// Has libvirt start the backup's QEMU. Not cancel safe.
pub async fn prepare(
    session: &Session,
    spec: VmSpec,
    mut handover: Handover,
    exports: &[v1::DiskPlace],
) -> Result<(Arc<Vm>, Replicas)> {
    // Finish is part of loading, and must not let it run.
    handover.offer = Offer { paused: true, ..handover.offer };
    let is_blank = handover.copied.iter().all(|disk| disk.base.is_none() && disk.luks.is_none());
    let (vms, copied) = (&session.mover.vms, handover.copied.clone());
    let vm = vms.prepare_backup(spec, handover).await?;
    let paths = images::made(vm.dir());
    session.change_note(|note| note.images.clone_from(&paths)).await?;
    let domain = vm.domain().context("it is no domain")?.domain();
    let socket = sockets::mirror_socket(domain)?;
    let name = |disk: &v1::DiskPlace| Some(disk.path.clone()).filter(|name| !name.is_empty());
    let names: Vec<_> = exports.iter().map(name).collect();
    let mut disks = Replicas::connect(&socket, &names).await?;
    if is_blank {
        disks.assume_blank();
    }
    let client = vms.libvirt().context("no libvirt")?.connect().await?;
    let drives = drives(&client.call(call::live_xml(domain)).await?)?;
    let mut images = Vec::new();
    for (copy, path) in copied.iter().zip(paths) {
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
