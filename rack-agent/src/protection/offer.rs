//! The start of a pair. The primary checks its VM and sends the sizes of its disks; only then does
//! the backup create images and a QEMU.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use prost::Message;
use rackferry_agent_core::protection::note;
use rackferry_migrator::qmp::Qmp;
use rackferry_migrator::replication::{FirstCopy, Image, OutputGate, Primary, Replicas};
use rackferry_migrator_protocol::frame::{Kind, Role};
use rackferry_model::protection::{Duty, ProtectionMode};
use rackferry_proto::v1;
use tokio::task::spawn_blocking;

use super::session::Session;
use crate::migration::preflight;
use crate::peer::{Address, Call, CallError};
use crate::spec::VmSpec;
use crate::vm::{NotedDomain, ReplicaNote, Vm};

// The three frames of the start have one kind on the wire; their order tells them apart.
/// From the primary: its writable disks.
const OFFER: Kind = Kind::Compare;
/// From the backup: its images and its QEMU are ready.
const PREPARED: Kind = Kind::Compare;
/// From the primary: pages follow.
const CONFIRMED: Kind = Kind::Compare;
/// The payload by which the backup offers [`FirstCopy::Carried`], and the primary chooses it. Older
/// agents send none, and ignore it.
const CARRIED: &[u8] = &[1];

/// The backup has started its QEMU within this.
const PREPARED_WITHIN: Duration = Duration::from_secs(120);
pub const READ_WITHIN: Duration = Duration::from_secs(10);

/// Checks that the primary's host and QEMU can take checkpoints in this mode.
pub async fn check_qemu(vm: &Vm, qmp: &Qmp, mode: ProtectionMode) -> Result<()> {
    let pid = vm.process().context("its process is not known")?.id().pid;
    if let Some(refusal) = spawn_blocking(move || Primary::check_host(pid)).await?.pop() {
        return Err(refusal.into());
    }
    Primary::check(qmp, pid).await?;
    if mode == ProtectionMode::Full {
        OutputGate::check(qmp, pid).await?;
    }
    Ok(())
}

/// Calls the backup, and sends it the offer. Cancel safe.
pub async fn send(session: &Session, duty: &Duty, disks: Vec<v1::DiskPlace>) -> Result<Call> {
    let role = Role::Replica { session: session.id.0 };
    let call = session.context.peers.call(Address::from(&duty.peer), role).await;
    let mut call = call.with_context(|| cannot_reach(duty))?;
    let offer = v1::CheckTarget { disks, ..Default::default() }.encode_to_vec();
    call.send(OFFER, &offer).await.with_context(|| cannot_reach(duty))?;
    Ok(call)
}

/// Returns the best way that the backup knows.
pub async fn wait_until_prepared(
    session: &Session,
    call: &mut Call,
    duty: &Duty,
) -> Result<FirstCopy> {
    match call.receive(PREPARED, PREPARED_WITHIN).await {
        Err(CallError::Refused(why)) => {
            session.set_refused();
            bail!("{} refuses: {why}", duty.peer.host)
        }
        answer => Ok(first_copy(&answer.with_context(|| cannot_reach(duty))?)),
    }
}

fn first_copy(payload: &[u8]) -> FirstCopy {
    if payload.starts_with(CARRIED) { FirstCopy::Carried } else { FirstCopy::Raw }
}

pub fn cannot_reach(duty: &Duty) -> String {
    format!("cannot reach {}", duty.peer.host)
}

/// Prepares the backup, and answers the primary. Not cancel safe.
pub async fn take(session: &Session, duty: &Duty, call: &mut Call) -> Result<(Arc<Vm>, Replicas)> {
    let offer = call.receive(OFFER, READ_WITHIN).await?;
    let prepared = prepare(session, duty, call, &v1::CheckTarget::decode(&offer[..])?.disks).await;
    let sent = match &prepared {
        Ok(_) => call.send(PREPARED, CARRIED).await,
        Err(error) => call.refuse(&format!("{error:#}")).await,
    };
    prepared.and_then(|vm| Ok(sent.map(|_| vm)?))
}

async fn prepare(
    session: &Session,
    duty: &Duty,
    call: &mut Call,
    offered: &[v1::DiskPlace],
) -> Result<(Arc<Vm>, Replicas)> {
    let spec = VmSpec::parse(&duty.spec_toml)?;
    let backend = session.context.backends.of(&spec);
    let (vm, disks) = backend.prepare_backup(session, duty, spec, call, offered).await?;
    session.context.vms.ensure_copies_are_open(&vm).await?;
    Ok((vm, disks))
}

/// Checks that this host may keep the backup, and notes it before anything is created.
pub async fn note_backup(
    session: &Session,
    spec: &VmSpec,
    domain: Option<NotedDomain>,
) -> Result<()> {
    let context = &session.context;
    let name = session.vm.as_str();
    ensure!(spec.name() == name, "its spec is of another VM");
    ensure!(context.vms.standing(name).is_none(), "there is already a VM of that name");
    preflight::ensure_allowed(&context.preflight, spec).await?;
    let note =
        ReplicaNote { session: session.id, role: note::Role::Backup, domain, ..Default::default() };
    session.set_note(Some(note)).await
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
    let files = session.context.vms.open_images(session.vm.as_str(), images, is_encrypted).await?;
    let Some(files) = files else { return Ok(()) };
    let check = move || {
        files.check_room(|image| takes[&image.disk], 0)?;
        files.sync().map(|()| files)
    };
    disks.set_files(spawn_blocking(check).await??);
    Ok(())
}

/// The primary has compared its read-only images, and set up RDMA.
pub async fn confirm(call: &mut Call, first_copy: FirstCopy) -> Result<()> {
    let payload = if first_copy == FirstCopy::Carried { CARRIED } else { &[] };
    Ok(call.send(CONFIRMED, payload).await?)
}

/// Waits for [`confirm`]. A primary that gives up reports its own reason, and the pair ends.
pub async fn confirmed(call: &mut Call) -> Option<FirstCopy> {
    call.receive(CONFIRMED, Duration::MAX).await.ok().as_deref().map(first_copy)
}
