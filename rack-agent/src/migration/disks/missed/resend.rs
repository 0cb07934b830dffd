//! Sends the parts that a mirror has missed, by a connection of its own to the same export.
//!
//! The mirror sends whatever the guest writes later. Only if it writes to a part while that is
//! being sent, nobody knows which of both the target has applied last. Such a part is *overtaken*,
//! and is sent again when the VM is stopped and the mirror has ended.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use rackferry_migrator::nbd::Client;
use rackferry_migrator::socket::Duplex;
use rackferry_migrator_protocol::carried::SECTOR_BYTES;
use tokio::time::sleep;

use super::{CheckError, MirroredImage, READ_WITHIN, Writes, below};
use crate::host::storage::blocks::Blocks;

/// A mirror that is ready has sent a new write within this, so that it does not look missed.
const SENT_WITHIN: Duration = Duration::from_millis(300);
/// So many parts are under way at a time.
const BATCH_PARTS: usize = 32;

pub type Part = Range<u64>;

impl Writes {
    /// The parts that are known to be missed once the mirrors are ready. [`Self::lacked`] finds the
    /// others, and reports what fails here.
    pub async fn missed_so_far(&self, image: &MirroredImage) -> Vec<Part> {
        let found = self.find(image, READ_WITHIN).await.map(|it| it.missed).unwrap_or_default();
        if !found.is_empty() {
            sleep(SENT_WITHIN).await;
        }
        let parts = found.into_iter().map(|(part, _)| part);
        parts.filter(|part| !self.has_touched(image, part)).collect()
    }

    /// All parts that the copy may lack, for a stopped VM whose QEMU has flushed the image and ended
    /// its mirror.
    pub async fn lacked(
        &self,
        image: &MirroredImage,
        limit: Duration,
    ) -> Result<Vec<Part>, CheckError> {
        let found = self.find(image, limit).await?;
        if let Some(why) = found.unread {
            return Err(CheckError::Unread(image.path.clone(), why.into()));
        }
        let mut parts = image.overtaken.lock().clone();
        parts.extend(found.missed.into_iter().map(|(part, _)| part));
        Ok(parts)
    }

    /// Writes these parts to the image's export, durably. After a failure the copy is of no use.
    pub async fn resend(
        &self,
        image: &MirroredImage,
        parts: &[Part],
        export: impl Duplex + 'static,
    ) -> Result<()> {
        let (mut client, _) = Client::open(export, &image.export).await?;
        for batch in parts.chunks(BATCH_PARTS) {
            let (own, wanted) = (image.clone(), batch.to_vec());
            let read = move |_: &Path| own.read(&wanted);
            let contents = self.storage.ask_within(READ_WITHIN, &image.path, read).await;
            for (part, content) in batch.iter().zip(contents.context("cannot read them")?) {
                client.write_ahead(part.start, &content).await?;
            }
            for _ in batch {
                client.confirmed().await?;
            }
            for part in batch {
                if self.has_touched(image, part) {
                    image.overtaken.lock().push(part.clone());
                }
                image.compared.lock().insert(part.start);
            }
        }
        Ok(client.flush().await?)
    }

    /// Whether the mirror has written any sector of a part.
    fn has_touched(&self, image: &MirroredImage, part: &Part) -> bool {
        self.connections.lock().iter().any(|written| {
            let written = written.lock();
            let mut sectors = part.clone().step_by(SECTOR_BYTES as usize);
            written.export() == Some(image.export.as_str())
                && sectors.any(|at| written.has(&(at..at + SECTOR_BYTES)))
        })
    }
}

impl MirroredImage {
    /// What the guest sees of these parts. Blocks.
    fn read(&self, parts: &[Part]) -> io::Result<Vec<Vec<u8>>> {
        let top = Blocks::open(&self.path)?;
        let bases = self.bases.iter().map(|base| Blocks::open(base));
        let bases = bases.collect::<io::Result<Vec<_>>>()?;
        let read = |part: &Part| {
            let mut content = below(&top, &bases, part)?;
            top.lay_over(part.start, &mut content).map(|()| content)
        };
        parts.iter().map(read).collect()
    }
}
