//! A batch of pages: runs of zeros, references and raw pages in the order QEMU sent them.
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 8 | number of the batch in its session, rising by one |
//! | 8 | 1 | flags: 1 = data is compressed, 2 = root is valid, 4 = digests of the raw pages are there, 8 = a dedup domain is named, 16 = there is noise |
//! | 9 | 1 | with flag 1: 0 = one zstd frame, 1 = one lz4 block, 2 = a part of a zstd stream |
//! | 10 | 1 | the number of that stream |
//! | 11 | 1 | zero |
//! | 12 | 4 | runs |
//! | 16 | 4 | raw pages, at most [`MAX_BATCH_PAGES`] with the references |
//! | 20 | 4 | references |
//! | 24 | 4 | holders, at most 256 |
//! | 28 | 4 | bytes of data on the wire |
//! | 32 | 16 | root: digest of the digests of the raw pages, in order |
//! | 48 | 48 | with flag 8: the dedup domain, 16 bytes; then one bit for each raw page, set if it is public |
//! | | 32 | with flag 16: one bit for each page of the data, set if it is noise |
//! | | 12 each | holders: host `u32`, session `u64` |
//! | | 12 each | runs: block `u16`, kind `u8`, zero `u8`, first page `u32`, pages `u32` |
//! | | 16 each | digests of the references, in order |
//! | | 1 each | which holder each reference names |
//! | | 16 each | digests of the similar pages, in order |
//! | | 16 each | digests of the raw pages, in order, if the flags say so: only between agents that have agreed upon it |
//! | | | data: the raw pages, in order; then what differs in the similar ones. Noise follows the compressed rest |

mod codec;
mod view;

use rackferry_dedup_index::DomainId;

use super::{Digest, Holder, Put};

pub use codec::{Codec, Noise, ZSTD_STREAMS};
pub use view::BatchView;

/// Most pages with content (raw or by reference) in one batch: 1 MiB, what one read of QEMU's
/// stream yields.
pub const MAX_BATCH_PAGES: usize = 256;

/// Most runs of a batch: see [`super::MAX_PAYLOAD`].
const MAX_RUNS: usize = 1 << 17;
const MAX_HOLDERS: usize = 256;
const HOLDER_LEN: usize = 12;
const RUN_LEN: usize = 12;
const FLAG_PACKED: u8 = 1;
const FLAG_ROOT: u8 = 2;
const FLAG_DIGESTS: u8 = 4;
const FLAG_DOMAIN: u8 = 8;
const FLAG_NOISE: u8 = 16;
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
    /// Empty unless the data is compressed.
    pub noise: Noise,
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
        self.noise = Noise::default();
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
        codec: Codec,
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
        let has_noise = self.noise.pages() > 0;
        let flags = flag
            | domain.map_or(0, |_| FLAG_DOMAIN)
            | if codec == Codec::Plain { 0 } else { FLAG_PACKED }
            | if has_noise { FLAG_NOISE } else { 0 };
        let [codec, stream] = codec.encode();
        out.put_u64(seq);
        out.extend_from_slice(&[flags, codec, stream, 0]);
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
        if has_noise {
            out.extend_from_slice(&self.noise.0);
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
