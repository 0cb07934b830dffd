//! System calls in another process, by `ptrace`.
//!
//! Each replaces one `ppoll` of the main thread, which then sees `EINTR`. No code and no
//! instruction pointer is changed: if the tracer dies halfway, that `ppoll` merely wakes up early.

mod give;

use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use nix::sys::ptrace::{self, Options};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::unistd::Pid;
use rustix::process::{PidfdGetfdFlags, pidfd_getfd};

/// The main thread returns to its loop within this.
const LIMIT: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_micros(50);

/// Also returns its number in the process, which closes it unless it `keeps` it.
pub fn create(
    pid: u32,
    pidfd: BorrowedFd<'_>,
    device: Option<RawFd>,
    keeps: bool,
) -> io::Result<(OwnedFd, RawFd)> {
    let copy = |fd| pidfd_getfd(pidfd, fd, PidfdGetfdFlags::empty());
    let trace = || {
        let tracee = Tracee::seize(Pid::from_raw(pid.cast_signed()))?;
        // Proves that the process lives, so that no other one has got its id.
        copy(device.unwrap_or(libc::STDERR_FILENO))?;
        let flags = (libc::O_CLOEXEC | libc::O_NONBLOCK) as u64;
        let theirs = match device {
            Some(fd) => tracee.call(libc::SYS_ioctl, [fd as u64, crate::IOC_NEW, flags])?,
            None => tracee.call(libc::SYS_userfaultfd, [flags, 0, 0])?,
        };
        let ours = copy(theirs as RawFd);
        // Its own copy would keep the protection after the holder has died.
        if !keeps || ours.is_err() {
            tracee.call(libc::SYS_close, [theirs, 0, 0])?;
        }
        ptrace::detach(tracee.pid, None)?;
        io::Result::Ok((ours?, theirs as RawFd))
    };
    let (fd, number) = on_own_thread(trace)?;
    let kind = fs::read_link(format!("/proc/self/fd/{}", fd.as_raw_fd()))?;
    if kind.as_os_str() != "anon_inode:[userfaultfd]" {
        return Err(io::Error::other("the process returned another kind of descriptor"));
    }
    Ok((fd, number))
}

/// Creates one that the process keeps, by a device that it has only meanwhile.
pub fn create_kept(pid: u32, pidfd: BorrowedFd<'_>) -> io::Result<(OwnedFd, RawFd)> {
    let file = fs::File::open(crate::DEVICE);
    match file.and_then(|file| give::give(pid, pidfd, file.as_fd())) {
        Ok(device) => {
            let created = create(pid, pidfd, Some(device), true);
            crate::close(pid, pidfd, device).and(created)
        }
        Err(why) => create(pid, pidfd, None, true).map_err(|error| {
            let fix = "set sysctl vm.unprivileged_userfaultfd=1";
            io::Error::other(format!("{error}, and it gets no {}: {why}; {fix}", crate::DEVICE))
        }),
    }
}

/// Makes a system call once with each set of arguments.
pub fn call(pid: u32, pidfd: BorrowedFd<'_>, number: i64, calls: &[[u64; 3]]) -> io::Result<()> {
    /// The kernel's own error number for a call that a signal has interrupted.
    const ERESTARTSYS: i32 = 512;
    traced(pid, pidfd, |tracee| {
        for arguments in calls {
            let tracee = Tracee { deadline: Instant::now() + LIMIT, ..*tracee };
            while let Err(error) = tracee.call(number, *arguments) {
                if error.raw_os_error() != Some(ERESTARTSYS) {
                    return Err(error);
                }
            }
        }
        Ok(())
    })
}

fn traced<T: Send>(
    pid: u32,
    pidfd: BorrowedFd<'_>,
    work: impl FnOnce(&Tracee) -> io::Result<T> + Send,
) -> io::Result<T> {
    on_own_thread(|| {
        let tracee = Tracee::seize(Pid::from_raw(pid.cast_signed()))?;
        // Proves that the process lives, so that no other one has got its id.
        pidfd_getfd(pidfd, libc::STDERR_FILENO, PidfdGetfdFlags::empty())?;
        let result = work(&tracee)?;
        ptrace::detach(tracee.pid, None)?;
        Ok(result)
    })
}

/// The end of a thread releases its tracee in any state.
fn on_own_thread<T: Send>(trace: impl FnOnce() -> T + Send) -> T {
    let traced = thread::scope(|scope| scope.spawn(trace).join());
    traced.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn error(number: i32) -> u64 {
    i64::from(-number).cast_unsigned()
}

/// A thread that is stopped between the calls of these methods.
struct Tracee {
    pid: Pid,
    deadline: Instant,
}

impl Tracee {
    fn seize(pid: Pid) -> io::Result<Self> {
        ptrace::seize(pid, Options::PTRACE_O_TRACESYSGOOD)?;
        ptrace::interrupt(pid)?;
        let tracee = Self { pid, deadline: Instant::now() + LIMIT };
        tracee.wait()?;
        Ok(tracee)
    }

    fn call(&self, number: i64, [rdi, rsi, rdx]: [u64; 3]) -> io::Result<u64> {
        self.replace(self.next_poll()?, number, [rdi, rsi, rdx, 0])
    }

    /// Runs until it enters `ppoll`.
    fn next_poll(&self) -> io::Result<libc::user_regs_struct> {
        loop {
            let registers = self.next_boundary()?;
            let enters = registers.rax == error(libc::ENOSYS);
            if enters && registers.orig_rax == libc::SYS_ppoll.cast_unsigned() {
                return Ok(registers);
            }
        }
    }

    fn replace(
        &self,
        original: libc::user_regs_struct,
        number: i64,
        [rdi, rsi, rdx, r10]: [u64; 4],
    ) -> io::Result<u64> {
        let orig_rax = number.cast_unsigned();
        ptrace::setregs(
            self.pid,
            libc::user_regs_struct { orig_rax, rdi, rsi, rdx, r10, ..original },
        )?;
        let result = self.next_boundary()?.rax.cast_signed();
        ptrace::setregs(self.pid, libc::user_regs_struct { rax: error(libc::EINTR), ..original })?;
        u64::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result as i32))
    }

    /// Runs until it enters or leaves a system call.
    fn next_boundary(&self) -> io::Result<libc::user_regs_struct> {
        loop {
            ptrace::syscall(self.pid, None)?;
            if self.wait()? {
                return Ok(ptrace::getregs(self.pid)?);
            }
        }
    }

    /// Waits for a stop, and delivers signals meanwhile. True if it is at a system call.
    fn wait(&self) -> io::Result<bool> {
        // An exit is left for the parent to reap.
        let flags = WaitPidFlag::WSTOPPED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
        let began = Instant::now();
        while Instant::now() < self.deadline {
            match waitid(Id::Pid(self.pid), flags)? {
                WaitStatus::PtraceSyscall(_) => return Ok(true),
                WaitStatus::PtraceEvent(_, signal, 0) => ptrace::syscall(self.pid, signal)?,
                WaitStatus::PtraceEvent(..) => return Ok(false),
                // Most stops come sooner than a sleep ends.
                _ if began.elapsed() < POLL => std::hint::spin_loop(),
                _ => thread::sleep(POLL),
            }
        }
        Err(io::Error::new(io::ErrorKind::TimedOut, "its main thread does not return to its loop"))
    }
}
