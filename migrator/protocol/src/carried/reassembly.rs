//! Joins layouts and pages, and hands out the pieces in their order.

use std::collections::VecDeque;

use thiserror::Error;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{PIECE_BYTES, QUEUE_BYTES, QUEUE_PIECES, block_of, layout};
use crate::frame::{Digest, FrameError};
use crate::stream::{PAGE_SIZE, PageId};

/// Delivered pieces whose memory is kept for later ones: a full queue.
const SPARE: usize = QUEUE_BYTES / PIECE_BYTES + 1;

#[derive(Debug, Error, PartialEq, Eq)]
pub enum PieceError {
    #[error("the layout of a piece: {0}")]
    Layout(#[from] FrameError),
    #[error("the source sent more than may wait for QEMU")]
    Overrun,
    #[error("piece {0} differs from what the source has read")]
    Checksum(u64),
}

#[derive(Debug)]
struct Hole {
    at: usize,
    id: PageId,
    digest: Option<Digest>,
    /// This host did not have the content.
    is_new: bool,
}

#[derive(Debug, Default)]
pub struct Piece {
    pub bytes: Vec<u8>,
    holes: Vec<Hole>,
    filled: usize,
    checksum: u64,
}

impl Piece {
    /// Where QEMU will put the contents that have a label.
    pub fn labelled(&self) -> impl Iterator<Item = (PageId, Digest)> {
        self.holes.iter().filter_map(|hole| Some((hole.id, hole.digest?)))
    }

    /// Those of them that are new to this host.
    pub fn new_contents(&self) -> impl Iterator<Item = (PageId, Digest)> {
        self.holes
            .iter()
            .filter(|hole| hole.is_new)
            .filter_map(|hole| Some((hole.id, hole.digest?)))
    }
}

#[derive(Debug, Default)]
pub struct Reassembly {
    waiting: VecDeque<Piece>,
    waiting_bytes: usize,
    /// The number of the first that waits.
    first: u64,
    checksum: u64,
    spare: Vec<Piece>,
}

impl Reassembly {
    /// Begins the next piece.
    pub fn open(&mut self, layout: &[u8]) -> Result<(), PieceError> {
        if self.waiting.len() > QUEUE_PIECES || self.waiting_bytes > QUEUE_BYTES + PIECE_BYTES {
            return Err(PieceError::Overrun);
        }
        let mut piece = self.spare.pop().unwrap_or_default();
        let hole = |id, at| piece.holes.push(Hole { at, id, digest: None, is_new: false });
        piece.checksum = layout::read(layout, &mut piece.bytes, hole)?;
        self.waiting_bytes += piece.bytes.len();
        self.waiting.push_back(piece);
        Ok(())
    }

    fn index(&self, block: u16) -> usize {
        block_of(u64::from(block).wrapping_sub(self.first)).into()
    }

    /// The number of pages of a piece that waits.
    pub fn pages(&self, block: u16) -> Option<u32> {
        self.waiting.get(self.index(block)).map(|piece| piece.holes.len() as u32)
    }

    pub fn fill(&mut self, block: u16, page: u32, content: &[u8; PAGE_SIZE]) {
        let index = self.index(block);
        let Some(piece) = self.waiting.get_mut(index) else { return };
        if let Some(hole) = piece.holes.get(page as usize) {
            piece.bytes[hole.at..][..PAGE_SIZE].copy_from_slice(content);
            piece.filled += 1;
        }
    }

    /// Notes the digests of pages, and whether their contents are new to this host.
    pub fn label(&mut self, block: u16, first: u32, digests: &[Digest], are_new: bool) {
        let index = self.index(block);
        let Some(piece) = self.waiting.get_mut(index) else { return };
        for (hole, digest) in piece.holes.iter_mut().skip(first as usize).zip(digests) {
            hole.digest = Some(*digest);
            hole.is_new = are_new;
        }
    }

    /// The next piece, if it is whole.
    pub fn take(&mut self) -> Result<Option<Piece>, PieceError> {
        let Some(piece) = self.waiting.pop_front_if(|it| it.filled >= it.holes.len()) else {
            return Ok(None);
        };
        self.checksum = xxh3_64_with_seed(&piece.bytes, self.checksum);
        if self.checksum != piece.checksum {
            return Err(PieceError::Checksum(self.first));
        }
        self.first += 1;
        self.waiting_bytes -= piece.bytes.len();
        Ok(Some(piece))
    }

    pub fn give_back(&mut self, mut piece: Piece) {
        // Hundreds of small pieces may wait: they must not each inherit a large buffer.
        if self.spare.len() < SPARE && piece.bytes.len() * 4 >= piece.bytes.capacity() {
            piece.holes.clear();
            self.spare.push(Piece { filled: 0, ..piece });
        }
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// The checksum of all pieces that were taken.
    pub fn checksum(&self) -> u64 {
        self.checksum
    }
}
