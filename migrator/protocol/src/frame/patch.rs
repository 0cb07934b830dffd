//! Patches: the lines of a page that differ from what a backup has (decision 96).

use rackferry_dedup_index::PAGE_SIZE;
use xxhash_rust::xxh3::xxh3_64;

use super::{FrameError, Put, Reader};
use crate::session::outstanding::PageId;

/// Patches of this block apply to the device state.
pub const DEVICES_BLOCK: u16 = u16::MAX;
const LINE: usize = PAGE_SIZE / u64::BITS as usize;

#[derive(Debug, Clone, Copy)]
pub struct Patch<'a> {
    pub id: PageId,
    /// A bit for each of `lines`.
    mask: u64,
    /// The checksum of the patched page.
    checksum: u64,
    lines: &'a [u8],
}

impl<'a> Patch<'a> {
    /// Appends the patch from `old` to `new`. Both have the same length, at most that of a page.
    pub fn encode(id: PageId, old: &[u8], new: &[u8], out: &mut Vec<u8>) {
        out.put_u16(id.block);
        out.put_u32(id.page);
        out.put_u64(xxh3_64(new));
        let at = out.len();
        let mut mask = 0_u64;
        out.put_u64(mask);
        let (lines, rest) = new.as_chunks::<LINE>();
        for (bit, (old, new)) in old.as_chunks::<LINE>().0.iter().zip(lines).enumerate() {
            if old != new {
                mask |= 1 << bit;
                out.extend_from_slice(new);
            }
        }
        if !rest.is_empty() {
            mask |= 1 << lines.len();
            out.extend_from_slice(rest);
            out.extend_from_slice(&[0; LINE][rest.len()..]);
        }
        out[at..][..size_of_val(&mask)].copy_from_slice(&mask.to_le_bytes());
    }

    pub fn decode_all(payload: &'a [u8]) -> Result<Vec<Self>, FrameError> {
        let mut r = Reader::new(payload);
        let mut patches = Vec::new();
        while !r.is_empty() {
            let id = PageId { block: r.u16()?, page: r.u32()? };
            let checksum = r.u64()?;
            let mask = r.u64()?;
            let lines = r.bytes(mask.count_ones() as usize * LINE)?;
            patches.push(Self { id, mask, checksum, lines });
        }
        Ok(patches)
    }

    /// False if the result is not the primary's page.
    #[must_use]
    pub fn apply(&self, page: &mut [u8]) -> bool {
        let mut mask = self.mask;
        for line in self.lines.chunks(LINE) {
            let Some(old) = page.chunks_mut(LINE).nth(mask.trailing_zeros() as usize) else {
                return false;
            };
            old.copy_from_slice(&line[..old.len()]);
            mask &= mask - 1;
        }
        xxh3_64(page) == self.checksum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_patch_fits_only_the_page_that_it_was_made_for() {
        for length in [PAGE_SIZE, 1000] {
            let mut old = vec![1; length];
            let mut new = old.clone();
            (new[0], new[length - 1]) = (2, 3);
            let mut bytes = Vec::new();
            Patch::encode(PageId { block: 1, page: 2 }, &old, &new, &mut bytes);
            assert!(bytes.len() < 3 * LINE);
            assert!(Patch::decode_all(&bytes[..bytes.len() - 1]).is_err());
            let patch = Patch::decode_all(&bytes).unwrap()[0];
            assert!(!patch.apply(&mut vec![0; length]) && !patch.apply(&mut [1; 100]));
            assert!(patch.apply(&mut old));
            assert_eq!(old, new);
        }
    }
}
