//! The start of a pair. The primary checks its VM and sends the sizes of its disks; only then does
//! the backup create images and a QEMU.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use prost::Message;
use rackferry_migrator::conn::{self, Framed};
use rackferry_migrator::qmp::Qmp;
use rackferry_migrator::replication::{Image, Replicas};
use rackferry_migrator_protocol::frame::{Hello, Kind, Role};
use rackferry_model::protection::Duty;
use rackferry_proto::v1;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::domain;
use super::session::Session;
use crate::host::storage::{Storage, StorageError, blank, image};
use crate::migration::{domains, moves, preflight};
use crate::spec::{DiskFormat, VmSpec};
use crate::vm::driver::libvirt::Handover;
use crate::vm::{LocalRole, ReplicaNote, Vm, VmManager};

/// The backup has started its QEMU within this.
const PREPARED_WITHIN: Duration = Duration::from_secs(120);
const READ_WITHIN: Duration = Duration::from_secs(10);

/// The writable disks of a VM, if a backup can have copies of them.
pub async fn disks(storage: &Storage, vm: &Vm, qmp: &Qmp) -> Result<Vec<v1::DiskPlace>> {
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

/// Calls the backup, and waits until it is prepared. Cancel safe.
pub async fn make(
    session: &Session,
    duty: &Duty,
    disks: Vec<v1::DiskPlace>,
    domain: Option<Handover>,
) -> Result<Framed> {
    let (mover, host) = (&session.mover, duty.peer.host.as_str());
    let role = Role::Replica { session: session.id.0 };
    let hello = Hello { host_id: session.rack()?.own_host, role };
    let mut answer = Vec::new();
    let call = async {
        let (addr, tls) = (&duty.peer.page_addr, mover.peers.tls());
        let (mut framed, _) = conn::dial_marked(addr, host, &hello, tls, mover.config.dscp).await?;
        let offer = v1::CheckTarget { disks, ..Default::default() }.encode_to_vec();
        framed.1.send(Kind::Compare, &[&offer]).await?;
        if let Some(handover) = &domain {
            timeout(PREPARED_WITHIN, domains::send_handover(&mut framed, handover)).await??;
        }
        anyhow::Ok((timeout(PREPARED_WITHIN, framed.0.next(&mut answer)).await??, framed))
    };
    let (kind, framed) = call.await.with_context(|| format!("cannot reach {host}"))?;
    ensure!(kind == Kind::Compare, "{host} refuses: {}", String::from_utf8_lossy(&answer));
    Ok(framed)
}

/// Prepares the backup, and answers the primary. Not cancel safe.
pub async fn take(
    session: &Session,
    duty: &Duty,
    framed: &mut Framed,
) -> Result<(Arc<Vm>, Replicas)> {
    conn::accept(&mut framed.1, session.rack()?.own_host).await?;
    let mut offer = Vec::new();
    let kind = timeout(READ_WITHIN, framed.0.next(&mut offer)).await??;
    ensure!(kind == Kind::Compare, "the primary sent an unexpected frame");
    let prepared =
        prepare(session, duty, framed, &v1::CheckTarget::decode(&offer[..])?.disks).await;
    let sent = match &prepared {
        Ok(_) => framed.1.send(Kind::Compare, &[]).await,
        Err(error) => framed.1.send(Kind::Abort, &[format!("{error:#}").as_bytes()]).await,
    };
    prepared.and_then(|vm| Ok(sent.map(|_| vm)?))
}

async fn prepare(
    session: &Session,
    duty: &Duty,
    framed: &mut Framed,
    offered: &[v1::DiskPlace],
) -> Result<(Arc<Vm>, Replicas)> {
    let (mover, name) = (&session.mover, session.vm.as_str());
    let (vms, spec) = (&mover.vms, VmSpec::parse(&duty.spec_toml)?);
    let handover = match spec.is_domain() {
        true => Some(timeout(READ_WITHIN, domains::read_handover(framed)).await??.0),
        false => None,
    };
    ensure!(spec.name() == name, "its spec is of another VM");
    ensure!(vms.standing(name).is_none(), "there is already a VM of that name");
    if let Some(refusal) = preflight::refusals(&mover.preflight, &spec).await.first() {
        bail!("{}: {}", refusal.cause, refusal.fix);
    }
    let domain = handover.as_ref().map(domain::noted);
    let note = ReplicaNote { session: session.id, is_backup: true, domain, ..Default::default() };
    session.set_note(Some(note)).await?;
    if handover.is_none() {
        create_images(vms, &spec, offered).await?;
    }
    moves::admit(mover, &spec, &duty.cpu_properties).await?;
    if let Some(handover) = handover {
        return Box::pin(domain::prepare(session, spec, handover, offered)).await;
    }
    let vm = vms.prepare(spec, LocalRole::BACKUP).await?;
    let (qmp, socket) = (vm.qmp().context("it has no monitor")?, vm.dir().path().join("nbd.sock"));
    let mut images = Vec::new();
    for (disk, written) in (0..).zip(qmp.writable_disks().await?) {
        let of_spec = vm.spec().disk_of_node(&written.node);
        let of_spec = of_spec.with_context(|| format!("its spec has no disk {}", written.node))?;
        let format = if of_spec.format() == DiskFormat::Qcow2 { "qcow2" } else { "raw" };
        let takes = offered.iter().find(|it| of_spec.path == Path::new(&it.path));
        let image = Image { disk, path: of_spec.path.clone(), format: format.to_owned() };
        images.push((image, takes.map_or(0, |it| it.takes)));
    }
    let mut disks = Replicas::export(qmp, &socket).await?;
    disks.assume_blank();
    guard(session, &mut disks, images, false).await?;
    Ok((vm, disks))
}

/// Checks that the new images have room for so many bytes each, makes them durable, and gives the
/// backup its journal.
pub async fn guard(
    session: &Session,
    disks: &mut Replicas,
    images: Vec<(Image, u64)>,
    is_encrypted: bool,
) -> Result<()> {
    let takes: HashMap<_, _> = images.iter().map(|(image, takes)| (image.disk, *takes)).collect();
    let images = images.into_iter().map(|(image, _)| image).collect();
    let files = session.mover.vms.open_images(session.vm.as_str(), images, is_encrypted).await?;
    let Some(files) = files else { return Ok(()) };
    let check = move || {
        files.check_room(|image| takes[&image.disk], 0)?;
        files.sync().map(|()| files)
    };
    disks.set_files(spawn_blocking(check).await??);
    Ok(())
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

/// The primary has compared its read-only images, and set up RDMA.
pub async fn confirm((_, writer): &mut Framed) -> Result<()> {
    Ok(writer.send(Kind::Compare, &[]).await.map(drop)?)
}

/// Waits for [`confirm`]. A primary that gives up reports its own reason, and the pair ends.
pub async fn is_confirmed((reader, _): &mut Framed) -> bool {
    matches!(reader.next(&mut Vec::new()).await, Ok(Kind::Compare))
}
