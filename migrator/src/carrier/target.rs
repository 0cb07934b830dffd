//! The target's end of a carried connection.

use std::sync::Arc;

use rackferry_dedup_index::{Digest, DomainId};
use rackferry_migrator_protocol::carried::{Piece, Reassembly};
use rackferry_migrator_protocol::frame::{FromSource, FromTarget};
use rackferry_migrator_protocol::nbd;
use tokio::io::{AsyncReadExt, AsyncWriteExt, split};
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

use super::CarryError::{self, Packing, Peer, Qemu};
use super::locate::Locator;
use super::packing::Unpacker;
use crate::conn::Framed;
use crate::limits::CARRIED_STALL;
use crate::rack::Rack;
use crate::receiver::{Placed, Ready, Receiver, lane::Awaited};
use crate::socket::Duplex;
use crate::stats::Counters;

const RETURN_BYTES: usize = 64 << 10;

/// An NBD client has chosen its disk within so many bytes.
const HANDSHAKE_BYTES: usize = 16 << 10;

/// Up to 4 GiB of a disk, in 20 MiB.
const WATCHED_PIECES: usize = 4096;

/// What QEMU was sent by a connection that copies a disk.
#[derive(Debug)]
pub enum Copied {
    /// The disk's name at QEMU's NBD server.
    Export(String),
    /// With their numbers on the disk.
    Blocks(DomainId, Vec<(u32, Digest)>),
    /// The queue is full, and blocks are left out: the copy must not wait for it.
    Overrun,
}

pub struct Inbound {
    copied: Option<mpsc::Sender<Copied>>,
    receiver: Receiver,
    locator: Option<Locator>,
}

impl Inbound {
    /// `placed` is the memory of the QEMU, which is only read.
    pub fn start(framed: Framed, rack: Arc<Rack>, session: u64, placed: Option<Placed>) -> Self {
        Self::with_lane(framed, Awaited::None, rack, session, placed)
    }

    /// Like [`Self::start`], if the source may have set up RDMA.
    pub fn with_lane(
        framed: Framed,
        lane: Awaited,
        rack: Arc<Rack>,
        session: u64,
        placed: Option<Placed>,
    ) -> Self {
        let locator = placed.map(|placed| Locator::new(rack.clone(), placed));
        let receiver = Receiver::start(framed, lane, rack, session, None);
        Self { copied: None, receiver, locator }
    }

    /// Reports the copy of a disk.
    pub fn watch_disk(&mut self) -> mpsc::Receiver<Copied> {
        let (sender, queue) = mpsc::channel(WATCHED_PIECES);
        self.copied = Some(sender);
        queue
    }

    /// See [`Receiver::watch_dedup`].
    pub fn watch_dedup(&mut self) -> oneshot::Receiver<bool> {
        self.receiver.watch_dedup()
    }

    pub fn counters(&self) -> Arc<Counters> {
        self.receiver.counters.clone()
    }

    /// Its pages were not found in QEMU's memory, and serve no other VM.
    pub fn is_unlocated(&self) -> bool {
        self.locator.as_ref().is_some_and(Locator::has_failed)
    }

    /// Runs until both directions have ended. Returns the checksum of what QEMU was sent.
    pub async fn run(&mut self, mut qemu: impl Duplex) -> Result<u64, CarryError> {
        let delivery = Delivery::new(&mut self.receiver, &mut self.locator);
        let result = Delivery { copied: self.copied.take(), ..delivery }.carry(&mut qemu).await;
        self.locator
            .iter_mut()
            .for_each(|locator| locator.enter(self.receiver.applier.domain, true));
        drop(qemu);
        if let Err(error) = &result {
            self.receiver.send(&FromTarget::Abort(error.to_string())).await;
        }
        if matches!(result, Ok(_) | Err(Qemu(_))) {
            self.receiver.linger().await;
        }
        result
    }
}

/// Carries the first copy of a backup's disks to `store`. The receiver then places memory again,
/// unless this fails or is dropped.
pub(crate) async fn receive_first_copy(
    receiver: &mut Receiver,
    store: &mut dyn Duplex,
) -> Result<(), CarryError> {
    receiver.begin_first_copy();
    Delivery { is_disk: true, ..Delivery::new(receiver, &mut None) }.carry(store).await?;
    receiver.end_first_copy();
    Ok(())
}

/// Writes the pieces that a receiver completes to QEMU, and sends back what that answers.
struct Delivery<'a> {
    receiver: &'a mut Receiver,
    locator: &'a mut Option<Locator>,
    copied: Option<mpsc::Sender<Copied>>,
    /// The first bytes of the connection.
    handshake: Vec<u8>,
    is_disk: bool,
    unpacker: Unpacker,
    /// The piece that QEMU is reading, and how much of it was written.
    writing: Option<(Piece, usize)>,
    delivered: u64,
    /// The source has sent its last piece.
    is_complete: bool,
}

impl<'a> Delivery<'a> {
    fn new(receiver: &'a mut Receiver, locator: &'a mut Option<Locator>) -> Self {
        receiver.applier.placer.pieces = Some(Reassembly::default());
        Self {
            receiver,
            locator,
            copied: None,
            handshake: Vec::new(),
            is_disk: false,
            unpacker: Unpacker::default(),
            writing: None,
            delivered: 0,
            is_complete: false,
        }
    }

    fn pieces(&mut self) -> &mut Reassembly {
        self.receiver.applier.placer.pieces.get_or_insert_default()
    }

    async fn carry(&mut self, qemu: &mut dyn Duplex) -> Result<u64, CarryError> {
        let (mut read, mut write) = split::<&mut dyn Duplex>(qemu);
        let mut back = vec![0; RETURN_BYTES];
        let mut reads = true;
        let mut writes = true;
        // If QEMU takes no more, what it has sent before must still be forwarded.
        let mut result = Ok(());
        while reads || writes {
            let rest = self.writing.as_ref().map_or(&[][..], |(piece, done)| &piece.bytes[*done..]);
            tokio::select! {
                biased;
                count = read.read(&mut back), if reads => {
                    let bytes = back[..count.map_err(Qemu)?].to_vec();
                    reads = !bytes.is_empty();
                    self.receiver.send(&FromTarget::ReturnPath(bytes)).await;
                }
                count = write.write(rest), if writes && self.writing.is_some() => match count {
                    Ok(count) => self.wrote(count).await,
                    Err(error) => (result, writes) = (Err(Qemu(error)), false),
                },
                ready = self.receiver.ready(true) => self.receive(ready).await?,
                () = sleep(CARRIED_STALL), if self.is_disk && !reads => {
                    return Err(Peer("it stays open, although QEMU has closed the disk".into()));
                }
            }
            if self.writing.is_none() {
                self.writing = self.pieces().take()?.map(|piece| (piece, 0));
            }
            if writes && self.is_complete && self.writing.is_none() && self.pieces().is_empty() {
                super::end(&mut write).await?;
                self.confirm().await;
                writes = false;
            }
        }
        result.map(|()| self.pieces().checksum())
    }

    async fn receive(&mut self, ready: Ready) -> Result<(), CarryError> {
        match self.receiver.handle(ready).await? {
            None => {}
            Some(FromSource::Stream { bytes, .. }) if bytes.is_empty() => self.is_complete = true,
            Some(FromSource::Stream { bytes, .. }) => {
                let layout = self.unpacker.unpack(&bytes).map_err(Packing)?;
                self.receiver.applier.placer.pieces.get_or_insert_default().open(layout)?;
            }
            Some(_) => return Err(Peer("an unexpected frame".into())),
        }
        Ok(self.receiver.answer().await?)
    }

    async fn wrote(&mut self, count: usize) {
        let whole = self.writing.take_if(|(piece, done)| {
            *done += count;
            *done == piece.bytes.len()
        });
        let Some((piece, _)) = whole else { return };
        self.confirm().await;
        self.locator
            .iter_mut()
            .for_each(|locator| locator.delivered(self.receiver.applier.domain, &piece));
        if let Some(copied) = self.of_disk(&piece)
            && let Some(watcher) = &self.copied
        {
            let copied = if watcher.capacity() > 1 { copied } else { Copied::Overrun };
            // Nothing reads what follows an overrun.
            let _ = watcher.try_send(copied);
        }
        self.pieces().give_back(piece);
    }

    fn of_disk(&mut self, piece: &Piece) -> Option<Copied> {
        if self.is_disk {
            // The index has the first 16 TiB of a disk.
            let blocks = piece.labelled().filter(|(id, _)| id.block == 0);
            let blocks = blocks.map(|(id, digest)| (id.page, digest)).collect();
            return Some(Copied::Blocks(self.receiver.applier.domain, blocks));
        }
        self.handshake.extend(piece.bytes.iter().take(HANDSHAKE_BYTES - self.handshake.len()));
        let export = nbd::export(&self.handshake)?.to_owned();
        self.is_disk = true;
        *self.locator = None;
        self.receiver.set_disk();
        Some(Copied::Export(export))
    }

    async fn confirm(&mut self) {
        self.delivered += 1;
        self.receiver.send(&FromTarget::Delivered(self.delivered)).await;
    }
}
