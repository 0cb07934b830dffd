//! Registered memory: mapped at a fixed address for as long as its owner lives.
#![allow(unsafe_code, reason = "mappings are made and unmade here")]

use std::ffi::c_void;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::ptr::{self, NonNull};

use rustix::fs::{MemfdFlags, SealFlags, fcntl_get_seals, fstat, ftruncate, memfd_create};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

use crate::error::RdmaError;
use crate::limits::PAGE_BYTES;

/// Bytes of a huge page; a registration of huge pages begins and ends on one.
const HUGE_BYTES: usize = 2 << 20;

/// Memory that a [`Region`](crate::Region) can own.
///
/// # Safety
/// The `bytes` from `start` on are mapped, readable, writable and initialised from now until the
/// value is dropped, and are reached through this value alone. They are shared memory: after a fork
/// a private page would be copied, and the device would go on with the one that the child has.
pub unsafe trait Backing: Send + Sync + 'static {
    /// First byte; a multiple of 4096.
    fn start(&self) -> NonNull<u8>;
    /// How many; a multiple of 4096.
    fn bytes(&self) -> usize;
}

/// Which pages memory has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pages {
    /// 4 KiB.
    Small,
    /// 2 MiB: the device's own tables stay small.
    Huge,
}

/// A shared mapping of a whole file.
#[derive(Debug)]
struct Mapping {
    start: NonNull<u8>,
    bytes: usize,
    file: OwnedFd,
}

// SAFETY: the mapping belongs to the process, not to a thread, and this value has no interior of
// its own.
unsafe impl Send for Mapping {}
// SAFETY: as above.
unsafe impl Sync for Mapping {}

impl Mapping {
    fn new(file: OwnedFd, bytes: usize) -> Result<Self, RdmaError> {
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the kernel chooses a place where nothing is mapped.
        let start = unsafe { mmap(ptr::null_mut(), bytes, access, MapFlags::SHARED, &file, 0) };
        let start = start.map_err(call("mmap"))?.cast::<u8>();
        let start = NonNull::new(start).expect("nothing is mapped at address 0");
        Ok(Self { start, bytes, file })
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        let start = self.start.as_ptr().cast::<c_void>();
        // SAFETY: the mapping is this value's, and no reference into it outlives the value.
        if let Err(error) = unsafe { munmap(start, self.bytes) } {
            tracing::warn!(%error, file = ?self.file, "munmap failed");
        }
    }
}

fn call(call: &'static str) -> impl Fn(rustix::io::Errno) -> RdmaError {
    move |error| RdmaError::number(call, error.raw_os_error())
}

/// Anonymous memory that nothing else reaches.
#[derive(Debug)]
pub struct Memory(Mapping);

impl Memory {
    /// Memory of at least so many slots, all zeros.
    pub fn new(slots: u32, pages: Pages) -> Result<Self, RdmaError> {
        let (unit, flags) = match pages {
            Pages::Small => (PAGE_BYTES, MemfdFlags::CLOEXEC),
            Pages::Huge => {
                (HUGE_BYTES, MemfdFlags::CLOEXEC | MemfdFlags::HUGETLB | MemfdFlags::HUGE_2MB)
            }
        };
        let bytes = (slots.max(1) as usize * PAGE_BYTES).next_multiple_of(unit);
        let file = memfd_create("rackferry-rdma", flags).map_err(call("memfd_create"))?;
        ftruncate(&file, bytes as u64).map_err(call("ftruncate"))?;
        Mapping::new(file, bytes).map(Self)
    }

    /// How many slots it has.
    #[must_use]
    pub fn slots(&self) -> u32 {
        (self.0.bytes / PAGE_BYTES) as u32
    }
}

// SAFETY: the mapping is made in `new` and unmade when it is dropped; it is shared, and zero where
// nothing was written. The file is not given away, so nothing else maps it.
unsafe impl Backing for Memory {
    fn start(&self) -> NonNull<u8> {
        self.0.start
    }

    fn bytes(&self) -> usize {
        self.0.bytes
    }
}

/// Memory that others have mapped, too, and write to. Only for regions that hand out no slots: a
/// slot would be a reference to bytes that change.
#[derive(Debug)]
pub(crate) struct SharedFile(Mapping);

impl SharedFile {
    /// The whole of a memory file. It must not become shorter: devices would go on with the pages
    /// that it had.
    pub(crate) fn new(file: BorrowedFd<'_>) -> Result<Self, RdmaError> {
        let size = fstat(file).map_err(call("fstat"))?.st_size;
        let bytes = usize::try_from(size).unwrap_or(0);
        if bytes == 0 || !bytes.is_multiple_of(PAGE_BYTES) {
            let why = format!("a memory file of {size} bytes: it has whole pages of 4096");
            return Err(RdmaError::Unsupported(why));
        }
        let seals = fcntl_get_seals(file).map_err(call("fcntl"))?;
        if !seals.contains(SealFlags::SHRINK) {
            let why = "a memory file that is not sealed against becoming shorter";
            return Err(RdmaError::Unsupported(why.to_owned()));
        }
        let file = file.try_clone_to_owned();
        let file = file.map_err(|source| RdmaError::Call { call: "dup", source })?;
        Mapping::new(file, bytes).map(Self)
    }

    pub(crate) fn start(&self) -> NonNull<u8> {
        self.0.start
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.bytes
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test stops at what it does not expect")]
mod tests {
    use super::*;

    #[test]
    fn memory_is_whole_pages_of_zeros() {
        let memory = Memory::new(3, Pages::Small).unwrap();
        assert_eq!((memory.slots(), memory.bytes()), (3, 3 * PAGE_BYTES));
        assert_eq!(memory.start().as_ptr() as usize % PAGE_BYTES, 0);
        // SAFETY: the mapping lives, and nothing writes.
        let bytes = unsafe { std::slice::from_raw_parts(memory.start().as_ptr(), memory.bytes()) };
        assert!(bytes.iter().all(|&byte| byte == 0));
        assert_eq!(Memory::new(0, Pages::Small).unwrap().slots(), 1);
    }
}
