//! Fills the memory of a VM from outside.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result};

use super::ram::Ram;

const PIECE: u64 = 1 << 20;
/// Around these offsets lies what the firmware works with: at both ends of memory, and where q35
/// splits it.
const SPLIT: u64 = 2 << 30;
const SPARED: u64 = 16 << 20;
/// Until it boots, SeaBIOS runs just below the last 16 MiB.
const SPARED_AT_END: u64 = 18 << 20;

/// Fills the guest memory of `bytes` that QEMU `pid` has, except for what its firmware works with.
/// Below `common` bytes all VMs get the same content, from there on one that is nowhere else.
pub fn fill(pid: u32, bytes: u64, common: u64) -> Result<()> {
    fill_part(pid, (bytes, bytes), common)
}

/// Fills the start of a memory; `bytes` are its size, and how much of it.
pub fn fill_part(pid: u32, bytes: (u64, u64), common: u64) -> Result<()> {
    let (mut everywhere, mut own) = (1, u64::from(pid) << 32);
    fill_with(pid, bytes, |offset, piece| {
        let state = if offset < common { &mut everywhere } else { &mut own };
        for word in piece.as_chunks_mut().0 {
            *word = random(state).to_le_bytes();
        }
        Ok(())
    })
}

/// Fills the start of a memory with the files of a disk image, which compress as real data does.
pub fn fill_from(pid: u32, bytes: (u64, u64), image: &Path) -> Result<()> {
    let image = File::open(image).context("cannot open the image")?;
    let pieces = image.metadata()?.len() / PIECE;
    fill_with(pid, bytes, |offset, piece| {
        let number = offset / PIECE;
        image.read_exact_at(piece, number % pieces * PIECE)?;
        // The image's second copy has no word in common with the first, and compresses as well.
        let copy = (number / pieces) as u8;
        piece.iter_mut().for_each(|byte| *byte ^= copy);
        Ok(())
    })
}

/// Writes into the memory of a VM from outside, at an address of its guest below 2 GiB. Its QEMU
/// does not note the write.
pub fn write(pid: u32, bytes: u64, address: u64, data: &[u8]) -> Result<()> {
    Ok(Ram::of(pid, bytes)?.write(address, data)?)
}

fn fill_with(
    pid: u32,
    (bytes, used): (u64, u64),
    mut make: impl FnMut(u64, &mut [u8]) -> Result<()>,
) -> Result<()> {
    let ram = Ram::of(pid, bytes)?;
    let mut piece = vec![0u8; PIECE as usize];
    for offset in (SPARED..used.min(bytes - SPARED_AT_END)).step_by(PIECE as usize) {
        if offset.abs_diff(SPLIT) >= SPARED {
            make(offset, &mut piece)?;
            ram.write(offset, &piece)?;
        }
    }
    Ok(())
}

/// Splitmix64.
pub(crate) fn random(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
