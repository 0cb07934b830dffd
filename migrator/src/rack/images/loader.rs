//! The task that reads the wanted blocks of one image.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use futures::future::BoxFuture;
use rackferry_dedup_index::{Block, Digest, DomainId, Fingerprint, PAGE_SIZE, Page};
use tokio::sync::mpsc;
use tracing::warn;

use super::{Inbox, Loaded, State};
use crate::rack::Rack;

/// Loads are merged up to so many blocks, so that scattered ones are read side by side.
const MERGED_BLOCKS: usize = 256;
const STALE_MAX: usize = 1 << 16;

/// Reads a disk. The result may be wrong: the guest may be writing.
pub trait BlockReader: Send + Sync {
    /// Overwrites `blocks`, one for each number, and returns them. The numbers ascend.
    fn read(&self, numbers: Vec<u32>, blocks: Vec<Page>) -> BoxFuture<'_, io::Result<Vec<Page>>>;
}

pub(super) struct Load {
    pub since: Instant,
    pub blocks: Vec<Wanted>,
    /// None: the blocks go among the kept contents, where their caller's next look finds them.
    pub inbox: Option<Arc<Inbox>>,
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
    while let Some(Load { since, mut blocks, inbox }) = loads.recv().await {
        let mut is_kept = inbox.is_none();
        let mut inboxes = Vec::from_iter(inbox);
        while blocks.len() < MERGED_BLOCKS
            && let Ok(next) = loads.try_recv()
        {
            blocks.extend(next.blocks);
            is_kept |= next.inbox.is_none();
            let other = next.inbox.filter(|new| !inboxes.iter().any(|old| Arc::ptr_eq(old, new)));
            inboxes.extend(other);
        }
        blocks.sort_unstable_by_key(|block| block.number);
        state.lock().images.entry(id).and_modify(|image| image.waiting_since = Some(since));
        let Some(domain) = state.lock().images.get(&id).and_then(|image| image.domain) else {
            return;
        };
        let buffer = inboxes.first().map(|inbox| inbox.buffer()).unwrap_or_default();
        let loaded = read(&rack, domain, &*reader, &blocks, buffer).await.and_then(|loaded| {
            if is_kept {
                rack.store.keep(&loaded.digests, &loaded.blocks).map_err(io::Error::other)?;
            }
            Ok(loaded)
        });
        let loaded = loaded.unwrap_or_else(|error| {
            if !std::mem::replace(&mut has_warned, true) {
                warn!(%error, "cannot read an image; sources send its blocks instead");
            }
            Loaded { digests: Vec::new(), blocks: Vec::new() }
        });
        let State { index, images, figures, stale, .. } = &mut *state.lock();
        let Some(image) = images.get_mut(&id) else { return };
        image.waiting_since = None;
        if stale.len() > STALE_MAX {
            stale.clear();
        }
        for (at, Wanted { number, digest, print }) in blocks.into_iter().enumerate() {
            image.loading.remove(&digest);
            if loaded.digests.get(at) == Some(&digest) {
                figures.read += 1;
            } else {
                figures.stale += 1;
                stale.insert(print);
                index.forget(print, Block { image: id, number });
            }
        }
        // The last inbox gets the original, so that a lone session finds the buffer unshared.
        let copies = std::iter::repeat_n(Arc::new(loaded), inboxes.len());
        inboxes.iter().zip(copies).for_each(|(inbox, loaded)| inbox.put(loaded));
    }
}

/// Names each block by the digest that it has now, so a changed one passes for nothing else.
async fn read(
    rack: &Rack,
    domain: DomainId,
    reader: &dyn BlockReader,
    wanted: &[Wanted],
    mut buffer: Vec<Page>,
) -> io::Result<Loaded> {
    buffer.resize(wanted.len(), [0; PAGE_SIZE]);
    let blocks = reader.read(wanted.iter().map(|block| block.number).collect(), buffer).await?;
    let mut digests = Vec::with_capacity(blocks.len());
    rack.hasher.digest_batch(&blocks.iter().collect::<Vec<_>>(), &mut digests);
    rack.hasher.rename(domain, &mut digests, |at, it| it == wanted[at].digest);
    Ok(Loaded { digests, blocks })
}
