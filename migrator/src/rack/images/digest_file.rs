//! The fingerprints of an image's blocks: 8 bytes each, little-endian, in the order of the disk.
//! Zeros and holes stand for blocks without content. All calls block.

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use rackferry_dedup_index::{Fingerprint, SEGMENT_BLOCKS};
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, fstatvfs, seek};
use rustix::io::Errno;

const ENTRY: usize = 8;
const SEGMENT: usize = ENTRY * SEGMENT_BLOCKS as usize;
/// Digest files leave so much of their file system to the agent's state, or a tenth of a small one.
const LEFT_FREE: u64 = 1 << 30;

/// Frees bytes of a file whose outdated contents do no harm. They stay on a file system without
/// holes.
pub fn punch(file: &File, bytes: Range<u64>) -> io::Result<()> {
    if bytes.is_empty() {
        return Ok(());
    }
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    match fallocate(file, flags, bytes.start, bytes.end - bytes.start) {
        Err(Errno::NOTSUP) => Ok(()),
        punched => Ok(punched?),
    }
}

#[derive(Debug)]
pub struct DigestFile(pub File);

impl DigestFile {
    pub fn write(&self, blocks: &[(u32, Fingerprint)]) -> io::Result<()> {
        let room = fstatvfs(&self.0)?;
        if room.f_bavail * room.f_frsize < LEFT_FREE.min(room.f_blocks * room.f_frsize / 10) {
            return Err(io::Error::other("state_dir is too full for digest files"));
        }
        let mut bytes = Vec::new();
        for run in blocks.chunk_by(|one, next| one.0.checked_add(1) == Some(next.0)) {
            bytes.clear();
            bytes.extend(run.iter().flat_map(|(_, print)| print.0.get().to_le_bytes()));
            self.0.write_all_at(&bytes, u64::from(run[0].0) * ENTRY as u64)?;
        }
        Ok(())
    }

    /// Notes that these blocks have no content any more.
    pub fn erase(&self, numbers: Range<u64>) -> io::Result<()> {
        punch(&self.0, numbers.start * ENTRY as u64..numbers.end * ENTRY as u64)
    }

    /// The blocks of the segment that begins with this one.
    pub(super) fn segment(&self, first: u32) -> io::Result<Vec<(u32, Fingerprint)>> {
        let mut bytes = [0; SEGMENT];
        let read = self.0.read_at(&mut bytes, u64::from(first) * ENTRY as u64)?;
        let print =
            |entry: &[u8; ENTRY]| NonZeroU64::new(u64::from_le_bytes(*entry)).map(Fingerprint);
        let entries = bytes[..read].as_chunks().0.iter().zip(first..=u32::MAX);
        Ok(entries.filter_map(|(entry, number)| Some((number, print(entry)?))).collect())
    }

    pub fn each_segment(&self, mut visit: impl FnMut(&[(u32, Fingerprint)])) -> io::Result<()> {
        let mut at = 0;
        loop {
            at = match seek(&self.0, SeekFrom::Data(at)) {
                Err(Errno::NXIO) => return Ok(()),
                data => data?,
            };
            visit(&self.segment(u32::try_from(at / ENTRY as u64).map_err(io::Error::other)?)?);
            at += SEGMENT as u64;
        }
    }
}
