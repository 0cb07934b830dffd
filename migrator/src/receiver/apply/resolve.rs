//! Resolves references: from this host, then from neighbours, at last from the source.

use rackferry_dedup_index::{Digest, PAGE_SIZE};
use rackferry_migrator_protocol::frame::{
    FETCH_ABSENT, FETCH_PRESENT, Holder, Lost, MAX_FETCH_DIGESTS, SupplyView,
};
use rackferry_migrator_protocol::session::outstanding::ReferenceId;
use tokio::time::Instant;

use super::settle::{follows, runs};
use super::{Applier, ReceiveError, Reference};
use crate::compress::decompress;
use crate::rack::images::IN_IMAGES;
use crate::rack::{Fetched, Found, StoreReader};
use crate::receiver::fetch::Fetches;
use crate::stats::{CpuMoment, add, lap};

/// References resolved at a time: few enough that their contents stay in the core's cache from
/// reading to placing.
const PART: usize = 64;

impl Applier {
    /// Resolves what this host has; the rest is waited for.
    pub(super) fn resolve_here(&mut self, seq: u64) -> Result<(), ReceiveError> {
        if self.references.is_empty() && self.similar.is_empty() {
            if !self.resolved.contains(&seq) {
                self.resolved.push(seq);
            }
            return Ok(());
        }
        let start = CpuMoment::now();
        let mut references = std::mem::take(&mut self.references);
        if self.is_seeded {
            self.resolve_in_place(&mut references)?;
        }
        let mut similar = std::mem::take(&mut self.similar);
        self.resolve_in_place(&mut similar)?;
        let mut reader = std::mem::take(&mut self.reader);
        for part in similar.chunks(PART) {
            self.resolve_part(part, &mut reader)?;
        }
        // References of the same batch may be to what has come of them.
        self.note_contents();
        for part in references.chunks(PART) {
            self.resolve_part(part, &mut reader)?;
        }
        self.note_contents();
        (self.references, self.similar) = (references, similar);
        self.reader = reader;
        lap(&self.counters.local_ns, start);
        Ok(())
    }

    /// Settles, and takes out, the references to this session whose pages have their contents: since
    /// the seeding, or as the base of a delta. The map of contents may be too small to know them.
    fn resolve_in_place(&mut self, references: &mut Vec<Reference>) -> Result<(), ReceiveError> {
        self.in_place.resize(PART, [0; PAGE_SIZE]);
        let mut kept = 0;
        for first in (0..references.len()).step_by(PART) {
            let part = first..references.len().min(first + PART);
            let mut asked = [false; PART];
            let mut wanted = [Digest::default(); PART];
            let mut own = Vec::new();
            for (reference, asked) in references[part.clone()].iter().zip(&mut asked) {
                let (page, _, _, holder) = reference;
                *asked = holder.session == self.session && self.placer.location(*page).is_some();
                own.extend(asked.then_some(*reference));
            }
            let mut read = 0;
            for run in own.chunk_by(|one, next| follows(one.0, next.0)) {
                let contents = &mut self.in_place[read..][..run.len()];
                self.placer.read(run[0].0, contents.as_flattened_mut())?;
                for ((_, reference, digest, _), content) in run.iter().zip(contents) {
                    wanted[read] = self.changes.apply(reference, content).unwrap_or(*digest);
                    read += 1;
                }
            }
            let pages: [_; PART] = std::array::from_fn(|at| &self.in_place[at]);
            self.digests.clear();
            self.rack.hasher.digest_batch(&pages[..read], &mut self.digests);
            self.rack.hasher.rename(self.domain, &mut self.digests, |at, it| it == wanted[at]);
            let mut next = 0;
            let mut changed = Vec::new();
            for (at, asked) in part.zip(asked) {
                let (page, reference, ..) = references[at];
                next += usize::from(asked);
                if asked && self.digests[next - 1] == wanted[next - 1] {
                    if self.changes.remove(&reference)
                        && self.outstanding.is_newest(page, reference)
                    {
                        changed.push((page, next - 1));
                    }
                    self.settle(page, reference);
                } else {
                    references[kept] = references[at];
                    kept += 1;
                }
            }
            self.placer.runs(&runs(&changed, &self.in_place))?;
            for (page, at) in changed {
                if let Some((memory, page)) = self.placer.location(page) {
                    self.entries.entry(memory).or_default().push((wanted[at], page));
                }
            }
        }
        references.truncate(kept);
        Ok(())
    }

    fn resolve_part(
        &mut self,
        references: &[Reference],
        reader: &mut StoreReader,
    ) -> Result<(), ReceiveError> {
        self.wanted_here.clear();
        self.wanted_here.extend(references.iter().map(|(_, _, digest, _)| *digest));
        self.rack.store.read(&self.rack.hasher, &self.wanted_here, reader);
        add(&self.counters.local_bytes, reader.pages().len() * PAGE_SIZE);
        // A prepared memory goes when its VM has arrived, and the host then has its contents here.
        if self.prepares || reader.has_prepared() {
            self.note_found(references, reader);
        }
        self.make_whole(references, reader)?;
        let newest = reader.found().iter().enumerate().filter_map(|(at, found)| {
            let (page, reference, ..) = references[*found];
            self.outstanding.is_newest(page, reference).then_some((page, at))
        });
        let newest = Vec::from_iter(newest);
        self.placer.runs(&runs(&newest, reader.pages()))?;
        // Another pipeline may yet bring a content; a full map would never show that.
        let may_follow = self.interval > 0 && self.rack.store.refused() == self.refused;
        let now = Instant::now();
        for ((page, reference, digest, holder), state) in references.iter().zip(reader.states()) {
            if *state == Found::Here {
                self.settle(*page, *reference);
                continue;
            }
            let waited_for = self.wanted.holder(digest).is_some();
            if *state == Found::Coming {
                // Whoever else has the content is not asked for a second copy.
                let images = Holder { host: self.rack.own_host, session: IN_IMAGES };
                self.wanted.expect_load(*digest, images, now);
            }
            self.wanted.add(*digest, *holder, *page, *reference, now);
            self.open.insert(*reference, (*digest, self.interval));
            // What this session brought itself has come before its references, as content or as a
            // reference that waits still: else it is gone.
            let gone = *state == Found::Gone && holder.host == self.rack.own_host;
            let is_own = holder.session == self.session && !waited_for && !may_follow;
            if gone
                || (is_own && *state != Found::Coming && !self.changes.will_make(digest, reference))
            {
                self.ask_source(*digest);
            }
        }
        Ok(())
    }

    /// Notes the places that the contents in `reader` are about to get.
    fn note_found(&mut self, references: &[Reference], reader: &StoreReader) {
        for (page, reference, digest, _) in reader.found().iter().map(|at| references[*at]) {
            if let Some((memory, place)) = self.placer.location(page)
                && !self.changes.has(&reference)
                && self.outstanding.is_newest(page, reference)
            {
                self.entries.entry(memory).or_default().push((digest, place));
            }
        }
    }

    /// Makes similar pages of those `references` whose contents were found.
    fn make_whole(
        &mut self,
        references: &[Reference],
        reader: &mut StoreReader,
    ) -> Result<(), ReceiveError> {
        let (found, pages) = reader.found_mut();
        let mut changed = Vec::new();
        for (at, content) in found.iter().zip(pages) {
            let (page, reference, ..) = references[*at];
            if let Some(digest) = self.changes.take(&reference, content) {
                changed.push((page, reference, digest, &*content));
            }
        }
        let contents: Vec<&[u8; PAGE_SIZE]> = changed.iter().map(|page| page.3).collect();
        self.digests.clear();
        self.rack.hasher.digest_batch(&contents, &mut self.digests);
        self.rack.hasher.rename(self.domain, &mut self.digests, |at, it| it == changed[at].2);
        for (at, (page, reference, digest, content)) in changed.into_iter().enumerate() {
            if self.digests[at] != digest {
                return Err(ReceiveError::Digest { seq: reference.seq });
            }
            if self.outstanding.is_newest(page, reference) {
                self.note(page, digest, content)?;
            }
        }
        Ok(())
    }

    pub(super) fn supply(&mut self, payload: &[u8]) -> Result<(), ReceiveError> {
        let view = SupplyView::decode(payload)?;
        let mut unpacked = Vec::new();
        if view.zstd {
            decompress(view.data, view.pages(), &mut unpacked)?;
        }
        let data = if view.zstd { &unpacked } else { view.data };
        let (pages, _) = data.as_chunks::<PAGE_SIZE>();
        let mut arrived = Vec::with_capacity(pages.len());
        for (at, (lost, content)) in view.entries().zip(pages).enumerate() {
            let reference = ReferenceId { seq: lost.seq, index: lost.index };
            let Some((digest, _)) = self.open.get(&reference).copied() else { continue };
            if !self.rack.hasher.matches(self.domain, content, digest) {
                return Err(ReceiveError::Digest { seq: lost.seq });
            }
            arrived.push((at, digest));
        }
        self.settle_all(arrived, pages)?;
        self.note_contents();
        Ok(())
    }

    /// A neighbour has answered.
    pub async fn fetched(&mut self, fetched: &Fetched) -> Result<(), ReceiveError> {
        // A supply was faster. The end of memory may be held back by now, and must not be flushed.
        if self.outstanding.is_empty() {
            return Ok(());
        }
        let start = CpuMoment::now();
        add(&self.counters.fetched_bytes, fetched.pages.len());
        let arrived = fetched.present().map(|(digest, _)| digest).enumerate();
        self.settle_all(arrived, fetched.pages.as_chunks().0)?;
        let mut gone = Vec::new();
        let now = Instant::now();
        for (digest, state) in fetched.wanted.iter().zip(&fetched.states) {
            match *state {
                FETCH_PRESENT => {}
                FETCH_ABSENT => {
                    gone.extend(self.wanted.holder(digest).map(|holder| (*digest, holder)));
                    self.ask_source(*digest);
                }
                _ => {
                    if self.wanted.pending(digest, now) {
                        self.ask_source(*digest);
                    }
                }
            }
        }
        self.rack.gone(&gone);
        lap(&self.counters.place_ns, start);
        self.note_contents();
        self.flush().await
    }

    fn ask_source(&mut self, digest: Digest) {
        if let Some(reference) = self.wanted.lost(&digest) {
            self.lost.push(Lost { seq: reference.seq, index: reference.index });
        }
    }

    /// Looks for due contents on this host and asks neighbours for the rest; returns
    /// what must be asked of the source.
    pub async fn look(&mut self, fetches: &mut Fetches) -> Result<Vec<Lost>, ReceiveError> {
        self.take_loaded().await?;
        let (own_host, now) = (self.rack.own_host, Instant::now());
        let here = self.wanted.take_due(own_host, usize::MAX, now);
        self.look_here(&here).await?;
        for host in self.wanted.hosts().into_iter().filter(|host| *host != own_host) {
            for (digest, _) in self.wanted.take_overdue(host, now) {
                self.ask_source(digest);
            }
            fetches.begin(host, self.domain, || self.wanted.take_due(host, MAX_FETCH_DIGESTS, now));
        }
        Ok(std::mem::take(&mut self.lost))
    }

    /// Places the blocks that images have loaded for this session.
    async fn take_loaded(&mut self) -> Result<(), ReceiveError> {
        let loads = self.inbox.take();
        // As in `fetched`, the end of memory must not be flushed.
        if loads.is_empty() || self.outstanding.is_empty() {
            return Ok(());
        }
        let start = CpuMoment::now();
        for loaded in loads {
            let digests = loaded.digests.iter().copied().enumerate();
            let arrived = Vec::from_iter(digests.filter(|it| self.wanted.holder(&it.1).is_some()));
            add(&self.counters.local_bytes, arrived.len() * PAGE_SIZE);
            self.settle_all(arrived, &loaded.blocks)?;
            self.inbox.give_back(loaded);
        }
        lap(&self.counters.local_ns, start);
        self.note_contents();
        self.flush().await
    }

    async fn look_here(&mut self, due: &[(Digest, u64)]) -> Result<(), ReceiveError> {
        if due.is_empty() {
            return Ok(());
        }
        let start = CpuMoment::now();
        let digests: Vec<Digest> = due.iter().map(|d| d.0).collect();
        let mut reader = std::mem::take(&mut self.reader);
        self.rack.store.read(&self.rack.hasher, &digests, &mut reader);
        add(&self.counters.local_bytes, reader.pages().len() * PAGE_SIZE);
        let found = reader.found().iter().map(|at| digests[*at]);
        self.settle_all(found.enumerate(), reader.pages())?;
        let now = Instant::now();
        for ((digest, session), state) in due.iter().zip(reader.states()) {
            let lost = match state {
                Found::Here => false,
                Found::Coming => self.wanted.loading(digest, now),
                Found::Gone => true,
                Found::Unknown => !self.rack.expects(*session) || self.wanted.pending(digest, now),
            };
            if lost {
                self.ask_source(*digest);
            }
        }
        self.reader = reader;
        lap(&self.counters.local_ns, start);
        self.note_contents();
        self.flush().await
    }
}
