//! Disks that are copied along with a domain. libvirt has the source's QEMU write them to a server
//! in the target's QEMU; the agents carry that from one unix socket to the other, by a connection
//! for each disk. QEMU sends memory when the disks are equal, and keeps them so until the domain is
//! stopped: what the guest writes is written at both ends.

mod answers;

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use futures::stream::{BoxStream, StreamExt};
use rackferry_agent_core::{Event, MigrationId, SourceWord};
use rackferry_migrator::conn::{ConnError, FrameReader, FrameWriter, Framed, Peer};
use rackferry_migrator::dscp::Marks;
use rackferry_migrator::pace::{Pace, Paced};
use rackferry_migrator::reading::Reading;
use rackferry_migrator::source::Command;
use rackferry_migrator::stats::Counters;
use rackferry_migrator::uplink::Yielding;
use rackferry_migrator::vm::{LeavingVm, Stop};
use rackferry_migrator_protocol::frame::{FrameError, Kind, Role};
use rackferry_model::control::{Member, Progress, StartSource};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, info};

use crate::libvirt::{Domains, Leaving, disk_socket, listen_for_disks};
use crate::migration::inputs::{Inputs, put_back};
use crate::migration::moves::AgentContext;
use crate::migration::moves::backend::{DiskCopy, MirroredDisks};
use crate::peer::{Address, CallError, Purpose, not_expected};
use crate::rack::Peers;
use crate::vm::{Vm, VmManager};
use answers::Answers;

/// Bytes that are carried at a time.
const PART: usize = 256 << 10;
/// Pause between two looks at a copy.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A target writes within this, once disks are equal: its guest waits for that, and so does a QEMU
/// that is to stop it.
const WRITTEN_WITHIN: Duration = Duration::from_secs(5);
/// Before that, the target may have to bring everything to its storage that it has taken so far.
const FLUSHED_WITHIN: Duration = Duration::from_secs(120);

/// The disks of a domain that was offered to its target.
pub struct LocalDisks {
    pub leaving: Arc<Leaving>,
    pub route: DiskRoute,
    pub bytes: u64,
}

#[async_trait]
impl DiskCopy for LocalDisks {
    async fn run(
        self: Box<Self>,
        vm: &Vm,
        channels: u8,
        commands: &mut mpsc::Receiver<Command>,
    ) -> Result<MirroredDisks> {
        let Self { leaving, route, bytes } = *self;
        let inputs = route.inputs.clone();
        let id = route.id;
        let counters = route.counters.clone();
        let are_equal = route.are_equal.clone();
        let stops = go_first_when_stopped(leaving.stops(), route.reading.clone());
        let listener = listen_for_disks(leaving.domain())?;
        let carried = AbortOnDropHandle::new(tokio::spawn(async move {
            tokio::join!(route.carry_all(listener), stops);
        }));
        info!(%id, bytes, "disks are being copied");
        let mut copied = pin!(leaving.copy_disks(carried.abort_handle(), channels));
        let all = bytes + vm.spec().needed_bytes();
        let mut sent = 0;
        let mut early = None;
        let why = loop {
            tokio::select! {
                copied = &mut copied => {
                    if let Err(why) = copied {
                        break format!("its disks could not be copied: {why}; the cause may be on the target");
                    }
                    are_equal.store(true, Ordering::Relaxed);
                    if let Some(command) = early {
                        put_back(commands, command);
                    }
                    info!(%id, "disks are equal, and memory follows");
                    return Ok(MirroredDisks { _task: carried, counters });
                }
                () = sleep(LOOK_EVERY) => {
                    let before = std::mem::replace(&mut sent, counters.totals().wire_bytes);
                    let progress = Progress {
                        pass1_ratio: sent.min(bytes) as f64 / all as f64,
                        send_bytes_per_second: sent - before,
                        ..Progress::none(all.saturating_sub(sent))
                    };
                    inputs.happened(Event::SourceSaid(id, SourceWord::Progress(progress))).await;
                }
                command = commands.recv() => match command {
                    Some(Command::Cancel(why)) => break why,
                    // Only that the domain is to be stopped soon: the session is told.
                    Some(command) => early = Some(command),
                    None => break "the agent is ending".to_owned(),
                },
            }
        };
        bail!(why)
    }
}

/// While the domain is stopped it waits for what it wrote last: others do not come first any more.
async fn go_first_when_stopped(mut stops: BoxStream<'static, Stop>, reading: Arc<Reading>) {
    while let Some(stop) = stops.next().await {
        if stop == Stop::Seen {
            reading.go_straight();
        }
    }
}

/// The route of disks to a domain's target.
pub struct DiskRoute {
    peers: Peers,
    inputs: Inputs,
    id: MigrationId,
    target: Member,
    pace: Arc<Pace>,
    reading: Arc<Reading>,
    counters: Arc<Counters>,
    are_equal: Arc<AtomicBool>,
}

impl DiskRoute {
    /// By the connections of a migration's source, at its pace.
    pub fn new(context: &AgentContext, order: &StartSource, pace: Arc<Pace>) -> Self {
        Self {
            peers: context.peers.clone(),
            inputs: context.inputs.clone(),
            id: order.migration,
            target: order.target.clone(),
            pace,
            reading: Arc::default(),
            counters: Arc::default(),
            are_equal: Arc::default(),
        }
    }

    /// Takes the connections of a QEMU that copies disks.
    async fn carry_all(self, listener: UnixListener) {
        let route = Arc::new(self);
        let mut carried = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            let route = route.clone();
            carried.spawn(async move {
                let ended = route.carry(stream).await;
                debug!(id = %route.id, ?ended, "a disk is not carried any more");
            });
        }
    }

    async fn carry(&self, stream: UnixStream) -> Result<()> {
        let rack = self.peers.rack().context("not welcomed")?;
        let role = Role::Disk { migration_id: self.id.to_string() };
        let mut call = self.peers.call(Address::from(&self.target), role).await?;
        let marks = call.take_marks();
        let (reader, writer) = call.into_framed();
        let yielding = Yielding::new(rack.uplink.clone());
        let writer = writer.around(|inner| {
            let paced = Paced::new(inner, self.pace.clone(), self.counters.clone());
            paced.yielding(yielding, self.reading.clone())
        });
        let answers = Answers::default();
        tokio::select! {
            carried = carry(stream, (reader, writer), &answers) => Ok(carried?),
            () = answers.are_late(|| self.patience()) => bail!("the target's storage does not answer"),
            never = async {
                self.reading.straight().await;
                marks.iter().for_each(Marks::stopped);
                pending().await
            } => never,
        }
    }

    fn patience(&self) -> Duration {
        if self.are_equal.load(Ordering::Relaxed) { WRITTEN_WITHIN } else { FLUSHED_WITHIN }
    }
}

/// Takes the contents of a disk for a domain that arrives.
pub async fn receive_disk(
    domains: &Domains,
    vms: &VmManager,
    peers: &Peers,
    id: MigrationId,
    peer: &Peer,
    framed: Framed,
) -> Result<(), CallError> {
    // A domain of that name may arrive from another host by now.
    let arrives = |name: &String| {
        let mark = vms.standing(name).and_then(|vm| vm.mark);
        mark.is_some_and(|mark| mark.migration == id)
    };
    let name = peers.expected().get(Purpose::Disk, id, peer).filter(arrives);
    let vm = name.and_then(|name| vms.get(&name).ok());
    let Some(socket) = vm.and_then(|vm| Some(disk_socket(domains.driver(&vm).ok()?.domain())))
    else {
        return Err(not_expected());
    };
    let stream = UnixStream::connect(socket).await.map_err(ConnError::Io)?;
    let framed = peers.accept(framed).await?.into_framed();
    Ok(carry(stream, framed, &Answers::default()).await?)
}

/// Carries what a QEMU and the other host say to each other, until either has no more to say.
async fn carry(
    stream: UnixStream,
    (reader, writer): (FrameReader<impl AsyncRead + Unpin>, FrameWriter<impl AsyncWrite + Unpin>),
    answers: &Answers,
) -> Result<(), ConnError> {
    let (from, to) = stream.into_split();
    tokio::select! {
        sent = send(from, writer, answers) => sent,
        taken = take(reader, to, answers) => taken,
    }
}

async fn send(
    mut from: impl AsyncRead + Unpin,
    mut writer: FrameWriter<impl AsyncWrite + Unpin>,
    answers: &Answers,
) -> Result<(), ConnError> {
    let mut bytes = vec![0; PART];
    loop {
        let read = from.read(&mut bytes).await?;
        answers.sends();
        writer.send(Kind::Disk, &[&bytes[..read]]).await?;
        answers.has_sent();
        if read == 0 {
            return Ok(());
        }
    }
}

async fn take(
    mut reader: FrameReader<impl AsyncRead + Unpin>,
    mut to: impl AsyncWrite + Unpin,
    answers: &Answers,
) -> Result<(), ConnError> {
    let mut bytes = Vec::new();
    loop {
        let kind = reader.next(&mut bytes).await?;
        answers.hears();
        match kind {
            Kind::Disk if bytes.is_empty() => return Ok(()),
            Kind::Disk => to.write_all(&bytes).await?,
            got => return Err(FrameError::Unexpected { got }.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{duplex, sink};
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_target_is_late_only_with_what_it_was_sent() {
        let answers = Answers::default();
        let is_late =
            async || timeout(WRITTEN_WITHIN * 3, answers.are_late(|| WRITTEN_WITHIN)).await.is_ok();
        assert!(!is_late().await, "nothing was sent");
        let (there, back) = duplex(1 << 20);
        let writer = FrameWriter::new(there, Default::default());
        send(&b"what a guest writes"[..], writer, &answers).await.unwrap();
        assert!(is_late().await);
        let reader = FrameReader::new(back, Default::default());
        take(reader, sink(), &answers).await.unwrap();
        assert!(!is_late().await, "it has answered");
    }
}
