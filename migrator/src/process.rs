//! All that the agent and its migrator read about processes in `/proc`. Every call blocks, and one
//! that reads a process's memory or files may wait for its storage.
//!
//! A process can end, and its pid be given to another one, between any two calls. Whoever acts on
//! a process holds a pidfd of it.

use std::fs::{self, File, Metadata};
use std::io;
use std::ops::Range;
use std::os::fd::RawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use procfs::process::{MMPermissions, MMapPath, MemoryMap, MemoryMaps, Stat, Status};
use procfs::{FromBufRead, FromRead};
use rustix::io::Errno;

/// The folder in which the kernel shows all processes.
pub const PROC: &str = "/proc";
/// Leads to the running agent's program, also after an upgrade has replaced its file.
pub const OWN_PROGRAM: &str = "/proc/self/exe";

/// The path by which a process opens one of its own descriptors anew.
pub fn own_path(number: RawFd) -> PathBuf {
    format!("/proc/self/fd/{number}").into()
}

/// The process, or thread, that has a pid at the moment of each call.
#[derive(Clone, Debug)]
pub struct Process {
    pid: u32,
    folder: PathBuf,
}

/// How a living process has come to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Birth {
    /// The process that has started it, or has adopted it since.
    pub parent: u32,
    /// Its start, in clock ticks since boot.
    pub start_time: u64,
}

impl Process {
    #[must_use]
    pub fn of(pid: u32) -> Self {
        Self::within(PROC.as_ref(), pid)
    }

    /// The process that asks.
    #[must_use]
    pub fn own() -> Self {
        Self::own_within(PROC.as_ref())
    }

    /// All processes of the host.
    pub fn all() -> io::Result<Vec<Self>> {
        Self::all_within(PROC.as_ref())
    }

    /// [`Process::own`] in a folder that is laid out like `/proc`.
    #[must_use]
    pub fn own_within(proc: &Path) -> Self {
        Self { pid: std::process::id(), folder: proc.join("self") }
    }

    /// [`Process::all`] in a folder that is laid out like `/proc`.
    pub fn all_within(proc: &Path) -> io::Result<Vec<Self>> {
        Ok(numbers_in(proc)?.into_iter().map(|pid| Self::within(proc, pid)).collect())
    }

    fn within(proc: &Path, pid: u32) -> Self {
        Self { pid, folder: proc.join(pid.to_string()) }
    }

    #[must_use]
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Its folder, by which errors name it.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Gives none if the process is gone, or dead and not yet reaped. An error proves neither.
    pub fn birth(&self) -> io::Result<Option<Birth>> {
        let Some(text) = unless_gone(fs::read(self.folder.join("stat")))? else { return Ok(None) };
        let stat = Stat::from_read(text.as_slice()).map_err(io::Error::other)?;
        let birth = Birth { parent: stat.ppid.cast_unsigned(), start_time: stat.starttime };
        Ok((!matches!(stat.state, 'Z' | 'X')).then_some(birth))
    }

    /// Whether the process is not known to be dead.
    #[must_use]
    pub fn may_live(&self) -> bool {
        !matches!(self.birth(), Ok(None))
    }

    /// Its command line, which is empty once it has let go of its memory.
    pub fn arguments(&self) -> io::Result<Arguments> {
        // `procfs` refuses arguments that are not UTF-8, and drops empty ones.
        fs::read(self.folder.join("cmdline")).map(Arguments)
    }

    /// The file of its program. The kernel appends ` (deleted)` if that was replaced since.
    pub fn program(&self) -> io::Result<PathBuf> {
        fs::read_link(self.folder.join("exe"))
    }

    /// The file name of its program; empty if that cannot be read, as for a thread of the kernel.
    #[must_use]
    pub fn program_name(&self) -> String {
        let program = self.program().unwrap_or_default();
        program.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// The short name that `ps` shows.
    pub fn name(&self) -> io::Result<String> {
        Ok(self.text("comm")?.trim().to_owned())
    }

    /// Its users, groups and memory.
    pub fn status(&self) -> io::Result<Status> {
        Status::from_buf_read(self.text("status")?.as_bytes()).map_err(io::Error::other)
    }

    /// The addresses at which it may have allocated small objects.
    pub fn heaps(&self) -> io::Result<Vec<Range<u64>>> {
        let maps = MemoryMaps::from_buf_read(self.text("maps")?.as_bytes());
        Ok(maps.map_err(io::Error::other)?.iter().filter_map(heap).collect())
    }

    /// The owner and the times of its folder.
    pub fn metadata(&self) -> io::Result<Metadata> {
        fs::metadata(&self.folder)
    }

    /// Its control groups, one hierarchy a line.
    pub fn control_groups(&self) -> io::Result<String> {
        self.text("cgroup")
    }

    /// The mounts that it sees, in the format of `mountinfo`.
    pub fn mounts(&self) -> io::Result<String> {
        self.text("mountinfo")
    }

    /// Its mount namespace, for `setns`.
    pub fn mount_namespace(&self) -> io::Result<File> {
        self.open("ns/mnt")
    }

    /// A name of its network namespace that is the same for all processes in that.
    pub fn network(&self) -> io::Result<PathBuf> {
        fs::read_link(self.folder.join("ns/net"))
    }

    /// The path by which the agent reaches what the process, in its container, has at `path`.
    #[must_use]
    pub fn reach(&self, path: &Path) -> PathBuf {
        self.folder.join("root").join(path.strip_prefix("/").unwrap_or(path))
    }

    /// Whether a userfaultfd is told of the missing pages of some of its memory.
    pub fn waits_for_missing_pages(&self) -> io::Result<bool> {
        let is_registered = |line: &str| line.starts_with("VmFlags:") && line.contains(" um ");
        Ok(self.text("smaps")?.lines().any(is_registered))
    }

    /// The threads of the process.
    pub fn threads(&self) -> io::Result<Vec<Self>> {
        Self::all_within(&self.folder.join("task"))
    }

    /// The file that counts its turns on a CPU, for those who read it often.
    pub fn open_schedstat(&self) -> io::Result<File> {
        self.open("schedstat")
    }

    /// The descriptors that it has open. It may close each at any time.
    pub fn descriptors(&self) -> io::Result<Vec<Descriptor>> {
        let numbers = numbers_in(&self.folder.join("fd"))?;
        Ok(numbers.into_iter().map(|number| self.descriptor(number.cast_signed())).collect())
    }

    #[must_use]
    pub fn descriptor(&self, number: RawFd) -> Descriptor {
        Descriptor { number, process: self.folder.clone() }
    }

    /// Opens one of its files, such as `mem`.
    pub(crate) fn open(&self, file: &str) -> io::Result<File> {
        File::open(self.folder.join(file))
    }

    /// Reads one of its files, in which names of processes and paths may be any bytes.
    pub(crate) fn text(&self, file: &str) -> io::Result<String> {
        Ok(String::from_utf8_lossy(&fs::read(self.folder.join(file))?).into_owned())
    }
}

fn heap(map: &MemoryMap) -> Option<Range<u64>> {
    /// A larger mapping is taken for a guest's memory.
    const ARENA_BYTES: u64 = 1 << 30;
    let (start, end) = map.address;
    let is_unnamed = matches!(map.pathname, MMapPath::Anonymous | MMapPath::Other(_));
    let is_heap = map.pathname == MMapPath::Heap || is_unnamed && end - start < ARENA_BYTES;
    (is_heap && map.perms.contains(MMPermissions::WRITE)).then_some(start..end)
}

/// A descriptor of a process.
#[derive(Clone, Debug)]
pub struct Descriptor {
    pub number: RawFd,
    process: PathBuf,
}

impl Descriptor {
    /// A path that leads to the open file, whatever has its name now.
    #[must_use]
    pub fn link(&self) -> PathBuf {
        self.process.join(format!("fd/{}", self.number))
    }

    /// What the kernel calls the open file now.
    pub fn name(&self) -> io::Result<PathBuf> {
        fs::read_link(self.link())
    }

    /// Whether it is open for writing.
    pub fn is_written(&self) -> io::Result<bool> {
        Ok(fs::symlink_metadata(self.link())?.mode() & 0o200 != 0)
    }

    /// The inode of its socket; none if it is something else, or closed.
    #[must_use]
    pub fn socket(&self) -> Option<u64> {
        self.name().ok()?.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    }

    /// Its position, mount and locks, in the format of `fdinfo`.
    pub fn details(&self) -> io::Result<String> {
        fs::read_to_string(self.process.join(format!("fdinfo/{}", self.number)))
    }
}

/// A command line.
#[derive(Clone, Debug, Default)]
pub struct Arguments(Vec<u8>);

impl<T: AsRef<std::ffi::OsStr>> FromIterator<T> for Arguments {
    fn from_iter<I: IntoIterator<Item = T>>(all: I) -> Self {
        Self(all.into_iter().flat_map(|one| [one.as_ref().as_bytes(), b"\0"].concat()).collect())
    }
}

impl Arguments {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Each argument, beginning with the program.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.0.split(|byte| *byte == 0)
    }

    /// Whether one argument is exactly this.
    #[must_use]
    pub fn has(&self, argument: &str) -> bool {
        self.iter().any(|one| one == argument.as_bytes())
    }

    /// Whether this text is part of an argument.
    #[must_use]
    pub fn mention(&self, text: &str) -> bool {
        String::from_utf8_lossy(&self.0).contains(text)
    }

    /// The value after each use of an option. QEMU takes its options with one hyphen or two.
    pub fn values(&self, option: &str) -> impl Iterator<Item = String> {
        let is_option = move |argument: &[u8]| {
            argument.strip_prefix(b"--").or(argument.strip_prefix(b"-")) == Some(option.as_bytes())
        };
        let pairs = self.iter().zip(self.iter().skip(1));
        pairs
            .filter(move |(argument, _)| is_option(argument))
            .map(|(_, value)| String::from_utf8_lossy(value).into_owned())
    }

    /// The first of [`Arguments::values`].
    #[must_use]
    pub fn value(&self, option: &str) -> Option<String> {
        self.values(option).next()
    }
}

/// Gives none if a read has failed because its process is gone.
pub fn unless_gone<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    match read {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::SRCH) => Ok(None),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some),
    }
}

/// The names in a folder that are numbers.
fn numbers_in(folder: &Path) -> io::Result<Vec<u32>> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(folder)? {
        numbers.extend(entry?.file_name().to_str().and_then(|name| name.parse::<u32>().ok()));
    }
    Ok(numbers)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn a_guests_memory_and_a_library_are_no_heaps() {
        let maps = "1000-2000 rw-p 00000000 00:00 0 [heap]\n3000-4000 rw-p 00000000 00:00 0 \n\
            5000-6000 ---p 00000000 00:00 0 \n7000-8000 rw-p 00000000 08:01 7 /lib/a.so\n\
            100000000-140000000 rw-p 00000000 00:00 0 \n";
        let maps = MemoryMaps::from_read(maps.as_bytes()).unwrap();
        assert_eq!(Vec::from_iter(maps.iter().filter_map(heap)), [0x1000..0x2000, 0x3000..0x4000]);
    }

    #[test]
    fn a_process_is_dead_only_if_the_kernel_says_so() {
        let proc = tempfile::tempdir().unwrap();
        let process = Process::within(proc.path(), 7);
        assert_eq!(process.birth().unwrap(), None);
        fs::create_dir(process.folder()).unwrap();
        let stat = process.folder().join("stat");
        let line =
            |state| format!("7 (a) b) {state} 3 {}5000 {}\n", "0 ".repeat(17), ["0"; 30].join(" "));
        fs::write(&stat, line('S')).unwrap();
        assert_eq!(process.birth().unwrap(), Some(Birth { parent: 3, start_time: 5000 }));
        fs::write(&stat, line('Z')).unwrap();
        assert!(!process.may_live());
        fs::remove_file(&stat).unwrap();
        fs::create_dir(&stat).unwrap();
        assert!(process.birth().is_err());
        assert!(process.may_live());
    }

    #[test]
    fn options_are_found_beside_empty_arguments_and_other_encodings() {
        let arguments = Arguments(b"qemu\0-append\0\0--name\0caf\xe9\0-name\0b\0-S\0".to_vec());
        assert_eq!(arguments.value("append").as_deref(), Some(""));
        assert_eq!(Vec::from_iter(arguments.values("name")), ["caf\u{fffd}", "b"]);
        assert_eq!(arguments.value("uuid"), None);
        assert!(arguments.has("-S") && !arguments.has("-app") && arguments.mention("-app"));
    }

    #[test]
    fn descriptors_tell_what_is_open_and_how() {
        let own = Process::own();
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = File::open(file.path()).unwrap();
        let (socket, _peer) = UnixStream::pair().unwrap();
        let all = own.descriptors().unwrap();
        let [written, read, socket] = [file.as_raw_fd(), read.as_raw_fd(), socket.as_raw_fd()]
            .map(|number| all.iter().find(|one| one.number == number).unwrap());
        assert_eq!(read.name().unwrap(), file.path().canonicalize().unwrap());
        assert_eq!([written, read].map(|one| one.is_written().unwrap()), [true, false]);
        assert_eq!(socket.socket(), Some(fs::metadata(socket.link()).unwrap().ino()));
        assert_eq!(read.socket(), None);
    }
}
