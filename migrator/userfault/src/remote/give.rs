//! Passes a descriptor to a QEMU without its monitor, which libvirt withholds while a domain arrives.

use std::fs::File;
use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::os::unix::fs::FileExt;

use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use rustix::process::{PidfdGetfdFlags, pidfd_getfd};

use super::{Tracee, traced};

/// Arguments lie so far below the stack pointer: beyond the red zone, as a signal's frame would.
const BELOW_STACK: u64 = 256;

/// Gives its number there.
pub fn give(pid: u32, pidfd: BorrowedFd<'_>, file: BorrowedFd<'_>) -> io::Result<RawFd> {
    traced(pid, pidfd, |tracee| {
        let kind = (libc::SOCK_DGRAM | libc::SOCK_CLOEXEC) as u64;
        let [pair] = tracee
            .call_with(libc::SYS_socketpair, |at| ([libc::AF_UNIX as u64, kind, 0, at], [0]))?;
        let [near, far] = [pair & 0xffff_ffff, pair >> 32];
        let pass = || {
            let socket = pidfd_getfd(pidfd, near as RawFd, PidfdGetfdFlags::empty())?;
            let files = [file.as_raw_fd()];
            let rights = [ControlMessage::ScmRights(&files)];
            sendmsg::<()>(
                socket.as_raw_fd(),
                &[IoSlice::new(&[0])],
                &rights,
                MsgFlags::empty(),
                None,
            )?;
            let flags = (libc::MSG_DONTWAIT | libc::MSG_CMSG_CLOEXEC) as u64;
            // A `msghdr` without data, and room for a `cmsghdr` with one descriptor.
            let message = |at| [0, 0, 0, 0, at + 56, 24, 0, 0, 0, 0];
            let [.., length, _, number] =
                tracee.call_with(libc::SYS_recvmsg, |at| ([far, at, flags, 0], message(at)))?;
            let withheld = || io::Error::other("AppArmor or SELinux withholds it");
            (length > 0).then_some(number as RawFd).ok_or_else(withheld)
        };
        let passed = pass();
        for end in [near, far] {
            tracee.call(libc::SYS_close, [end, 0, 0])?;
        }
        passed
    })
}

impl Tracee {
    /// Makes a call that uses `N` words of memory, and gives them back. `prepare` gets their address,
    /// and gives the arguments and the words.
    fn call_with<const N: usize>(
        &self,
        number: i64,
        prepare: impl FnOnce(u64) -> ([u64; 4], [u64; N]),
    ) -> io::Result<[u64; N]> {
        let memory =
            File::options().read(true).write(true).open(format!("/proc/{}/mem", self.pid))?;
        let original = self.next_poll()?;
        let at = original.rsp - BELOW_STACK;
        let (arguments, words) = prepare(at);
        let mut bytes = words.map(u64::to_ne_bytes);
        memory.write_all_at(bytes.as_flattened(), at)?;
        self.replace(original, number, arguments)?;
        memory.read_exact_at(bytes.as_flattened_mut(), at)?;
        Ok(bytes.map(u64::from_ne_bytes))
    }
}
