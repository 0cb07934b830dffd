//! A batch of pages: runs of zeros, references and raw pages in the order QEMU sent them.
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 8 | number of the batch in its session, rising by one |
//! | 8 | 1 | flags: 1 = data is one zstd frame, 2 = root is valid, 4 = digests of the raw pages are there, 8 = a dedup domain is named |
//! | 9 | 3 | zero |
//! | 12 | 4 | runs |
//! | 16 | 4 | raw pages, at most [`MAX_BATCH_PAGES`] with the references |
//! | 20 | 4 | references |
//! | 24 | 4 | holders, at most 256 |
//! | 28 | 4 | bytes of data on the wire |
//! | 32 | 16 | root: digest of the digests of the raw pages, in order |
//! | 48 | 48 | with flag 8: the dedup domain, 16 bytes; then one bit for each raw page, set if it is public |
//! | | 12 each | holders: host `u32`, session `u64` |
//! | | 12 each | runs: block `u16`, kind `u8`, zero `u8`, first page `u32`, pages `u32` |
//! | | 16 each | digests of the references, in order |
//! | | 1 each | which holder each reference names |
//! | | 16 each | digests of the similar pages, in order |
//! | | 16 each | digests of the raw pages, in order, if the flags say so: only between agents that have agreed upon it |
//! | | | data: the raw pages, in order; then what differs in the similar ones |

use rackferry_dedup_index::DomainId;

use super::{Digest, FrameError, Holder, Put, Reader};

/// Most pages with content (raw or by reference) in one batch: 1 MiB, what one read of QEMU's
/// stream yields.
pub const MAX_BATCH_PAGES: usize = 256;

/// Most runs of a batch: see [`super::MAX_PAYLOAD`].
const MAX_RUNS: usize = 1 << 17;
const MAX_HOLDERS: usize = 256;
const HOLDER_LEN: usize = 12;
const RUN_LEN: usize = 12;
const FLAG_ZSTD: u8 = 1;
const FLAG_ROOT: u8 = 2;
const FLAG_DIGESTS: u8 = 4;
const FLAG_DOMAIN: u8 = 8;
/// In the place of a root: the VM shares content, although these pages were not hashed.
const UNHASHED: Digest = Digest([0xff; Digest::LEN]);
const PUBLIC_LEN: usize = MAX_BATCH_PAGES / 8;

/// What the pages of a run are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum RunKind {
    /// All bytes zero.
    Zero = 0,
    /// Contents are in the batch's data.
    Raw = 1,
    /// Contents are named by digest.
    Reference = 2,
    /// What differs is in the batch's data: each byte of the content XOR that of the content that
    /// the page has at the target. Counts as a raw page; the batch has a root and is compressed.
    Delta = 3,
    /// Another content with changes. That one is named by digest, and counts as a reference; what
    /// differs is in the batch's data, behind the raw pages: each byte XOR that of the other. The
    /// batch is compressed, or chained.
    Similar = 4,
}

/// Pages next to each other in one RAM block, of one kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Run {
    /// Index into the block list.
    pub block: u16,
    /// What the pages are.
    pub kind: RunKind,
    /// First page (offset / 4096).
    pub first: u32,
    /// Number of pages, at least 1; `first + count` fits into `u32`.
    pub count: u32,
}

/// How a target gets the digests of a batch's raw pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Digests<'a> {
    /// Not at all.
    None,
    /// It hashes the pages, and compares the digest of all digests with this one.
    Root(Digest),
    /// They are sent. The connection finds what is damaged on the way.
    Sent(&'a [Digest]),
}

/// Collects the pages of one batch at the source; reused from batch to batch.
#[derive(Debug, Default)]
pub struct BatchHead {
    runs: Vec<Run>,
    holders: Vec<Holder>,
    digests: Vec<Digest>,
    holder_of: Vec<u8>,
    similar: Vec<Digest>,
    raw: u32,
    /// None without dedup.
    domain: Option<DomainId>,
    public: [u8; PUBLIC_LEN],
}

impl BatchHead {
    /// Forgets all pages, keeps the memory.
    pub fn clear(&mut self) {
        self.runs.clear();
        self.holders.clear();
        self.digests.clear();
        self.holder_of.clear();
        self.similar.clear();
        self.raw = 0;
        self.public = [0; PUBLIC_LEN];
    }

    /// The dedup domain of its digests.
    pub fn set_domain(&mut self, domain: DomainId) {
        self.domain = Some(domain);
    }

    /// As [`BatchHead::raw`], for public content.
    pub fn public(&mut self, block: u16, page: u32) {
        self.public[self.raw as usize / 8] |= 1 << (self.raw % 8);
        self.raw(block, page);
    }

    /// No page at all.
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Raw pages so far.
    pub fn raw_pages(&self) -> usize {
        self.raw as usize
    }

    /// References so far.
    pub fn references(&self) -> usize {
        self.digests.len()
    }

    /// Adds a page of zeros.
    pub fn zero(&mut self, block: u16, page: u32) {
        self.push(block, page, RunKind::Zero);
    }

    /// Adds a page whose content the caller appends to the data.
    pub fn raw(&mut self, block: u16, page: u32) {
        self.raw += 1;
        self.push(block, page, RunKind::Raw);
    }

    /// Adds a page as sources of earlier versions do: of it the caller appends to the data what
    /// differs from the content that the target has. That must have come as content, in an earlier
    /// batch.
    pub fn delta(&mut self, block: u16, page: u32) {
        self.raw += 1;
        self.push(block, page, RunKind::Delta);
    }

    /// Adds a page by reference. False (and nothing added) if the batch names too many holders
    /// already: send the page raw.
    #[must_use]
    pub fn reference(&mut self, block: u16, page: u32, digest: Digest, holder: Holder) -> bool {
        let added = self.refer(digest, holder);
        if added {
            self.push(block, page, RunKind::Reference);
        }
        added
    }

    /// Adds a page by what differs from the content `base`, which the caller appends behind all raw
    /// pages. False as for [`BatchHead::reference`].
    #[must_use]
    pub fn similar(
        &mut self,
        block: u16,
        page: u32,
        digest: Digest,
        (base, holder): (Digest, Holder),
    ) -> bool {
        let added = self.refer(base, holder);
        if added {
            self.similar.push(digest);
            self.push(block, page, RunKind::Similar);
        }
        added
    }

    fn refer(&mut self, digest: Digest, holder: Holder) -> bool {
        let known = self.holders.iter().position(|h| *h == holder);
        if known.is_none() && self.holders.len() == MAX_HOLDERS {
            return false;
        }
        let index = known.unwrap_or_else(|| {
            self.holders.push(holder);
            self.holders.len() - 1
        });
        self.digests.push(digest);
        self.holder_of.push(index as u8);
        true
    }

    fn push(&mut self, block: u16, page: u32, kind: RunKind) {
        if let Some(last) = self.runs.last_mut()
            && (last.block, last.kind) == (block, kind)
            && last.first.checked_add(last.count) == Some(page)
        {
            last.count += 1;
            return;
        }
        self.runs.push(Run { block, kind, first: page, count: 1 });
    }

    /// Appends everything but the data to `out`.
    ///
    /// # Panics
    /// If the batch is over its limits, which the caller's reads of at most 1 MiB rule out.
    pub fn encode(
        &self,
        seq: u64,
        zstd: bool,
        digests: Digests<'_>,
        data_len: usize,
        out: &mut Vec<u8>,
    ) {
        assert!(self.raw_pages() + self.references() <= MAX_BATCH_PAGES, "a batch is too large");
        assert!(self.runs.len() <= MAX_RUNS, "a batch has too many runs");
        let (flag, root, sent) = match digests {
            Digests::None if self.domain.is_some() && self.raw > 0 => (0, UNHASHED.0, &[][..]),
            Digests::None => (0, [0; Digest::LEN], &[][..]),
            Digests::Root(root) => (FLAG_ROOT, root.0, &[][..]),
            Digests::Sent(sent) => (FLAG_DIGESTS, [0; Digest::LEN], sent),
        };
        // Older agents know only the site's domain.
        let domain = self.domain.filter(|it| *it != DomainId::SITE);
        let flags = flag | domain.map_or(0, |_| FLAG_DOMAIN) | if zstd { FLAG_ZSTD } else { 0 };
        out.put_u64(seq);
        out.extend_from_slice(&[flags, 0, 0, 0]);
        out.put_u32(self.runs.len() as u32);
        out.put_u32(self.raw);
        out.put_u32(self.digests.len() as u32);
        out.put_u32(self.holders.len() as u32);
        out.put_u32(data_len as u32);
        out.extend_from_slice(&root);
        if let Some(domain) = domain {
            out.extend_from_slice(&domain.0);
            out.extend_from_slice(&self.public);
        }
        for h in &self.holders {
            out.put_holder(*h);
        }
        for r in &self.runs {
            out.put_u16(r.block);
            out.extend_from_slice(&[r.kind as u8, 0]);
            out.put_u32(r.first);
            out.put_u32(r.count);
        }
        self.digests.iter().for_each(|d| out.extend_from_slice(&d.0));
        out.extend_from_slice(&self.holder_of);
        self.similar.iter().chain(sent).for_each(|d| out.extend_from_slice(&d.0));
    }
}

/// A received batch, checked once and read in place.
#[derive(Debug, Clone, Copy)]
pub struct BatchView<'a> {
    /// Number of the batch.
    pub seq: u64,
    /// The data is one zstd frame of 4096 bytes for each raw and each similar page.
    pub zstd: bool,
    /// Digest of the raw pages' digests.
    pub root: Option<Digest>,
    /// The dedup domain of all its digests that are not public.
    pub domain: DomainId,
    pub raw_pages: usize,
    /// Those of them that came as deltas: they are whole once the target's own pages are added.
    pub deltas: usize,
    pub similar_pages: usize,
    /// The raw pages, and what differs in the similar ones; compressed or not.
    pub data: &'a [u8],
    public: &'a [u8],
    is_unhashed: bool,
    holders: &'a [u8],
    runs: &'a [u8],
    digests: &'a [u8],
    holder_of: &'a [u8],
    similar: &'a [u8],
    raw_digests: Option<&'a [u8]>,
}

impl<'a> BatchView<'a> {
    /// Checks every count, kind and index of the payload. Pages are *not* checked against the
    /// length of their block: the payload does not have it.
    pub fn decode(payload: &'a [u8]) -> Result<Self, FrameError> {
        let view = Self::decode_chained(payload)?;
        if view.similar_pages > 0 && !view.zstd {
            return Err(FrameError::Delta);
        }
        Ok(view)
    }

    /// Like [`Self::decode`], for a payload that was compressed as a whole, so that its similar
    /// pages are not.
    pub fn decode_chained(payload: &'a [u8]) -> Result<Self, FrameError> {
        let mut r = Reader::new(payload);
        let seq = r.u64()?;
        let flags = r.u8()?;
        let is_known = flags & !(FLAG_ZSTD | FLAG_ROOT | FLAG_DIGESTS | FLAG_DOMAIN) == 0;
        if !is_known || flags & FLAG_ROOT != 0 && flags & FLAG_DIGESTS != 0 || r.bytes(3)? != [0; 3]
        {
            return Err(FrameError::Value { field: "batch flags", value: flags.into() });
        }
        let runs = limited(r.u32()?, MAX_RUNS)?;
        let raw_pages = limited(r.u32()?, MAX_BATCH_PAGES)?;
        let refs = limited(r.u32()?, MAX_BATCH_PAGES - raw_pages)?;
        let holders = limited(r.u32()?, MAX_HOLDERS)?;
        let data_len = r.u32()? as usize;
        let root = r.digest()?;
        let (domain, public) = match flags & FLAG_DOMAIN {
            0 => (DomainId::SITE, &[][..]),
            _ => (DomainId(r.digest()?.0), r.bytes(PUBLIC_LEN)?),
        };
        let holders_read = r.bytes(holders * HOLDER_LEN)?;
        let runs = r.bytes(runs * RUN_LEN)?;
        let pages = Pages::of(runs)?;
        let similar_pages = limited(pages.similar, refs)?;
        let view = Self {
            seq,
            zstd: flags & FLAG_ZSTD != 0,
            root: (flags & FLAG_ROOT != 0).then_some(root),
            raw_pages,
            deltas: pages.deltas as usize,
            similar_pages,
            domain,
            public,
            is_unhashed: root == UNHASHED,
            holders: holders_read,
            runs,
            digests: r.bytes(refs * Digest::LEN)?,
            holder_of: r.bytes(refs)?,
            similar: r.bytes(similar_pages * Digest::LEN)?,
            raw_digests: (flags & FLAG_DIGESTS != 0)
                .then(|| r.bytes(raw_pages * Digest::LEN))
                .transpose()?,
            data: r.bytes(data_len)?,
        };
        r.finish()?;
        view.check(&pages, refs, holders)?;
        Ok(view)
    }

    fn check(&self, pages: &Pages, refs: usize, holders: usize) -> Result<(), FrameError> {
        if let Some(bad) = self.holder_of.iter().find(|h| usize::from(**h) >= holders) {
            return Err(FrameError::Value { field: "holder", value: (*bad).into() });
        }
        if !self.zstd && self.data.len() != (self.raw_pages + self.similar_pages) * 4096 {
            return Err(FrameError::Value { field: "data length", value: self.data.len() as u64 });
        }
        // What deltas make is compared with the root.
        if pages.deltas > 0 && (!self.zstd || self.root.is_none()) {
            return Err(FrameError::Delta);
        }
        let raw = pages.raw + pages.deltas;
        let references = pages.references + pages.similar;
        if raw != self.raw_pages as u64 {
            return Err(FrameError::Value { field: "raw pages in runs", value: raw });
        }
        if references != refs as u64 {
            return Err(FrameError::Value { field: "references in runs", value: references });
        }
        Ok(())
    }

    /// Whether the source takes this raw page for public content.
    pub fn is_public(&self, raw: usize) -> bool {
        self.public.get(raw / 8).is_some_and(|bits| bits & (1 << (raw % 8)) != 0)
    }

    /// Whether the source's VM shares content. A batch of zeros does not show that.
    pub fn has_dedup(&self) -> Option<bool> {
        let has_some = self.root.is_some() || self.raw_digests.is_some() || self.references() > 0;
        (has_some || self.raw_pages > 0).then_some(has_some || self.is_unhashed)
    }

    /// The runs, in order.
    pub fn runs(&self) -> impl Iterator<Item = Run> + use<'a> {
        self.runs.chunks_exact(RUN_LEN).map(|b| decode_run(b).expect("decode() checked every run"))
    }

    /// Number of references.
    pub fn references(&self) -> usize {
        self.holder_of.len()
    }

    /// Digest and holder of the `index`-th reference.
    ///
    /// # Panics
    /// If `index` is not below [`Self::references`].
    pub fn reference(&self, index: usize) -> (Digest, Holder) {
        let mut digests = Reader::new(&self.digests[index * Digest::LEN..]);
        let holder = usize::from(self.holder_of[index]) * HOLDER_LEN;
        let mut holders = Reader::new(&self.holders[holder..]);
        let checked = "decode() checked every reference";
        (digests.digest().expect(checked), holders.holder().expect(checked))
    }

    /// Digests of the similar pages as they are to be, in order.
    pub fn similar(&self) -> impl Iterator<Item = Digest> + use<'a> {
        digests(self.similar)
    }

    /// Digests of the raw pages, in order, if they were sent.
    pub fn raw_digests(&self) -> Option<impl Iterator<Item = Digest> + use<'a>> {
        self.raw_digests.map(digests)
    }
}

fn digests(bytes: &[u8]) -> impl Iterator<Item = Digest> + use<'_> {
    bytes.as_chunks().0.iter().map(|bytes| Digest(*bytes))
}

/// How many pages of each kind the runs of a batch have.
#[derive(Debug, Default)]
struct Pages {
    raw: u64,
    deltas: u64,
    references: u64,
    similar: u64,
}

impl Pages {
    fn of(runs: &[u8]) -> Result<Self, FrameError> {
        let mut pages = Self::default();
        for run in runs.chunks_exact(RUN_LEN) {
            let run = decode_run(run)?;
            let of_kind = match run.kind {
                RunKind::Zero => continue,
                RunKind::Raw => &mut pages.raw,
                RunKind::Delta => &mut pages.deltas,
                RunKind::Reference => &mut pages.references,
                RunKind::Similar => &mut pages.similar,
            };
            *of_kind += u64::from(run.count);
        }
        Ok(pages)
    }
}

fn limited(n: impl Into<u64>, limit: usize) -> Result<usize, FrameError> {
    let n = usize::try_from(n.into()).unwrap_or(usize::MAX);
    if n > limit { Err(FrameError::Count(n)) } else { Ok(n) }
}

fn decode_run(bytes: &[u8]) -> Result<Run, FrameError> {
    let mut r = Reader::new(bytes);
    let block = r.u16()?;
    let kind = match r.u8()? {
        0 => RunKind::Zero,
        1 => RunKind::Raw,
        2 => RunKind::Reference,
        3 => RunKind::Delta,
        4 => RunKind::Similar,
        n => return Err(FrameError::Value { field: "kind of run", value: n.into() }),
    };
    if r.u8()? != 0 {
        return Err(FrameError::Reserved);
    }
    let first = r.u32()?;
    let count = r.u32()?;
    if count == 0 || first.checked_add(count).is_none() {
        return Err(FrameError::Value { field: "pages of a run", value: count.into() });
    }
    Ok(Run { block, kind, first, count })
}
