//! Output commit: a guest's packets leave only when the backup has the state that sent them.
//!
//! **Invariant:** a packet that is read after a cut waits for the release of a later cut. If the
//! gate is dropped, or its process dies, all packets are dropped until [`OutputGate::remove`].

mod cards;
mod detour;
mod filter;
mod leaks;
mod readers;

use std::io;
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::{Sink, SinkExt, Stream, StreamExt, TryStreamExt, sink, stream};
use rustix::io::Errno;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::UnixStream;
use tokio::sync::{Mutex, Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::codec::{FramedRead, FramedWrite, LengthDelimitedCodec};

use super::error::{Result, cannot};
use super::qemu::blocking;
use crate::qmp::Qmp;
use cards::Card;

/// Per VM. Further packets are dropped, as by a full switch.
const HELD_BYTES: u32 = 64 << 20;
/// Per network card.
const HELD_PACKETS: usize = 65_536;
/// More than a tap passes in one packet.
const PACKET_BYTES: usize = 128 << 10;
const FLUSH_LIMIT: Duration = Duration::from_secs(1);
/// An epoch with so many packets has probably served several clients.
const MANY_PACKETS: u64 = 6;
/// A guest that sends nothing for so long has answered them all.
const LULL: Duration = Duration::from_millis(3);
const HOLD: &str = "hold back the VM's packets";
const REMOVE: &str = "remove a filter from a tap";

struct Marks {
    cuts: AtomicU64,
    /// The cut that the latest packet waits for.
    awaited: watch::Sender<u64>,
    released: watch::Sender<u64>,
    room: Semaphore,
    dropped: AtomicU64,
    /// Since the last cut, and between the last two.
    packets: AtomicU64,
    last_packets: AtomicU64,
}

pub struct OutputGate {
    marks: Arc<Marks>,
    relays: JoinSet<io::Result<()>>,
    taps: Vec<String>,
}

impl OutputGate {
    /// Refuses a VM whose packets cannot be held. `pid` is its QEMU. Changes nothing.
    pub async fn check(qmp: &Qmp, pid: u32) -> Result<()> {
        Self::check_cards(cards::of(qmp, pid).await?).await
    }

    /// Like [`Self::check`], for a QEMU whose monitor must not be used.
    pub async fn check_process(pid: u32) -> Result<()> {
        Self::check_cards(cards::of_process(pid)?).await
    }

    async fn check_cards(cards: Vec<Card>) -> Result<()> {
        for card in cards {
            if let Card::Diverted(tap) = card {
                blocking(move || detour::check(&tap).and_then(|()| leaks::check(&tap))).await?;
            }
        }
        Ok(())
    }

    pub async fn close(qmp: &Qmp, pid: u32) -> Result<Self> {
        let mut gate = Self::new();
        for card in cards::of(qmp, pid).await? {
            match card {
                Card::Redirected(netdev) => {
                    let (out, back) = gate.connect().map_err(cannot(HOLD))?;
                    qmp.redirect(&netdev, out, back).await?;
                }
                Card::Diverted(tap) => gate.divert(tap, pid).await?,
            }
        }
        Ok(gate)
    }

    fn new() -> Self {
        let marks = Arc::new(Marks {
            cuts: AtomicU64::new(0),
            awaited: watch::Sender::new(0),
            released: watch::Sender::new(0),
            room: Semaphore::new(HELD_BYTES as usize),
            dropped: AtomicU64::new(0),
            packets: AtomicU64::new(0),
            last_packets: AtomicU64::new(0),
        });
        Self { marks, relays: JoinSet::new(), taps: Vec::new() }
    }

    /// Starts a relay, and returns QEMU's ends of it.
    fn connect(&mut self) -> io::Result<(OwnedFd, OwnedFd)> {
        let (from, out) = UnixStream::pair()?;
        let (to, back) = UnixStream::pair()?;
        let from = FramedRead::new(from, LengthDelimitedCodec::new()).map_ok(BytesMut::freeze);
        let to = FramedWrite::new(to, LengthDelimitedCodec::new());
        self.relays.spawn(relay(self.marks.clone(), from, to));
        Ok((out.into_std()?.into(), back.into_std()?.into()))
    }

    async fn divert(&mut self, tap: String, pid: u32) -> Result<()> {
        // The first copy lies between the check and this, and may have taken hours.
        let name = tap.clone();
        blocking(move || leaks::check(&name)).await?;
        let name = tap.clone();
        let own =
            change_taps(HOLD, move || crate::socket::readable(detour::open(&name, pid)?)).await?;
        self.taps.push(tap.clone());
        let own = Arc::new(own);
        let from = stream::try_unfold((own.clone(), vec![0; PACKET_BYTES]), read_tap);
        let to = sink::unfold((own, self.marks.clone()), write_tap);
        self.relays.spawn(relay(self.marks.clone(), from, to));
        let marks = self.marks.clone();
        self.relays.spawn(async move {
            let lost = leaks::watch(tap).await;
            // An epoch starts at once, and its release has the error.
            marks.awaited.send_replace(u64::MAX);
            lost
        });
        Ok(())
    }

    /// The taps that have a filter of this gate.
    pub fn taps(&self) -> &[String] {
        &self.taps
    }

    /// Call it while the VM is paused for a checkpoint.
    pub fn cut(&self) {
        self.marks.cuts.fetch_add(1, SeqCst);
        self.marks.last_packets.store(self.marks.packets.swap(0, SeqCst), SeqCst);
    }

    /// The backup has the checkpoint of the last cut. Returns how many packets were dropped since
    /// the last call.
    pub fn release(&mut self) -> Result<u64> {
        if let Some(ended) = self.relays.try_join_next() {
            ended.map_err(cannot(HOLD))?.map_err(cannot(HOLD))?;
        }
        self.marks.released.send_replace(self.marks.cuts.load(SeqCst));
        Ok(self.marks.dropped.swap(0, SeqCst))
    }

    /// Waits until a packet needs another checkpoint. Cancel safe.
    pub async fn holds_packets(&self) {
        let released = *self.marks.released.borrow();
        // The sender is in `self`, so it cannot be gone.
        let _ = self.marks.awaited.subscribe().wait_for(|cut| *cut > released).await;
    }

    /// Waits while a busy guest keeps sending, so that one checkpoint serves all its clients.
    /// Cancel safe.
    pub async fn lull(&self) {
        if self.marks.last_packets.load(SeqCst) < MANY_PACKETS {
            return;
        }
        let mut seen = None;
        while seen.replace(self.marks.packets.load(SeqCst)) != seen {
            tokio::time::sleep(LULL).await;
        }
    }

    /// Lets all packets pass. False if QEMU has not taken the held ones in time.
    pub async fn open(&self) -> bool {
        self.marks.released.send_replace(u64::MAX);
        let flushed = async {
            while self.marks.room.available_permits() < HELD_BYTES as usize {
                tokio::time::sleep(FLUSH_LIMIT / 1000).await;
            }
        };
        timeout(FLUSH_LIMIT, flushed).await.is_ok()
    }

    /// Connects the VM directly to its networks again.
    pub async fn remove(qmp: &Qmp, pid: u32) -> Result<()> {
        let ended = qmp.end_redirections().await;
        change_taps(REMOVE, move || filter::remove(Some(pid))).await?;
        Ok(ended?)
    }

    /// Frees the taps of QEMUs that have ended behind a gate: their next VM would be mute.
    pub async fn remove_abandoned() -> Result<()> {
        change_taps(REMOVE, || filter::remove(None)).await
    }
}

/// One change at a time, so that a removal also waits for a change whose caller was cancelled.
async fn change_taps<T: Send + 'static>(
    what: &'static str,
    change: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T> {
    static TURN: Mutex<()> = Mutex::const_new(());
    let turn = TURN.lock().await;
    blocking(move || {
        let _turn = turn;
        change().map_err(cannot(what))
    })
    .await
}

type Tap = Arc<AsyncFd<OwnedFd>>;

async fn read_tap(
    (tap, mut buffer): (Tap, Vec<u8>),
) -> io::Result<Option<(Bytes, (Tap, Vec<u8>))>> {
    let read = |tap: &OwnedFd| rustix::io::read(tap, &mut buffer[..]).map_err(io::Error::from);
    let length = tap.async_io(Interest::READABLE, read).await?;
    Ok(Some((Bytes::copy_from_slice(&buffer[..length]), (tap, buffer))))
}

/// A tap never makes its writer wait.
async fn write_tap(
    (tap, marks): (Tap, Arc<Marks>),
    packet: Bytes,
) -> io::Result<(Tap, Arc<Marks>)> {
    match rustix::io::write(tap.get_ref(), &packet) {
        // A guest's malformed packet must not end its protection.
        Err(Errno::INVAL | Errno::NOBUFS | Errno::NOMEM) => _ = marks.dropped.fetch_add(1, SeqCst),
        written => _ = written?,
    }
    Ok((tap, marks))
}

async fn relay(
    marks: Arc<Marks>,
    from: impl Stream<Item = io::Result<Bytes>>,
    to: impl Sink<Bytes, Error = io::Error>,
) -> io::Result<()> {
    let (queue, mut held) = mpsc::channel(HELD_PACKETS);
    // The relay never waits for room: QEMU's main loop blocks while the socket is full.
    let hold = async {
        let mut packets = pin!(from);
        while let Some(packet) = packets.next().await.transpose()? {
            marks.packets.fetch_add(1, SeqCst);
            let cut = marks.cuts.load(SeqCst) + 1;
            let room = marks.room.try_acquire_many(packet.len() as u32);
            if !room.is_ok_and(|room| queue.try_send((cut, packet, room)).is_ok()) {
                marks.dropped.fetch_add(1, SeqCst);
            }
            marks.awaited.send_if_modified(|last| std::mem::replace(last, cut.max(*last)) < cut);
        }
        Err(io::ErrorKind::UnexpectedEof.into())
    };
    let pass = async {
        let mut packets = pin!(to);
        let mut released = marks.released.subscribe();
        while let Some((cut, packet, _room)) = held.recv().await {
            released.wait_for(|released| *released >= cut).await.map_err(io::Error::other)?;
            packets.send(packet).await?;
        }
        Ok(())
    };
    tokio::try_join!(hold, pass).map(|((), ())| ())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_busy_guest_is_left_to_finish_its_answers() {
        let gate = OutputGate::new();
        for is_busy in [false, true] {
            let answers = async {
                for _ in 0..2 * MANY_PACKETS {
                    gate.marks.packets.fetch_add(1, SeqCst);
                    tokio::time::sleep(LULL / 3).await;
                }
            };
            let seen = async {
                gate.lull().await;
                gate.marks.packets.load(SeqCst)
            };
            assert_eq!(tokio::join!(answers, seen).1 == 2 * MANY_PACKETS, is_busy);
            gate.cut();
        }
    }

    #[tokio::test]
    async fn a_packet_waits_for_the_checkpoint_after_it() {
        let mut gate = OutputGate::new();
        let [mut guest, mut network] = <[_; 2]>::from(gate.connect().unwrap())
            .map(|end| UnixStream::from_std(end.into()).unwrap());
        let mut awaited = gate.marks.awaited.subscribe();
        guest.write_all(b"\0\0\0\x01a").await.unwrap();
        gate.holds_packets().await;
        gate.cut();
        guest.write_all(b"\0\0\0\x01b").await.unwrap();
        awaited.wait_for(|cut| *cut == 2).await.unwrap();
        assert!(network.try_read(&mut [0]).is_err());
        assert_eq!(gate.release().unwrap(), 0);
        assert_eq!(network.read_u32().await.unwrap(), 1);
        drop(gate);
        let mut rest = Vec::new();
        network.read_to_end(&mut rest).await.unwrap();
        assert_eq!(rest, b"a");
    }
}
