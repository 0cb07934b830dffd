//! Empty encrypted images that open with the secrets of another image. They get its LUKS header, so
//! no agent needs a secret: libvirt does not reveal private ones. QEMU knows only LUKS 1, as a
//! whole file or within qcow2.

use std::fmt;
use std::fs::File;
use std::os::unix::fs::FileExt;

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::{Deserialize, Serialize};

use crate::host::storage::image::read_extension;

/// With the version.
const MAGIC: &[u8] = b"LUKS\xba\xbe\0\x01";
const SECTOR: u64 = 512;
/// Offsets in a LUKS header.
const PAYLOAD: u64 = 104;
const KEY_BYTES: u64 = 108;
const SLOTS: u64 = 208;
const SLOT_BYTES: u64 = 48;
const SLOT_IN_USE: u64 = 0x00ac_71f3;
/// Eight slots of the longest key take less.
const HEADER_MAX: u64 = 2 << 20;

/// Offsets in a qcow2 header.
const BASE_NAME: u64 = 8;
const ENCRYPTION: u64 = 32;
const REFCOUNT_TABLE: u64 = 48;
const HEADER_LENGTH: u64 = 100;
const BY_LUKS: u32 = 2;
/// The type of the header extension that locates the LUKS header.
const EXTENSION: u32 = 0x0537_be77;
/// The cluster size of `Layout::for_luks`, which also has version 3 and reference counts of 16
/// bits.
const CLUSTER: u64 = 1 << 16;

/// A LUKS header up to its last key slot in use, in Base64. The keys in it are encrypted.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header(String);

impl fmt::Debug for Header {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Header").finish_non_exhaustive()
    }
}

impl Header {
    /// Reads that of an image whose format libvirt calls `raw` or `qcow2`.
    pub(super) fn read(image: &File, format: &str) -> Result<Self> {
        let start = if format == "qcow2" { start_in_qcow2(image)? } else { 0 };
        ensure!(bytes(image, start, MAGIC.len() as u64)? == MAGIC, "it has no header of LUKS 1");
        let word = |at| number(image, start + at, 4);
        let mut end = SLOTS + 8 * SLOT_BYTES;
        for slot in (0..8).map(|slot| SLOTS + slot * SLOT_BYTES) {
            if word(slot)? == SLOT_IN_USE {
                let sector = word(slot + 40)?;
                let stripes = word(slot + 44)?;
                let length = (word(KEY_BYTES)? * stripes).next_multiple_of(SECTOR);
                end = end.max(length.saturating_add(sector * SECTOR));
            }
        }
        ensure!(end <= HEADER_MAX, "its key slots take more than 2 MiB");
        Ok(Self(BASE64_STANDARD.encode(bytes(image, start, end)?)))
    }

    /// Makes an image of an empty file; its guest sees `size` bytes.
    pub(super) fn write_raw(&self, image: &File, size: u64) -> Result<()> {
        Ok(image.set_len(self.write(image, 0)?.saturating_add(size))?)
    }

    /// Encrypts a qcow2 image that was just created with `Layout::for_luks`. `qemu-img` would need
    /// a secret for that, and seconds of CPU time.
    pub(super) fn write_qcow2(&self, image: &File) -> Result<()> {
        let start = image.metadata()?.len().next_multiple_of(CLUSTER);
        let length = self.write(image, start)?;
        let clusters = start / CLUSTER..(start + length).div_ceil(CLUSTER);
        ensure!(clusters.end <= CLUSTER / 2, "its LUKS header is too long");
        image.set_len(clusters.end * CLUSTER)?;
        let refcounts = number(image, number(image, REFCOUNT_TABLE, 8)?, 8)?;
        for cluster in clusters {
            image.write_all_at(&1_u16.to_be_bytes(), refcounts + 2 * cluster)?;
        }
        // The other extensions, and the name of the base behind them, make way for this one.
        let head = [EXTENSION, 16].map(u32::to_be_bytes).concat();
        let extension = [head, [start, length].map(u64::to_be_bytes).concat()].concat();
        let at = number(image, HEADER_LENGTH, 4)?;
        let shift = extension.len() as u64;
        let others = bytes(image, at, CLUSTER - at - shift)?;
        image.write_all_at(&[extension, others].concat(), at)?;
        if let name @ 1.. = number(image, BASE_NAME, 8)? {
            image.write_all_at(&(name + shift).to_be_bytes(), BASE_NAME)?;
        }
        Ok(image.write_all_at(&BY_LUKS.to_be_bytes(), ENCRYPTION)?)
    }

    /// Gives the length that it has with all its slots.
    fn write(&self, image: &File, start: u64) -> Result<u64> {
        let header = BASE64_STANDARD.decode(&self.0)?;
        ensure!(header.starts_with(MAGIC), "the source has sent no header of LUKS 1");
        image.write_all_at(&header, start)?;
        Ok(number(image, start + PAYLOAD, 4)? * SECTOR)
    }
}

fn start_in_qcow2(image: &File) -> Result<u64> {
    let extension = read_extension(image, EXTENSION)?.context("it is not encrypted by LUKS")?;
    Ok(u64::from_be_bytes(*extension.first_chunk().context("its header is damaged")?))
}

/// Both formats are big-endian.
fn number(image: &File, at: u64, length: u64) -> Result<u64> {
    Ok(bytes(image, at, length)?.into_iter().fold(0, |number, byte| number << 8 | u64::from(byte)))
}

fn bytes(image: &File, at: u64, length: u64) -> Result<Vec<u8>> {
    let mut bytes = vec![0; length as usize];
    image.read_exact_at(&mut bytes, at).context("cannot read its header")?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(start: &[u8], format: &str) -> String {
        let image = tempfile::tempfile().unwrap();
        image.write_all_at(start, 0).unwrap();
        image.set_len(4096).unwrap();
        Header::read(&image, format).unwrap_err().to_string()
    }

    #[test]
    fn other_kinds_of_encryption_and_damaged_headers_are_refused() {
        assert_eq!(refusal(b"LUKS\xba\xbe\0\x02", "raw"), "it has no header of LUKS 1");
        assert_eq!(refusal(b"QFI\xfb\0\0\0\x02", "qcow2"), "it is not encrypted by LUKS");
        let huge = [MAGIC, &[0xff; 200], &[0, 0xac, 0x71, 0xf3], &[0xff; 44]].concat();
        assert_eq!(refusal(&huge, "raw"), "its key slots take more than 2 MiB");
    }
}
