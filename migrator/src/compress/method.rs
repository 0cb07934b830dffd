//! Compresses the contents of a batch as its rung and its target ask, and gets them back.

use std::cell::RefCell;
use std::io;

use lz4::block::{compress_bound, compress_to_buffer, decompress_to_buffer};
use rackferry_dedup_index::{PAGE_SIZE, Page};
use rackferry_migrator_protocol::frame::{BatchView, Codec, Noise};
use rackferry_migrator_protocol::session::ladder::Rung;

use super::streams::{Packers, StreamUnpacker, Turn};
use super::{compress, damaged, gathered, holds, with_decompressor};

/// How one batch is compressed.
pub enum Method {
    /// All of it as one zstd frame, which every agent reads.
    Portable(Rung),
    Lz4,
    Zstd(Rung),
    Stream(Turn),
}

thread_local! {
    /// lz4 writes only to memory that is filled already.
    static LZ4_OUTPUT: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

impl Method {
    /// For a batch of this rung and a target that knows all codecs, beside so many `idle` cores.
    pub async fn of(rung: Rung, streams: &mut Packers, idle: usize) -> Self {
        if rung <= Rung::Lz4 {
            return Self::Lz4;
        }
        streams.turn(rung, idle).await.map_or(Self::Zstd(rung), Self::Stream)
    }

    /// The pages that it leaves out of the compressed data.
    pub fn noise<'a>(&self, pages: impl Iterator<Item = &'a Page>) -> Noise {
        if matches!(self, Self::Portable(_)) { Noise::default() } else { Noise::among(pages) }
    }

    /// Makes `out` the compressed pages. The next part of a stream must be sent, however large.
    pub fn pack<'a>(
        self,
        pages: impl Iterator<Item = &'a Page>,
        out: &mut Vec<u8>,
    ) -> io::Result<Codec> {
        out.clear();
        match self {
            Self::Portable(rung) | Self::Zstd(rung) => {
                compress(pages, rung, out).map(|()| Codec::Zstd)
            }
            Self::Lz4 => {
                gathered(pages.map(|page| &page[..]), |input| lz4(input, out)).map(|()| Codec::Lz4)
            }
            Self::Stream(Turn { number, mut stream }) => {
                stream.pack(pages.map(|page| &page[..]), out).map(|()| Codec::Stream(number))
            }
        }
    }
}

fn lz4(input: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
    LZ4_OUTPUT.with_borrow_mut(|output| {
        let most = compress_bound(input.len().max(super::FRAME_BYTES))?;
        if output.len() < most {
            *output = vec![0; most];
        }
        let length = compress_to_buffer(input, None, false, output)?;
        out.extend_from_slice(&output[..length]);
        Ok(())
    })
}

/// Fills `out` with the contents of a compressed batch, for which it must be just large enough.
/// `stream` is the one that the batch names.
pub fn unpack(
    view: &BatchView<'_>,
    stream: Option<&mut StreamUnpacker>,
    out: &mut [u8],
) -> io::Result<()> {
    let (packed, mut noise) = view.data.split_at(view.data.len() - view.noise.pages() * PAGE_SIZE);
    let wanted = out.len() - noise.len();
    let front = &mut out[..wanted];
    let held = match (view.codec, stream) {
        (Codec::Zstd, _) => with_decompressor(|zstd| zstd.decompress_to_buffer(packed, front)),
        (Codec::Lz4, _) => decompress_to_buffer(packed, Some(wanted as i32), front),
        (Codec::Stream(_), Some(stream)) => stream.unpack(packed, front),
        (Codec::Stream(_) | Codec::Plain, _) => Err(damaged("its codec is out of place")),
    };
    let failed =
        |error: io::Error| damaged(format!("batch {} cannot be unpacked: {error}", view.seq));
    held.and_then(|held| holds(held, wanted)).map_err(failed)?;

    // From the end, each page moves back by the noise before it.
    let mut end = out.len();
    while !noise.is_empty() {
        let start = end - PAGE_SIZE;
        if view.noise.has(start / PAGE_SIZE) {
            let (rest, page) = noise.split_at(noise.len() - PAGE_SIZE);
            out[start..end].copy_from_slice(page);
            noise = rest;
        } else {
            out.copy_within(start - noise.len()..end - noise.len(), start);
        }
        end = start;
    }
    Ok(())
}
