//! Deltas for pages that resemble pages of other VMs at the target host: relocated kernels, tables
//! and heaps of the same programs.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use rackferry_dedup_index::{Digest, DomainId, Features, PAGE_SIZE};
use rackferry_migrator_protocol::frame::{Holder, SEED_BLOCK};
use rackferry_migrator_protocol::session::ladder::Rung;
use rackferry_migrator_protocol::stream::Item;
use tokio::time::sleep;
use tracing::warn;

use super::pump::PageBuf;
use super::versions::Versions;
use crate::limits::{COPIED_BASES, MEMORIES_LINGER};
use crate::memory::{GuestMemory, MemoryError, MemoryFile};
use crate::rack::{Base, Candidate, Rack};

/// A VM whose pages are found by those that follow it. Dropped before it has moved, it takes them
/// back.
pub struct Departing {
    rack: Arc<Rack>,
    /// Its number in [`Rack::bases`].
    vm: u32,
    /// Takes copies of the pages that are sent, if the VM's memory ends with its QEMU.
    copies: Option<Copies>,
    has_moved: bool,
}

/// With the number of pages that it has.
type Copies = (Arc<MemoryFile>, Arc<AtomicU32>);

impl Departing {
    /// The VM of this memory goes to `holder`.
    pub fn new(
        rack: Arc<Rack>,
        memory: Arc<GuestMemory>,
        holder: Holder,
    ) -> Result<Self, MemoryError> {
        if memory.file().is_none() {
            return Self::copied(rack, holder);
        }
        let vm = rack.bases.begin(memory, holder);
        Ok(Self { rack, vm, copies: None, has_moved: false })
    }

    /// Like [`Self::new`], for a VM whose memory ends with its QEMU.
    pub fn copied(rack: Arc<Rack>, holder: Holder) -> Result<Self, MemoryError> {
        let bytes = u64::from(COPIED_BASES) * PAGE_SIZE as u64;
        let copies = Arc::new(MemoryFile::create("rackferry.bases", bytes, None)?);
        let vm = rack.bases.begin(GuestMemory::File(copies.clone()).into(), holder);
        Ok(Self { rack, vm, copies: Some((copies, Arc::default())), has_moved: false })
    }

    /// It has moved. Its memory stays for a while. Must be called inside a tokio runtime.
    pub fn moved(self) {
        self.moved_before(Duration::ZERO);
    }

    /// Like [`Self::moved`], if the next VM may follow only after a `gap`.
    pub fn moved_before(mut self, gap: Duration) {
        self.has_moved = true;
        let rack = self.rack.clone();
        drop(self);
        rack.bases.expect_gap(gap);
        tokio::spawn(async move {
            sleep(gap + MEMORIES_LINGER).await;
            rack.bases.let_go(false);
        });
    }
}

impl Drop for Departing {
    fn drop(&mut self) {
        self.rack.bases.end(self.vm, self.has_moved);
    }
}

/// So many pages are searched in vain before the search stops: 64 MiB.
const PATIENCE: u64 = 1 << 14;
/// After that, one piece of so many is searched: similar pages lie together.
const PROBE_ONE_OF: u32 = 16;

/// Whether the search for similar pages saves more than harder compression would in its time.
#[derive(Debug, Default)]
struct Payoff {
    /// Searched pages that no similar page has paid for, at most [`PATIENCE`].
    in_vain: u64,
    /// Similar pages that have been credited.
    credited: u64,
    skipped: u32,
}

impl Payoff {
    /// Whether the next piece is searched, if so many pages were `similar` so far.
    fn is_tried(&mut self, rung: Rung, similar: u64) -> bool {
        // The highest rung spends much more time on a byte.
        let worth = if rung == Rung::Zstd9 { 100 } else { 10 };
        let new = similar.saturating_sub(std::mem::replace(&mut self.credited, similar));
        self.in_vain = self.in_vain.saturating_sub(new * worth).min(PATIENCE);
        self.skipped = if self.in_vain < PATIENCE { 0 } else { self.skipped + 1 };
        self.skipped.is_multiple_of(PROBE_ONE_OF)
    }
}

/// Finds similar contents for one session; its memory is reused from batch to batch.
pub struct Similar {
    rack: Arc<Rack>,
    /// This VM's number in [`Rack::bases`].
    vm: u32,
    /// The host that it goes to.
    host: u32,
    /// See [`Departing::copies`].
    copies: Option<Copies>,
    contents: Vec<[u8; PAGE_SIZE]>,
    digests: Vec<Digest>,
    payoff: Payoff,
    pub(super) versions: Option<Arc<Mutex<Versions>>>,
}

impl Similar {
    /// For a VM on its way to `host`.
    pub fn new(vm: &Departing, host: u32) -> Self {
        let copies = vm.copies.clone();
        let rack = vm.rack.clone();
        let vm = vm.vm;
        let (contents, digests, payoff) = Default::default();
        Self { rack, vm, host, copies, contents, digests, payoff, versions: None }
    }

    /// A page's own last version is a base too.
    pub fn with_versions(self, versions: Arc<Mutex<Versions>>) -> Self {
        Self { versions: Some(versions), ..self }
    }

    /// Whether the next piece is worth [`Self::bases`] on this rung, if the session has sent so
    /// many pages as `similar` ones. The first VM for a host finds little, but those that follow it
    /// find only what it has searched.
    pub fn pays(&mut self, rung: Rung, similar: u64) -> bool {
        rung >= Rung::Zstd3
            && (self.payoff.is_tried(rung, similar)
                || !self.rack.bases.follows_another(self.vm, self.host))
    }

    /// For each page of a piece, a content that the target host has and that may be similar; none
    /// for pages that are not to be sent, by the `answers` to their claims, and outside of the
    /// block `ram`, if the VM has that. Later VMs find the others.
    pub fn bases(
        &mut self,
        domain: DomainId,
        buf: &PageBuf,
        (ram, items): (Option<u16>, &[Item]),
        digests: &[Digest],
        answers: &[Option<Holder>],
    ) -> Vec<Option<Base<'_>>> {
        let pages = items.iter().filter_map(|item| match item {
            Item::Page { block, page, at } => Some((*block, *page, *at)),
            _ => None,
        });
        let mut numbers = Vec::new();
        let salt = self.rack.salt(domain);
        let mut features = Vec::new();
        let mut sent = Vec::new();
        let is_copied = self.copies.is_some();
        let is_ram = |block| ram.map_or(is_copied && block != SEED_BLOCK, |ram| ram == block);
        for (number, ((block, page, at), digest)) in pages.zip(digests).enumerate() {
            if is_ram(block) && answers.get(number).is_none_or(Option::is_none) {
                numbers.push(number);
                features.push(Features::of(buf.page(at)).within(salt));
                sent.push((page, *digest, buf.page(at)));
            }
        }
        self.payoff.in_vain += sent.len() as u64;
        self.copy(&mut sent);
        let known = &self.rack.bases;
        let found = numbers.iter().zip(known.find(self.host, &features));
        let found: Vec<(usize, Candidate)> =
            found.filter_map(|(number, found)| Some((*number, found?))).collect();
        let sent = sent.iter().map(|(page, digest, _)| (*page, *digest));
        known.note(self.vm, features.iter().zip(sent));

        if self.contents.len() < found.len() {
            self.contents.resize(found.len(), [0; PAGE_SIZE]);
        }
        for ((_, found), content) in found.iter().zip(&mut self.contents) {
            found.read(content);
        }
        let contents: Vec<&[u8; PAGE_SIZE]> = self.contents[..found.len()].iter().collect();
        self.digests.clear();
        self.rack.hasher.digest_batch(&contents, &mut self.digests);
        self.rack.name(domain, &mut self.digests);
        let mut bases = vec![None; digests.len()];
        for (((number, found), content), digest) in found.iter().zip(contents).zip(&self.digests) {
            if found.is_still(digest) {
                bases[*number] = Some(Base { content, digest: *digest, holder: found.holder });
            }
        }
        bases
    }

    /// Copies pages that are sent, if the VM needs that, and gives them the numbers of their
    /// copies. Those that find no room are taken out: they serve as no base.
    fn copy(&self, sent: &mut Vec<(u32, Digest, &[u8; PAGE_SIZE])>) {
        let Some((copies, used)) = &self.copies else { return };
        let more = |used: u32| Some(COPIED_BASES.min(used + sent.len() as u32));
        let first = used.try_update(Relaxed, Relaxed, more).unwrap_or(COPIED_BASES);
        sent.truncate((COPIED_BASES - first) as usize);
        let pages = Vec::from_iter(sent.iter().map(|(_, _, content)| *content));
        if let Err(error) = copies.write_gathered(first.into(), &pages) {
            warn!(%error, "no more pages of a VM are kept for comparison with the next ones");
            used.store(COPIED_BASES, Relaxed);
            return sent.clear();
        }
        for ((page, ..), copy) in sent.iter_mut().zip(first..) {
            *page = copy;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of 320 pieces of 256 pages are searched, if each has so many similar ones.
    fn searched(payoff: &mut Payoff, rung: Rung, each: u64) -> usize {
        let (mut similar, mut searched) = (payoff.credited, 0);
        for _ in 0..320 {
            if payoff.is_tried(rung, similar) {
                payoff.in_vain += 256;
                similar += each;
                searched += 1;
            }
        }
        searched
    }

    #[test]
    fn the_search_stops_while_it_does_not_pay_and_a_probe_resumes_it() {
        let mut payoff = Payoff::default();
        assert_eq!(searched(&mut payoff, Rung::Zstd3, 0), 64 + 16);
        assert_eq!(searched(&mut payoff, Rung::Zstd3, 8), 20);
        assert_eq!(searched(&mut payoff, Rung::Zstd9, 8), 305);
        assert_eq!(searched(&mut payoff, Rung::Zstd3, 30), 320);
    }
}
