//! Reads the blocks that a raw or qcow2 image has itself, by their numbers on the disk. QEMU may be
//! writing to it, and a guest may have forged its header: so no lock is taken, no other file is
//! opened, and callers check what they get against digests. All calls block.

mod read;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rackferry_dedup_index::{PAGE_SIZE, SEGMENT_BLOCKS};
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use super::image;

const BLOCK: u64 = PAGE_SIZE as u64;
/// An image gives at most so many times the bytes that it takes. Forged tables could name the same
/// clusters for terabytes.
pub const EXPANSION_MAX: u64 = 256;
/// In entries of both tables.
const OFFSET: u64 = 0x00ff_ffff_ffff_fe00;
const COMPRESSED: u64 = 1 << 62;
const READS_AS_ZERO: u64 = 1;
/// Incompatible features.
const DATA_FILE: u64 = 1 << 2;
const ZSTD: u64 = 1 << 3;
const EXTENDED_L2: u64 = 1 << 4;
/// The bits of the first subcluster, in the second half of an extended entry.
const SUBCLUSTER_DATA: u64 = 1;
const SUBCLUSTER_ZEROS: u64 = 1 << 32;

pub struct Blocks {
    file: File,
    /// The size of the disk; 0 if it cannot be read.
    bytes: u64,
    qcow2: Option<Qcow2>,
}

#[derive(Clone, Copy)]
struct Qcow2 {
    /// The size of the disk.
    bytes: u64,
    cluster_bits: u64,
    l1_table: u64,
    features: u64,
}

impl Qcow2 {
    fn cluster(self) -> u64 {
        1 << self.cluster_bits
    }

    fn has_subclusters(self) -> bool {
        self.features & EXTENDED_L2 != 0
    }

    fn entry_bytes(self) -> u64 {
        if self.has_subclusters() { 16 } else { 8 }
    }

    /// Bytes of the disk that one L2 table covers.
    fn covered(self) -> u64 {
        self.cluster() / self.entry_bytes() * self.cluster()
    }

    /// Bytes that are allocated at a time.
    fn unit(self) -> u64 {
        if self.has_subclusters() { self.cluster() / 32 } else { self.cluster() }
    }
}

/// How an image is visited.
#[derive(Clone, Copy)]
pub struct Parts {
    /// The most that a part has; a power of two.
    pub bytes: u64,
    /// Includes clusters that are known to be zeros without a read.
    pub with_zeros: bool,
}

/// Where a part of the disk lies in the file.
#[derive(Clone, Copy)]
enum Extent {
    /// The base has it.
    Absent,
    Zeros,
    Plain {
        at: u64,
    },
    Compressed {
        at: u64,
        length: u64,
        skip: u64,
        of: Qcow2,
    },
}

impl Blocks {
    /// An encrypted image has no blocks.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = image::open(path)?;
        let mut header = [0; 80];
        file.read_at(&mut header, 0)?;
        let field = |at: usize, bytes| {
            header[at..][..bytes].iter().fold(0, |n, byte| n << 8 | u64::from(*byte))
        };
        let qcow2 = image::is_qcow2(&file)?.then(|| Qcow2 {
            bytes: field(24, 8),
            cluster_bits: field(20, 4),
            l1_table: field(40, 8),
            features: if field(4, 4) < 3 { 0 } else { field(72, 8) },
        });
        let is_encrypted = field(32, 4) != 0;
        let bytes = match qcow2 {
            Some(Qcow2 { cluster_bits: 12..=21, features, bytes, .. })
                if !is_encrypted && features & DATA_FILE == 0 =>
            {
                bytes
            }
            None if !header.starts_with(b"LUKS\xba\xbe") => seek(&file, SeekFrom::End(0))?,
            _ => 0,
        };
        Ok(Self { file, bytes, qcow2 })
    }

    /// The blocks of the file itself, whatever its format is.
    pub fn plain(file: File) -> io::Result<Self> {
        Ok(Self { bytes: file.metadata()?.len(), file, qcow2: None })
    }

    pub fn is_readable(&self) -> bool {
        self.bytes > 0
    }

    /// Appends the numbers of allocated blocks, from `first` on, in at most so many steps. Returns
    /// where to go on.
    pub fn allocated(
        &self,
        first: u32,
        steps: usize,
        numbers: &mut Vec<u32>,
    ) -> io::Result<Option<u32>> {
        let last = (self.bytes / BLOCK).min(u32::MAX.into());
        let mut next = u64::from(first);
        for _ in 0..steps {
            if next >= last || numbers.len() >= steps {
                break;
            }
            let (extent, end) = self.locate_data(next * BLOCK)?;
            let mut end = (end / BLOCK).clamp(next + 1, last);
            if !matches!(extent, Extent::Absent | Extent::Zeros) {
                end = end.min(next + (steps - numbers.len()) as u64);
                numbers.extend(next as u32..end as u32);
            }
            next = end;
        }
        Ok((next < last).then_some(next as u32))
    }

    /// Where the compressed clusters of these ascending blocks end in the file; 0 without any.
    pub fn compressed_end(&self, numbers: &[u32]) -> io::Result<u64> {
        if self.qcow2.is_none() {
            return Ok(0);
        }
        let mut last = 0;
        let mut located = 0;
        for offset in numbers.iter().map(|number| u64::from(*number) * BLOCK) {
            if offset < located {
                continue;
            }
            let (extent, end) = self.locate(offset)?;
            located = end;
            if let Extent::Compressed { at, length, .. } = extent {
                last = u64::max(last, at + length);
            }
        }
        Ok(last.min(self.file.metadata()?.len()))
    }

    /// The numbers for the file's own first bytes. They follow those of the disk.
    pub fn file_blocks(&self, bytes: u64) -> Range<u32> {
        let start = self.bytes.div_ceil(BLOCK).next_multiple_of(u64::from(SEGMENT_BLOCKS));
        let number = |block: u64| u32::try_from(block).unwrap_or(u32::MAX);
        number(start)..number(start + bytes / BLOCK)
    }

    /// Visits the aligned parts that a qcow2 image has itself, even encrypted, except in ranges that
    /// are skipped.
    pub fn each_own_part(
        &self,
        parts: Parts,
        is_skipped: impl Fn(Range<u64>) -> bool,
        mut visit: impl FnMut(Range<u64>) -> io::Result<()>,
    ) -> io::Result<()> {
        let Some(of @ Qcow2 { cluster_bits: 9..=21, bytes, .. }) = self.qcow2 else {
            return Err(io::Error::other("it is no qcow2 image"));
        };
        let mut table = vec![0; of.cluster() as usize];
        let mut hole = 0..0;
        for covered in split(0..bytes, of.covered()).filter(|it| !is_skipped(it.clone())) {
            let Some(at) = self.table(of, covered.start)? else { continue };
            self.file.read_exact_at(&mut table, at)?;
            let entries = table.as_chunks().0.chunks(of.entry_bytes() as usize / 8);
            for (cluster, words) in split(covered, of.cluster()).zip(entries) {
                let [entry, bits] = [words[0], words[words.len() - 1]].map(u64::from_be_bytes);
                if bits == 0
                    || is_skipped(cluster.clone())
                    || !parts.with_zeros && self.is_zero(of, entry, &mut hole)
                {
                    continue;
                }
                let is_own = |part: &Range<u64>| {
                    let bits = bits >> (part.start % of.cluster() / of.unit());
                    !of.has_subclusters() || bits & (SUBCLUSTER_DATA | SUBCLUSTER_ZEROS) != 0
                };
                split(cluster, parts.bytes.min(of.unit()))
                    .filter(|part| is_own(part) && !is_skipped(part.clone()))
                    .try_for_each(&mut visit)?;
            }
        }
        Ok(())
    }

    /// Whether a cluster is marked as zeros, or only preallocated. `hole` caches one of the file.
    fn is_zero(&self, of: Qcow2, entry: u64, hole: &mut Range<u64>) -> bool {
        let at = entry & OFFSET;
        if entry & COMPRESSED != 0 || !self.is_readable() {
            return false;
        }
        if entry & READS_AS_ZERO != 0 || at == 0 {
            return true;
        }
        if !hole.contains(&at) {
            *hole = at..self.next_data(at);
        }
        hole.end >= at + of.cluster()
    }

    /// Block devices know no holes, and fail. Other errors show when the data is read.
    fn next_data(&self, at: u64) -> u64 {
        match seek(&self.file, SeekFrom::Data(at)) {
            Err(Errno::NXIO) => u64::MAX,
            data => data.unwrap_or(at),
        }
    }

    /// Whether a guest gets the byte at this offset from the image itself, and not from its base.
    pub fn has(&self, offset: u64) -> io::Result<bool> {
        Ok(!matches!(self.locate(offset)?.0, Extent::Absent))
    }

    /// The extent at this offset of the disk, and the offset of its end. A hole of the file counts
    /// as data, and reads as zeros.
    fn locate(&self, offset: u64) -> io::Result<(Extent, u64)> {
        match self.qcow2 {
            _ if offset >= self.bytes => Ok((Extent::Zeros, u64::MAX)),
            Some(qcow2) => {
                let (extent, end) = self.locate_cluster(qcow2, offset)?;
                Ok((extent, end.min(self.bytes)))
            }
            None => Ok((Extent::Plain { at: offset }, self.bytes)),
        }
    }

    /// Like [`Self::locate`], but holes count as zeros. Preallocated clusters are such holes.
    fn locate_data(&self, offset: u64) -> io::Result<(Extent, u64)> {
        let (extent, end) = self.locate(offset)?;
        let Extent::Plain { at } = extent else { return Ok((extent, end)) };
        Ok(match self.next_data(at).saturating_sub(at) {
            // The search for a file's next hole may be long.
            ..BLOCK => (extent, end.min(offset + 16 * BLOCK)),
            hole => (Extent::Zeros, end.min(offset.saturating_add(hole))),
        })
    }

    fn locate_cluster(&self, of: Qcow2, offset: u64) -> io::Result<(Extent, u64)> {
        let end_of = |bytes: u64| (offset / bytes + 1) * bytes;
        let Some(table) = self.table(of, offset)? else {
            return Ok((Extent::Absent, end_of(of.covered())));
        };
        let place = table + offset % of.covered() / of.cluster() * of.entry_bytes();
        let entry = self.entry(place)?;
        let skip = offset % of.cluster();
        if entry & COMPRESSED != 0 {
            let offset_bits = 70 - of.cluster_bits;
            let length = (((entry % COMPRESSED) >> offset_bits) + 1) * 512;
            let extent = Extent::Compressed { at: entry % (1 << offset_bits), length, skip, of };
            return Ok((extent, end_of(of.cluster())));
        }
        let (is_zero, has_data, end) = if of.has_subclusters() {
            let all = self.entry(place + 8)?;
            let is_uniform = [0, 0xffff_ffff, 0xffff_ffff << 32].contains(&all);
            let bits = all >> (skip / of.unit());
            let end = end_of(if is_uniform { of.cluster() } else { of.unit() });
            (bits & SUBCLUSTER_ZEROS != 0, bits & SUBCLUSTER_DATA != 0, end)
        } else {
            (entry & READS_AS_ZERO != 0, entry & OFFSET != 0, end_of(of.cluster()))
        };
        let at = (entry & OFFSET) + skip;
        let extent = if is_zero {
            Extent::Zeros
        } else if has_data {
            Extent::Plain { at }
        } else {
            Extent::Absent
        };
        Ok((extent, end))
    }

    /// The place of the L2 table for this offset of the disk.
    fn table(&self, of: Qcow2, offset: u64) -> io::Result<Option<u64>> {
        let at = self.entry((of.l1_table & OFFSET) + offset / of.covered() * 8)? & OFFSET;
        Ok((at != 0).then_some(at))
    }

    fn entry(&self, at: u64) -> io::Result<u64> {
        let mut entry = [0; 8];
        self.file.read_at(&mut entry, at)?;
        Ok(u64::from_be_bytes(entry))
    }
}

fn split(Range { start, end }: Range<u64>, bytes: u64) -> impl Iterator<Item = Range<u64>> {
    (start..end).step_by(bytes as usize).map(move |at| at..end.min(at + bytes))
}

#[cfg(test)]
mod tests;
