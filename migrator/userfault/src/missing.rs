//! Missing pages of another process. The process keeps a descriptor of the userfaultfd, so its
//! faults wait while no holder serves them.

use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};

use rustix::io::Errno;
use rustix::ioctl::Direction;
use rustix::process::{PidfdGetfdFlags, pidfd_getfd};

use super::{API, API_VERSION, FEATURE_EVENT_REMOVE, REGISTER, Userfault, control, ioctl};

const UNREGISTER: u8 = 0x01;
const WAKE: u8 = 0x02;
const COPY: u8 = 0x03;
const REGISTER_MODE_MISSING: u64 = 1;

impl Userfault {
    /// As [`Userfault::of_process`], but the process keeps it, under the number that is returned.
    /// It gets the device for that moment.
    #[cfg_attr(not(target_arch = "x86_64"), expect(unused, clippy::diverging_sub_expression))]
    pub fn kept_by(pid: u32, pidfd: BorrowedFd<'_>) -> io::Result<(Self, RawFd)> {
        #[cfg(not(target_arch = "x86_64"))]
        let (fd, number) = return Err(io::Error::other("only x86-64 hosts are supported"));
        #[cfg(target_arch = "x86_64")]
        let (fd, number) = super::remote::create_kept(pid, pidfd)?;
        control(&fd, API, [API_VERSION, FEATURE_EVENT_REMOVE, 0])?;
        Ok((Self { fd, protects_untouched: false }, number))
    }

    /// Opens one that a process has kept; none if it has closed it.
    pub fn reopen(pidfd: BorrowedFd<'_>, number: RawFd) -> io::Result<Option<Self>> {
        let fd = match pidfd_getfd(pidfd, number, PidfdGetfdFlags::empty()) {
            Err(Errno::BADF) => return Ok(None),
            fd => fd?,
        };
        let kind = std::fs::read_link(format!("/proc/self/fd/{}", fd.as_raw_fd()))?;
        let is_one = kind.as_os_str() == "anon_inode:[userfaultfd]";
        Ok(is_one.then_some(Self { fd, protects_untouched: false }))
    }

    /// From now on, an access to a page that is not there waits for [`Userfault::fill`].
    pub fn register_missing(&self, Range { start, end }: Range<u64>) -> io::Result<()> {
        control(&self.fd, REGISTER, [start, end - start, REGISTER_MODE_MISSING, 0])
    }

    /// Such pages are zero again. Wakes those who wait.
    pub fn unregister(&self, Range { start, end }: Range<u64>) -> io::Result<()> {
        match ioctl(&self.fd, Direction::Read, UNREGISTER, &mut [start, end - start]) {
            // The process has unmapped them.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
            done => done,
        }
    }

    /// Those who wait for these addresses try again.
    pub fn wake(&self, Range { start, end }: Range<u64>) -> io::Result<()> {
        ioctl(&self.fd, Direction::Read, WAKE, &mut [start, end - start])
    }

    /// Fills pages of `page_bytes` atomically. A page that is there keeps its content. Returns
    /// false, with only some filled, while the process waits for a discard to be read.
    pub fn fill(&self, address: u64, content: &[u8], page_bytes: usize) -> io::Result<bool> {
        let mut done = 0;
        while done < content.len() {
            let rest = &content[done..];
            let mut fields = [address + done as u64, rest.as_ptr() as u64, rest.len() as u64, 0, 0];
            match ioctl(&self.fd, Direction::ReadWrite, COPY, &mut fields) {
                Ok(()) => break,
                Err(_) if fields[4].cast_signed() > 0 => done += fields[4] as usize,
                Err(error) => match error.kind() {
                    io::ErrorKind::AlreadyExists => done += page_bytes,
                    io::ErrorKind::WouldBlock => return Ok(false),
                    // One call cannot span parts of a mapping that differ in advice.
                    io::ErrorKind::NotFound if rest.len() > page_bytes => {
                        if !self.fill(fields[0], &rest[..page_bytes], page_bytes)? {
                            return Ok(false);
                        }
                        done += page_bytes;
                    }
                    // It is registered no more, as after the removal of a DIMM.
                    io::ErrorKind::NotFound => break,
                    _ => return Err(error),
                },
            }
        }
        Ok(true)
    }
}

/// Has a process discard these addresses. Its main thread must run a `ppoll` loop, and the events
/// of its userfaultfd must be read meanwhile. Blocks for up to 5 s for each range and GiB.
pub fn discard(
    pid: u32,
    pidfd: BorrowedFd<'_>,
    at: &[Range<u64>],
    is_shared: bool,
) -> io::Result<()> {
    const PART: u64 = 1 << 30;
    let advice = if is_shared { libc::MADV_REMOVE } else { libc::MADV_DONTNEED };
    let calls = at.iter().flat_map(|at| {
        at.clone()
            .step_by(PART as usize)
            .map(move |start| [start, PART.min(at.end - start), advice as u64])
    });
    super::call(pid, pidfd, libc::SYS_madvise, &Vec::from_iter(calls))
}

/// Has a process close the userfaultfd that it has kept, likewise.
pub fn close(pid: u32, pidfd: BorrowedFd<'_>, number: RawFd) -> io::Result<()> {
    super::call(pid, pidfd, libc::SYS_close, &[[number as u64, 0, 0]])
}
