//! The version of the QEMU that runs a domain.
//!
//! libvirt tells only that of its default program, but a domain keeps its old QEMU when the package
//! is upgraded. Asking the monitor would taint the domain, and running the program would trust it.
//! So the version is read from the program's file, which a process keeps even if it is deleted.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

use memchr::memmem;
use parking_lot::Mutex;
use rackferry_libvirt::wire::Domain;
use rackferry_migrator::qmp::QemuVersion;
use tokio::task::spawn_blocking;

use super::pid;
use crate::host::process::{Process, unless_gone};
use crate::metrics::Fallback;

/// What `--version` prints before the number.
const BANNER: &[u8] = b"QEMU emulator version ";
/// Debian's programs have less than 30 MB.
const MOST_BYTES: u64 = 256 << 20;
const STEP_BYTES: usize = 256 << 10;
/// More than the banner and a number take.
const OVERLAP_BYTES: usize = 64;

/// By device, inode and time of change, so that each program is read once.
static KNOWN: Mutex<BTreeMap<(u64, u64, i64), QemuVersion>> = Mutex::new(BTreeMap::new());

/// None if the domain has no QEMU, and after a fallback.
pub(super) async fn version(domain: &Domain) -> Option<QemuVersion> {
    let process = Process::of(pid(domain)?);
    let read = spawn_blocking(move || unless_gone(of_process(&process))).await;
    let read = read.unwrap_or_else(|panic| Err(panic.into()));
    read.inspect_err(|error| Fallback::QemuUnread.report(&domain.name, error)).ok()?
}

/// Blocks.
fn of_process(process: &Process) -> io::Result<QemuVersion> {
    let program = File::open(process.folder().join("exe"))?;
    let about = program.metadata()?;
    let key = (about.dev(), about.ino(), about.ctime());
    // It is held while the file is read, because an agent that starts finds many domains at once.
    let mut known = KNOWN.lock();
    if let Some(version) = known.get(&key) {
        return Ok(*version);
    }
    let mut window = vec![0; STEP_BYTES + OVERLAP_BYTES];
    for offset in (0..about.len().min(MOST_BYTES)).step_by(STEP_BYTES) {
        let length = program.read_at(&mut window, offset)?;
        let bytes = &window[..length];
        let mut banners = memmem::find_iter(bytes, BANNER);
        if let Some(version) = banners.find_map(|at| parse(&bytes[at + BANNER.len()..])) {
            known.insert(key, version);
            return Ok(version);
        }
    }
    Err(io::Error::other("its program does not name a version"))
}

/// The number with which a text begins, unless the text may end within it.
fn parse(text: &[u8]) -> Option<QemuVersion> {
    let number = &text[..text.iter().position(|byte| !byte.is_ascii_digit() && *byte != b'.')?];
    let mut parts = str::from_utf8(number).ok()?.split('.').map(|part| part.parse().ok());
    Some(QemuVersion { major: parts.next()??, minor: parts.next()??, micro: parts.next()?? })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rackferry_migrator::qmp::Qmp;
    use rackferry_test_support::Daemon;
    use rackferry_test_support::qemu::Qemu;

    use super::*;

    #[tokio::test]
    async fn the_version_in_a_program_is_the_one_that_its_monitor_tells() {
        for qemu in [Qemu::V7_2, Qemu::V10_0] {
            let folder = tempfile::tempdir().unwrap();
            let socket = folder.path().join("qmp");
            let child = Daemon::spawn(qemu.command(&socket).args(["-machine", "none"]));
            let qmp = Qmp::connect_within(&socket, Duration::from_secs(60)).await.unwrap();
            assert_eq!(of_process(&Process::of(child.id())).unwrap(), qmp.version());
        }
        assert_eq!([parse(b"%s\n"), parse(b"10.0.1")], [None, None]);
    }
}
