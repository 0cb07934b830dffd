//! Whether others use an image of this host, and QEMU's lock, which keeps them from it. All calls
//! block.
//!
//! QEMU takes a read lock on one byte for each permission that it has, and on another for each that
//! it denies others. Programs that take no lock, such as `cp`, and loop devices are found by the
//! files that they have open.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
pub use rackferry_agent_core::disks::Against;

use super::open_files::FileKey;
use crate::host::process::{Process, own_path};

/// The byte of a program that reads.
const READS: Range<i64> = 100..101;
/// The byte of a program that writes.
const WRITES: Range<i64> = 101..102;
/// The byte of a program that lets nobody else write.
pub(super) const DENIES_WRITING: Range<i64> = 201..202;
/// The bytes that deny others to read and to write.
const DENIES_ALL: Range<i64> = 200..202;
/// Has the locks of QEMU and of virtlockd.
const WHOLE_FILE: Range<i64> = 0..i64::MAX;

/// Keeps QEMU and its tools from an image until it is dropped.
#[derive(Debug)]
pub struct Lock(File);

impl Lock {
    /// Fails with [`ErrorKind::ResourceBusy`] if the image is in use.
    pub fn take(image: File, against: Against) -> io::Result<Self> {
        let lock = Self::among_qemus(image, against)?;
        ensure_not_open(&lock.0)?;
        Ok(lock)
    }

    /// As [`Self::take`], but quick enough for a guest that waits: it only looks at locks.
    pub fn among_qemus(image: File, against: Against) -> io::Result<Self> {
        let (own, theirs) = match against {
            Against::Writers => (DENIES_WRITING, WRITES),
            Against::Everybody => (DENIES_ALL, WHOLE_FILE),
        };
        let lock = Self(image);
        // First the own lock, so that one of two that come at once sees the other.
        match set(&lock.0, libc::F_RDLCK, own) {
            Err(Errno::EAGAIN | Errno::EACCES) => return Err(locked()),
            Err(error) if !has_no_locks(error) => return Err(error.into()),
            _ => {}
        }
        if is_locked(&lock.0, theirs)? { Err(locked()) } else { Ok(lock) }
    }

    /// Keeps later QEMUs from writing an image that one has open, also once that one has ended.
    pub fn against_later_writers(image: File) -> io::Result<Self> {
        match set(&image, libc::F_RDLCK, DENIES_WRITING) {
            Err(error) if !has_no_locks(error) => Err(error.into()),
            _ => Ok(Self(image)),
        }
    }

    /// Looks again for programs that write the image without a lock.
    pub fn ensure_not_open(&self) -> io::Result<()> {
        ensure_not_open(&self.0)
    }

    /// Describes the image as it is under the lock.
    pub fn metadata(&self) -> io::Result<Metadata> {
        self.0.metadata()
    }

    /// Whether it is a qcow2 image with lazy refcounts, to which QEMU writes when it closes it.
    pub fn is_written_on_close(&self) -> io::Result<bool> {
        super::blank::has_lazy_refcounts(&self.0)
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // Closing would not unlock it while a new child process has the descriptor. If this fails,
        // closing still does.
        let _ = set(&self.0, libc::F_UNLCK, WHOLE_FILE);
    }
}

/// Fails with [`ErrorKind::ResourceBusy`] if anybody has the image open for writing.
pub fn ensure_no_writer(image: &File) -> io::Result<()> {
    ensure_no_qemu_writes(image)?;
    ensure_not_open(image)
}

/// The quick part of [`ensure_no_writer`].
pub fn ensure_no_qemu_writes(image: &File) -> io::Result<()> {
    if is_locked(image, WRITES)? { Err(locked()) } else { Ok(()) }
}

/// Whether a QEMU has the image, on this host or on another that shares its locks.
pub fn is_in_use(image: &File) -> io::Result<bool> {
    is_locked(image, WHOLE_FILE)
}

/// Whether the image is locked as a QEMU locks the base of its disk: it is read, and nobody may write it.
pub fn is_held_as_base(image: &File) -> io::Result<bool> {
    shows_base(|bytes| is_locked(image, bytes))
}

/// The locks of a writer may come or end between two looks, so its byte is looked at first and last.
fn shows_base(mut is_held: impl FnMut(Range<i64>) -> io::Result<bool>) -> io::Result<bool> {
    Ok(!is_held(WRITES)? && is_held(READS)? && is_held(DENIES_WRITING)? && !is_held(WRITES)?)
}

/// Whether the error says that others use an image.
pub fn is_busy(error: &io::Error) -> bool {
    error.kind() == ErrorKind::ResourceBusy
}

fn locked() -> io::Error {
    io::Error::new(ErrorKind::ResourceBusy, "it is locked by a QEMU, or by a tool such as qemu-nbd")
}

/// No QEMU holds a lock on such storage either.
fn has_no_locks(error: Errno) -> bool {
    matches!(error, Errno::ENOLCK | Errno::ENOTSUP | Errno::ENOSYS)
}

fn bytes(kind: i32, range: Range<i64>) -> libc::flock {
    libc::flock {
        l_type: kind as i16,
        l_whence: libc::SEEK_SET as i16,
        l_start: range.start,
        l_len: range.end - range.start,
        l_pid: 0,
    }
}

pub(super) fn set(file: &File, kind: i32, range: Range<i64>) -> nix::Result<()> {
    fcntl(file, FcntlArg::F_OFD_SETLK(&bytes(kind, range))).map(drop)
}

fn is_locked(file: &File, range: Range<i64>) -> io::Result<bool> {
    let mut found = bytes(libc::F_WRLCK, range);
    match fcntl(file, FcntlArg::F_OFD_GETLK(&mut found)) {
        Ok(_) => Ok(found.l_type != libc::F_UNLCK as i16),
        Err(error) if has_no_locks(error) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

fn ensure_not_open(image: &File) -> io::Result<()> {
    let path = fs::read_link(own_path(image.as_raw_fd()))?;
    // Only files of this name are looked at: others may be on storage that hangs.
    let is_named = |other: &Path| other.file_name() == path.file_name();
    let key = FileKey::of(&image.metadata()?);
    // Processes end and close files at any time, so what cannot be read is not there.
    let is_image = |file: &Path| fs::metadata(file).is_ok_and(|about| FileKey::of(&about) == key);
    let process = writing_process(|name, link| is_named(name) && is_image(link))?;
    match process.or_else(|| writing_loop_device(|file| is_named(file) && is_image(file))) {
        Some(user) => {
            Err(io::Error::new(ErrorKind::ResourceBusy, format!("{user} has it open for writing")))
        }
        None => Ok(()),
    }
}

/// Reads the open files of all processes, which takes long on a busy host. `is_image` gets the name
/// of a file, and the link in `/proc` that leads to it.
fn writing_process(is_image: impl Fn(&Path, &Path) -> bool) -> io::Result<Option<String>> {
    let agent = Process::own().program()?;
    for process in Process::all()? {
        // The agent's children have its descriptors until they run their programs.
        if process.program().is_ok_and(|program| program == agent) {
            continue;
        }
        for open in process.descriptors().into_iter().flatten() {
            if open.name().is_ok_and(|name| is_image(&name, &open.link()))
                && open.is_written().unwrap_or(false)
            {
                let name = process.name().unwrap_or_default();
                return Ok(Some(format!("process {} ({name})", process.pid())));
            }
        }
    }
    Ok(None)
}

fn writing_loop_device(is_image: impl Fn(&Path) -> bool) -> Option<String> {
    let writer = fs::read_dir("/sys/block").into_iter().flatten().flatten().find(|device| {
        let read = |name| fs::read_to_string(device.path().join(name)).unwrap_or_default();
        let file = read("loop/backing_file");
        is_image(Path::new(file.trim_end_matches('\n'))) && read("ro").trim() != "1"
    })?;
    Some(format!("/dev/{}", writer.file_name().display()))
}

#[cfg(test)]
pub mod tests {
    use std::process::{Child, Command, Stdio};

    use super::*;

    #[test]
    fn a_writer_whose_locks_come_or_end_meanwhile_shows_no_base() {
        for (change, is_held_first) in (0..5).flat_map(|at| [(at, true), (at, false)]) {
            let mut looks = 0;
            let is_held = |_| {
                looks += 1;
                Ok((looks <= change) == is_held_first)
            };
            assert!(!shows_base(is_held).unwrap(), "{change}, {is_held_first}");
        }
    }

    fn like_qemu(path: &Path, bytes: Range<i64>) -> Lock {
        let file = File::open(path).unwrap();
        set(&file, libc::F_RDLCK, bytes).unwrap();
        Lock(file)
    }

    /// Holds the lock of a QEMU that writes to the image.
    pub fn writer(path: &Path) -> Lock {
        like_qemu(path, 100..102)
    }

    /// Has the file open for writing, without a lock, until it is waited for.
    pub fn unlocked_writer(path: &Path) -> Child {
        let file = File::options().append(true).open(path).unwrap();
        let mut cat = Command::new("cat");
        let cat = cat.stdin(Stdio::piped()).stdout(file).spawn().unwrap();
        // Until it runs its program, the child counts as this process.
        while Process::of(cat.id()).program().ok() == std::env::current_exe().ok() {
            std::thread::yield_now();
        }
        cat
    }

    #[test]
    fn each_kind_of_user_is_found() {
        let image = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let open = || File::open(&image).unwrap();
        let refusals = || {
            let take = |against| Lock::take(open(), against).map(drop);
            let all = [ensure_no_writer(&open()), take(Against::Writers), take(Against::Everybody)];
            all.map(|result| result.is_err_and(|error| is_busy(&error)))
        };
        assert_eq!(refusals(), [false; 3]);
        for (user, bytes, expected) in [
            ("a QEMU that reads", 100..101, [false, false, true]),
            ("a QEMU that writes", 100..102, [true; 3]),
            ("virtlockd", 0..1, [false, false, true]),
        ] {
            let _lock = like_qemu(&image, bytes);
            assert_eq!(refusals(), expected, "{user}");
        }
        let mut cat = unlocked_writer(&image);
        assert_eq!(refusals(), [true; 3]);
        cat.wait().unwrap();
        assert_eq!(refusals(), [false; 3]);
    }

    #[test]
    fn qemu_respects_the_lock() {
        let image = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let resize = || {
            let mut tool = Command::new("qemu-img");
            tool.args(["resize", "-f", "raw"]).arg(&image).arg("1M").output()
        };
        if resize().is_err() {
            return rackferry_test_support::skip("no qemu-img");
        }
        for against in [Against::Writers, Against::Everybody] {
            let lock = Lock::take(File::open(&image).unwrap(), against).unwrap();
            assert!(!resize().unwrap().status.success(), "{against:?}");
            drop(lock);
            assert!(resize().unwrap().status.success(), "{against:?}");
        }
    }
}
