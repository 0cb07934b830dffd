//! Memory that the agent owns: a memfd. Guests that need shared memory or huge pages get one as a
//! descriptor.
//!
//! Pages are reached in two ways, both safe to mix because they meet in the page cache: chunks that
//! were populated are mapped (fastest); all others are read and written by `pread`/`pwrite`, which
//! neither allocates a page for reading nor clears one that is about to be overwritten. Huge pages
//! know no `pwrite` and are mapped when first written. Pages that are known to be there are read
//! through a view of their chunk, which costs less than `pread` ([`MemoryFile::read_present`]).

use std::fs::File;
use std::io;
use std::mem;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};

use parking_lot::RwLock;
use rustix::fs::{
    FallocateFlags, MemfdFlags, SealFlags, SeekFrom, fallocate, fcntl_add_seals, fcntl_get_seals,
    fstat, fstatfs, memfd_create, seek,
};
use vm_memory::mmap::MmapRegion;
use vm_memory::{FileOffset, VolatileMemory};

use super::{MemoryError, PAGE_BYTES};
use crate::process::Process;

/// Bytes mapped or reserved at a time; small enough that a thread holds up no other.
const CHUNK_BYTES: u64 = 32 << 20;
/// Memory of so many bytes is freed by a thread of its own: the kernel takes some 0.2 s for each
/// GiB of small pages.
const FREED_ASIDE: u64 = 32 << 20;
/// Statfs type of hugetlbfs.
const HUGETLBFS_MAGIC: i64 = 0x9584_58f6;

/// Size of the host pages behind guest memory, when not the normal ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HugePages {
    /// 2 MiB.
    TwoMiB,
    /// 1 GiB.
    OneGiB,
}

impl HugePages {
    #[must_use]
    pub fn bytes(self) -> u64 {
        match self {
            Self::TwoMiB => 2 << 20,
            Self::OneGiB => 1 << 30,
        }
    }
}

/// How much is done ahead of the pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Preallocate {
    /// Memory is set aside, so that running out shows now: 0.13 s/GiB, placing then costs 0.25
    /// s/GiB.
    Reserve,
    /// Memory is cleared and mapped as well: 0.7 s/GiB, placing then costs 0.13 s/GiB.
    Populate,
}

/// A memfd. All methods take `&self` and may be called from many threads; the order of
/// writes to one page is the caller's concern.
#[derive(Debug)]
pub struct MemoryFile {
    /// Shared with all mappings. None only while it is dropped.
    file: Option<Arc<File>>,
    name: String,
    bytes: u64,
    huge: bool,
    /// No process can make it shorter, so what is mapped stays there.
    sealed: bool,
    chunk_bytes: u64,
    chunks: Box<[OnceLock<MmapRegion>]>,
    /// Read only, mapped when first needed.
    views: Box<[OnceLock<MmapRegion>]>,
    /// One bit per page: set if it may hold something else than zeros.
    touched: Box<[AtomicU64]>,
    /// Read-locked by whatever could fill a hole.
    keeps_holes: RwLock<bool>,
}

impl MemoryFile {
    /// Makes zeroed memory whose size no process can change. Its `name` shows in `/proc/PID/fd` of
    /// every process that has it open.
    pub fn create(name: &str, bytes: u64, huge: Option<HugePages>) -> Result<Self, MemoryError> {
        check_size(bytes, huge.map_or(PAGE_BYTES as u64, HugePages::bytes))?;
        let size = match huge {
            None => MemfdFlags::empty(),
            Some(HugePages::TwoMiB) => MemfdFlags::HUGETLB | MemfdFlags::HUGE_2MB,
            Some(HugePages::OneGiB) => MemfdFlags::HUGETLB | MemfdFlags::HUGE_1GB,
        };
        let failed =
            |source: io::Error| MemoryError::Create { name: name.to_owned(), bytes, source };
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING | size;
        let fd = memfd_create(name, flags).map_err(|e| failed(e.into()))?;
        let file = File::from(fd);
        file.set_len(bytes).map_err(failed)?;
        // A QEMU in foreign hands could shorten it, and kill with that every process that has it
        // mapped.
        let seals = SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL;
        fcntl_add_seals(&file, seals).map_err(|e| failed(e.into()))?;
        Self::new(file, name, false)
    }

    /// Opens the memfd `name` of a running process: how an agent finds a VM's memory again. The
    /// process may be in foreign hands, so memory of another size than `bytes` is not taken: what
    /// is kept of a memory grows with it.
    ///
    /// # Errors
    /// There is none of that name and size, or it may not be opened.
    pub fn open_of_process(pid: u32, name: &str, bytes: u64) -> Result<Self, MemoryError> {
        let process = Process::of(pid);
        let wanted = format!("/memfd:{name} (deleted)");
        let unlisted = |source| MemoryError::Open { path: process.folder().join("fd"), source };
        for descriptor in process.descriptors().map_err(unlisted)? {
            if descriptor.name().is_ok_and(|link| link.as_os_str() == wanted.as_str()) {
                let path = descriptor.link();
                let file = File::options().read(true).write(true).open(&path);
                let file = file.map_err(|source| MemoryError::Open { path, source })?;
                if size(&file)? == bytes {
                    return Self::of_size(file, name, bytes, true);
                }
            }
        }
        Err(MemoryError::NotFound { pid, name: name.to_owned(), bytes })
    }

    fn new(file: File, name: &str, touched: bool) -> Result<Self, MemoryError> {
        let bytes = size(&file)?;
        Self::of_size(file, name, bytes, touched)
    }

    fn of_size(file: File, name: &str, bytes: u64, touched: bool) -> Result<Self, MemoryError> {
        let fs = fstatfs(&file).map_err(inaccessible)?;
        let huge = fs.f_type == HUGETLBFS_MAGIC;
        let huge_bytes = if huge { u64::try_from(fs.f_bsize).unwrap_or(0) } else { 0 };
        check_size(bytes, huge_bytes.max(PAGE_BYTES as u64))?;
        let chunk_bytes = CHUNK_BYTES.max(huge_bytes);
        let chunks = bytes.div_ceil(chunk_bytes) as usize;
        let words = (bytes / PAGE_BYTES as u64).div_ceil(64) as usize;
        let fill = if touched { u64::MAX } else { 0 };
        Ok(Self {
            sealed: fcntl_get_seals(&file).is_ok_and(|seals| seals.contains(SealFlags::SHRINK)),
            file: Some(Arc::new(file)),
            name: name.to_owned(),
            bytes,
            huge,
            keeps_holes: RwLock::new(false),
            chunk_bytes,
            chunks: (0..chunks).map(|_| OnceLock::new()).collect(),
            views: (0..chunks).map(|_| OnceLock::new()).collect(),
            touched: (0..words).map(|_| AtomicU64::new(fill)).collect(),
        })
    }

    /// Name of the memfd.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Bytes of the memory.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether it takes huge pages of the host.
    #[must_use]
    pub fn is_huge(&self) -> bool {
        self.huge
    }

    pub(super) fn file(&self) -> &Arc<File> {
        self.file.as_ref().expect("it is taken out only when the memory is dropped")
    }

    /// Pages of [`PAGE_BYTES`].
    #[must_use]
    pub fn pages(&self) -> u64 {
        self.bytes / PAGE_BYTES as u64
    }

    /// Path by which the memory can be opened anew as long as this process lives.
    #[must_use]
    pub fn proc_path(&self) -> PathBuf {
        Process::of(std::process::id()).descriptor(self.file().as_raw_fd()).link()
    }

    /// Writes a whole page.
    pub fn write_page(&self, page: u64, content: &[u8; PAGE_BYTES]) -> Result<(), MemoryError> {
        self.write_pages(page, std::slice::from_ref(content))
    }

    /// Writes whole pages from page `first` on.
    pub fn write_pages(&self, first: u64, content: &[[u8; PAGE_BYTES]]) -> Result<(), MemoryError> {
        let bytes = content.as_flattened();
        let offset = self.check(first, bytes.len())?;
        (first..first + content.len() as u64).for_each(|page| self.mark(page));
        self.in_chunks(offset, bytes.len(), |at, range| self.write_at(at, &bytes[range]))
    }

    /// Writes pages that lie apart, with one system call. Not for huge pages.
    pub fn write_gathered(
        &self,
        first: u64,
        pages: &[&[u8; PAGE_BYTES]],
    ) -> Result<(), MemoryError> {
        let offset = self.check(first, pages.len() * PAGE_BYTES)?;
        (first..).take(pages.len()).for_each(|page| self.mark(page));
        let parts = Vec::from_iter(pages.iter().map(|page| io::IoSlice::new(*page)));
        let written = rustix::io::pwritev(self.file(), &parts, offset).map_err(inaccessible)?;
        let mut rest = (first..).zip(pages).skip(written / PAGE_BYTES);
        rest.try_for_each(|(page, content)| self.write_page(page, content))
    }

    /// Makes a page zero; free of cost if it is known to be.
    pub fn zero_page(&self, page: u64) -> Result<(), MemoryError> {
        const ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];
        let offset = self.check(page, PAGE_BYTES)?;
        let (word, bit) = self.touched_bit(page);
        if word.load(Ordering::Relaxed) & bit == 0 {
            return Ok(());
        }
        let mut content = [0; PAGE_BYTES];
        self.read_at(offset, &mut content)?;
        if content != ZEROS {
            self.write_at(offset, &ZEROS)?;
        }
        word.fetch_and(!bit, Ordering::Relaxed);
        Ok(())
    }

    /// Gives the memory from byte `offset` on back to the host: it is zero afterwards.
    pub fn discard_from(&self, offset: u64) -> Result<(), MemoryError> {
        self.discard(offset..self.bytes)
    }

    /// Like [`MemoryFile::discard_from`], for a range of bytes.
    pub(crate) fn discard(&self, bytes: Range<u64>) -> Result<(), MemoryError> {
        if bytes.is_empty() {
            return Ok(());
        }
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(self.file(), hole, bytes.start, bytes.end - bytes.start).map_err(inaccessible)
    }

    /// Meanwhile no read and no reservation fills a hole, which would hide a missing page.
    pub(crate) fn keep_holes(&self, on: bool) {
        *self.keeps_holes.write() = on;
    }

    /// Reads a whole page. Costs no memory, also where the guest never wrote.
    pub fn read_page(&self, page: u64, into: &mut [u8; PAGE_BYTES]) -> Result<(), MemoryError> {
        self.read_pages(page, into)
    }

    /// Reads bytes from the start of page `first` on; `into` may end inside of a page.
    pub fn read_pages(&self, first: u64, into: &mut [u8]) -> Result<(), MemoryError> {
        let keeps_holes = self.keeps_holes.read();
        if *keeps_holes {
            return self.read_stored(first, into);
        }
        let offset = self.check(first, into.len())?;
        self.in_chunks(offset, into.len(), |at, range| self.read_at(at, &mut into[range]))
    }

    /// As [`MemoryFile::read_pages`], and never through a mapping: what the guest has given back to
    /// the host (balloon, free pages) stays there, and costs no huge page.
    pub fn read_stored(&self, first: u64, into: &mut [u8]) -> Result<(), MemoryError> {
        let offset = self.check(first, into.len())?;
        self.read_file(offset, into)
    }

    /// As [`MemoryFile::read_pages`], faster, for pages that have been written: one that has not
    /// would take memory from then on.
    pub fn read_present(&self, first: u64, into: &mut [u8]) -> Result<(), MemoryError> {
        let keeps_holes = self.keeps_holes.read();
        if *keeps_holes {
            return self.read_stored(first, into);
        }
        let offset = self.check(first, into.len())?;
        self.in_chunks(offset, into.len(), |at, range| {
            let chunk = (at / self.chunk_bytes) as usize;
            // A page of a mapping that the file does not have any more would kill this process.
            if self.huge || !self.sealed || self.chunks[chunk].get().is_some() {
                return self.read_at(at, &mut into[range]);
            }
            let view = match self.views[chunk].get() {
                Some(view) => view,
                None => {
                    let view = self.map_chunk(chunk, libc::PROT_READ, 0)?;
                    self.views[chunk].get_or_init(|| view)
                }
            };
            self.read_region(view, at, &mut into[range])
        })
    }

    /// Calls `each` with every part of the range that lies in one chunk: its offset, and where it
    /// is in the range.
    fn in_chunks(
        &self,
        offset: u64,
        bytes: usize,
        mut each: impl FnMut(u64, Range<usize>) -> Result<(), MemoryError>,
    ) -> Result<(), MemoryError> {
        let mut done = 0;
        while done < bytes {
            let at = offset + done as u64;
            let in_chunk = (self.chunk_bytes - at % self.chunk_bytes) as usize;
            let end = bytes.min(done.saturating_add(in_chunk));
            each(at, done..end)?;
            done = end;
        }
        Ok(())
    }

    /// Sets memory aside for the whole guest. Blocks; see
    /// [`MemoryFile::preallocate_in_background`]. Pages keep their content.
    pub fn preallocate(&self, how: Preallocate) -> Result<(), MemoryError> {
        (0..self.chunks.len()).try_for_each(|chunk| self.preallocate_chunk(chunk, how))
    }

    /// [`MemoryFile::preallocate`] in a thread of its own, which ends early when the memory is
    /// dropped.
    pub fn preallocate_in_background(
        self: &Arc<Self>,
        how: Preallocate,
    ) -> JoinHandle<Result<(), MemoryError>> {
        let chunks = self.chunks.len();
        let memory = Arc::downgrade(self);
        thread::spawn(move || {
            for chunk in 0..chunks {
                let Some(memory) = memory.upgrade() else { break };
                let keeps_holes = memory.keeps_holes.read();
                if !*keeps_holes {
                    memory.preallocate_chunk(chunk, how)?;
                }
            }
            Ok(())
        })
    }

    fn preallocate_chunk(&self, chunk: usize, how: Preallocate) -> Result<(), MemoryError> {
        let (offset, bytes) = self.chunk_range(chunk);
        fallocate(self.file(), FallocateFlags::empty(), offset, bytes as u64)
            .map_err(|e| MemoryError::Reserve { offset, source: e.into() })?;
        if how == Preallocate::Populate && self.chunks[chunk].get().is_none() {
            let both = libc::PROT_READ | libc::PROT_WRITE;
            let region = self.map_chunk(chunk, both, libc::MAP_POPULATE)?;
            // A thread that was faster has mapped the same.
            let _ = self.chunks[chunk].set(region);
        }
        Ok(())
    }

    fn chunk_range(&self, chunk: usize) -> (u64, usize) {
        let offset = chunk as u64 * self.chunk_bytes;
        (offset, self.chunk_bytes.min(self.bytes - offset) as usize)
    }

    fn map_chunk(
        &self,
        chunk: usize,
        protection: i32,
        flags: i32,
    ) -> Result<MmapRegion, MemoryError> {
        let (offset, bytes) = self.chunk_range(chunk);
        let failed = |source| MemoryError::Map { offset, source };
        let file = FileOffset::from_arc(self.file().clone(), offset);
        let flags = libc::MAP_SHARED | libc::MAP_NORESERVE | flags;
        MmapRegion::build(Some(file), bytes, protection, flags)
            .map_err(|error| failed(io::Error::other(error)))
    }

    /// `bytes` at `offset` must lie in one chunk.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), MemoryError> {
        let chunk = (offset / self.chunk_bytes) as usize;
        if self.huge && self.chunks[chunk].get().is_none() {
            self.preallocate_chunk(chunk, Preallocate::Populate)?;
        }
        let failed = |source| MemoryError::Access { offset, source };
        match self.chunks[chunk].get() {
            Some(region) => {
                let at = (offset % self.chunk_bytes) as usize;
                let slice = region.get_slice(at, bytes.len());
                slice.map_err(|error| failed(io::Error::other(error)))?.copy_from(bytes);
                Ok(())
            }
            None => self.file().write_all_at(bytes, offset).map_err(failed),
        }
    }

    /// As [`MemoryFile::write_at`].
    fn read_at(&self, offset: u64, into: &mut [u8]) -> Result<(), MemoryError> {
        match self.chunks[(offset / self.chunk_bytes) as usize].get() {
            Some(region) => self.read_region(region, offset, into),
            None => self.read_file(offset, into),
        }
    }

    fn read_file(&self, offset: u64, into: &mut [u8]) -> Result<(), MemoryError> {
        let read = self.file().read_exact_at(into, offset);
        read.map_err(|source| MemoryError::Access { offset, source })
    }

    /// From the mapping of the chunk that has `offset`.
    fn read_region(
        &self,
        region: &MmapRegion,
        offset: u64,
        into: &mut [u8],
    ) -> Result<(), MemoryError> {
        let slice = region.get_slice((offset % self.chunk_bytes) as usize, into.len());
        let failed = |error| MemoryError::Access { offset, source: io::Error::other(error) };
        slice.map_err(failed)?.copy_to(into);
        Ok(())
    }

    fn check(&self, first: u64, bytes: usize) -> Result<u64, MemoryError> {
        let offset = first.saturating_mul(PAGE_BYTES as u64);
        match offset.checked_add(bytes as u64) {
            Some(end) if end <= self.bytes => Ok(offset),
            _ => Err(MemoryError::OutOfRange { offset, bytes, size: self.bytes }),
        }
    }

    fn touched_bit(&self, page: u64) -> (&AtomicU64, u64) {
        (&self.touched[(page / 64) as usize], 1 << (page % 64))
    }

    fn mark(&self, page: u64) {
        let (word, bit) = self.touched_bit(page);
        if word.load(Ordering::Relaxed) & bit == 0 {
            word.fetch_or(bit, Ordering::Relaxed);
        }
    }
}

impl Drop for MemoryFile {
    /// Whoever drops it last does not wait until it is free: that thread may have other VMs to
    /// serve. Huge pages are free at once, and may be wanted at once.
    fn drop(&mut self) {
        let parts = (mem::take(&mut self.chunks), mem::take(&mut self.views), self.file.take());
        if self.bytes >= FREED_ASIDE && !self.huge {
            drop_aside(parts);
        }
    }
}

/// Drops a value in a thread of its own; here, if there can be none.
fn drop_aside(value: impl Send + 'static) {
    let _ = thread::Builder::new().name("free-memory".to_owned()).spawn(move || drop(value));
}

impl AsFd for MemoryFile {
    fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        self.file().as_fd()
    }
}

/// True only if nothing is stored there. The file's position is of no other use, so threads may
/// fight for it.
pub(super) fn is_hole(file: &File, offset: u64, bytes: u64) -> bool {
    match seek(file, SeekFrom::Data(offset)) {
        Ok(data) => data >= offset + bytes,
        Err(error) => error == rustix::io::Errno::NXIO,
    }
}

fn inaccessible(error: rustix::io::Errno) -> MemoryError {
    MemoryError::Access { offset: 0, source: error.into() }
}

fn size(file: &File) -> Result<u64, MemoryError> {
    Ok(u64::try_from(fstat(file).map_err(inaccessible)?.st_size).unwrap_or(0))
}

fn check_size(bytes: u64, page_bytes: u64) -> Result<(), MemoryError> {
    if bytes == 0 || !bytes.is_multiple_of(page_bytes) {
        return Err(MemoryError::Size { bytes, page_bytes });
    }
    Ok(())
}

#[cfg(test)]
mod tests;
