//! Registered memory: mapped at a fixed address for as long as its owner lives.
#![allow(unsafe_code, reason = "mappings are made and unmade here")]

use std::ffi::c_void;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::ptr::{self, NonNull};

use rustix::fs::{MemfdFlags, SealFlags, fcntl_get_seals, fstat, ftruncate, memfd_create};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

use crate::error::RdmaError;
use crate::limits::PAGE_BYTES;

/// A shared mapping of a whole file. After a fork a private page would be copied, and the device
/// would go on with the one that the child has.
#[derive(Debug)]
pub(crate) struct Mapping {
    pub start: NonNull<u8>,
    pub bytes: usize,
    file: OwnedFd,
}

// SAFETY: the mapping belongs to the process, not to a thread, and this value has no interior of
// its own.
unsafe impl Send for Mapping {}
// SAFETY: as above.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// The whole of a memory file. It must not become shorter: devices would go on with the pages
    /// that it had. Others write to it, so its region must hand out no slots: they would be
    /// references to bytes that change.
    pub(crate) fn of_file(file: BorrowedFd<'_>) -> Result<Self, RdmaError> {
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
        Self::new(file, bytes)
    }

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

/// Anonymous memory that nothing else reaches: its file is not given away.
#[derive(Debug)]
pub struct Memory(pub(crate) Mapping);

impl Memory {
    /// Memory of so many slots (at least one), all zeros.
    pub fn new(slots: u32) -> Result<Self, RdmaError> {
        let bytes = slots.max(1) as usize * PAGE_BYTES;
        let file =
            memfd_create("rackferry-rdma", MemfdFlags::CLOEXEC).map_err(call("memfd_create"))?;
        ftruncate(&file, bytes as u64).map_err(call("ftruncate"))?;
        Mapping::new(file, bytes).map(Self)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test stops at what it does not expect")]
mod tests {
    use super::*;

    #[test]
    fn memory_is_whole_pages_of_zeros() {
        let memory = Memory::new(3).unwrap();
        assert_eq!(memory.0.bytes, 3 * PAGE_BYTES);
        assert_eq!(memory.0.start.as_ptr() as usize % PAGE_BYTES, 0);
        // SAFETY: the mapping lives, and nothing writes.
        let bytes = unsafe { std::slice::from_raw_parts(memory.0.start.as_ptr(), memory.0.bytes) };
        assert!(bytes.iter().all(|&byte| byte == 0));
        assert_eq!(Memory::new(0).unwrap().0.bytes, PAGE_BYTES);
    }
}
