//! The steps of a pair that depend on who runs the VM's QEMU.

use std::fmt::Debug;
use std::fs::File;
use std::future::pending;
use std::io::{self, ErrorKind};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Error, Result, bail, ensure};
use async_trait::async_trait;
use futures::future::BoxFuture;
use rackferry_migrator::qmp::Qmp;
use rackferry_migrator::replication::{FirstCopy, Image, OutputGate, Primary, Replicas, Unfit};
use rackferry_migrator::socket::StreamSocket;
use rackferry_migrator::vm::ArrivingVm;
use rackferry_model::protection::{Duty, ProtectionMode};
use rackferry_proto::v1;
use serde::{Deserialize, Serialize};

use super::offer::{self, READ_WITHIN};
use super::session::Session;
use super::{ProtectionContext, devices, unmerged};
use crate::disks::moving::NewImage;
use crate::host::storage::access::{self, Access};
use crate::host::storage::layout::Layout;
use crate::host::storage::open_files::Named;
use crate::host::storage::shared::SharedFile;
use crate::host::storage::{StorageError, blank, image};
use crate::metrics::Fallback;
use crate::migration::moves;
use crate::migration::preflight::compare_read_only;
use crate::migration::preflight::disks::not_open;
use crate::peer::{Address, Call};
use crate::spec::{DiskFormat, VmSpec};
use crate::vm::{Direct, DiskKind, LocalRole, NotedDomain, SharedDevice, Vm, VmManager};

/// A VM whose backup is prepared.
pub struct Offered {
    pub call: Call,
    /// The primary's writable disks that are local files.
    pub images: Vec<PathBuf>,
    pub shared: Vec<SharedFile>,
    pub devices: Vec<SharedDevice>,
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
pub(crate) trait ProtectionBackend: Debug + Send + Sync {
    /// A primary's first step. Gives the VM's configuration, if others can change that.
    async fn begin(&self, vm: &Vm) -> Result<Option<Box<dyn Configuration>>>;

    /// What [`Self::begin`] and [`Self::offer`] would refuse on this host. Changes nothing.
    async fn obstacles(&self, vms: &VmManager, vm: &Vm, mode: ProtectionMode) -> Vec<Error>;

    /// Makes the check of a migration's target one of a backup's host. `created` gets the images
    /// that a backup makes by other rules than a migration.
    async fn adapt_check(
        &self,
        vms: &VmManager,
        spec: &VmSpec,
        order: &mut v1::CheckTarget,
        created: &mut Vec<String>,
    ) -> Vec<v1::Finding>;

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

    /// Whether the VM's manager says that an operator has paused it.
    async fn is_suspended(&self, _vm: &Vm) -> Result<bool> {
        Ok(false)
    }

    /// Keeps the VM's manager from starting it after a boot of this host, until its pair has ended.
    /// Each change of the VM undoes that, so it is repeated.
    async fn bar_after_boot(&self, _vms: &VmManager, _name: &str) -> Result<()> {
        Ok(())
    }

    /// Keeps the VM's manager from starting it again once the agent has stopped writing to the
    /// socket that this gives. None if only the agent starts it.
    fn guard_start(&self, _vm: &Vm) -> Result<Option<UnixStream>> {
        Ok(None)
    }

    /// Ends what [`Self::guard_start`] has begun for this or an earlier agent, after a last step that
    /// it must neither disturb nor leave unguarded.
    async fn end_start_guard(&self, _session: &Session, last_step: BoxFuture<'_, ()>) {
        last_step.await;
    }

    /// The backup has confirmed that it never takes over, so a VM that was started anew may run.
    async fn after_revocation(&self, _session: &Session) {}

    /// Saves what would be deleted with a replaced primary, if that is of this backend.
    async fn before_removal(&self, _session: &Session) {}

    /// Leaves a backup's images to a VM of this backend that somebody has put in the backup's place.
    async fn before_backup_removal(&self, _session: &Session) {}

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
impl ProtectionBackend for Direct {
    async fn begin(&self, vm: &Vm) -> Result<Option<Box<dyn Configuration>>> {
        ensure!(
            !vm.status().attached,
            Unfit::new("its agent has not started it", "use rackferry-agent vm start")
        );
        ensure!(
            !vm.spec().more_devices().any(|device| device.starts_with("tpm")),
            Unfit::new(
                "only libvirt starts a TPM for a backup",
                "run it as a domain, or remove its TPM"
            )
        );
        Ok(None)
    }

    async fn obstacles(&self, vms: &VmManager, vm: &Vm, mode: ProtectionMode) -> Vec<Error> {
        let qmp = vm.monitor();
        let mut all = Vec::from_iter(self.begin(vm).await.err());
        // The checkpoints of a pair pause the VM, and have passed these tests.
        if let Some(process) = vm.process().filter(|_| !vms.is_paired(vm.name())) {
            all.extend(Primary::check(&qmp, process.id().pid).await.err().map(Error::from));
        }
        if let Some(process) = vm.process().filter(|_| mode == ProtectionMode::Full) {
            all.extend(OutputGate::check(&qmp, process.id().pid).await.err().map(Error::from));
        }
        all.extend(devices::of_spec(vms, vm.spec()).await.err());
        all.extend(writable_disks(vms, vm, &qmp).await.err());
        all
    }

    async fn adapt_check(
        &self,
        _vms: &VmManager,
        spec: &VmSpec,
        order: &mut v1::CheckTarget,
        created: &mut Vec<String>,
    ) -> Vec<v1::Finding> {
        let local = order.disks.extract_if(.., |disk| disk.usage() == v1::DiskUsage::Copied);
        created.extend(local.map(|disk| disk.path));
        if !created.is_empty() {
            // Those copies have the contents of their bases.
            order
                .disks
                .retain(|it| spec.disks().iter().any(|disk| disk.path == Path::new(&it.path)));
        }
        Vec::new()
    }

    async fn offer(&self, session: &Session, duty: &Duty, vm: &Vm, qmp: &Qmp) -> Result<Offered> {
        let ProtectionContext { vms, peers, .. } = &session.context;
        offer::check_qemu(vm, qmp, duty.mode).await?;
        let devices = devices::of_spec(vms, vm.spec()).await?;
        let mut disks = writable_disks(vms, vm, qmp).await?;
        for disk in &mut disks {
            if let Some(device) = devices.iter().find(|it| it.path == Path::new(&disk.path)) {
                disk.place.clone_from(&device.volume);
            }
        }
        let [images, shared] =
            [DiskKind::Local, DiskKind::SharedFile].map(|kind| kind.paths(&disks));
        let socket = vm.departure_socket();
        let mut call = offer::send(session, duty, disks).await?;
        let first_copy = offer::wait_until_prepared(session, &mut call, duty).await?;
        compare_read_only(vms, peers, session.id, vm, Address::from(&duty.peer)).await?;
        let shared = vms.find_copies(session.id, &shared).await?;
        Ok(Offered { call, images, shared, devices, noted: None, socket, first_copy })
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
        let shared = create_images(vms, &spec, offered).await?;
        moves::admit(preflight, memories, &spec, &duty.cpu_properties).await?;
        let vm = vms.prepare(spec, LocalRole::BACKUP).await?;
        let qmp = vm.monitor();
        let socket = vm.dir().path().join("nbd.sock");
        let mut images = Vec::new();
        let mut on_devices = Vec::new();
        let mut is_blank = true;
        for (disk, written) in (0..).zip(qmp.writable_disks().await?) {
            let of_spec = vm.spec().disk_of_node(&written.node);
            let of_spec =
                of_spec.with_context(|| format!("its spec has no disk {}", written.node))?;
            let format = if of_spec.format() == DiskFormat::Qcow2 { "qcow2" } else { "raw" };
            let takes = offered.iter().find(|it| of_spec.path == Path::new(&it.path));
            if let Some(there) = takes.filter(|it| it.device) {
                on_devices.push((disk, SharedDevice::at(&of_spec.path, there)));
                continue;
            }
            let copy = shared.iter().find(|it| it.path == of_spec.path);
            let path = copy.map_or_else(|| of_spec.path.clone(), SharedFile::copy_path);
            if copy.is_some() && format == "qcow2" {
                let read = |path: &Path| blank::has_base(&image::open(path)?);
                is_blank &= !vms.storage().ask_within(READ_WITHIN, &path, read).await?;
            }
            let image = Image { disk, path, format: format.to_owned() };
            images.push((image, takes.map_or(0, |it| it.takes)));
        }
        let inactive = Vec::from_iter(on_devices.iter().map(|(disk, _)| *disk));
        let mut disks = Replicas::export_except(qmp, &socket, &inactive).await?;
        let copies = devices::prepare(session, &mut disks, on_devices).await?;
        if is_blank {
            disks.assume_blank();
        }
        let guarded = offer::guard(session, &mut disks, [copies, images].concat(), false).await;
        unmerged::name_outdated(session, vm.spec(), guarded).await?;
        Ok((vm, disks))
    }
}

/// What a backup's copy takes over from a local image. It travels in the `make` of its place.
#[derive(Default, Serialize, Deserialize)]
struct Make {
    layout: Layout,
    access: Option<Access>,
}

impl Make {
    /// Blocks.
    fn of(image: &File, is_qcow2: bool) -> io::Result<Self> {
        let layout = if is_qcow2 { blank::qcow2_layout(image)? } else { None };
        let access = Access::of(image, Some(access::agent()), &mut Vec::new());
        let access =
            access.inspect_err(|why| Fallback::ImageDefaults.report("", format!("{why:#}")));
        Ok(Self { layout: layout.unwrap_or_default(), access: access.ok() })
    }
}

/// The writable disks of a VM, if a backup can have copies of them.
async fn writable_disks(vms: &VmManager, vm: &Vm, qmp: &Qmp) -> Result<Vec<v1::DiskPlace>> {
    let storage = vms.storage();
    ensure!(
        qmp.writable_disks().await?.len() == vm.spec().writable().count(),
        "it writes to a disk that is not in a [[disk]] or [uefi] section of its spec"
    );
    let mut disks = Vec::new();
    for disk in vm.spec().writable() {
        let (kind, mut place) = vms.disk_kind(&disk.path).await?;
        match kind {
            DiskKind::Local => {
                let is_qcow2 = disk.format() == DiskFormat::Qcow2;
                let read = move |path: &Path| Make::of(&image::open(path)?, is_qcow2);
                let make = storage.ask_within(READ_WITHIN, &disk.path, read).await;
                place.make = serde_json::to_string(&make.with_context(|| place.path.clone())?)?;
            }
            DiskKind::Device if vm.spec().disks().iter().all(|it| it.path != disk.path) => {
                let cause = format!("its UEFI variables are on the block device {}", place.path);
                bail!(Unfit::new(cause, "use a file"))
            }
            DiskKind::SharedFile | DiskKind::Device => {
                // A failover replaces what is at the path.
                let named = [Named { path: &disk.path, is_written: true }];
                if let Some(open) = vm.displaced(storage, &named).await?.get(&disk.path) {
                    bail!(not_open(&disk.path, open.as_ref()));
                }
            }
        }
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

/// Paths come from the registered spec, and only sizes, options and owners from the primary.
async fn create_images(
    vms: &VmManager,
    spec: &VmSpec,
    offered: &[v1::DiskPlace],
) -> Result<Vec<SharedFile>> {
    let mut shared = Vec::new();
    for disk in spec.writable() {
        let shown = disk.path.display();
        let there = offered.iter().find(|it| Path::new(&it.path) == disk.path);
        let there = there.with_context(|| format!("the primary has no disk {shown}"))?;
        if there.device {
            continue;
        }
        if DiskKind::of(there) == DiskKind::SharedFile {
            let (format, bytes) = (disk.format(), there.bytes);
            let fill = move |image: &File, copy: &File| match format {
                DiskFormat::Raw => blank::write_raw(copy, bytes),
                DiskFormat::Qcow2 => blank::write_qcow2_like(image, copy, false),
            };
            shared
                .push(vms.create_shared_copy(spec.name(), (&disk.path, there), false, fill).await?);
            continue;
        }
        ensure_free(vms, &disk.path).await?;
        // Older primaries send none.
        let Make { layout, access } = serde_json::from_str(&there.make).unwrap_or_default();
        let new = NewImage {
            path: disk.path.clone(),
            format: disk.format(),
            bytes: there.bytes,
            used: there.takes,
            layout,
            access,
            ancestors: Vec::new(),
        };
        let created = vms.create_image(spec.name(), new).await;
        created.context("the backup needs a writable folder for its copy of each disk")?;
        let is_local = vms.disk_kind(&disk.path).await?.0 == DiskKind::Local;
        ensure!(is_local, "{shown} is on shared storage here, but not on the VM's host");
    }
    Ok(shared)
}

pub(super) async fn ensure_free(vms: &VmManager, path: &Path) -> Result<()> {
    let shown = path.display();
    match vms.storage().place(path).await {
        Err(StorageError::Failed(error)) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => bail!("{shown}: {error}"),
        Ok(_) => bail!(Unfit::new(
            format!("{shown} already exists, and the backup needs its own file there"),
            "choose another host, or move that file away if no VM uses it"
        )),
    }
}
