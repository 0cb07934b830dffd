//! The task that reads the wanted blocks of one image.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use futures::future::BoxFuture;
use rackferry_dedup_index::{Block, Digest, DomainId, Fingerprint, Page};
use tokio::sync::mpsc;
use tracing::warn;

use super::State;
use crate::rack::Rack;

/// Loads are merged up to so many blocks, so that scattered ones are read side by side.
const MERGED_BLOCKS: usize = 256;
const STALE_MAX: usize = 1 << 16;

/// Reads a disk. The result may be wrong: the guest may be writing.
pub trait BlockReader: Send + Sync {
    /// The numbers ascend.
    fn read(&self, numbers: Vec<u32>) -> BoxFuture<'_, io::Result<Vec<Page>>>;
}

pub(super) struct Load {
    pub since: Instant,
    pub blocks: Vec<Wanted>,
}

pub(super) struct Wanted {
    pub number: u32,
    pub digest: Digest,
    pub print: Fingerprint,
}

pub(super) async fn run(
    rack: Arc<Rack>,
    id: u32,
    reader: Arc<dyn BlockReader>,
    mut loads: mpsc::Receiver<Load>,
) {
    let state = &rack.store.images.0;
    let mut has_warned = false;
    while let Some(Load { since, mut blocks }) = loads.recv().await {
        while blocks.len() < MERGED_BLOCKS
            && let Ok(next) = loads.try_recv()
        {
            blocks.extend(next.blocks);
        }
        blocks.sort_unstable_by_key(|block| block.number);
        state.lock().images.entry(id).and_modify(|image| image.waiting_since = Some(since));
        let Some(domain) = state.lock().images.get(&id).and_then(|image| image.domain) else {
            return;
        };
        let digests = keep(&rack, domain, &*reader, &blocks).await.unwrap_or_else(|error| {
            if !std::mem::replace(&mut has_warned, true) {
                warn!(%error, "cannot read an image; sources send its blocks instead");
            }
            Vec::new()
        });
        let State { index, images, figures, stale, .. } = &mut *state.lock();
        let Some(image) = images.get_mut(&id) else { return };
        image.waiting_since = None;
        if stale.len() > STALE_MAX {
            stale.clear();
        }
        for (at, Wanted { number, digest, print }) in blocks.into_iter().enumerate() {
            image.loading.remove(&digest);
            if digests.get(at) == Some(&digest) {
                figures.read += 1;
            } else {
                figures.stale += 1;
                stale.insert(print);
                index.forget(print, Block { image: id, number });
            }
        }
    }
}

/// Keeps each block under the digest that it has now, so a changed one passes for nothing else.
async fn keep(
    rack: &Rack,
    domain: DomainId,
    reader: &dyn BlockReader,
    wanted: &[Wanted],
) -> io::Result<Vec<Digest>> {
    let blocks = reader.read(wanted.iter().map(|block| block.number).collect()).await?;
    let mut digests = Vec::with_capacity(blocks.len());
    rack.hasher.digest_batch(&blocks.iter().collect::<Vec<_>>(), &mut digests);
    rack.hasher.rename(domain, &mut digests, |at, it| it == wanted[at].digest);
    rack.store.keep(&digests, &blocks).map_err(io::Error::other)?;
    Ok(digests)
}
