//! Contents in the disk images of this host (decision 87).
//!
//! No session and no neighbour waits for storage. A wanted block counts as coming, while its
//! image's task reads and hashes it. A session of this host then gets it in its inbox, and a
//! neighbour finds it among the kept contents.

mod digest_file;
mod inbox;
mod loader;
mod search;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use hashbrown::HashMap;
use parking_lot::Mutex;
use rackferry_dedup_index::{
    Block, BlockIndex, Digest, DigestBuildHasher, DomainId, Fingerprint, PageHasher,
};
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use super::{Found, Rack};
use crate::limits::{IMAGE_LOADS, SLOW_IMAGE};
pub use digest_file::{DigestFile, punch};
pub use inbox::{Inbox, Loaded};
pub use loader::BlockReader;
use loader::{Load, Wanted};
pub use rackferry_model::session::IN_IMAGES;
pub(super) use search::Search;

/// The lock is never held during I/O.
#[derive(Default)]
pub struct ImageStore(Mutex<State>);

#[derive(Default)]
struct State {
    index: BlockIndex,
    images: HashMap<u32, Image>,
    last_image: u32,
    /// Contents that were lately not where the index had them. Nobody must wait for these.
    stale: HashSet<Fingerprint>,
    figures: ImageFigures,
}

struct Image {
    /// None until it has blocks.
    domain: Option<DomainId>,
    digests: Arc<DigestFile>,
    loads: mpsc::Sender<Load>,
    loading: HashSet<Digest, DigestBuildHasher>,
    /// Since when the oldest of those has waited.
    waiting_since: Option<Instant>,
    _loader: AbortOnDropHandle<()>,
}

impl Image {
    fn is_slow(&self, now: Instant) -> bool {
        self.waiting_since.is_some_and(|since| now > since + SLOW_IMAGE)
    }
}

/// Blocks since the agent's start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ImageFigures {
    pub read: u64,
    /// Changed or unreadable, so the source had to supply them.
    pub stale: u64,
    /// Not offered, because their storage was slow.
    pub skipped: u64,
}

/// An image serves blocks until this is dropped.
pub struct StoredImage {
    rack: Arc<Rack>,
    id: u32,
    digests: Arc<DigestFile>,
}

impl StoredImage {
    /// The index has none of its blocks yet.
    pub fn new(rack: Arc<Rack>, digests: Arc<DigestFile>, reader: Arc<dyn BlockReader>) -> Self {
        let (loads, queue) = mpsc::channel(IMAGE_LOADS);
        let mut state = rack.store.images.0.lock();
        state.last_image += 1;
        let id = state.last_image;
        let loader = tokio::spawn(loader::run(rack.clone(), id, reader, queue));
        let image = Image {
            domain: None,
            digests: digests.clone(),
            loads,
            loading: HashSet::default(),
            waiting_since: None,
            _loader: AbortOnDropHandle::new(loader),
        };
        state.images.insert(id, image);
        drop(state);
        Self { rack, id, digests }
    }

    /// Enters its digest file in the index. Blocks.
    pub fn enter(&self, domain: DomainId) -> io::Result<()> {
        self.set_domain(domain);
        self.rack.store.images.enter(self.id, &self.digests)
    }

    fn set_domain(&self, domain: DomainId) {
        let images = &mut self.rack.store.images.0.lock().images;
        images.entry(self.id).and_modify(|image| image.domain = Some(domain));
    }

    pub fn digests(&self) -> Arc<DigestFile> {
        self.digests.clone()
    }

    /// Notes blocks that were just written to it. Blocks.
    pub fn add(&self, domain: DomainId, blocks: &[(u32, Fingerprint)]) -> io::Result<()> {
        self.set_domain(domain);
        let mut state = self.rack.store.images.0.lock();
        for &(number, print) in blocks {
            let block = Block { image: self.id, number };
            state.index.hook(print, block);
            state.index.cache(print, block);
        }
        drop(state);
        self.digests.write(blocks)
    }
}

impl Drop for StoredImage {
    fn drop(&mut self) {
        let mut state = self.rack.store.images.0.lock();
        let image = state.images.remove(&self.id);
        state.index.remove_image(self.id);
        // Closing a deleted file takes time.
        drop((state, image));
    }
}

impl ImageStore {
    pub(super) fn with_ceiling(bytes: usize) -> Self {
        Self(Mutex::new(State { index: BlockIndex::with_ceiling(bytes), ..State::default() }))
    }

    pub fn count(&self) -> usize {
        self.0.lock().images.len()
    }

    pub(super) fn domains(&self) -> HashSet<DomainId> {
        self.0.lock().images.values().filter_map(|image| image.domain).collect()
    }

    pub fn figures(&self) -> ImageFigures {
        self.0.lock().figures
    }

    /// Gives the index entries of removed images to the others. Blocks.
    pub fn tidy(&self) -> io::Result<()> {
        let mut state = self.0.lock();
        let State { index, images, .. } = &mut *state;
        if !index.compact() {
            return Ok(());
        }
        let files: Vec<_> = images.iter().map(|(id, it)| (*id, it.digests.clone())).collect();
        drop(state);
        files.iter().try_for_each(|(id, digests)| self.enter(*id, digests))
    }

    fn enter(&self, image: u32, digests: &DigestFile) -> io::Result<()> {
        digests.each_segment(|blocks| {
            let index = &mut self.0.lock().index;
            blocks.iter().for_each(|&(number, print)| index.hook(print, Block { image, number }));
        })
    }

    /// Reads the parts of digest files that may have more of these contents. Blocks.
    fn cache(&self, segments: &[Block]) -> io::Result<()> {
        for first in segments {
            let file = self.0.lock().images.get(&first.image).map(|it| it.digests.clone());
            let Some(file) = file else { continue };
            let blocks = file.segment(first.number)?;
            self.0.lock().index.cache_segment(*first, &blocks);
        }
        Ok(())
    }

    /// Which contents could be loaded now.
    fn offers(&self, prints: &[Fingerprint]) -> Vec<bool> {
        let State { index, images, figures, .. } = &mut *self.0.lock();
        let now = Instant::now();
        let offers = |print: &Fingerprint| {
            index.get(*print).and_then(|block| images.get(&block.image)).is_some_and(|image| {
                let is_slow = image.is_slow(now);
                figures.skipped += u64::from(is_slow);
                !is_slow
            })
        };
        prints.iter().map(offers).collect()
    }

    /// Begins to load the contents that are not here, as far as images have them.
    pub(super) fn load(
        &self,
        hasher: &PageHasher,
        wanted: &[Digest],
        states: &mut [Found],
        inbox: Option<&Arc<Inbox>>,
    ) {
        if states.iter().all(|state| *state == Found::Here) || self.count() == 0 {
            return;
        }
        let contents = wanted.iter().zip(hasher.fingerprints(wanted)).zip(states);
        let State { index, images, stale, .. } = &mut *self.0.lock();
        let now = Instant::now();
        let mut loads: HashMap<u32, Vec<Wanted>> = HashMap::new();
        for ((&digest, print), state) in contents.filter(|(_, state)| **state != Found::Here) {
            let Some(Block { image: id, number }) = index.get(print) else {
                if stale.contains(&print) {
                    *state = Found::Gone;
                }
                continue;
            };
            let Some(image) = images.get_mut(&id) else { continue };
            if image.is_slow(now) && !image.loading.contains(&digest) {
                *state = Found::Gone;
                continue;
            }
            *state = Found::Coming;
            // With a full queue, the caller's next look begins the load.
            if image.loads.capacity() > 0 && image.loading.insert(digest) {
                loads.entry(id).or_default().push(Wanted { number, digest, print });
            }
        }
        for (id, blocks) in loads {
            // The queue has room, and its task lasts as long as the image.
            let _ = images[&id].loads.try_send(Load { since: now, blocks, inbox: inbox.cloned() });
        }
    }
}
