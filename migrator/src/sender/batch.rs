//! Pages of one frame.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rackferry_dedup_index::{Digest, DomainId, PAGE_SIZE, PageHasher};
use rackferry_migrator_protocol::frame::{BatchHead, Digests, Holder, Kind, MAX_BATCH_PAGES};
use rackferry_migrator_protocol::session::shortage::Effort;

use super::flow::{Kept, KeptPage};
use super::pump::PageBuf;
use crate::compress::{Chain, compress, is_worth_it};
use crate::stats::CpuMoment;

/// Whether the contents of a batch are to be compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Packing {
    /// They are sent as they are.
    Off,
    /// If they shrink.
    Worthwhile(Effort),
    /// However large they get.
    Always(Effort),
}

impl Packing {
    pub fn effort(self) -> Option<Effort> {
        match self {
            Self::Off => None,
            Self::Worthwhile(effort) | Self::Always(effort) => Some(effort),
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
    /// The contents, compressed, if that is worth it.
    packed: Vec<u8>,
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

    /// Makes the frame's payload; nothing can be added after it. `hasher` is none without dedup.
    /// `is_direct`: the target takes the digests of pages that are sent as they are. Takes a core
    /// for milliseconds if there is something to compress.
    pub fn pack(
        &mut self,
        buf: &PageBuf,
        hasher: Option<&PageHasher>,
        packing: Packing,
        is_direct: bool,
    ) -> io::Result<()> {
        let mut packed = std::mem::take(&mut self.packed);
        if let Some(effort) = packing.effort()
            && self.sent() > 0
        {
            let start = Instant::now();
            let cpu = CpuMoment::now();
            compress(self.contents(buf), effort, &mut packed)?;
            self.packing = Some((start.elapsed(), cpu.elapsed()));
            if packing == Packing::Worthwhile(effort) && !is_worth_it(packed.len(), self.sent()) {
                packed.clear();
            }
        }
        self.packed = packed;
        let digests = match hasher.filter(|_| !self.raw_digests.is_empty()) {
            None => Digests::None,
            // Where the link has room for whole pages, it has room for their digests.
            Some(_) if is_direct && !self.is_packed() => Digests::Sent(&self.raw_digests),
            Some(hasher) => Digests::Root(hasher.digest_of_digests(&self.raw_digests)),
        };
        let bytes = self.content_bytes();
        self.head.encode(self.seq, self.is_packed(), digests, bytes, &mut self.meta);
        Ok(())
    }

    /// Compresses the whole payload, once it is packed with [`Packing::Off`].
    pub(super) fn chain(&mut self, buf: &PageBuf, chain: &mut Chain) -> io::Result<()> {
        let spare = std::mem::take(&mut self.packed);
        self.packed = chain.pack(&self.payload(buf), spare)?;
        self.meta.clear();
        Ok(())
    }

    /// The kind of the batch's frame, once it is packed.
    pub fn kind(&self) -> Kind {
        if self.meta.is_empty() { Kind::ChainedBatch } else { Kind::Batch }
    }

    /// As they are sent.
    pub fn content_bytes(&self) -> usize {
        if self.is_packed() { self.packed.len() } else { self.sent() * PAGE_SIZE }
    }

    /// Its contents are compressed.
    pub fn is_packed(&self) -> bool {
        !self.packed.is_empty()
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
            parts.push(&self.packed);
        } else {
            parts.extend(self.contents(buf).map(<[u8; PAGE_SIZE]>::as_slice));
        }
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

    /// What is sent as content: of pages for themselves, in order, then of similar ones.
    fn contents<'a>(&'a self, buf: &'a PageBuf) -> impl Iterator<Item = &'a [u8; PAGE_SIZE]> {
        self.raw.iter().map(|at| buf.page(*at as usize)).chain(&self.changes)
    }
}
