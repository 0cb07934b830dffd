//! Compression of pages, skipped while it gains nothing.

mod chain;
mod method;
mod streams;

use std::cell::RefCell;
use std::io;

use rackferry_dedup_index::PAGE_SIZE;
use rackferry_migrator_protocol::frame::MAX_BATCH_PAGES;
use rackferry_migrator_protocol::session::ladder::Rung;
use zstd::bulk;

pub(crate) use chain::{Chain, Unchain};
pub(crate) use method::{Method, Output, unpack};
pub(crate) use streams::{Packers, StreamUnpacker, Unpackers};

/// The lowest level of zstd that is used.
const LEVEL: i32 = 1;

/// The largest content of a zstd frame.
pub const FRAME_BYTES: usize = MAX_BATCH_PAGES * PAGE_SIZE;

/// Data that shrinks by less than this is sent as it is: decompressing it would cost more than it
/// saves.
const WORTH_PERCENT: usize = 97;

/// After so many batches in a row that did not shrink, only one of so many is tried.
const GIVE_UP_AFTER: u32 = 4;
const TRY_ONE_OF: u32 = 16;

/// Whether a session's next batch is worth compressing, by what has become of those before.
#[derive(Debug, Default)]
pub struct Compressibility {
    in_vain: u32,
}

impl Compressibility {
    /// The last pages have shrunk, or it was not tried: whether it is worth much work to make the
    /// next ones smaller.
    pub fn is_likely(&self) -> bool {
        self.in_vain < GIVE_UP_AFTER
    }

    /// Whether the next batch is to be compressed.
    pub fn is_tried(&mut self) -> bool {
        if !self.is_likely() {
            self.in_vain += 1;
            return self.in_vain.is_multiple_of(TRY_ONE_OF);
        }
        true
    }

    /// A batch has shrunk, or not.
    pub fn note(&mut self, has_shrunk: bool) {
        self.in_vain = if has_shrunk { 0 } else { self.in_vain + 1 };
    }
}

/// Whether pages are sent compressed, if they take so many bytes then.
pub fn is_worth_it(bytes: usize, pages: usize) -> bool {
    bytes * 100 < pages * PAGE_SIZE * WORTH_PERCENT
}

thread_local! {
    /// One a thread, not one a session: no more are at work at a time. They remember nothing from
    /// frame to frame, so they may serve all dedup domains.
    static COMPRESSOR: RefCell<Option<bulk::Compressor<'static>>> = const { RefCell::new(None) };
    static DECOMPRESSOR: RefCell<Option<bulk::Decompressor<'static>>> = const { RefCell::new(None) };
    static INPUT: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// The level of zstd that is nearest to a rung.
fn level(rung: Rung) -> i32 {
    rung.level().unwrap_or(LEVEL)
}

/// Calls `pack` with all of `parts` in one piece. A single part is not copied.
fn gathered<'a, T>(parts: impl Iterator<Item = &'a [u8]>, pack: impl FnOnce(&[u8]) -> T) -> T {
    let mut parts = parts.peekable();
    let first = parts.next().unwrap_or_default();
    if parts.peek().is_none() {
        return pack(first);
    }
    INPUT.with_borrow_mut(|input| {
        input.clear();
        input.extend_from_slice(first);
        parts.for_each(|part| input.extend_from_slice(part));
        pack(input)
    })
}

/// Makes `output` one zstd frame of these pages, however large it gets, at the level that is
/// nearest to the rung.
pub fn compress<'a>(
    pages: impl Iterator<Item = &'a [u8; PAGE_SIZE]>,
    rung: Rung,
    output: &mut Vec<u8>,
) -> io::Result<()> {
    compress_parts(pages.map(|page| &page[..]), rung, output)
}

/// Like [`compress`], for bytes that need not be pages.
pub fn compress_parts<'a>(
    parts: impl Iterator<Item = &'a [u8]>,
    rung: Rung,
    output: &mut Vec<u8>,
) -> io::Result<()> {
    COMPRESSOR.with_borrow_mut(|compressor| {
        let zstd = match compressor {
            Some(zstd) => zstd,
            None => {
                let mut zstd = bulk::Compressor::new(LEVEL)?;
                zstd.include_checksum(false)?;
                zstd.include_contentsize(false)?;
                compressor.insert(zstd)
            }
        };
        zstd.set_parameter(zstd::zstd_safe::CParameter::CompressionLevel(level(rung)))?;
        gathered(parts, |input| {
            output.clear();
            output.reserve(zstd::zstd_safe::compress_bound(input.len()));
            zstd.compress_to_buffer(input, output).map(drop)
        })
    })
}

/// Pages before a page that it is compressed with. More change little: what a page saves in a batch
/// is mostly tables, which zstd writes once for 128 KiB.
const NEIGHBOURS: usize = 7;
/// One in so many pages of a kind is compressed with its neighbours, which takes fifteen times as
/// long as alone.
const WITH_NEIGHBOURS: u32 = 8;
/// Kinds of pages, by their size alone: what shrinks little gains little from its neighbours.
const KINDS: usize = 4;

/// Tells how much single pages add to a compressed batch.
pub struct Sizes {
    zstd: bulk::Compressor<'static>,
    input: Vec<u8>,
    output: Vec<u8>,
    kinds: [Kind; KINDS],
}

/// What pages of a kind have shown.
#[derive(Clone, Copy, Default)]
struct Kind {
    asked: u32,
    /// Bytes of those that were compressed with their neighbours: what they have added, and alone.
    added: usize,
    alone: usize,
}

impl Sizes {
    /// With its own work memory.
    pub fn new() -> io::Result<Self> {
        let most = (NEIGHBOURS + 1) * PAGE_SIZE;
        let output = Vec::with_capacity(zstd::zstd_safe::compress_bound(most));
        let zstd = bulk::Compressor::new(LEVEL)?;
        let input = Vec::with_capacity(most);
        Ok(Self { zstd, input, output, kinds: Default::default() })
    }

    /// Bytes that the page at a place of some adds, once compressed with those right before it; its
    /// own if it does not shrink. Most are told by what pages before them have added for their size
    /// alone: right for many together, not for each.
    pub fn of(&mut self, pages: &[&[u8; PAGE_SIZE]], at: usize) -> usize {
        self.take(&pages[at..=at]);
        let alone = self.compressed(PAGE_SIZE);
        let number = (alone * KINDS / PAGE_SIZE).min(KINDS - 1);
        let mut kind = self.kinds[number];
        if kind.asked.is_multiple_of(WITH_NEIGHBOURS) {
            self.take(&pages[at.saturating_sub(NEIGHBOURS)..=at]);
            let all = self.compressed(self.input.len());
            kind.added += all.saturating_sub(self.compressed(self.input.len() - PAGE_SIZE));
            kind.alone += alone;
        }
        kind.asked = kind.asked.wrapping_add(1);
        self.kinds[number] = kind;
        (alone * kind.added / kind.alone).clamp(1, PAGE_SIZE)
    }

    fn take(&mut self, pages: &[&[u8; PAGE_SIZE]]) {
        self.input.clear();
        pages.iter().for_each(|page| self.input.extend_from_slice(*page));
    }

    /// Bytes of the first so many of the input once compressed.
    fn compressed(&mut self, bytes: usize) -> usize {
        if bytes == 0 {
            return 0;
        }
        self.output.clear();
        let size = self.zstd.compress_to_buffer(&self.input[..bytes], &mut self.output);
        size.map_or(bytes, |size| size.min(bytes))
    }
}

/// Makes `output` exactly `pages` pages, out of one zstd frame.
pub fn decompress(frame: &[u8], pages: usize, output: &mut Vec<u8>) -> io::Result<()> {
    holds(expand(frame, output)?, pages * PAGE_SIZE)
}

/// Makes `output` the content of one zstd frame of at most [`FRAME_BYTES`], and returns its length.
pub fn expand(frame: &[u8], output: &mut Vec<u8>) -> io::Result<usize> {
    output.clear();
    output.reserve(FRAME_BYTES);
    with_decompressor(|zstd| zstd.decompress_to_buffer(frame, output))
}

fn with_decompressor(
    unpack: impl FnOnce(&mut bulk::Decompressor<'static>) -> io::Result<usize>,
) -> io::Result<usize> {
    DECOMPRESSOR.with_borrow_mut(|decompressor| match decompressor {
        Some(zstd) => unpack(zstd),
        None => unpack(decompressor.insert(bulk::Decompressor::new()?)),
    })
}

fn holds(held: usize, wanted: usize) -> io::Result<()> {
    if held == wanted {
        return Ok(());
    }
    Err(damaged(format!("compressed pages hold {held} bytes, their header says {wanted}")))
}

fn damaged(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_come_back_and_a_wrong_count_is_an_error() {
        let (mut frame, mut back) = (vec![1; 5], vec![2; 5]);
        let pages = [[7u8; PAGE_SIZE], [9; PAGE_SIZE]];
        compress(pages.iter(), Rung::Zstd1, &mut frame).expect("zstd");
        assert!(frame.len() < 200);
        decompress(&frame, 2, &mut back).expect("zstd");
        assert_eq!(back, pages.as_flattened());
        assert!(decompress(&frame, 1, &mut back).is_err());
        assert!(decompress(&frame[..frame.len() - 1], 2, &mut back).is_err());
    }

    /// Text-like pages: what they add one by one is what all take together, except for the tables
    /// of each batch.
    #[test]
    fn sizes_of_pages_add_up_to_that_of_their_batch() {
        let mut state = 1u64;
        let mut letter = || {
            state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            b'a' + ((state >> 56) % 16) as u8 * ((state >> 40) % 2) as u8
        };
        let pages: Vec<[u8; PAGE_SIZE]> =
            (0..64).map(|_| std::array::from_fn(|_| letter())).collect();
        let pages: Vec<&[u8; PAGE_SIZE]> = pages.iter().collect();
        let mut sizes = Sizes::new().expect("zstd");
        let singly: usize = (8..64).map(|at| sizes.of(&pages, at)).sum();
        let mut batch = Vec::new();
        compress(pages[8..].iter().copied(), Rung::Zstd1, &mut batch).expect("zstd");
        let together = batch.len();
        assert!(singly.abs_diff(together) * 50 < together, "{singly} {together}");
    }

    #[test]
    fn what_does_not_shrink_is_soon_not_even_tried_but_now_and_then() {
        let mut state = 1u64;
        let noise: [u8; PAGE_SIZE] = std::array::from_fn(|_| {
            state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            (state >> 56) as u8
        });
        let shrinks = |page: &[u8; PAGE_SIZE]| {
            let mut frame = Vec::new();
            compress([page].into_iter(), Rung::Zstd1, &mut frame).expect("zstd");
            is_worth_it(frame.len(), 1)
        };
        let mut compressibility = Compressibility::default();
        let mut tried = 0;
        for _ in 0..200 {
            if compressibility.is_tried() {
                tried += 1;
                compressibility.note(shrinks(&noise));
            }
        }
        assert_eq!(tried, 4 + 13);
        assert!(!compressibility.is_likely());
        compressibility.note(shrinks(&[0; PAGE_SIZE]));
        assert!(compressibility.is_tried() && compressibility.is_likely());
    }
}
