//! The primary's connection to its backup.

use rackferry_migrator_protocol::frame::{FromSource, FromTarget};
use tokio::sync::mpsc;

use super::error::ReplicationError::{self, Peer, Refused};
use super::error::Result;
use super::progress::Progress;
use super::tracker::Tracker;
use crate::conn::Framed;
use crate::limits::{BACKUP_SILENCE, READ_BYTES, SESSION_EVENTS};
use crate::sender::pump::{Feeder, Parsed};
use crate::sender::{Heard, Route, Sender};

pub(super) struct Link {
    pub sender: Sender,
    pub progress: Progress,
    feeder: Feeder,
    pieces: mpsc::Sender<Parsed>,
    heard: mpsc::Receiver<Heard>,
    /// Sent since the start.
    pages: u64,
}

impl Link {
    pub fn new(framed: Framed, route: Route) -> Self {
        let (tell, heard) = mpsc::channel(SESSION_EVENTS);
        let (sender, pieces) = Sender::start(framed, route, tell);
        // Clients wait for checkpoints: they earn no credit for compression.
        sender.flow.end_first_pass();
        Self {
            progress: Progress::of(&sender),
            feeder: sender.feeder(),
            sender,
            pieces,
            heard,
            pages: 0,
        }
    }

    pub async fn open(&mut self, opening: &[u8]) -> Result<()> {
        match self.sender.pump(opening).next().await {
            Ok(Some(piece)) => self.send(piece).await,
            Ok(None) => Err(Refused("it has no memory".into())),
            Err(error) => Err(Refused(error.to_string())),
        }
    }

    async fn send(&mut self, piece: Parsed) -> Result<()> {
        match watching(&mut self.heard, &self.progress, self.pieces.send(piece)).await? {
            Ok(()) => Ok(()),
            Err(_) => Err(failure(self.heard.recv().await)),
        }
    }

    /// Sends the pages that are owed, and waits until they are in place. Returns their number.
    pub async fn send_pages(&mut self, tracker: &Tracker) -> Result<u64> {
        let before = self.pages;
        loop {
            let piece = self.feeder.piece(|buffer| tracker.read(buffer));
            let piece = watching(&mut self.heard, &self.progress, piece).await??;
            if piece.items.is_empty() {
                break;
            }
            self.pages += piece.items.len() as u64;
            self.send(piece).await?;
        }
        watching(&mut self.heard, &self.progress, self.sender.flow.placed(self.pages)).await?;
        // The wait above also ends when only the way back breaks.
        if self.sender.flow.is_broken() {
            return Err(failure(self.heard.recv().await));
        }
        Ok(self.pages - before)
    }

    /// `writes` ends when the epoch's disk writes are sent.
    pub async fn checkpoint(
        &mut self,
        epoch: u64,
        writes: impl Future<Output = ()>,
        devices: &[u8],
    ) -> Result<()> {
        watching(&mut self.heard, &self.progress, writes).await?;
        let exchange = async {
            for part in devices.chunks(READ_BYTES) {
                self.sender.send(FromSource::Devices(part.to_vec())).await;
            }
            self.sender.send(FromSource::Checkpoint(epoch)).await;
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
        None => "the backup does not answer".into(),
    })
}
