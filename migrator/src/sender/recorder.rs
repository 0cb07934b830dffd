//! Records the last content of every page in QEMU's stream, for verify mode. It shows which of
//! QEMU's mappings each RAM block is; and if source and target differ, whether QEMU never sent a
//! page's last content or the content changed on its way. It also knows what the target has of
//! pages that the guest has given back, which QEMU does not send again.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, MutexGuard};
use rackferry_dedup_index::{Digest, PAGE_SIZE, PageHasher};
use rackferry_migrator_protocol::session::source::Unsent;
use rackferry_migrator_protocol::stream::{Item, RamHead};

use super::pump::PageBuf;
use crate::memory::{GuestMemory, MemoryError, guest_blocks};

/// Pages that are read and hashed at a time.
const BATCH_PAGES: usize = 256;

/// Pages a report names; the rest is counted.
const NAMED_PAGES: usize = 16;

/// Pages of a block by which it is told from others of its size.
const SAMPLED_PAGES: usize = 256;

/// What a guest tells its host of pages that it does not use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FreePages {
    /// Nothing, unless a balloon takes them.
    #[default]
    Kept,
    /// Free page reporting: QEMU discards them at any time.
    Reported,
    /// Free page hinting: QEMU leaves them out of its stream, whatever they hold.
    Hinted,
}

/// Keeps a digest per page of main memory: 21 bytes, 0.5 % of it.
#[derive(Debug)]
pub struct Recorder {
    hasher: PageHasher,
    zero: Digest,
    guest_bytes: u64,
    /// The blocks of main memory first.
    sent: Mutex<Vec<Sent>>,
    /// Which pages [`Recorder::expected`] has taken as given back.
    given_back: OnceLock<FreePages>,
}

/// A block of main memory, or one of the same size that must be told from it.
#[derive(Debug)]
struct Sent {
    /// Its index in the stream.
    block: u16,
    name: String,
    is_main: bool,
    /// By page; none was not sent yet.
    last: Vec<Option<Digest>>,
    /// By page: the interval in which that was sent.
    intervals: Vec<u32>,
}

impl Recorder {
    /// A recorder before the first byte of the stream of a guest with so much memory.
    pub fn new(hasher: PageHasher, guest_bytes: u64) -> Self {
        let zero = hasher.digest(&[0; PAGE_SIZE]);
        Self { hasher, zero, guest_bytes, sent: Mutex::default(), given_back: OnceLock::new() }
    }

    fn sent(&self) -> MutexGuard<'_, Vec<Sent>> {
        self.sent.lock()
    }

    /// Takes a piece of the stream in its order. `digests` are those of its `Page` items, or empty.
    pub fn record(&self, buf: &PageBuf, items: &[Item], digests: &[Digest]) {
        let mut sent = self.sent();
        let mut digests = digests.iter().copied();
        let mut interval = 0;
        for item in items {
            match item {
                Item::RamStart { head, .. } => *sent = self.blocks(&buf.bytes()[head.clone()]),
                Item::Page { block, page, at } => {
                    let known = digests.next();
                    let digest = known.unwrap_or_else(|| self.hasher.digest(buf.page(*at)));
                    note(&mut sent, *block, *page, interval, digest);
                }
                Item::Zero { block, page } => note(&mut sent, *block, *page, interval, self.zero),
                Item::Interval(next) => interval = *next,
                _ => {}
            }
        }
    }

    fn blocks(&self, head: &[u8]) -> Vec<Sent> {
        // The parser has read the same head: it is well formed.
        let Ok(head) = RamHead::parse(head) else { return Vec::new() };
        let main = guest_blocks(&head.blocks, self.guest_bytes);
        let is_main = |index: u16| main.iter().any(|(known, _)| *known == index);
        let twins = (0..).zip(&head.blocks).filter(|(index, block)| {
            !is_main(*index) && main.iter().any(|(_, main)| main.used_length == block.used_length)
        });
        let all = main.iter().copied().chain(twins);
        all.map(|(index, block)| Sent {
            block: index,
            name: block.name.to_string(),
            is_main: is_main(index),
            last: vec![None; block.pages() as usize],
            intervals: vec![0; block.pages() as usize],
        })
        .collect()
    }

    /// Where the blocks of main memory lie in the memory of the stopped VM, in the order of the
    /// stream. A block is the only mapping of its size, or the one that has what the stream has
    /// carried.
    pub fn main_memory(&self, memory: &GuestMemory) -> Result<Vec<Range<u64>>, MemoryError> {
        let sent = self.sent();
        if sent.is_empty() {
            // The stream was passed on without a look.
            return Ok(vec![memory.one_block()?]);
        }
        let mappings = |block: &Sent| memory.mappings_of((block.last.len() * PAGE_SIZE) as u64);
        let mut found = Vec::new();
        for block in sent.iter() {
            let mut free = mappings(block);
            free.retain(|pages| !found.contains(&Some(pages.clone())));
            found.push(self.most_like(block, memory, free)?);
        }
        // Blocks of zeros look alike, so it does not matter which is which. A mapping that is not
        // blank has writes that QEMU has lost: main memory takes it first, so that they are found.
        let mut blocks = Vec::new();
        for (at, block) in sent.iter().enumerate().filter(|(_, block)| block.is_main) {
            if found[at].is_none() {
                let mut free = mappings(block);
                free.retain(|pages| !found.contains(&Some(pages.clone())));
                let is_open = |(other, found): &(&Sent, &Option<_>)| {
                    other.is_main && found.is_none() && other.last.len() == block.last.len()
                };
                let open = sent.iter().zip(&found).filter(is_open).count();
                while free.len() > open && memory.is_blank(free[0].clone())? {
                    free.remove(0);
                }
                found[at] = free.into_iter().next();
            }
            let unknown = || MemoryError::Unidentified { block: block.name.clone() };
            blocks.push(found[at].clone().ok_or_else(unknown)?);
        }
        Ok(blocks)
    }

    /// The digest that the target's memory must have: that of the stopped VM's, but with what was
    /// sent last in the pages that its guest has given back. Blocks.
    pub fn expected(
        &self,
        memory: &GuestMemory,
        mut free_pages: FreePages,
    ) -> Result<[u8; 32], MemoryError> {
        let blocks = self.main_memory(memory)?;
        let sent = self.sent();
        let has_discarded = AtomicBool::new(false);
        let has_cleared = AtomicBool::new(false);
        let digest = |free_pages| {
            memory.digest_by_page(&blocks, &self.hasher, |block, first, digests| {
                let Some(sent) = sent.get(block) else { return };
                for (page, now) in (first..).zip(digests) {
                    let last = sent.last[page as usize].unwrap_or(self.zero);
                    if *now == last {
                        continue;
                    }
                    if self.is_given_back(free_pages, memory, blocks[block].start + page, *now) {
                        *now = last;
                        has_discarded.store(true, Ordering::Relaxed);
                    } else if *now == self.zero {
                        has_cleared.store(true, Ordering::Relaxed);
                    }
                }
            })
        };
        let mut expected = digest(free_pages)?;
        if has_discarded.load(Ordering::Relaxed) && has_cleared.load(Ordering::Relaxed) {
            // A balloon is at work, and transparent huge pages have filled some of its holes.
            free_pages = FreePages::Reported;
            expected = digest(free_pages)?;
        }
        self.given_back.get_or_init(|| free_pages);
        Ok(expected)
    }

    /// Whether a page that is not as it was sent is one that the guest has given back.
    fn is_given_back(&self, how: FreePages, memory: &GuestMemory, page: u64, now: Digest) -> bool {
        match how {
            // A page that the guest has written to is stored, even if it wrote zeros.
            FreePages::Kept => now == self.zero && memory.is_hole(page..page + 1),
            FreePages::Reported => now == self.zero,
            FreePages::Hinted => true,
        }
    }

    /// The mapping that has most of some pages that were sent and are not zero; none if none has
    /// any.
    fn most_like(
        &self,
        block: &Sent,
        memory: &GuestMemory,
        mappings: Vec<Range<u64>>,
    ) -> Result<Option<Range<u64>>, MemoryError> {
        if mappings.len() < 2 {
            return Ok(None);
        }
        let filled =
            (0_u64..).zip(&block.last).filter(|(_, last)| last.is_some_and(|d| d != self.zero));
        let step = filled.clone().count().div_ceil(SAMPLED_PAGES).max(1);
        let sample: Vec<_> = filled.step_by(step).collect();
        let mut best = None;
        let mut most = 0;
        let mut content = [0; PAGE_SIZE];
        for pages in mappings {
            let mut equal = 0;
            for (page, last) in &sample {
                memory.read_page(pages.start + page, &mut content)?;
                equal += usize::from(**last == Some(self.hasher.digest(&content)));
            }
            if equal > most {
                (best, most) = (Some(pages), equal);
            }
        }
        Ok(best)
    }

    /// Compares what was sent last with the memory of the stopped VM. A page that was never sent
    /// counts as zeros: the target's memory begins with them. Blocks for the time of reading and
    /// hashing the memory.
    pub fn unsent(&self, memory: &GuestMemory) -> Result<Unsent, MemoryError> {
        let blocks = self.main_memory(memory)?;
        let mut unsent = Unsent::default();
        let mut number = 0;
        let mut bytes = vec![0; BATCH_PAGES * PAGE_SIZE];
        let mut digests = Vec::with_capacity(BATCH_PAGES);
        let sent = self.sent();
        let mut last = sent.iter().flat_map(|block| &block.last);
        for block in blocks {
            for first in block.clone().step_by(BATCH_PAGES) {
                let count = (block.end - first).min(BATCH_PAGES as u64) as usize;
                let bytes = &mut bytes[..count * PAGE_SIZE];
                memory.read_pages(first, bytes)?;
                let (pages, _) = bytes.as_chunks::<PAGE_SIZE>();
                digests.clear();
                self.hasher.digest_batch(&pages.iter().collect::<Vec<_>>(), &mut digests);
                for (page, now) in (first..).zip(&digests) {
                    let is_given_back = |how: &_| self.is_given_back(*how, memory, page, *now);
                    if *now != last.next().copied().flatten().unwrap_or(self.zero)
                        && !self.given_back.get().is_some_and(is_given_back)
                    {
                        unsent.add(number, NAMED_PAGES);
                    }
                    number += 1;
                }
            }
        }
        Ok(unsent)
    }
}

fn note(sent: &mut [Sent], block: u16, page: u32, interval: u32, digest: Digest) {
    let Some(block) = sent.iter_mut().find(|sent| sent.block == block) else { return };
    if let Some(newest) = block.intervals.get_mut(page as usize).filter(|it| **it <= interval) {
        (*newest, block.last[page as usize]) = (interval, Some(digest));
    }
}

/// What a session in verify mode records into.
pub type Recording = Option<Arc<Recorder>>;

#[cfg(test)]
mod tests {
    use rackferry_dedup_index::DomainKey;

    use super::*;

    const PAGES: u64 = 1000;

    /// A recorder that has seen the head of a stream whose only block is the memory.
    fn recorder() -> Recorder {
        let recorder =
            Recorder::new(PageHasher::new(&DomainKey([3; 32])), PAGES * PAGE_SIZE as u64);
        let last = vec![None; PAGES as usize];
        recorder.sent().push(Sent {
            block: 2,
            name: "pc.ram".to_owned(),
            is_main: true,
            intervals: vec![0; last.len()],
            last,
        });
        recorder
    }

    fn page(fill: u8) -> [u8; PAGE_SIZE] {
        [fill; PAGE_SIZE]
    }

    #[test]
    fn the_last_content_counts_and_other_blocks_do_not() {
        let memory = GuestMemory::create("recorder-test", PAGES * PAGE_SIZE as u64, None).unwrap();
        let recorder = recorder();
        let send = |block, number, fill| {
            let digest = recorder.hasher.digest(&page(fill));
            note(&mut recorder.sent(), block, number, 0, digest);
        };
        for (number, fill) in [(7, 1), (7, 2), (300, 5), (999, 9)] {
            send(2, number, fill);
            memory.write_page(number.into(), &page(fill)).unwrap();
        }
        send(1, 300, 6);
        assert_eq!(recorder.unsent(&memory).unwrap(), Unsent::default());

        memory.write_page(300, &page(6)).unwrap();
        memory.write_page(600, &page(1)).unwrap();
        let unsent = recorder.unsent(&memory).unwrap();
        assert_eq!((unsent.pages, unsent.first), (2, vec![300, 600]));
    }

    #[test]
    fn pages_beyond_the_block_are_left_out() {
        let recorder = recorder();
        note(&mut recorder.sent(), 2, PAGES as u32, 0, Digest::default());
        assert!(recorder.sent()[0].last.iter().all(Option::is_none));
    }

    /// Sends pages 300 and 301 to a target, lets `change` at the source, and compares both.
    fn verifies(free_pages: FreePages, change: impl Fn(&GuestMemory, &GuestMemory)) -> bool {
        let memory = || GuestMemory::create("recorder-test", PAGES * PAGE_SIZE as u64, None);
        let (source, target, recorder) = (memory().unwrap(), memory().unwrap(), recorder());
        for number in [300, 301] {
            note(&mut recorder.sent(), 2, number, 0, recorder.hasher.digest(&page(5)));
            source.write_page(number.into(), &page(5)).unwrap();
            target.write_page(number.into(), &page(5)).unwrap();
        }
        change(&source, &target);
        let all = [target.one_block().unwrap()];
        let theirs = target.digest_by_page(&all, &recorder.hasher, |_, _, _| {}).unwrap();
        recorder.expected(&source, free_pages).unwrap() == theirs
    }

    #[test]
    fn only_pages_that_the_guest_has_given_back_may_differ() {
        use FreePages::{Hinted, Kept, Reported};
        let with = |change: &dyn Fn(&GuestMemory, &GuestMemory)| {
            [Kept, Reported, Hinted].map(|free_pages| verifies(free_pages, change))
        };
        let discard = |memory: &GuestMemory| {
            memory.file().unwrap().discard_from(301 * PAGE_SIZE as u64).unwrap();
        };
        let write = |memory: &GuestMemory, at, fill| memory.write_page(at, &page(fill)).unwrap();
        assert_eq!(with(&|_, _| {}), [true; 3]);
        assert_eq!(with(&|source, _| discard(source)), [true; 3]);
        assert_eq!(with(&|source, _| write(source, 300, 0)), [false, true, true], "lost zeros");
        let refilled = with(&|source, _| {
            discard(source);
            write(source, 300, 0);
        });
        assert_eq!(refilled, [true; 3]);
        let lost = with(&|source, _| {
            discard(source);
            write(source, 300, 6);
        });
        assert_eq!(lost, [false, false, true], "a lost write beside a discarded page");
        let damaged = with(&|source, target| {
            discard(source);
            write(target, 301, 6);
        });
        assert_eq!(damaged, [false; 3], "the target must have what was sent");
    }

    #[test]
    fn empty_cells_are_told_from_video_memory_of_their_size() {
        use rustix::process::{PidfdFlags, getpid, pidfd_open};
        // No other test has mappings of this size.
        const BYTES: usize = 1237 * PAGE_SIZE;
        let mapped = [0; 3].map(|_| {
            let map = memmap2::MmapMut::map_anon(BYTES + PAGE_SIZE).unwrap();
            map.advise_range(memmap2::Advice::DontFork, 0, BYTES).unwrap();
            map
        });
        let places =
            mapped.each_ref().map(|map| map.as_ptr() as u64).map(|at| at..at + BYTES as u64);
        let pidfd = pidfd_open(getpid(), PidfdFlags::empty()).unwrap();
        let memory = crate::memory::ProcessMemory::open_blocks(std::process::id(), pidfd, &places);
        let (memory, recorder) = (GuestMemory::Process(memory.unwrap()), recorder());
        let block = |block, is_main| Sent {
            block,
            name: String::new(),
            is_main,
            last: vec![None; 1237],
            intervals: vec![0; 1237],
        };
        *recorder.sent() = vec![block(0, true), block(1, true), block(2, false)];
        assert_eq!(recorder.unsent(&memory).unwrap().pages, 0);
        for video in 0..3 {
            let cell = (video + 1) % 3;
            memory.zero_pages(0..memory.pages()).unwrap();
            memory.write_page(video * 1237, &page(1)).unwrap();
            note(&mut recorder.sent(), 2, 0, 0, recorder.hasher.digest(&page(1)));
            assert_eq!(recorder.unsent(&memory).unwrap().pages, 0);
            memory.write_page(cell * 1237 + 9, &page(2)).unwrap();
            assert_eq!(recorder.unsent(&memory).unwrap().pages, 1, "a lost write is found");
        }
    }
}
