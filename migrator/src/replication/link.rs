//! The primary's connection to its backup.

use std::pin::pin;

use rackferry_dedup_index::PAGE_SIZE;
use rackferry_migrator_protocol::frame::{DEVICES_BLOCK, FromSource, FromTarget, Patch};
use rackferry_migrator_protocol::session::outstanding::PageId;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;

use super::disks::{CopyWriter, FirstCopy, Mirrors};
use super::error::ReplicationError::{self, Peer, Refused};
use super::error::{Result, silent};
use super::progress::Progress;
use super::tracker::Tracker;
use crate::carrier::{CarryError, Cutting, StreamProgress};
use crate::conn::Framed;
use crate::limits::{BACKUP_SILENCE, READ_BYTES, SESSION_EVENTS};
use crate::precedence::Need;
use crate::sender::pump::{Feeder, Parsed};
use crate::sender::{Heard, Route, Sender};
use crate::stats::Totals;

pub(super) struct Link {
    pub sender: Sender,
    pub progress: Progress,
    feeder: Feeder,
    pieces: mpsc::Sender<Parsed>,
    heard: mpsc::Receiver<Heard>,
    /// Until the first copy, if that is carried.
    cutting: Option<Box<Cutting>>,
    /// At the end of the first copy.
    copied: Totals,
    /// None until the first checkpoint, and of an older backup.
    pub patchable: Option<Vec<u16>>,
    /// The device state of the last checkpoint.
    devices: Vec<u8>,
    /// Pages that were sent as patches.
    pub patched: u64,
    /// The guest's writes and its output wait for this connection.
    _need: Need,
}

impl Link {
    pub fn new(framed: Framed, route: Route, first_copy: FirstCopy) -> Self {
        let cutting =
            (first_copy == FirstCopy::Carried).then(|| Box::new(Cutting::for_backup(&route)));
        let (tell, heard) = mpsc::channel(SESSION_EVENTS);
        let (sender, pieces) = Sender::start(framed, route, tell);
        Self {
            progress: Progress::of(&sender),
            feeder: sender.feeder(),
            sender,
            pieces,
            heard,
            cutting,
            copied: Totals::default(),
            patchable: None,
            devices: Vec::new(),
            patched: 0,
            _need: Need::urgent(),
        }
    }

    pub async fn open(&mut self, opening: &[u8]) -> Result<()> {
        match self.sender.pump(opening).next().await {
            Ok(Some(piece)) => self.send(piece).await,
            Ok(None) => Err(Refused("it has no memory".into())),
            Err(error) => Err(Refused(error.to_string())),
        }
    }

    /// Sends the disks. `mirror` starts their mirrors, and ends when these are ready.
    pub async fn copy_disks<F: Future<Output = Result<Mirrors>>>(
        &mut self,
        mirror: impl FnOnce(Option<CopyWriter>) -> F,
    ) -> Result<Mirrors> {
        let mirrors = match self.cutting.take() {
            None => mirror(None).await.map_err(|error| self.explain(error))?,
            Some(cutting) => {
                let (copy, stream) = CopyWriter::new();
                let progress = self.progress.clone();
                let mut mirrored = pin!(mirror(Some(copy)));
                let mut carried = Box::pin(self.carry(*cutting, stream));
                tokio::select! {
                    biased;
                    // The mirrors end by themselves, and not in the middle of a command.
                    carried = &mut carried => carried.and(mirrored.await)?,
                    mirrors = &mut mirrored => {
                        let mirrors = mirrors?;
                        mirrors.end_first_copy();
                        progress.watch(BACKUP_SILENCE, carried).await.ok_or_else(silent)??;
                        mirrors
                    }
                }
            }
        };
        self.copied = self.sender.counters.totals();
        // Clients wait for checkpoints: they earn no credit for compression.
        self.sender.flow.end_first_pass();
        Ok(mirrors)
    }

    async fn carry(&mut self, cutting: Cutting, mut stream: DuplexStream) -> Result<()> {
        let Self { sender, pieces, heard, .. } = self;
        let course = StreamProgress::default();
        match cutting.run(sender, pieces.clone(), heard, &mut stream, &course, None).await {
            Ok(_) => Ok(()),
            Err(CarryError::Aborted(why)) => {
                Err(failure(Some(Heard::Frame(FromTarget::Abort(why)))))
            }
            Err(CarryError::Peer(why)) => Err(failure(Some(Heard::Lost(why)))),
            Err(error) => Err(error.into()),
        }
    }

    /// Its logical bytes are those of memory, and its disk bytes those of the first copy.
    pub fn totals(&self) -> Totals {
        let all = self.sender.counters.totals();
        Totals {
            zero_bytes: all.zero_bytes - self.copied.zero_bytes,
            duplicate_bytes: all.duplicate_bytes - self.copied.duplicate_bytes,
            raw_bytes: all.raw_bytes - self.copied.raw_bytes + self.patched * PAGE_SIZE as u64,
            disk_bytes: self.copied.wire_bytes,
            ..all
        }
    }

    async fn send(&mut self, piece: Parsed) -> Result<()> {
        match watching(&mut self.heard, &self.progress, self.pieces.send(piece)).await? {
            Ok(()) => Ok(()),
            Err(_) => Err(failure(self.heard.recv().await)),
        }
    }

    /// Sends the pages that are owed. Returns their number.
    pub async fn send_pages(&mut self, tracker: &Tracker) -> Result<u64> {
        let mut pages = 0;
        loop {
            let piece = self.feeder.piece(|buffer| tracker.read(buffer));
            let piece = watching(&mut self.heard, &self.progress, piece).await??;
            if piece.items.is_empty() {
                return Ok(pages);
            }
            pages += piece.items.len() as u64;
            self.send(piece).await?;
        }
    }

    /// Waits until all pages that were sent are in place.
    pub async fn placed(&mut self) -> Result<()> {
        watching(&mut self.heard, &self.progress, self.sender.flow.all_placed()).await?;
        // The wait above also ends when only the way back breaks.
        if self.sender.flow.is_broken() {
            return Err(failure(self.heard.recv().await));
        }
        Ok(())
    }

    /// `writes` ends when the epoch's disk writes are sent.
    pub async fn checkpoint(
        &mut self,
        epoch: u64,
        writes: impl Future<Output = ()>,
        devices: Vec<u8>,
        mut patches: Vec<u8>,
    ) -> Result<()> {
        watching(&mut self.heard, &self.progress, writes).await?;
        let last = std::mem::replace(&mut self.devices, devices);
        let mut whole = &self.devices[..];
        if self.patchable.is_some() && last.len() == whole.len() {
            let pages = last.chunks(PAGE_SIZE).zip(std::mem::take(&mut whole).chunks(PAGE_SIZE));
            for (page, (old, new)) in (0..).zip(pages).filter(|(_, (old, new))| old != new) {
                Patch::encode(PageId { block: DEVICES_BLOCK, page }, old, new, &mut patches);
            }
        }
        let exchange = async {
            if last.is_empty() {
                self.sender.send(FromSource::Devices(Vec::new())).await;
            }
            for part in whole.chunks(READ_BYTES) {
                self.sender.send(FromSource::Devices(part.to_vec())).await;
            }
            for part in patches.chunks(READ_BYTES) {
                self.sender.send(FromSource::Patches(part.to_vec())).await;
            }
            self.sender.send(FromSource::Checkpoint(epoch)).await;
            let heard = self.heard.recv().await;
            let Some(Heard::Frame(FromTarget::Patchable(blocks))) = heard else { return heard };
            self.patchable = Some(blocks);
            self.heard.recv().await
        };
        match self.progress.watch(BACKUP_SILENCE, exchange).await.flatten() {
            Some(Heard::Frame(FromTarget::Checkpointed(theirs))) if theirs == epoch => Ok(()),
            other => Err(failure(other)),
        }
    }

    /// A failure of the backup is nearer to the cause than what it did to a mirror.
    pub fn explain(&mut self, error: ReplicationError) -> ReplicationError {
        self.heard.try_recv().map_or(error, |heard| failure(Some(heard)))
    }
}

/// Waits for `work`, unless the backup fails or stays silent.
async fn watching<T>(
    heard: &mut mpsc::Receiver<Heard>,
    progress: &Progress,
    work: impl Future<Output = T>,
) -> Result<T> {
    tokio::select! {
        biased;
        heard = heard.recv() => Err(failure(heard)),
        done = progress.watch(BACKUP_SILENCE, work) => done.ok_or_else(|| failure(None)),
    }
}

fn failure(heard: Option<Heard>) -> ReplicationError {
    Peer(match heard {
        Some(Heard::Frame(FromTarget::Abort(why))) => format!("the backup failed: {why}"),
        Some(Heard::Frame(_)) => "the backup sent an unexpected frame".into(),
        Some(Heard::Lost(why)) => format!("connection to the backup lost: {why}"),
        None => return silent(),
    })
}
