//! Write protection and missing pages of another process's memory.
//!
//! A userfaultfd belongs to the address space of the process that creates it, but any holder may
//! use it. The protection ends when the last holder closes it, or dies.

mod missing;
#[cfg(target_arch = "x86_64")]
mod remote;
mod splits;

use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use rustix::io::Errno;
use rustix::ioctl::{Direction, opcode};

pub use missing::{close, discard};
pub use splits::Split;

/// A descriptor of this file lets a process without privileges create a userfaultfd. Linux 6.1 has it.
pub const DEVICE: &str = "/dev/userfaultfd";

// Numbers of linux/userfaultfd.h.
const UFFDIO: u8 = 0xaa;
const IOC_NEW: u64 = 0xaa00;
const API_VERSION: u64 = 0xaa;
const REGISTER: u8 = 0x00;
const WRITEPROTECT: u8 = 0x06;
const API: u8 = 0x3f;
const REGISTER_MODE_WP: u64 = 2;
const FEATURE_PAGEFAULT_FLAG_WP: u64 = 1;
const FEATURE_EVENT_REMOVE: u64 = 1 << 3;
const FEATURE_EVENT_UNMAP: u64 = 1 << 6;
const FEATURE_WP_SHMEM: u64 = 1 << 12;
const FEATURE_WP_UNPOPULATED: u64 = 1 << 13;
const EVENT_PAGEFAULT: u8 = 0x12;
const EVENT_REMOVE: u8 = 0x15;

/// Events that are read at a time.
const EVENTS: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A thread waits at this address.
    Fault(u64),
    /// The process discards these addresses. They become zero, and lose their protection.
    Discard(Range<u64>),
    /// Registered memory was unmapped.
    Unmap,
}

/// A userfaultfd of another process. No method blocks.
#[derive(Debug)]
pub struct Userfault {
    fd: OwnedFd,
    protects_untouched: bool,
}

impl Userfault {
    /// Has a process create a userfaultfd, and takes it away. The process must have [`DEVICE`] open
    /// as `device`, or the right to the system call. Its main thread must run a `ppoll` loop.
    /// Blocks for up to 5 s.
    #[cfg_attr(not(target_arch = "x86_64"), expect(unused, clippy::diverging_sub_expression))]
    pub fn of_process(pid: u32, pidfd: BorrowedFd<'_>, device: Option<RawFd>) -> io::Result<Self> {
        #[cfg(not(target_arch = "x86_64"))]
        let fd: OwnedFd = return Err(io::Error::other("only x86-64 hosts are supported"));
        #[cfg(target_arch = "x86_64")]
        let (fd, _) = remote::create(pid, pidfd, device, false)?;
        let needed = FEATURE_PAGEFAULT_FLAG_WP
            | FEATURE_EVENT_REMOVE
            | FEATURE_EVENT_UNMAP
            | FEATURE_WP_SHMEM;
        let enable = |features| control(&fd, API, [API_VERSION, features, 0]);
        let protects_untouched = enable(needed | FEATURE_WP_UNPOPULATED).is_ok();
        if !protects_untouched {
            enable(needed)?;
        }
        Ok(Self { fd, protects_untouched })
    }

    /// False before Linux 6.4: an anonymous page must then be read before it can be protected.
    pub fn protects_untouched(&self) -> bool {
        self.protects_untouched
    }

    /// Makes anonymous or shared memory ready to be protected.
    pub fn register(&self, Range { start, end }: Range<u64>) -> io::Result<()> {
        control(&self.fd, REGISTER, [start, end - start, REGISTER_MODE_WP, 0])
    }

    /// Sets or lifts the protection; lifting it wakes writers. Returns false, and changes nothing,
    /// while the process waits for an [`Event::Discard`] to be read.
    pub fn protect(&self, Range { start, end }: Range<u64>, on: bool) -> io::Result<bool> {
        match control(&self.fd, WRITEPROTECT, [start, end - start, on.into()]) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
            done => done.map(|()| true),
        }
    }

    /// Reads events that wait; the descriptor is readable while there are more.
    pub fn events(&self) -> io::Result<impl Iterator<Item = Event>> {
        let mut messages = [[[0; 8]; 4]; EVENTS];
        let bytes = match rustix::io::read(&self.fd, messages.as_flattened_mut().as_flattened_mut())
        {
            Err(Errno::AGAIN | Errno::INTR) => 0,
            read => read?,
        };
        let count = bytes / size_of_val(&messages[0]);
        Ok(messages.into_iter().take(count).map(|[kind, first, second, _]| match kind[0] {
            EVENT_PAGEFAULT => Event::Fault(u64::from_ne_bytes(second)),
            EVENT_REMOVE => Event::Discard(u64::from_ne_bytes(first)..u64::from_ne_bytes(second)),
            _ => Event::Unmap,
        }))
    }
}

impl AsFd for Userfault {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// Has a process allow KSM to merge these addresses, or unmerge them and forbid it. Its main thread
/// must run a `ppoll` loop. Blocks for up to 5 s.
pub fn set_mergeable(pid: u32, pidfd: BorrowedFd<'_>, at: Range<u64>, on: bool) -> io::Result<()> {
    let advice = if on { libc::MADV_MERGEABLE } else { libc::MADV_UNMERGEABLE };
    call(pid, pidfd, libc::SYS_madvise, &[[at.start, at.end - at.start, advice as u64]])
}

#[cfg_attr(not(target_arch = "x86_64"), expect(unused))]
fn call(pid: u32, pidfd: BorrowedFd<'_>, number: i64, calls: &[[u64; 3]]) -> io::Result<()> {
    #[cfg(not(target_arch = "x86_64"))]
    return Err(io::Error::other("only x86-64 hosts are supported"));
    #[cfg(target_arch = "x86_64")]
    remote::call(pid, pidfd, number, calls)
}

fn control<const N: usize>(fd: &OwnedFd, command: u8, mut fields: [u64; N]) -> io::Result<()> {
    ioctl(fd, Direction::ReadWrite, command, &mut fields)
}

#[expect(unsafe_code)]
fn ioctl<const N: usize>(
    fd: &OwnedFd,
    direction: Direction,
    command: u8,
    fields: &mut [u64; N],
) -> io::Result<()> {
    let request = opcode::from_components(direction, UFFDIO, command, size_of::<[u64; N]>());
    // SAFETY: the request encodes the size of `fields`, and the kernel refuses a size that is not
    // its structure's. The addresses in them are those of the other process, or are only read.
    let result = unsafe { libc::ioctl(fd.as_raw_fd(), request.into(), fields.as_mut_ptr()) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
