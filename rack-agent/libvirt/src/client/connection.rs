//! The tasks of a connection: one reads, one writes. libvirt may stop reading until it has written,
//! so neither may wait for the other.

use std::collections::HashMap;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::socket::{ControlMessage, MsgFlags, Shutdown, sendmsg, shutdown};
use parking_lot::Mutex;
use rackferry_receipt::Receipt;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, warn};

use crate::wire::{Event, Kind, Packet, Packets, Program};

/// Packets that wait to be written.
const QUEUED: usize = 32;
/// Events that a slow receiver may be behind before it is told to look for itself.
const EVENTS: usize = 256;
/// Bytes read at once.
const READ: usize = 64 << 10;
/// A daemon that has said nothing for so long is asked whether it lives.
const QUIET: Duration = Duration::from_secs(5);
/// A daemon that leaves so many questions unanswered hangs. What hangs cannot be told from what is
/// dead.
const QUESTIONS: u32 = 5;

/// What a call is sent with.
#[derive(Debug)]
pub enum Attachment {
    /// libvirt carries out a call that was sent, even if its caller dies.
    Receipt(Receipt),
    File(OwnedFd),
}

pub(super) type Outgoing = (Packet, Option<Attachment>);

/// Calls that have no answer yet.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    /// None once the connection is lost. Held for a look only.
    calls: Mutex<Option<HashMap<u32, oneshot::Sender<Packet>>>>,
    asks_for_life: AtomicBool,
    /// Another process has the socket too, and the connection is to outlive this one.
    pub(super) is_shared: AtomicBool,
}

impl Waiting {
    /// Waits for the answer of this number; None if none can come any more.
    pub(super) fn add(&self, serial: u32) -> Option<oneshot::Receiver<Packet>> {
        let (answer, waits) = oneshot::channel();
        let mut calls = self.calls.lock();
        let calls = calls.as_mut()?;
        calls.retain(|_, waits| !waits.is_closed());
        calls.insert(serial, answer);
        Some(waits)
    }

    /// The connection lives, and no call waits for its answer.
    pub(super) fn is_idle(&self) -> bool {
        self.calls.lock().as_ref().is_some_and(HashMap::is_empty)
    }

    /// From now on a silent daemon is asked whether it lives.
    pub(super) fn ask_for_life(&self) {
        self.asks_for_life.store(true, Ordering::Relaxed);
    }

    fn answered(&self, packet: Packet) {
        let answer =
            self.calls.lock().as_mut().and_then(|calls| calls.remove(&packet.header.serial));
        // The caller may have given up.
        let _ = answer.map(|answer| answer.send(packet));
    }
}

/// What the handles keep of the tasks.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) socket: OwnedFd,
    pub(super) waiting: Arc<Waiting>,
    pub(super) packets: mpsc::Sender<Outgoing>,
    pub(super) events: broadcast::Receiver<Event>,
    pub(super) closed: watch::Receiver<Option<Arc<str>>>,
    pub(super) tasks: Vec<AbortOnDropHandle<()>>,
}

pub(super) fn start(stream: UnixStream) -> io::Result<Connection> {
    let socket = stream.as_fd().try_clone_to_owned()?;
    let (reader, writer) = stream.into_split();
    let (packets, queue) = mpsc::channel(QUEUED);
    let (event_sender, events) = broadcast::channel(EVENTS);
    let (closing, closed) = watch::channel(None);
    let waiting = Arc::new(Waiting::default());
    *waiting.calls.lock() = Some(HashMap::new());
    let mut read = Reading {
        reader,
        waiting: waiting.clone(),
        events: event_sender,
        // Weak: the writer ends when the last handle is dropped.
        packets: packets.downgrade(),
    };
    let reads = async move {
        let why: Arc<str> = read.run().await.to_string().into();
        debug!(%why, "connection to libvirt ends");
        // Published before the waiting callers are released, so that they can tell it.
        closing.send_replace(Some(why));
        read.waiting.calls.lock().take();
        if read.waiting.is_shared.load(Ordering::SeqCst) {
            // What this process takes for lost must not live on. libvirt may have closed it already.
            let socket: &UnixStream = read.reader.as_ref();
            let _ = shutdown(socket.as_raw_fd(), Shutdown::Both);
        }
    };
    let writer = Writer { half: Some(writer), waiting: waiting.clone() };
    let tasks = [tokio::spawn(reads), tokio::spawn(write(writer, queue))];
    let tasks = tasks.map(AbortOnDropHandle::new).into();
    Ok(Connection { socket, waiting, packets, events, closed, tasks })
}

/// Dropping the half would shut the socket down for every process that has it.
struct Writer {
    half: Option<OwnedWriteHalf>,
    waiting: Arc<Waiting>,
}

impl Drop for Writer {
    fn drop(&mut self) {
        if let Some(half) = self.half.take_if(|_| self.waiting.is_shared.load(Ordering::SeqCst)) {
            half.forget();
        }
    }
}

/// Writes until the socket or all handles are gone. An error shows at the reader as well.
async fn write(mut writer: Writer, mut queue: mpsc::Receiver<Outgoing>) {
    while let Some((outgoing, half)) = queue.recv().await.zip(writer.half.as_mut()) {
        if let Err(error) = write_one(half, outgoing).await {
            return debug!(%error, "cannot write to libvirt");
        }
    }
}

async fn write_one(
    writer: &mut OwnedWriteHalf,
    (mut packet, attachment): Outgoing,
) -> io::Result<()> {
    match attachment {
        None => writer.write_all(&packet.encode()).await,
        Some(Attachment::Receipt(mut receipt)) => {
            receipt.queue(&packet.encode())?;
            let socket: &UnixStream = writer.as_ref();
            socket.async_io(Interest::WRITABLE, || receipt.send(socket)).await?;
            rackferry_hold::hold!(FinishSent);
            Ok(())
        }
        Some(Attachment::File(file)) => {
            packet.header.kind = Kind::CallWithFiles;
            packet.payload.splice(..0, 1_u32.to_be_bytes());
            writer.write_all(&packet.encode()).await?;
            let socket: &UnixStream = writer.as_ref();
            socket.async_io(Interest::WRITABLE, || send_file(socket, &file)).await
        }
    }
}

/// A descriptor travels with a byte of its own.
fn send_file(socket: &UnixStream, file: &OwnedFd) -> io::Result<()> {
    let files = [file.as_raw_fd()];
    let byte = [IoSlice::new(&[0])];
    let rights = [ControlMessage::ScmRights(&files)];
    sendmsg::<()>(socket.as_raw_fd(), &byte, &rights, MsgFlags::MSG_NOSIGNAL, None)?;
    Ok(())
}

struct Reading {
    reader: OwnedReadHalf,
    waiting: Arc<Waiting>,
    events: broadcast::Sender<Event>,
    packets: mpsc::WeakSender<Outgoing>,
}

impl Reading {
    /// Reads until the connection is of no use any more.
    async fn run(&mut self) -> io::Error {
        let mut packets = Packets::default();
        let mut bytes = vec![0; READ];
        let mut asked = 0;
        loop {
            let read = match timeout(QUIET, self.reader.read(&mut bytes)).await {
                Ok(Ok(0)) => return io::Error::other("libvirt closed it"),
                Ok(Ok(read)) => read,
                Ok(Err(error)) => return error,
                Err(_) if asked == QUESTIONS => {
                    return io::Error::other("libvirt does not answer");
                }
                Err(_) => {
                    asked += u32::from(self.waiting.asks_for_life.load(Ordering::Relaxed));
                    if asked > 0 {
                        self.send(Packet::ping());
                    }
                    continue;
                }
            };
            asked = 0;
            packets.push(&bytes[..read]);
            loop {
                match packets.next_packet() {
                    Ok(Some(packet)) => self.take(packet),
                    Ok(None) => break,
                    Err(error) => return io::Error::other(error),
                }
            }
        }
    }

    fn take(&self, mut packet: Packet) {
        if let Some(pong) = packet.pong() {
            return self.send(pong);
        }
        match (packet.header.program, packet.header.kind) {
            (Program::Remote | Program::Qemu, Kind::Reply) => self.waiting.answered(packet),
            // No call asks for descriptors.
            (Program::Qemu, Kind::ReplyWithFiles) => {
                packet.payload.drain(..packet.payload.len().min(size_of::<u32>()));
                self.waiting.answered(packet);
            }
            (Program::Remote, Kind::Event) if packet.header.procedure == Event::LIFECYCLE => {
                match Event::read(&packet.payload) {
                    // No receiver is fine.
                    Ok(event) => drop(self.events.send(event)),
                    Err(error) => warn!(%error, "an event of libvirt is not understood"),
                }
            }
            _ => {}
        }
    }

    /// A queue that is full has calls in it, which say as well that this side lives.
    fn send(&self, packet: Packet) {
        let _ = self.packets.upgrade().map(|packets| packets.try_send((packet, None)));
    }
}
