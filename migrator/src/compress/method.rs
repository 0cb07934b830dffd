//! Compresses the contents of a batch as its rung and its target ask, and gets them back.

use std::io;

use lz4::block::{compress_bound, compress_to_buffer, decompress_to_buffer};
use rackferry_dedup_index::{PAGE_SIZE, Page};
use rackferry_migrator_protocol::frame::{BatchView, Codec, Noise};
use rackferry_migrator_protocol::session::ladder::Rung;

use super::streams::{Packers, StreamUnpacker, Turn};
use super::{compress_parts, damaged, gathered, holds, with_decompressor};

/// How one batch is compressed.
pub enum Method {
    /// All of it as one zstd frame, which every agent reads.
    Portable(Rung),
    Lz4,
    Zstd(Rung),
    Stream(Turn),
}

/// Compressed bytes, in memory that serves one batch after another.
#[derive(Default)]
pub struct Output {
    /// It may be longer than the bytes, because lz4 writes only to memory that is filled already.
    room: Vec<u8>,
    length: usize,
}

impl Output {
    pub fn bytes(&self) -> &[u8] {
        &self.room[..self.length]
    }

    pub fn clear(&mut self) {
        self.length = 0;
    }

    /// Replaces the bytes by what `write` puts into an empty vector.
    pub fn fill(&mut self, write: impl FnOnce(&mut Vec<u8>) -> io::Result<()>) -> io::Result<()> {
        self.clear();
        self.room.clear();
        write(&mut self.room)?;
        self.length = self.room.len();
        Ok(())
    }

    fn fill_with_lz4(&mut self, input: &[u8]) -> io::Result<()> {
        let most = compress_bound(input.len())?;
        if self.room.len() < most {
            self.room.reserve_exact(most - self.room.len());
            self.room.resize(most, 0);
        }
        self.length = compress_to_buffer(input, None, false, &mut self.room)?;
        Ok(())
    }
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

    /// Makes `out` the compressed `parts`. The next part of a stream must be sent, however large.
    pub fn pack<'a>(
        self,
        parts: impl Iterator<Item = &'a [u8]>,
        out: &mut Output,
    ) -> io::Result<Codec> {
        match self {
            Self::Portable(rung) | Self::Zstd(rung) => {
                out.fill(|out| compress_parts(parts, rung, out)).map(|()| Codec::Zstd)
            }
            Self::Lz4 => gathered(parts, |input| out.fill_with_lz4(input)).map(|()| Codec::Lz4),
            Self::Stream(Turn { number, mut stream }) => {
                out.fill(|out| stream.pack(parts, out)).map(|()| Codec::Stream(number))
            }
        }
    }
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
