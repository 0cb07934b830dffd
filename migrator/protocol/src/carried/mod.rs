//! Connections that are carried byte for byte (decision 71).
//!
//! [`Splitter`] cuts a connection into pieces. Each piece travels as a layout, which has all its
//! bytes but the contents of pages, and as a batch with those. [`Reassembly`] joins both again.
//!
//! Invariant: for any input and any cuts, the output equals the input. Parsers only suggest where
//! pages lie, and a layout is made from the bytes themselves.

mod layout;
mod mirror;
mod reassembly;
mod splitter;
mod written;

pub use layout::LAYOUT_BYTES;
pub use mirror::{CHUNK_BYTES, Writes};
pub use reassembly::{Piece, PieceError, Reassembly};
pub use splitter::{Cut, Splitter, Traits};
pub use written::{SECTOR_BYTES, Written};

/// The most bytes of a piece: its pages fit one batch.
pub const PIECE_BYTES: usize = 1 << 20;
/// A source reads no more while so many bytes have not reached the target's QEMU.
pub const QUEUE_BYTES: usize = 8 << 20;
/// Nor while so many pieces have not.
pub const QUEUE_PIECES: usize = 256;

/// In batches, a piece takes the place of a RAM block.
fn block_of(piece: u64) -> u16 {
    (piece % (1 << 15)) as u16
}
