//! The steps of a pair that depend on who runs the VM's QEMU.

use std::fmt::Debug;
use std::future::pending;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Error, Result, bail, ensure};
use async_trait::async_trait;
use rackferry_migrator::qmp::Qmp;
use rackferry_migrator::replication::{FirstCopy, Image, Replicas};
use rackferry_migrator::socket::StreamSocket;
use rackferry_migrator::vm::ArrivingVm;
use rackferry_model::protection::Duty;
use rackferry_proto::v1;

use super::ProtectionContext;
use super::offer::{self, READ_WITHIN};
use super::session::Session;
use crate::host::storage::{Storage, StorageError, blank, image};
use crate::migration::moves;
use crate::migration::preflight::compare_read_only;
use crate::peer::{Address, Call};
use crate::spec::{DiskFormat, VmSpec};
use crate::vm::{Direct, LocalRole, NotedDomain, Vm, VmManager};

/// A VM whose backup is prepared.
pub struct Offered {
    pub call: Call,
    /// The primary's writable disks.
    pub images: Vec<PathBuf>,
    pub noted: Option<NotedDomain>,
    /// Where the primary's QEMU reaches the agent.
    pub socket: StreamSocket,
    pub first_copy: FirstCopy,
}

/// A VM's configuration as its backup has it.
#[async_trait]
pub trait Configuration: Send + Sync {
    /// An error ends the pair.
    async fn is_unchanged(&self) -> Result<()>;
}

#[async_trait]
pub(crate) trait Backend: Debug + Send + Sync {
    /// A primary's first step. Gives the VM's configuration, if others can change that.
    async fn begin(&self, vm: &Vm) -> Result<Option<Box<dyn Configuration>>>;

    /// Checks the VM, has its backup prepared, and compares the disks that are not copied.
    async fn offer(&self, session: &Session, duty: &Duty, vm: &Vm, qmp: &Qmp) -> Result<Offered>;

    /// Creates the backup's images, and starts its QEMU. Not cancel safe.
    async fn prepare_backup(
        &self,
        session: &Session,
        duty: &Duty,
        spec: VmSpec,
        call: &mut Call,
        offered: &[v1::DiskPlace],
    ) -> Result<(Arc<Vm>, Replicas)>;

    /// Saves what would be deleted with a replaced primary, if that is of this backend.
    async fn before_removal(&self, _session: &Session) {}

    /// Follows the load of a backup's last checkpoint. The guest stays paused.
    async fn finish_load(&self, _arriving: &dyn ArrivingVm) -> Result<()> {
        Ok(())
    }

    /// Waits until a backup cannot take over any more, although its QEMU lives. Cancel safe.
    async fn lost(&self, _arriving: &dyn ArrivingVm) -> Error {
        pending().await
    }
}

#[async_trait]
impl Backend for Direct {
    async fn begin(&self, vm: &Vm) -> Result<Option<Box<dyn Configuration>>> {
        ensure!(
            !vm.status().attached,
            "its agent has not started it; use rackferry-agent vm start"
        );
        ensure!(
            !vm.spec().more_devices().any(|device| device.starts_with("tpm")),
            "only libvirt starts a TPM for a backup; run it as a domain, or remove its TPM"
        );
        Ok(None)
    }

    async fn offer(&self, session: &Session, duty: &Duty, vm: &Vm, qmp: &Qmp) -> Result<Offered> {
        let ProtectionContext { vms, peers, .. } = &session.context;
        offer::check_qemu(vm, qmp, duty.mode).await?;
        let disks = writable_disks(vms.storage(), vm, qmp).await?;
        let images = disks.iter().map(|disk| disk.path.clone().into()).collect();
        let socket = vm.departure_socket();
        let mut call = offer::send(session, duty, disks).await?;
        let first_copy = offer::wait_until_prepared(&mut call, duty).await?;
        compare_read_only(vms, peers, session.id, vm, Address::from(&duty.peer)).await?;
        Ok(Offered { call, images, noted: None, socket, first_copy })
    }

    async fn prepare_backup(
        &self,
        session: &Session,
        duty: &Duty,
        spec: VmSpec,
        _call: &mut Call,
        offered: &[v1::DiskPlace],
    ) -> Result<(Arc<Vm>, Replicas)> {
        let ProtectionContext { vms, preflight, memories, .. } = &session.context;
        offer::note_backup(session, &spec, None).await?;
        create_images(vms, &spec, offered).await?;
        moves::admit(preflight, memories, &spec, &duty.cpu_properties).await?;
        let vm = vms.prepare(spec, LocalRole::BACKUP).await?;
        let qmp = vm.monitor();
        let socket = vm.dir().path().join("nbd.sock");
        let mut images = Vec::new();
        for (disk, written) in (0..).zip(qmp.writable_disks().await?) {
            let of_spec = vm.spec().disk_of_node(&written.node);
            let of_spec =
                of_spec.with_context(|| format!("its spec has no disk {}", written.node))?;
            let format = if of_spec.format() == DiskFormat::Qcow2 { "qcow2" } else { "raw" };
            let takes = offered.iter().find(|it| of_spec.path == Path::new(&it.path));
            let image = Image { disk, path: of_spec.path.clone(), format: format.to_owned() };
            images.push((image, takes.map_or(0, |it| it.takes)));
        }
        let mut disks = Replicas::export(qmp, &socket).await?;
        disks.assume_blank();
        offer::guard(session, &mut disks, images, false).await?;
        Ok((vm, disks))
    }
}

/// The writable disks of a VM, if a backup can have copies of them.
async fn writable_disks(storage: &Storage, vm: &Vm, qmp: &Qmp) -> Result<Vec<v1::DiskPlace>> {
    ensure!(
        qmp.writable_disks().await?.len() == vm.spec().writable().count(),
        "it writes to a disk that is not in a [[disk]] or [uefi] section of its spec"
    );
    let mut disks = Vec::new();
    for disk in vm.spec().writable() {
        let mut place = local_file(storage, &disk.path).await?;
        let mut copied = vec![disk.path.clone()];
        if disk.format() == DiskFormat::Qcow2 {
            copied.extend(
                storage.chain(&disk.path).await.with_context(|| place.path.clone())?.images,
            );
            let read = |path: &Path| blank::qcow2_bytes(&image::open(path)?);
            let bytes = storage.ask_within(READ_WITHIN, &disk.path, read).await;
            place.bytes = bytes.with_context(|| place.path.clone())?;
        }
        for path in &copied {
            place.takes += storage.taken(path).await.with_context(|| path.display().to_string())?;
        }
        place.takes = place.takes.min(place.bytes);
        disks.push(place);
    }
    Ok(disks)
}

async fn local_file(storage: &Storage, path: &Path) -> Result<v1::DiskPlace> {
    let shown = path.display().to_string();
    let place = storage.place(path).await.with_context(|| shown.clone())?;
    ensure!(
        !place.is_shared() && !place.is_device,
        "{shown} is a block device or on shared storage; each copy needs a file on its own host"
    );
    Ok(place.of(&shown))
}

/// Paths come from the registered spec, and only sizes from the primary.
async fn create_images(vms: &VmManager, spec: &VmSpec, offered: &[v1::DiskPlace]) -> Result<()> {
    for disk in spec.writable() {
        let shown = disk.path.display();
        match vms.storage().place(&disk.path).await {
            Err(StorageError::Failed(error)) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => bail!("{shown}: {error}"),
            Ok(_) => bail!(
                "{shown} already exists, and the backup needs its own file there; choose another \
                 host, or move that file away if no VM uses it"
            ),
        }
        let size = offered.iter().find(|it| Path::new(&it.path) == disk.path);
        let size = size.with_context(|| format!("the primary has no disk {shown}"))?;
        let created = vms.create_image(spec.name(), disk, size.bytes).await;
        created.context("the backup needs a writable folder for its copy of each disk")?;
        local_file(vms.storage(), &disk.path).await?;
    }
    Ok(())
}
