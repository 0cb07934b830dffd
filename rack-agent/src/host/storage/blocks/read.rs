//! Reads blocks with few system calls: each cluster is located and inflated once, and what lies
//! together in the file is read together.

use std::fs::File;
use std::io::{self, IoSliceMut, Read};
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;

use miniz_oxide::inflate::decompress_slice_iter_to_slice as inflate;
use rackferry_dedup_index::{PAGE_SIZE, Page};
use rustix::fs::{Advice, fadvise};
use rustix::io::{ReadWriteFlags, preadv2};

use super::{BLOCK, Blocks, Extent, ZSTD};

/// The compressed cluster that was inflated last: its place in the file, and its bytes.
type Inflated = Option<(u64, Vec<u8>)>;

impl Extent {
    /// What is left of the extent behind so many bytes.
    fn after(self, bytes: u64) -> Self {
        match self {
            Self::Plain { at } => Self::Plain { at: at + bytes },
            Self::Compressed { at, length, skip, of } => {
                Self::Compressed { at, length, skip: skip + bytes, of }
            }
            Self::Absent | Self::Zeros => self,
        }
    }
}

impl Blocks {
    /// Blocks that it does not have are zeros.
    pub fn read(&self, numbers: &[u32]) -> io::Result<Vec<Page>> {
        let mut blocks = vec![[0; PAGE_SIZE]; numbers.len()];
        self.fill_all(&self.extents(numbers)?, &mut blocks)?;
        Ok(blocks)
    }

    /// Overwrites `blocks` with those of the disk and [those of the file](Self::file_blocks), one
    /// for each number. The numbers ascend.
    pub fn read_with_file(&self, numbers: &[u32], blocks: &mut [Page]) -> io::Result<()> {
        let start = self.file_blocks(0).start;
        let (of_disk, of_file) = numbers.split_at(numbers.partition_point(|it| *it < start));
        let mut extents = self.extents(of_disk)?;
        for number in of_file {
            push(&mut extents, Extent::Plain { at: u64::from(*number - start) * BLOCK }, BLOCK);
        }
        self.fill_all(&extents, blocks)
    }

    /// Turns the bytes that its base has at this offset into those that a guest sees.
    pub fn lay_over(&self, mut offset: u64, mut bytes: &mut [u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let (extent, end) = self.locate_data(offset)?;
            let part;
            (part, bytes) = bytes.split_at_mut((end - offset).min(bytes.len() as u64) as usize);
            if !matches!(extent, Extent::Absent) {
                self.fill(extent, part, &mut None)?;
            }
            offset = end;
        }
        Ok(())
    }

    /// The reads that give these blocks in their order, each with its bytes.
    pub(super) fn extents(&self, numbers: &[u32]) -> io::Result<Vec<(Extent, u64)>> {
        let mut extents = Vec::new();
        let (mut extent, mut located) = (Extent::Absent, 0..0);
        for number in numbers {
            let mut offset = u64::from(*number) * BLOCK;
            let block_end = offset + BLOCK;
            while offset < block_end {
                if !located.contains(&offset) {
                    let (next, end) = self.locate(offset)?;
                    (extent, located) = (next, offset..end);
                }
                let bytes = located.end.min(block_end) - offset;
                push(&mut extents, extent.after(offset - located.start), bytes);
                offset += bytes;
            }
        }
        Ok(extents)
    }

    fn fill_all(&self, extents: &[(Extent, u64)], blocks: &mut [Page]) -> io::Result<()> {
        let mut rest = blocks.as_flattened_mut();
        let mut later = Vec::new();
        for &(extent, bytes) in extents {
            let into;
            (into, rest) = rest.split_at_mut(bytes as usize);
            if let Extent::Plain { at } = extent {
                if read_cached(&self.file, at, into) {
                    continue;
                }
                // The kernel then reads scattered blocks side by side.
                fadvise(&self.file, at, NonZeroU64::new(bytes), Advice::WillNeed)?;
            }
            later.push((extent, into));
        }
        let mut inflated = None;
        later.into_iter().try_for_each(|(extent, into)| self.fill(extent, into, &mut inflated))
    }

    /// Overwrites all of `into`, which may hold the blocks of another image.
    fn fill(&self, extent: Extent, into: &mut [u8], inflated: &mut Inflated) -> io::Result<()> {
        match extent {
            Extent::Absent | Extent::Zeros => into.fill(0),
            Extent::Plain { at } => {
                let read = self.file.read_at(into, at)?;
                into[read..].fill(0);
            }
            Extent::Compressed { at, length, skip, of } => {
                let cluster = match inflated.take() {
                    Some((last, cluster)) if last == at => cluster,
                    _ => {
                        let mut packed = vec![0; length as usize];
                        self.file.read_at(&mut packed, at)?;
                        unpack(&packed, of.features & ZSTD != 0, of.cluster())?
                    }
                };
                into.copy_from_slice(&cluster[skip as usize..][..into.len()]);
                *inflated = Some((at, cluster));
            }
        }
        Ok(())
    }
}

/// Appends a read, as a part of the last one if it follows that in the file.
fn push(extents: &mut Vec<(Extent, u64)>, extent: Extent, bytes: u64) {
    match (extents.last_mut(), extent) {
        (Some((Extent::Plain { at: last }, length)), Extent::Plain { at })
            if *last + *length == at =>
        {
            *length += bytes;
        }
        _ => extents.push((extent, bytes)),
    }
}

/// False unless the page cache has all these bytes. An error shows again in the read that waits.
fn read_cached(file: &File, at: u64, into: &mut [u8]) -> bool {
    let bytes = into.len();
    preadv2(file, &mut [IoSliceMut::new(into)], at, ReadWriteFlags::NOWAIT) == Ok(bytes)
}

fn unpack(packed: &[u8], is_zstd: bool, bytes: u64) -> io::Result<Vec<u8>> {
    let mut cluster = vec![0; bytes as usize];
    if is_zstd {
        zstd::Decoder::with_buffer(packed)?.read_exact(&mut cluster)?;
    } else if inflate(&mut cluster, [packed].into_iter(), false, true).is_err() {
        return Err(io::Error::other("a compressed cluster is damaged"));
    }
    Ok(cluster)
}
