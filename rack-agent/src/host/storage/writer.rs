//! Detects a QEMU on another host that has an image to itself.
//!
//! QEMU takes read locks, and only tests for those of others. Some NFS 3 servers of Linux answer
//! that test wrongly (decision 102), but they do refuse a write lock.

use std::fs::File;
use std::io;
use std::path::Path;

use nix::errno::Errno;
use nix::libc;

use super::lock::{DENIES_WRITING, set};
use super::users;

/// False also if the image cannot be opened or locked at all, which its QEMU reports. Blocks.
pub fn has_writer(path: &Path) -> io::Result<bool> {
    let file = users::permitted(|| File::options().read(true).write(true).open(path));
    let Ok(file) = file else { return Ok(false) };
    match lock(&file, libc::F_WRLCK) {
        // Closing would not unlock it while a new child process has the descriptor.
        Ok(()) => Ok(lock(&file, libc::F_UNLCK).map(|()| false)?),
        Err(error) => Ok(matches!(error, Errno::EAGAIN | Errno::EACCES)),
    }
}

/// QEMU locks this byte to deny others the permission to write; a shareable disk leaves it free.
fn lock(file: &File, kind: i32) -> nix::Result<()> {
    set(file, kind, DENIES_WRITING)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_lock_is_found_and_the_probe_leaves_none() {
        let image = tempfile::NamedTempFile::new().unwrap();
        assert!(!has_writer(image.path()).unwrap());
        lock(image.as_file(), libc::F_RDLCK).unwrap();
        assert!(has_writer(image.path()).unwrap());
    }
}
