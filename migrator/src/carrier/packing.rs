//! Compression of layouts, and so of device state.

use std::io;

use rackferry_migrator_protocol::carried::LAYOUT_BYTES;
use zstd::bulk::{Compressor, Decompressor};

use crate::compress::Compressibility;

const PLAIN: u8 = 0;
const ZSTD: u8 = 1;
/// Smaller layouts are always compressed: it takes no time, and most are runs of one instruction.
const LARGE: usize = 16 << 10;

pub(super) struct Packer {
    zstd: Compressor<'static>,
    known: Compressibility,
    packed: Vec<u8>,
}

impl Packer {
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            zstd: Compressor::new(1)?,
            known: Compressibility::default(),
            packed: Vec::new(),
        })
    }

    /// Appends the layout to `out`.
    pub fn pack(
        &mut self,
        layout: &[u8],
        is_worth_time: bool,
        out: &mut Vec<u8>,
    ) -> io::Result<()> {
        let is_large = layout.len() >= LARGE;
        let mut has_shrunk = false;
        if !is_large || is_worth_time && self.known.is_tried() {
            self.packed.clear();
            self.packed.reserve(zstd::zstd_safe::compress_bound(layout.len()));
            has_shrunk = self.zstd.compress_to_buffer(layout, &mut self.packed)? < layout.len();
            if is_large {
                self.known.note(self.packed.len() < layout.len() / 32 * 31);
            }
        }
        out.push(if has_shrunk { ZSTD } else { PLAIN });
        out.extend_from_slice(if has_shrunk { &self.packed } else { layout });
        Ok(())
    }
}

#[derive(Default)]
pub(super) struct Unpacker {
    zstd: Decompressor<'static>,
    layout: Vec<u8>,
}

impl Unpacker {
    pub fn unpack<'a>(&'a mut self, packed: &'a [u8]) -> io::Result<&'a [u8]> {
        match packed.split_first() {
            Some((&PLAIN, layout)) => Ok(layout),
            Some((&ZSTD, frame)) => {
                self.layout.clear();
                self.layout.reserve(LAYOUT_BYTES);
                self.zstd.decompress_to_buffer(frame, &mut self.layout)?;
                Ok(&self.layout)
            }
            _ => Err(io::Error::other("a layout has an unknown encoding")),
        }
    }
}
