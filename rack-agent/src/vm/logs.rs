//! The logs of VMs: what guests write to their serial ports, and what QEMU itself says. QEMU
//! appends to plain files, so it neither waits for an agent nor loses a word when there is none;
//! the agent keeps the files small. A file that has grown past its limit is copied to `NAME.1`, in
//! place of the one before, and cut to nothing: what a dying guest said last is on the disk. What
//! is written in the moment between copy and cut is lost.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::OFlags;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::warn;

use crate::host::files::{unless_missing, with_suffix};

/// A log that is longer is cut; with its predecessor a log takes twice that.
pub const LOG_BYTES_MAX: u64 = 8 << 20;
/// Time between two looks at all logs: a serial port brings less than the limit meanwhile.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// Keeps the logs of a host's VMs small until `logs` gives none. One task.
pub(super) async fn keep_small(logs: impl Fn() -> Option<Vec<PathBuf>>) {
    loop {
        sleep(LOOK_EVERY).await;
        let Some(logs) = logs() else { return };
        // One after the other: nothing waits for them.
        let kept = spawn_blocking(move || logs.iter().for_each(|log| keep_one(log)));
        let _ = kept.await;
    }
}

fn keep_one(log: &Path) {
    if let Err(error) = unless_missing(cut(log, LOG_BYTES_MAX)) {
        warn!(log = %log.display(), %error, "a log could not be truncated");
    }
}

/// Cuts a log that is longer than this; true if it was.
///
/// # Errors
/// It is no plain file of its own name alone, or the disk refuses: then the log stays as it is.
fn cut(log: &Path, limit: u64) -> io::Result<bool> {
    let mut file = careful(log, OpenOptions::new().read(true).write(true))?;
    let about = file.metadata()?;
    if about.len() <= limit {
        return Ok(false);
    }
    let new = with_suffix(log, ".1.new");
    let old = with_suffix(log, ".1");
    unless_missing(fs::remove_file(&new))?;
    let mut copy = File::create_new(&new)?;
    copy.set_permissions(about.permissions())?;
    io::copy(&mut file, &mut copy)?;
    fs::rename(&new, &old)?;
    // QEMU appends: its next word stands at the beginning.
    file.set_len(0)?;
    Ok(true)
}

/// The last `limit` bytes of a log, and of what was in it before it was cut.
pub fn end_of(log: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let mut end = Vec::new();
    for log in [log, &with_suffix(log, ".1")] {
        let mut part = Vec::new();
        if let Some(mut file) = unless_missing(careful(log, OpenOptions::new().read(true)))? {
            let rest = limit - end.len() as u64;
            file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(rest)))?;
            file.take(rest).read_to_end(&mut part)?;
        }
        part.append(&mut end);
        end = part;
    }
    Ok(end)
}

/// Puts this in the place of what was in a log before it was cut. What is there already stays.
pub fn precede(log: &Path, words: &[u8]) -> io::Result<()> {
    let old = with_suffix(log, ".1");
    File::options().write(true).create_new(true).mode(0o600).open(old)?.write_all(words)
}

/// Opens a log that is a plain file of its own name alone: QEMU's user may write to the folder, and
/// the agent is root.
fn careful(log: &Path, options: &mut OpenOptions) -> io::Result<File> {
    // A pipe in its place must not hang, nor a link lead elsewhere.
    let careful = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    let file = options.custom_flags(careful).open(log)?;
    let about = file.metadata()?;
    if about.is_file() && about.nlink() == 1 {
        Ok(file)
    } else {
        Err(io::Error::other("it is not a plain file, or has a hard link"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_goes_on_where_its_vm_goes() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let log = from.path().join("serial.log");
        assert_eq!(end_of(&log, 100).unwrap(), b"", "nothing was written");
        fs::write(&log, "boots\n").unwrap();
        cut(&log, 1).unwrap();
        fs::write(&log, "runs\n").unwrap();
        for (limit, end) in [(100, "boots\nruns\n"), (7, "s\nruns\n"), (3, "ns\n")] {
            assert_eq!(String::from_utf8(end_of(&log, limit).unwrap()).unwrap(), end);
        }
        let there = to.path().join("serial.log");
        precede(&there, b"boots\nruns\n").unwrap();
        precede(&there, b"other words").unwrap_err();
        fs::write(&there, "moved\n").unwrap();
        assert_eq!(end_of(&there, 100).unwrap(), b"boots\nruns\nmoved\n");
    }

    #[test]
    fn a_log_that_grows_is_cut_and_its_last_words_stay() {
        let folder = tempfile::tempdir().unwrap();
        let log = folder.path().join("serial.log");
        let mut qemu = File::options().create(true).append(true).open(&log).unwrap();
        let old = || fs::read_to_string(folder.path().join("serial.log.1")).unwrap();
        for (words, is_cut) in
            [("short", false), ("er than that", true), ("another long one", true)]
        {
            qemu.write_all(words.as_bytes()).unwrap();
            assert_eq!(cut(&log, 10).unwrap(), is_cut, "{words}");
        }
        assert_eq!(old(), "another long one");
        qemu.write_all(b"panic").unwrap();
        assert!(!cut(&log, 10).unwrap());
        assert_eq!(
            (old(), fs::read_to_string(&log).unwrap()),
            ("another long one".into(), "panic".into())
        );
    }

    #[test]
    fn what_is_no_log_is_left_alone() {
        let folder = tempfile::tempdir().unwrap();
        let (secret, link) = (folder.path().join("shadow"), folder.path().join("serial.log"));
        fs::write(&secret, "root has no password").unwrap();
        std::os::unix::fs::symlink(&secret, &link).unwrap();
        cut(&link, 1).unwrap_err();
        fs::remove_file(&link).unwrap();
        fs::hard_link(&secret, &link).unwrap();
        cut(&link, 1).unwrap_err();
        fs::remove_file(&link).unwrap();
        rustix::fs::mkfifoat(rustix::fs::CWD, &link, rustix::fs::Mode::RWXU).unwrap();
        cut(&link, 1).unwrap_err();
        assert_eq!(fs::read_to_string(&secret).unwrap(), "root has no password");
        assert!(!folder.path().join("serial.log.1").exists());
    }
}
