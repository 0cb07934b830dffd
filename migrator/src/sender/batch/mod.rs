//! Pages of one frame.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rackferry_dedup_index::{Digest, DomainId, PAGE_SIZE, PageHasher};
use rackferry_migrator_protocol::frame::{
    BatchHead, Codec, Digests, Holder, Kind, MAX_BATCH_PAGES,
};
use rackferry_migrator_protocol::session::ladder::Rung;

use super::flow::{Kept, KeptPage};
use super::pump::PageBuf;
use crate::compress::{Chain, Method, Output, is_worth_it};
use crate::stats::CpuMoment;

/// Digests travel with pages that take so many times their bytes: the target's hashing costs more
/// than a harder compression would need to make up for them.
const WORTH_DIGESTS: usize = 50;

/// Whether the contents of a batch are to be compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Packing {
    /// They are sent as they are.
    Off,
    /// If they shrink.
    Worthwhile(Rung),
    /// However large they get.
    Always(Rung),
}

impl Packing {
    pub fn rung(self) -> Option<Rung> {
        match self {
            Self::Off => None,
            Self::Worthwhile(rung) | Self::Always(rung) => Some(rung),
        }
    }

    /// This packing, but on no lower rung than `least` if it compresses at all.
    pub fn at_least(self, least: Rung) -> Self {
        match self {
            Self::Off => Self::Off,
            Self::Worthwhile(rung) => Self::Worthwhile(rung.max(least)),
            Self::Always(rung) => Self::Always(rung.max(least)),
        }
    }
}

/// Pages of a piece of QEMU's stream, and what is known of them; its memory is reused for later
/// ones.
#[derive(Default)]
pub struct Batch {
    pub seq: u64,
    /// What is sent before the contents.
    head: BatchHead,
    /// Where pages are in the buffer that are sent as content.
    raw: Vec<u32>,
    /// Their digests; none without dedup.
    raw_digests: Vec<Digest>,
    /// Pages that are sent as references.
    kept: Vec<KeptPage>,
    /// What differs in similar pages.
    changes: Vec<[u8; PAGE_SIZE]>,
    /// Those of them whose base is their own last version.
    pub deltas: usize,
    /// Pages of zeros.
    zeros: usize,
    /// The head as it is sent.
    meta: Vec<u8>,
    /// The contents but for their noise, compressed, if that is worth it.
    packed: Output,
    /// Elapsed and CPU time of that.
    packing: Option<(Duration, Duration)>,
}

impl Batch {
    pub fn clear(&mut self) {
        self.head.clear();
        self.raw.clear();
        self.raw_digests.clear();
        self.kept.clear();
        self.changes.clear();
        self.deltas = 0;
        self.zeros = 0;
        self.meta.clear();
        self.packed.clear();
        self.packing = None;
    }

    pub fn is_empty(&self) -> bool {
        self.head.is_empty()
    }

    /// It has no room for another page.
    pub fn is_full(&self) -> bool {
        self.head.raw_pages() + self.head.references() == MAX_BATCH_PAGES
    }

    /// Pages of which something is sent as content.
    pub fn sent(&self) -> usize {
        self.raw.len() + self.changes.len()
    }

    /// Those of them that are sent as what differs from a similar content.
    pub fn similar(&self) -> usize {
        self.changes.len()
    }

    /// Pages that are sent as references.
    pub fn references(&self) -> usize {
        self.kept.len() - self.similar()
    }

    /// Pages of zeros.
    pub fn zeros(&self) -> usize {
        self.zeros
    }

    pub fn set_domain(&mut self, domain: DomainId) {
        self.head.set_domain(domain);
    }

    /// Adds a page of zeros.
    pub fn zero(&mut self, block: u16, page: u32) {
        self.zeros += 1;
        self.head.zero(block, page);
    }

    /// Adds a page by reference to what another session has claimed; false if it cannot be.
    pub fn reference(
        &mut self,
        (block, page): (u16, u32),
        at: u32,
        (digest, holder): (Digest, Holder),
    ) -> bool {
        let is_added = self.head.reference(block, page, digest, holder);
        if is_added {
            self.kept.push(KeptPage { at, change: None, digest, holder });
        }
        is_added
    }

    /// Adds a page as what differs from a similar content; false if it cannot be.
    pub fn change(
        &mut self,
        (block, page): (u16, u32),
        (at, of): (u32, Digest),
        (digest, holder): (Digest, Holder),
        change: &[u8; PAGE_SIZE],
    ) -> bool {
        let is_added = self.head.similar(block, page, of, (digest, holder));
        if is_added {
            let number = self.changes.len() as u32;
            self.kept.push(KeptPage { at, change: Some(number), digest, holder });
            self.changes.push(*change);
        }
        is_added
    }

    /// Adds a page as content.
    pub fn content(
        &mut self,
        (block, page): (u16, u32),
        (at, digest): (u32, Option<Digest>),
        is_public: bool,
    ) {
        match is_public {
            true => self.head.public(block, page),
            false => self.head.raw(block, page),
        }
        self.raw.push(at);
        self.raw_digests.extend(digest);
    }

    /// Makes the frame's payload; nothing can be added after it. `hasher` is none without dedup, and
    /// `method` without compression. `is_direct`: the target takes the digests of pages. Takes a
    /// core for milliseconds if there is something to compress.
    pub fn pack(
        &mut self,
        buf: &PageBuf,
        hasher: Option<&PageHasher>,
        (packing, method): (Packing, Option<Method>),
        is_direct: bool,
    ) -> io::Result<()> {
        let mut codec = Codec::Plain;
        if let Some(method) = method.filter(|_| self.sent() > 0) {
            let (start, cpu) = (Instant::now(), CpuMoment::now());
            codec = self.compress(buf, method, matches!(packing, Packing::Worthwhile(_)))?;
            self.packing = Some((start.elapsed(), cpu.elapsed()));
        }
        let bytes = self.content_bytes();
        let is_low = !self.is_packed() || packing.rung() <= Some(Rung::Zstd1);
        let has_room = is_low && bytes >= self.raw_digests.len() * Digest::LEN * WORTH_DIGESTS;
        let digests = match hasher.filter(|_| !self.raw_digests.is_empty()) {
            None => Digests::None,
            Some(_) if is_direct && has_room => Digests::Sent(&self.raw_digests),
            Some(hasher) => Digests::Root(hasher.digest_of_digests(&self.raw_digests)),
        };
        self.head.encode(self.seq, codec, digests, bytes, &mut self.meta);
        Ok(())
    }

    /// Compresses the contents. If that `is_optional` and gains nothing, they stay as they are.
    fn compress(&mut self, buf: &PageBuf, method: Method, is_optional: bool) -> io::Result<Codec> {
        // Changes are never left out, because `kept` takes them before the batch is sent.
        let noise = method.noise(self.raw.iter().map(|at| buf.page(*at as usize)));
        if is_optional && noise.pages() == self.sent() {
            return Ok(Codec::Plain);
        }
        // The compressed data is never empty.
        if noise.pages() < self.sent() {
            self.head.noise = noise;
        }
        let mut packed = std::mem::take(&mut self.packed);
        let codec = method.pack(self.sifted(buf, false), &mut packed)?;
        self.packed = packed;
        if is_optional && !self.has_shrunk() && !matches!(codec, Codec::Stream(_)) {
            self.packed.clear();
            self.head.noise = Default::default();
            return Ok(Codec::Plain);
        }
        Ok(codec)
    }

    /// Compresses the whole payload, once it is packed with [`Packing::Off`].
    pub(super) fn chain(&mut self, buf: &PageBuf, chain: &mut Chain) -> io::Result<()> {
        let mut packed = std::mem::take(&mut self.packed);
        packed.fill(|out| {
            *out = chain.pack(&self.payload(buf), std::mem::take(out))?;
            Ok(())
        })?;
        self.packed = packed;
        self.meta.clear();
        Ok(())
    }

    /// The kind of the batch's frame, once it is packed.
    pub fn kind(&self) -> Kind {
        if self.meta.is_empty() { Kind::ChainedBatch } else { Kind::Batch }
    }

    /// As they are sent.
    pub fn content_bytes(&self) -> usize {
        let whole = if self.is_packed() { self.head.noise.pages() } else { self.sent() };
        self.packed.bytes().len() + whole * PAGE_SIZE
    }

    /// Its compression was worth the time.
    pub fn has_shrunk(&self) -> bool {
        is_worth_it(self.content_bytes(), self.sent())
    }

    /// Its contents are compressed.
    pub fn is_packed(&self) -> bool {
        !self.packed.bytes().is_empty()
    }

    /// Elapsed and CPU time of its compression, if that was tried.
    pub fn packing(&self) -> Option<(Duration, Duration)> {
        self.packing
    }

    /// The payload in pieces, once it is packed.
    pub fn payload<'a>(&'a self, buf: &'a PageBuf) -> Vec<&'a [u8]> {
        let mut parts: Vec<&[u8]> = Vec::with_capacity(self.raw.len() + 1);
        parts.push(&self.meta);
        if self.is_packed() {
            parts.push(self.packed.bytes());
        }
        // Only a compressed batch has noise.
        parts.extend(self.sifted(buf, self.is_packed()));
        parts
    }

    /// Its number, and what of it is kept until the target has resolved its references.
    pub fn kept(&mut self, buf: &Arc<PageBuf>) -> (u64, Option<Kept>) {
        let kept = (!self.kept.is_empty()).then(|| Kept {
            buf: buf.clone(),
            changes: std::mem::take(&mut self.changes).into(),
            pages: self.kept.as_slice().into(),
            supplied: Arc::default(),
        });
        (self.seq, kept)
    }

    /// The contents that are noise, or the others: first those of pages for themselves, then what
    /// differs in similar ones. Pages that follow each other in the buffer, as the blocks of a disk
    /// do, make one part.
    fn sifted<'a>(&'a self, buf: &'a PageBuf, is_noise: bool) -> impl Iterator<Item = &'a [u8]> {
        let places = self.raw.iter().enumerate();
        let places = places.filter(move |(at, _)| self.head.noise.has(*at) == is_noise);
        let mut places = places.map(|(_, place)| *place as usize).peekable();
        let runs = std::iter::from_fn(move || {
            let start = places.next()?;
            let mut end = start + PAGE_SIZE;
            while places.next_if_eq(&end).is_some() {
                end += PAGE_SIZE;
            }
            Some(&buf.bytes()[start..end])
        });
        runs.chain(Some(self.changes.as_flattened()).filter(|it| !is_noise && !it.is_empty()))
    }
}

#[cfg(test)]
mod tests;
