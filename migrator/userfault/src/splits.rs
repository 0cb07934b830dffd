//! Tries in this process whether the kernel keeps write protection when it splits a huge page.

use std::ffi::c_void;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::FileExt;

use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous, munmap};

use super::{API, API_VERSION, DEVICE, FEATURE_PAGEFAULT_FLAG_WP, IOC_NEW, Userfault, control};

const PAGE: u64 = 4096;
const HUGE_PAGE: u64 = 2 << 20;
// Bits of an entry in /proc/self/pagemap.
const EXCLUSIVE: u64 = 1 << 56;
const PROTECTED: u64 = 1 << 57;
const PRESENT: u64 = 1 << 63;

/// The ways in which kernels have dropped the protection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Split {
    /// Memory that was only read maps the kernel's huge page of zeros. A write splits that mapping.
    HugeZeroPage,
    /// From Linux 6.12 on, the zeros within a huge page are freed when it is split.
    FreedZeros,
}

impl Split {
    /// None if the kernel has made no huge page, or has not split it in this way.
    pub fn keeps_protection(self) -> io::Result<Option<bool>> {
        let memory = Scratch::new()?;
        let all = memory.huge_page();
        let first = all.start..all.start + PAGE;
        match memory.advise(all.clone(), Advice::LinuxHugepage) {
            // The kernel was built without transparent huge pages, so it splits none.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return Ok(Some(true)),
            advised => advised?,
        }
        // The kernel does not split a page that a child process shares.
        memory.advise(all.clone(), Advice::LinuxDontFork)?;
        let touch = match self {
            Self::HugeZeroPage => Advice::LinuxPopulateRead,
            Self::FreedZeros => Advice::LinuxPopulateWrite,
        };
        memory.advise(first.clone(), touch)?;
        let faults = own_userfault()?;
        faults.register(all.clone())?;
        faults.protect(all.clone(), true)?;
        // Only a huge page brings the last page along with the first.
        let last = all.end - PAGE;
        if entry(last)? & (PRESENT | PROTECTED) != PRESENT | PROTECTED {
            return Ok(None);
        }
        match self {
            Self::HugeZeroPage => faults.protect(first, false).map(drop)?,
            Self::FreedZeros => memory.advise(first, Advice::LinuxCold)?,
        }
        let after = entry(last)?;
        let shares_zeros = after & (PRESENT | EXCLUSIVE) == PRESENT;
        Ok(shares_zeros.then_some(after & PROTECTED != 0))
    }
}

fn entry(address: u64) -> io::Result<u64> {
    let mut entry = [0; size_of::<u64>()];
    let at = address / PAGE * entry.len() as u64;
    File::open("/proc/self/pagemap")?.read_exact_at(&mut entry, at)?;
    Ok(u64::from_ne_bytes(entry))
}

/// It reports no unmapping, which would wait for a reader.
#[expect(unsafe_code)]
fn own_userfault() -> io::Result<Userfault> {
    let device = File::open(DEVICE)?;
    // SAFETY: this request takes flags, and no address.
    let number = unsafe { libc::ioctl(device.as_raw_fd(), IOC_NEW as _, libc::O_CLOEXEC) };
    if number < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new, so it has no other owner.
    let fd = unsafe { OwnedFd::from_raw_fd(number) };
    control(&fd, API, [API_VERSION, FEATURE_PAGEFAULT_FLAG_WP, 0])?;
    Ok(Userfault { fd, protects_untouched: false })
}

/// Memory with room for an aligned huge page. Only the kernel touches it.
struct Scratch(*mut c_void);

#[expect(unsafe_code)]
impl Scratch {
    const BYTES: usize = 2 * HUGE_PAGE as usize;

    fn new() -> io::Result<Self> {
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the kernel chooses addresses that are not in use.
        let start =
            unsafe { mmap_anonymous(std::ptr::null_mut(), Self::BYTES, access, MapFlags::PRIVATE) };
        Ok(Self(start?))
    }

    fn huge_page(&self) -> Range<u64> {
        let start = (self.0.addr() as u64).next_multiple_of(HUGE_PAGE);
        start..start + HUGE_PAGE
    }

    fn advise(&self, Range { start, end }: Range<u64>, advice: Advice) -> io::Result<()> {
        assert!(self.huge_page().start <= start && end <= self.huge_page().end);
        // SAFETY: the addresses are within this mapping, to which no reference points.
        Ok(unsafe { madvise(self.0.with_addr(start as usize), (end - start) as usize, advice) }?)
    }
}

#[expect(unsafe_code)]
impl Drop for Scratch {
    fn drop(&mut self) {
        // SAFETY: this is the whole mapping, to which no reference points. So it cannot fail.
        let _ = unsafe { munmap(self.0, Self::BYTES) };
    }
}
