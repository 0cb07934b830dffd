//! Messages of a post-copy connection. Pages are numbered over the blocks of main memory, in the
//! order of QEMU's stream.

use rackferry_dedup_index::DomainId;

use super::{Digest, FrameError, Put, Reader};

/// Pages of a request or an answer: a huge page.
const MAX_WANTED: usize = 512;

/// What a target asks for. Each kind has its own queue at the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Want {
    /// Contents that the guest waits for.
    Fault,
    Digests,
    /// Contents, in the background.
    Pages,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Postcopy {
    /// Source: the pages of each block, and the dedup domain if the rack is to be searched.
    Begin {
        blocks: Vec<u32>,
        domain: Option<DomainId>,
    },
    /// Target: the answer to `Begin` and to `Seal`.
    Done,
    /// Target: why not.
    Refused(String),
    /// Source: the target's copies of these pages are outdated. It may discard the aligned `group`
    /// of pages around each.
    Stale {
        pages: Vec<u32>,
        group: u32,
    },
    /// Target: the answer to `Stale`.
    Settled,
    /// Source: the VM is stopped, and all stale pages were named.
    Seal,
    Want(Want, Vec<u32>),
    /// Source: pages with their digests. That of a zero page is zero.
    Digests(Vec<(u32, Digest)>),
    /// Source: the contents of pages.
    Pages {
        is_fault: bool,
        zstd: bool,
        pages: Vec<u32>,
        data: Vec<u8>,
    },
    /// Target: it has every page. With its figures as JSON.
    Complete(String),
}

impl Postcopy {
    /// Appends the payload to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut list = |tag: u8, numbers: &[u32]| {
            out.put_u8(tag);
            out.put_u32(numbers.len() as u32);
            numbers.iter().for_each(|number| out.put_u32(*number));
        };
        match self {
            Self::Begin { blocks, domain } => {
                list(1, blocks);
                out.extend(domain.iter().flat_map(|domain| domain.0));
            }
            Self::Done => list(2, &[]),
            Self::Refused(why) => {
                list(3, &[]);
                out.put_text(why);
            }
            Self::Stale { pages, group: 1 } => list(4, pages),
            Self::Stale { pages, group } => {
                list(4, pages);
                out.put_u32(*group);
            }
            Self::Settled => list(5, &[]),
            Self::Seal => list(6, &[]),
            Self::Complete(figures) => {
                list(7, &[]);
                out.put_text(figures);
            }
            Self::Want(want, pages) => list(8 + *want as u8, pages),
            Self::Digests(pages) => {
                list(11, &Vec::from_iter(pages.iter().map(|(page, _)| *page)));
                pages.iter().for_each(|(_, digest)| out.extend(digest.0));
            }
            Self::Pages { is_fault, zstd, pages, data } => {
                list(12, pages);
                out.extend([u8::from(*is_fault), u8::from(*zstd)]);
                out.extend_from_slice(data);
            }
        }
    }

    pub fn decode(payload: &[u8]) -> Result<Self, FrameError> {
        let mut r = Reader::new(payload);
        let tag = r.u8()?;
        let pages: Vec<u32> = (0..r.count(4)?).map(|_| r.u32()).collect::<Result<_, _>>()?;
        let message = match tag {
            1 if r.is_empty() => Self::Begin { blocks: pages, domain: None },
            1 => Self::Begin { blocks: pages, domain: Some(DomainId(r.digest()?.0)) },
            2 => Self::Done,
            3 => Self::Refused(r.text()?.to_owned()),
            4 => Self::Stale { pages, group: if r.is_empty() { 1 } else { r.u32()? } },
            5 => Self::Settled,
            6 => Self::Seal,
            7 => Self::Complete(r.text()?.to_owned()),
            _ if pages.len() > MAX_WANTED => return Err(FrameError::Count(pages.len())),
            8 => Self::Want(Want::Fault, pages),
            9 => Self::Want(Want::Digests, pages),
            10 => Self::Want(Want::Pages, pages),
            11 => {
                let named = pages.into_iter().map(|page| r.digest().map(|digest| (page, digest)));
                Self::Digests(named.collect::<Result<_, _>>()?)
            }
            12 => {
                let (is_fault, zstd) = (r.u8()? == 1, r.u8()? == 1);
                return Ok(Self::Pages { is_fault, zstd, pages, data: r.rest().to_vec() });
            }
            _ => return Err(FrameError::Value { field: "post-copy message", value: tag.into() }),
        };
        r.finish()?;
        Ok(message)
    }
}
