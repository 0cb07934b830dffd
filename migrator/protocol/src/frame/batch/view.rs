//! Checks and reads a batch at its target.

use rackferry_dedup_index::DomainId;

use super::{
    Codec, FLAG_DIGESTS, FLAG_DOMAIN, FLAG_NOISE, FLAG_PACKED, FLAG_ROOT, HOLDER_LEN,
    MAX_BATCH_PAGES, MAX_HOLDERS, MAX_RUNS, Noise, PUBLIC_LEN, RUN_LEN, Run, RunKind, UNHASHED,
};
use crate::frame::{Digest, FrameError, Holder, Reader};

/// A received batch, checked once and read in place.
#[derive(Debug, Clone, Copy)]
pub struct BatchView<'a> {
    /// Number of the batch.
    pub seq: u64,
    /// Unpacked, the data has 4096 bytes for each raw and each similar page.
    pub codec: Codec,
    /// The pages that the data ends with, if it is compressed.
    pub noise: Noise,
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
        if view.similar_pages > 0 && !view.is_packed() {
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
        let known = FLAG_PACKED | FLAG_ROOT | FLAG_DIGESTS | FLAG_DOMAIN | FLAG_NOISE;
        let (codec, reserved) = ([r.u8()?, r.u8()?], r.u8()?);
        let has_both = flags & FLAG_ROOT != 0 && flags & FLAG_DIGESTS != 0;
        if flags & !known != 0 || has_both || reserved != 0 {
            return Err(FrameError::Value { field: "batch flags", value: flags.into() });
        }
        let unknown = FrameError::Value { field: "codec", value: u16::from_le_bytes(codec).into() };
        let codec = Codec::decode(flags & FLAG_PACKED != 0, codec).ok_or(unknown)?;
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
        let mut noise = Noise::default();
        if flags & FLAG_NOISE != 0 {
            noise.0.copy_from_slice(r.bytes(Noise::LEN)?);
        }
        let holders_read = r.bytes(holders * HOLDER_LEN)?;
        let runs = r.bytes(runs * RUN_LEN)?;
        let pages = Pages::of(runs)?;
        let similar_pages = limited(pages.similar, refs)?;
        let view = Self {
            seq,
            codec,
            noise,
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
        if !self.is_packed() && self.data.len() != (self.raw_pages + self.similar_pages) * 4096 {
            return Err(FrameError::Value { field: "data length", value: self.data.len() as u64 });
        }
        let noise = self.noise.pages();
        let mut beyond = self.raw_pages + self.similar_pages..MAX_BATCH_PAGES;
        let fits = self.is_packed() && noise * 4096 <= self.data.len();
        if noise > 0 && (!fits || beyond.any(|at| self.noise.has(at))) {
            return Err(FrameError::Value { field: "pages of noise", value: noise as u64 });
        }
        // What deltas make is compared with the root.
        if pages.deltas > 0 && (!self.is_packed() || self.root.is_none()) {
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

    /// Whether its data is compressed.
    pub fn is_packed(&self) -> bool {
        self.codec != Codec::Plain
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
        self.runs
            .as_chunks::<RUN_LEN>()
            .0
            .iter()
            .map(|b| decode_run(b).expect("decode() checked every run"))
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
        for run in runs.as_chunks::<RUN_LEN>().0 {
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
