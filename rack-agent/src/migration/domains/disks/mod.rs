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
use futures::stream::{BoxStream, StreamExt};
use rackferry_agent_core::{Event, MigrationId, SourceWord};
use rackferry_migrator::conn::{self, ConnError, FrameReader, FrameWriter, Framed, Peer};
use rackferry_migrator::dscp::Dscp;
use rackferry_migrator::pace::{Pace, Paced};
use rackferry_migrator::reading::Reading;
use rackferry_migrator::source::Command;
use rackferry_migrator::stats::Counters;
use rackferry_migrator::uplink::Yielding;
use rackferry_migrator::vm::{LeavingVm, Stop};
use rackferry_migrator_protocol::frame::{FrameError, Hello, Kind, Role};
use rackferry_model::control::Progress;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, info};

use crate::migration::awaited::Awaited;
use crate::migration::inputs::{Inputs, SESSION_QUEUE};
use crate::rack::Peers;
use crate::vm::driver::libvirt::Leaving;
use crate::vm::{Vm, VmManager, disk_socket, listen_for_disks};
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

/// Disks that are kept equal; not any more when this is dropped.
#[derive(Debug)]
pub struct Kept {
    _carried: AbortOnDropHandle<()>,
    counters: Arc<Counters>,
}

impl Kept {
    /// Bytes that were sent for them.
    pub fn wire_bytes(&self) -> u64 {
        self.counters.totals().wire_bytes
    }
}

/// Copies the disks of a domain that was offered to its target, so many `bytes`. They are kept
/// equal until what this gives is dropped.
///
/// # Errors
/// Why the domain stays.
pub async fn copy(
    way: Way,
    (vm, leaving, channels): (&Vm, &Leaving, u8),
    bytes: u64,
    commands: &mut mpsc::Receiver<Command>,
) -> Result<Kept> {
    let (inputs, id, counters) = (way.inputs.clone(), way.id, way.counters.clone());
    let are_equal = way.are_equal.clone();
    let stops = go_first_when_stopped(leaving.stops(), way.reading.clone());
    let listener = listen_for_disks(leaving.domain())?;
    let carried = AbortOnDropHandle::new(tokio::spawn(async move {
        tokio::join!(way.carry_all(listener), stops);
    }));
    info!(%id, bytes, "disks are being copied");
    let mut copied = pin!(leaving.copy_disks(carried.abort_handle(), channels));
    let (all, mut sent, mut early) = (bytes + vm.spec().needed_bytes(), 0, None);
    let why = loop {
        tokio::select! {
            copied = &mut copied => {
                if let Err(why) = copied {
                    break format!("its disks could not be copied: {why}");
                }
                are_equal.store(true, Ordering::Relaxed);
                if let Some(command) = early {
                    put_back(commands, command);
                }
                info!(%id, "disks are equal, and memory follows");
                return Ok(Kept { _carried: carried, counters });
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

/// Puts a command before those that are still to come.
pub fn put_back(commands: &mut mpsc::Receiver<Command>, command: Command) {
    let (sender, queue) = mpsc::channel(SESSION_QUEUE);
    let mut later = std::mem::replace(commands, queue);
    tokio::spawn(async move {
        let mut next = Some(command);
        while let Some(command) = next
            && sender.send(command).await.is_ok()
        {
            next = later.recv().await;
        }
    });
}

/// While the domain is stopped it waits for what it wrote last: others do not come first any more.
async fn go_first_when_stopped(mut stops: BoxStream<'static, Stop>, reading: Arc<Reading>) {
    while let Some(stop) = stops.next().await {
        if stop == Stop::Seen {
            reading.go_straight();
        }
    }
}

/// The way of disks to a domain's target.
pub struct Way {
    peers: Peers,
    inputs: Inputs,
    dscp: Dscp,
    id: MigrationId,
    target: (String, String),
    pace: Arc<Pace>,
    reading: Arc<Reading>,
    counters: Arc<Counters>,
    are_equal: Arc<AtomicBool>,
}

impl Way {
    /// By the connections of a migration's source, at its pace.
    pub fn new(
        peers: Peers,
        inputs: Inputs,
        dscp: Dscp,
        id: MigrationId,
        (addr, host): (&str, &str),
        pace: Arc<Pace>,
    ) -> Self {
        let target = (addr.to_owned(), host.to_owned());
        let (reading, counters, are_equal) = Default::default();
        Self { peers, inputs, dscp, id, target, pace, reading, counters, are_equal }
    }

    /// Takes the connections of a QEMU that copies disks.
    async fn carry_all(self, listener: UnixListener) {
        let way = Arc::new(self);
        let mut carried = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            let way = way.clone();
            carried.spawn(async move {
                let ended = way.carry(stream).await;
                debug!(id = %way.id, ?ended, "a disk is not carried any more");
            });
        }
    }

    async fn carry(&self, stream: UnixStream) -> Result<()> {
        let rack = self.peers.rack().context("not welcomed")?;
        let role = Role::Disk { migration_id: self.id.to_string() };
        let hello = Hello { host_id: rack.own_host, role };
        let ((addr, host), tls) = (&self.target, self.peers.tls());
        let dscp = self.dscp;
        let ((reader, writer), marks) = conn::dial_marked(addr, host, &hello, tls, dscp).await?;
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
                marks.stopped();
                pending().await
            } => never,
        }
    }

    fn patience(&self) -> Duration {
        if self.are_equal.load(Ordering::Relaxed) { WRITTEN_WITHIN } else { FLUSHED_WITHIN }
    }
}

/// Takes the contents of a disk for a domain that arrives.
pub async fn receive(
    vms: &VmManager,
    awaited: &Awaited,
    id: MigrationId,
    peer: &Peer,
    (reader, mut writer): Framed,
    own_host: u32,
) -> Result<(), ConnError> {
    // A domain of that name may arrive from another host by now.
    let arrives = |name: &String| {
        let mark = vms.standing(name).and_then(|vm| vm.mark);
        mark.is_some_and(|mark| mark.migration == id)
    };
    let name = awaited.awaited(id, peer).filter(arrives);
    let vm = name.and_then(|name| vms.get(&name).ok());
    let Some(socket) = vm.and_then(|vm| Some(disk_socket(vm.domain()?.domain()))) else {
        return Err(FrameError::Unexpected { got: Kind::Hello }.into());
    };
    let stream = UnixStream::connect(socket).await?;
    conn::accept(&mut writer, own_host).await?;
    carry(stream, (reader, writer), &Answers::default()).await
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

    #[tokio::test]
    async fn a_command_that_came_early_is_the_first_of_the_session() {
        let (sender, mut commands) = mpsc::channel(SESSION_QUEUE);
        sender.try_send(Command::SlotGranted).unwrap();
        put_back(&mut commands, Command::ForceSwitchover);
        assert!(matches!(commands.recv().await, Some(Command::ForceSwitchover)));
        assert!(matches!(commands.recv().await, Some(Command::SlotGranted)));
        drop(sender);
        assert!(commands.recv().await.is_none());
    }
}
