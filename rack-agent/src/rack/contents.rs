//! Memory statistics of guests for the coordinator's forecasts and plans: collected by scans, kept
//! until the next scan, sent again on every new stream.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use rackferry_agent_core::scan::Pass;
use rackferry_dedup_index::{
    Digest, DirtyWindow, PAGE_SIZE, Page, PageHasher, SEGMENT_BLOCKS, Sketch, SketchBuilder,
    VmContent, disks, is_zero,
};
use rackferry_migrator::compress::Sizes;
use rackferry_migrator::memory::{GuestMemory, MemoryError};
use rackferry_model::sample::{Cpus, MemorySample};
use rackferry_proto::v1;

use crate::host::storage::blocks::Blocks;

/// Contents told with one report of the host: 15 KiB for each guest of 8 GiB.
const TOLD_AT_ONCE: usize = 8;

/// A pass that has left out more than one page in so many says too little of a memory.
const LEFT_OUT_PART: u64 = 8;

/// The piece of a memory that was read last.
#[derive(Default)]
pub struct Hashed {
    buffer: Vec<Page>,
    /// Places of the pages that are not zero, and their digests.
    pub filled: Vec<usize>,
    pub digests: Vec<Digest>,
}

impl Hashed {
    /// Reads without making the guest's memory larger.
    pub fn read(
        &mut self,
        memory: &GuestMemory,
        piece: Range<u64>,
        hasher: &PageHasher,
        collector: Option<&mut Collector>,
    ) -> Result<(), MemoryError> {
        self.read_named(memory, piece, hasher, |_| {}, collector)
    }

    /// Like [`Self::read`], with digests that `name` turns into those of a dedup domain.
    pub fn read_named(
        &mut self,
        memory: &GuestMemory,
        piece: Range<u64>,
        hasher: &PageHasher,
        name: impl FnOnce(&mut [Digest]),
        collector: Option<&mut Collector>,
    ) -> Result<(), MemoryError> {
        self.buffer.resize((piece.end - piece.start) as usize, [0; PAGE_SIZE]);
        memory.read_stored(piece.start, self.buffer.as_flattened_mut())?;
        self.hash(hasher, name, collector);
        Ok(())
    }

    /// Reads a segment of an image, and returns the block to go on with. Blocks.
    pub fn read_image(
        &mut self,
        path: &Path,
        first: u32,
        hasher: &PageHasher,
        collector: &mut Collector,
    ) -> io::Result<Option<u32>> {
        let image = Blocks::open(path)?;
        let mut numbers = Vec::new();
        let next = image.allocated(first, SEGMENT_BLOCKS as usize, &mut numbers)?;
        self.buffer = image.read(&numbers)?;
        self.hash(hasher, |_| {}, Some(collector));
        Ok(next)
    }

    /// Takes blocks of an image that the caller has read.
    pub fn take_blocks(&mut self, blocks: Vec<Page>, hasher: &PageHasher, into: &mut Collector) {
        self.buffer = blocks;
        self.hash(hasher, |_| {}, Some(into));
    }

    fn hash(
        &mut self,
        hasher: &PageHasher,
        name: impl FnOnce(&mut [Digest]),
        collector: Option<&mut Collector>,
    ) {
        let Self { buffer, filled, digests } = self;
        filled.clear();
        filled.extend((0..buffer.len()).filter(|at| !is_zero(&buffer[*at])));
        let pages: Vec<&Page> = filled.iter().map(|at| &buffer[*at]).collect();
        digests.clear();
        hasher.digest_batch(&pages, digests);
        name(digests);
        if let Some(collector) = collector {
            collector.add(buffer.len() - pages.len(), digests, &pages);
        }
    }
}

/// Collects what one pass over a memory or an image finds.
pub struct Collector {
    /// The number of pages of the whole memory.
    pages: u64,
    sketch: SketchBuilder,
    sizes: Sizes,
    zero_pages: u64,
    filled_pages: u64,
}

impl Collector {
    /// Nothing seen yet of a memory of so many pages.
    pub fn new(sketch: SketchBuilder, pages: u64) -> io::Result<Self> {
        Ok(Self { pages, sketch, sizes: Sizes::new()?, zero_pages: 0, filled_pages: 0 })
    }

    /// So many zero pages, and these contents.
    pub fn add(&mut self, zero_pages: usize, digests: &[Digest], pages: &[&Page]) {
        self.zero_pages += zero_pages as u64;
        self.filled_pages += pages.len() as u64;
        for (at, digest) in digests.iter().enumerate() {
            if self.sketch.samples(digest) {
                self.sketch.insert(digest, self.sizes.of(pages, at));
            }
        }
    }

    /// What was read of an image. If that is all of it, the rest of its space counts as zeros:
    /// tables and preallocated clusters are not sent. An encrypted image has no pages.
    pub fn finish_image(self, is_whole: bool) -> VmContent {
        let read = self.zero_pages + self.filled_pages;
        let pages = if is_whole && read > 0 { read.max(self.pages) } else { read };
        let sketch = disks::thinned(&self.sketch.finish());
        VmContent { pages, zero_pages: pages - self.filled_pages, sketch, ..VmContent::default() }
    }

    /// The sketch alone, however large it is.
    pub fn into_sketch(self) -> Sketch {
        self.sketch.finish()
    }

    /// What the pass has found; none if it has left out too much. Pages are left out because they
    /// change all the time, so they count as changed.
    pub fn finish(self, pass: &Pass) -> Option<VmContent> {
        let left_out = self.pages.saturating_sub(pass.seen);
        if left_out * LEFT_OUT_PART > self.pages {
            return None;
        }
        let sketch = self.sketch.finish();
        let filled = pass.seen.saturating_sub(self.zero_pages);
        let window = |since: Duration| DirtyWindow {
            milliseconds: u32::try_from(since.as_millis()).unwrap_or(u32::MAX),
            pages: pass.changed + left_out,
        };
        Some(VmContent {
            taken_unix_ms: now_unix_ms(),
            pages: pass.seen,
            zero_pages: self.zero_pages,
            distinct_pages: (sketch.contents().expected as u64).min(filled),
            sketch,
            dirty_windows: pass.since_last.map(window).into_iter().collect(),
        })
    }
}

/// The latest measurements of the host and of each VM.
#[derive(Debug, Default)]
pub struct Contents(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// With the end of its scan: the wall clock may be set since.
    contents: Latest<(VmContent, Instant)>,
    samples: Latest<MemorySample>,
    disks: Latest<VmContent>,
    images: Vec<Sketch>,
    are_images_told: bool,
    unread_bases: Vec<v1::UnreadBase>,
    storage_uses: Vec<v1::StorageUse>,
    /// Sketches of new images follow within seconds.
    awaits_images: bool,
    cpus: Option<Cpus>,
    /// New VMs are scanned at full speed.
    is_quick: bool,
}

/// A value of each VM, and whether the coordinator has it.
#[derive(Debug)]
struct Latest<T>(BTreeMap<String, (T, bool)>);

impl<T> Default for Latest<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T> Latest<T> {
    fn take_untold(&mut self) -> impl Iterator<Item = (&String, &T)> {
        self.0.iter_mut().filter(|(_, (_, told))| !told).map(|(vm, (value, told))| {
            *told = true;
            (vm, &*value)
        })
    }

    fn told(&self, vm: &str) -> Option<&T> {
        self.0.get(vm).and_then(|(value, told)| told.then_some(value))
    }

    fn tell_again(&mut self) {
        self.0.values_mut().for_each(|(_, told)| *told = false);
    }
}

impl Contents {
    /// Replaces what is known of a VM.
    pub fn put(&self, vm: &str, content: VmContent) {
        self.0.lock().contents.0.insert(vm.to_owned(), ((content, Instant::now()), false));
    }

    /// Replaces a VM's sample, unless that has more windows.
    pub fn put_sample(&self, vm: &str, sample: MemorySample) {
        let State { samples: Latest(samples), disks, .. } = &mut *self.0.lock();
        // The coordinator drops what it hears of a new VM before it knows the owner.
        let is_new =
            samples.get(vm).is_none_or(|(last, _)| last.written.len() < sample.written.len());
        if is_new && let Some((_, told)) = disks.0.get_mut(vm) {
            *told = false;
        }
        if samples.get(vm).is_none_or(|(last, _)| last.written.len() <= sample.written.len()) {
            samples.insert(vm.to_owned(), (sample, false));
        }
    }

    /// Replaces what is known of a VM's copied disks.
    pub fn put_disks(&self, vm: &str, content: Option<VmContent>) {
        let disks = &mut self.0.lock().disks.0;
        match content {
            Some(content) => disks.insert(vm.to_owned(), (content, false)),
            None => disks.remove(vm),
        };
    }

    pub fn put_images(&self, images: Vec<Sketch>) {
        let mut state = self.0.lock();
        state.are_images_told &= state.images == images;
        state.images = images;
    }

    pub fn put_unread_bases(&self, bases: Vec<v1::UnreadBase>) {
        self.0.lock().unread_bases = bases;
    }

    pub fn put_storage_uses(&self, uses: Vec<v1::StorageUse>) {
        self.0.lock().storage_uses = uses;
    }

    pub fn set_awaits_images(&self, awaits_images: bool) {
        self.0.lock().awaits_images = awaits_images;
    }

    pub fn put_cpus(&self, cpus: Option<Cpus>) {
        self.0.lock().cpus = cpus;
    }

    pub fn set_quick(&self, is_quick: bool) {
        self.0.lock().is_quick = is_quick;
    }

    /// Only these VMs run here.
    pub fn retain(&self, runs: impl Fn(&str) -> bool) {
        let mut state = self.0.lock();
        state.contents.0.retain(|vm, _| runs(vm));
        state.samples.0.retain(|vm, _| runs(vm));
    }

    /// A new stream knows nothing.
    pub fn tell_again(&self) {
        let mut state = self.0.lock();
        state.contents.tell_again();
        state.samples.tell_again();
        state.disks.tell_again();
        state.are_images_told = false;
    }

    /// What is to be told next, a few at a time.
    pub fn take_untold(&self) -> Vec<v1::VmContent> {
        let mut state = self.0.lock();
        let untold = state.contents.take_untold().take(TOLD_AT_ONCE);
        untold.map(|(vm, (content, taken))| message(vm, content, taken.elapsed())).collect()
    }

    /// For the next report of a host that scans these VMs.
    pub fn take_samples(&self, scanned: &[String]) -> v1::Samples {
        let mut state = self.0.lock();
        let untold = state.samples.take_untold();
        let memories = untold.map(|(vm, sample)| (vm.clone(), sample.clone().into())).collect();
        let untold = state.disks.take_untold().take(TOLD_AT_ONCE);
        let disks: Vec<_> = untold.map(|(vm, disks)| message(vm, disks, Duration::ZERO)).collect();
        let were_told = std::mem::replace(&mut state.are_images_told, true);
        let sketches = state.images.iter().map(sketch_message);
        let images = (!were_told).then(|| v1::ImageSketches { sketches: sketches.collect() });
        let is_known = |vm: &String| {
            state.contents.told(vm).is_some()
                && state.samples.told(vm).is_some_and(|sample| !sample.written.is_empty())
        };
        let pending = (state.is_quick && !scanned.iter().all(is_known))
            || state.awaits_images
            || disks.len() == TOLD_AT_ONCE;
        v1::Samples {
            cpus: state.cpus.clone().map(Into::into),
            memories,
            pending,
            disks,
            images,
            unread_bases: state.unread_bases.clone(),
            storage_uses: state.storage_uses.clone(),
        }
    }
}

fn now_unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

fn sketch_message(sketch: &Sketch) -> v1::ContentSketch {
    let sketch = sketch.encode();
    v1::ContentSketch {
        epoch: sketch.epoch,
        threshold_bits: sketch.threshold_bits,
        tokens: sketch.tokens,
        size_classes: sketch.sizes,
    }
}

pub(super) fn message(vm: &str, content: &VmContent, age: Duration) -> v1::VmContent {
    let window = |w: &DirtyWindow| v1::DirtyWindow { milliseconds: w.milliseconds, pages: w.pages };
    v1::VmContent {
        vm: vm.to_owned(),
        taken_unix_ms: content.taken_unix_ms,
        age_ms: Some(age.as_millis() as u64),
        pages: content.pages,
        zero_pages: content.zero_pages,
        distinct_pages: content.distinct_pages,
        sketch: Some(sketch_message(&content.sketch)),
        dirty_windows: content.dirty_windows.iter().map(window).collect(),
    }
}

#[cfg(test)]
mod tests {
    use rackferry_dedup_index::DomainKey;
    use rackferry_migrator::rack::Rack;

    use super::*;

    #[test]
    fn a_pass_counts_zeros_duplicates_and_what_has_changed() {
        let rack = Rack::new(1, &DomainKey([7; 32]), 1 << 20, 1 << 20, None);
        let mut collector = Collector::new(rack.sketch(100), 100).unwrap();
        let pages: Vec<Page> = (0..60u8).map(|n| [1 + n % 40; PAGE_SIZE]).collect();
        let pages: Vec<&Page> = pages.iter().collect();
        let mut digests = Vec::new();
        rack.hasher.digest_batch(&pages, &mut digests);
        collector.add(40, &digests, &pages);
        let since_last = Some(Duration::from_secs(600));
        let pass = Pass { memory: 1, number: 2, seen: 100, changed: 3, since_last };
        let content = collector.finish(&pass).unwrap();
        assert_eq!(
            (content.zero_pages, content.distinct_pages, content.duplicate_pages()),
            (40, 40, 20)
        );
        assert_eq!(content.dirty_windows, [DirtyWindow { milliseconds: 600_000, pages: 3 }]);
    }

    #[test]
    fn pages_that_were_left_out_have_changed_and_must_be_few() {
        let rack = Rack::new(1, &DomainKey([7; 32]), 1 << 20, 1 << 20, None);
        let finish = |seen| {
            let since_last = Some(Duration::from_secs(10));
            let pass = Pass { memory: 1, number: 3, seen, changed: 3, since_last };
            Collector::new(rack.sketch(4096), 4096).unwrap().finish(&pass)
        };
        let content = finish(4096 - 512).unwrap();
        assert_eq!((content.pages, content.dirty_windows[0].pages), (4096 - 512, 512 + 3));
        assert!(finish(4096 - 1024).is_none());
    }

    #[test]
    fn contents_are_told_once_on_every_stream_a_few_at_a_time() {
        let contents = Contents::default();
        (0..10).for_each(|n| contents.put(&format!("vm-{n}"), VmContent::default()));
        let told = || contents.take_untold().len();
        assert_eq!([told(), told(), told()], [TOLD_AT_ONCE, 10 - TOLD_AT_ONCE, 0]);
        contents.put("vm-3", VmContent::default());
        assert_eq!(told(), 1);
        contents.tell_again();
        contents.retain(|vm| vm == "vm-7");
        assert_eq!(contents.take_untold()[0].vm, "vm-7");
    }
}
