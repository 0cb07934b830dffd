//! Guest memory, as the agent reads and writes it.
//!
//! It is the ordinary memory of a QEMU, reached from outside ([`ProcessMemory`]), or a memfd that
//! the agent has made and QEMU maps ([`MemoryFile`]). Pages are numbered from 0 over all mappings
//! that may be the guest's; which RAM block lies where is proved by those who need to know
//! (decision 60).

mod blocks;
mod digest;
mod file;
mod mapped;
mod maps;
mod process;

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use rackferry_dedup_index::is_zero;

pub(crate) use blocks::guest_blocks;
pub(crate) use digest::HASH_THREADS;
pub use digest::MemoryDigest;
pub use file::{HugePages, MemoryFile, Preallocate};
pub(crate) use mapped::Mapped;
pub(crate) use maps::ram_addresses;
pub use process::ProcessMemory;

/// QEMU's name of the block that is the guest memory, in all VMs that an agent starts.
pub const RAM_BLOCK: &str = "pc.ram";

/// Bytes of a page, whatever the host's pages are.
pub const PAGE_BYTES: usize = 4096;

/// Smaller RAM blocks hold firmware and tables, unless they are all that the guest has.
const BLOCK_BYTES_MIN: u64 = 4 << 20;

/// What can go wrong with guest memory.
#[derive(Debug, thiserror::Error)]
pub enum MemoryError {
    /// Size of zero, or not a multiple of the page size.
    #[error("guest memory of {bytes} bytes is not a positive multiple of {page_bytes}")]
    Size {
        /// Bytes asked for.
        bytes: u64,
        /// Bytes of the pages behind it.
        page_bytes: u64,
    },
    /// The memory cannot be made.
    #[error("cannot create guest memory {name} of {bytes} bytes")]
    Create {
        /// Name of the memfd.
        name: String,
        /// Bytes asked for.
        bytes: u64,
        source: io::Error,
    },
    /// A running process has no such memory.
    #[error("process {pid} has no memfd named {name} of {bytes} bytes")]
    NotFound {
        /// The process.
        pid: u32,
        /// Name of the memfd.
        name: String,
        /// Size of the memfd.
        bytes: u64,
    },
    /// No mapping of a process can be the memory of its guest.
    #[error("process {pid} has no mapping that can be guest memory of {bytes} bytes")]
    NoMapping {
        /// The process.
        pid: u32,
        /// Size of the guest's memory.
        bytes: u64,
    },
    /// The place of one of QEMU's RAM blocks is unknown.
    #[error("the agent cannot identify RAM block {block} in QEMU's address space")]
    Unidentified {
        /// QEMU's name of it.
        block: String,
    },
    /// Memory of another process cannot be opened.
    #[error("cannot open {}", path.display())]
    Open {
        /// File in /proc.
        path: PathBuf,
        source: io::Error,
    },
    /// The host has not enough memory (of this page size).
    #[error("cannot reserve guest memory at {offset}")]
    Reserve {
        /// Byte offset.
        offset: u64,
        source: io::Error,
    },
    /// The memory cannot be mapped.
    #[error("cannot map guest memory at {offset}")]
    Map {
        /// Byte offset.
        offset: u64,
        source: io::Error,
    },
    /// The memory cannot be read or written.
    #[error("cannot access guest memory at {offset}")]
    Access {
        /// Byte offset.
        offset: u64,
        source: io::Error,
    },
    /// A range outside of the memory.
    #[error("{bytes} bytes at {offset} are outside of guest memory of {size} bytes")]
    OutOfRange {
        /// Byte offset.
        offset: u64,
        /// Bytes wanted.
        bytes: usize,
        /// Bytes there are.
        size: u64,
    },
}

/// Memory of one guest. All methods take `&self` and may be called from many threads; the order of
/// writes to one page is the caller's concern. No read allocates memory.
#[derive(Debug)]
pub enum GuestMemory {
    /// The agent's own.
    File(Arc<MemoryFile>),
    /// QEMU's own. It ends with its process.
    Process(ProcessMemory),
}

impl From<MemoryFile> for GuestMemory {
    fn from(file: MemoryFile) -> Self {
        Self::File(Arc::new(file))
    }
}

impl GuestMemory {
    /// Makes a memfd, see [`MemoryFile::create`].
    pub fn create(name: &str, bytes: u64, huge: Option<HugePages>) -> Result<Self, MemoryError> {
        MemoryFile::create(name, bytes, huge).map(Self::from)
    }

    /// The memfd, if it is one.
    #[must_use]
    pub fn file(&self) -> Option<&Arc<MemoryFile>> {
        match self {
            Self::File(file) => Some(file),
            Self::Process(_) => None,
        }
    }

    /// Pages of [`PAGE_BYTES`] in all its mappings.
    #[must_use]
    pub fn pages(&self) -> u64 {
        match self {
            Self::File(file) => file.pages(),
            Self::Process(process) => process.pages(),
        }
    }

    /// Bytes of them.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.pages() * PAGE_BYTES as u64
    }

    /// Bytes of the guest's main memory. [`GuestMemory::bytes`] is more where video memory cannot
    /// be told from it by its size.
    #[must_use]
    pub fn guest_bytes(&self) -> u64 {
        match self {
            Self::File(file) => file.bytes(),
            Self::Process(process) => process.guest_bytes(),
        }
    }

    /// The pages of each mapping in which a RAM block of this size may lie.
    #[must_use]
    pub fn mappings_of(&self, bytes: u64) -> Vec<Range<u64>> {
        match self {
            Self::File(file) => {
                (file.bytes() == bytes).then(|| 0..file.pages()).into_iter().collect()
            }
            Self::Process(process) => process.mappings_of(bytes),
        }
    }

    /// The memory is one mapping, and no other can be the guest's main memory.
    #[must_use]
    pub fn is_one_block(&self) -> bool {
        self.bytes() == self.guest_bytes() && self.mappings_of(self.bytes()).len() == 1
    }

    /// Whether it takes huge pages that the host has set aside.
    #[must_use]
    pub fn is_huge(&self) -> bool {
        match self {
            Self::File(file) => file.is_huge(),
            Self::Process(process) => process.is_huge(),
        }
    }

    /// Writes a whole page.
    pub fn write_page(&self, page: u64, content: &[u8; PAGE_BYTES]) -> Result<(), MemoryError> {
        self.write_pages(page, std::slice::from_ref(content))
    }

    /// Writes whole pages from page `first` on.
    ///
    /// # Errors
    /// Outside of the memory, the host is out of it, or its process has ended.
    pub fn write_pages(&self, first: u64, content: &[[u8; PAGE_BYTES]]) -> Result<(), MemoryError> {
        self.write_runs(&[(first, content)])
    }

    /// Writes several runs of pages, in their order.
    pub fn write_runs(&self, runs: &[(u64, &[[u8; PAGE_BYTES]])]) -> Result<(), MemoryError> {
        match (self, runs) {
            (Self::File(file), _) => runs.iter().try_for_each(|run| file.write_pages(run.0, run.1)),
            (Self::Process(process), [(first, content)]) => process.write_pages(*first, content),
            (Self::Process(process), _) => process.write_runs(runs),
        }
    }

    /// Makes pages zero. Only those are written that are not.
    pub fn zero_pages(&self, mut pages: Range<u64>) -> Result<(), MemoryError> {
        match self {
            Self::File(file) => pages.try_for_each(|page| file.zero_page(page)),
            Self::Process(process) => process.zero_pages(pages),
        }
    }

    /// Makes the memory of a VM that is to boot zero. Firmware finds itself again in the first MiB,
    /// which stays.
    pub fn empty(&self) -> Result<(), MemoryError> {
        const FIRMWARE: u64 = 1 << 20;
        match self {
            Self::File(file) => file.discard_from(FIRMWARE),
            Self::Process(_) => {
                let all = self.one_block()?;
                self.zero_pages(all.end.min(FIRMWARE / PAGE_BYTES as u64)..all.end)
            }
        }
    }

    /// All its pages, if they are the guest's main memory.
    pub(crate) fn one_block(&self) -> Result<Range<u64>, MemoryError> {
        let unknown = || MemoryError::Unidentified { block: RAM_BLOCK.to_owned() };
        self.is_one_block().then(|| 0..self.pages()).ok_or_else(unknown)
    }

    /// Reads a whole page.
    pub fn read_page(&self, page: u64, into: &mut [u8; PAGE_BYTES]) -> Result<(), MemoryError> {
        self.read_pages(page, into)
    }

    /// Reads what the guest would, from the start of page `first` on; `into` may end inside of a
    /// page.
    pub fn read_pages(&self, first: u64, into: &mut [u8]) -> Result<(), MemoryError> {
        match self {
            Self::File(file) => file.read_pages(first, into),
            Self::Process(process) => process.read_pages(first, into),
        }
    }

    /// Reads without disturbing a guest that runs: pages that are not in RAM may be read as zeros.
    /// For contents that are checked by their digests.
    pub fn read_stored(&self, first: u64, into: &mut [u8]) -> Result<(), MemoryError> {
        match self {
            Self::File(file) => file.read_stored(first, into),
            Self::Process(process) => process.read_resident(first, into),
        }
    }

    /// As [`GuestMemory::read_stored`], for pages that have been written: those of a memfd are read
    /// faster.
    pub fn read_present(&self, first: u64, into: &mut [u8]) -> Result<(), MemoryError> {
        match self {
            Self::File(file) => file.read_present(first, into),
            Self::Process(process) => process.read_resident(first, into),
        }
    }

    /// True only if nothing is stored in these pages.
    pub(crate) fn is_hole(&self, pages: Range<u64>) -> bool {
        match self {
            Self::File(memory) => {
                let bytes = (pages.end - pages.start) * PAGE_BYTES as u64;
                file::is_hole(memory.file(), pages.start * PAGE_BYTES as u64, bytes)
            }
            Self::Process(process) => process.is_hole(pages),
        }
    }

    /// Copies what is in RAM and not zero into a memfd, which outlives the process. Blocks.
    pub fn copy(&self, name: &str) -> Result<Self, MemoryError> {
        const PIECE: u64 = 256;
        let copy = Self::create(name, self.bytes(), None)?;
        let mut buffer = vec![[0; PAGE_BYTES]; PIECE as usize];
        for first in (0..self.pages()).step_by(PIECE as usize) {
            let piece = &mut buffer[..PIECE.min(self.pages() - first) as usize];
            self.read_stored(first, piece.as_flattened_mut())?;
            for (at, run) in filled_runs(piece) {
                copy.write_pages(first + at, run)?;
            }
        }
        Ok(copy)
    }
}

/// The runs of pages that are not zero, each with the index of its first.
fn filled_runs(pages: &[[u8; PAGE_BYTES]]) -> impl Iterator<Item = (u64, &[[u8; PAGE_BYTES]])> {
    let mut next = 0;
    pages.split(is_zero).filter_map(move |run| {
        let at = next;
        next += run.len() as u64 + 1;
        (!run.is_empty()).then_some((at, run))
    })
}
