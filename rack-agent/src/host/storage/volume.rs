//! Block devices that are to take the copy of a disk. All calls block.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, FileTypeExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::{Advice, SeekFrom, fadvise, seek};

use super::{image, lock};
use crate::host::own_path;

const READ_BYTES: usize = 1 << 20;

/// The size of a block device.
pub fn bytes(path: &Path) -> io::Result<u64> {
    Ok(seek(open(path)?, SeekFrom::End(0))?)
}

/// Fails if a device is mounted, is part of another one, or is used by a QEMU or a writer.
pub fn ensure_idle(path: &Path) -> io::Result<()> {
    let volume = open(path)?;
    let mut exclusively = OpenOptions::new();
    exclusively.read(true).custom_flags(nix::libc::O_EXCL).open(own_path(volume.as_raw_fd()))?;
    if lock::is_in_use(&volume)? {
        return Err(io::Error::new(ErrorKind::ResourceBusy, "a QEMU has it open"));
    }
    lock::ensure_no_writer(&volume)
}

/// Whether a device has nothing but zeros in this range.
pub fn is_blank(path: &Path, range: Range<u64>) -> io::Result<bool> {
    has_only_zeros(&open(path)?, range)
}

fn open(path: &Path) -> io::Result<File> {
    let volume = image::open(path)?;
    match volume.metadata()?.file_type().is_block_device() {
        true => Ok(volume),
        false => Err(io::Error::other("it is no block device")),
    }
}

fn has_only_zeros(volume: &File, Range { start, end }: Range<u64>) -> io::Result<bool> {
    // What the page cache has may be outdated, and what is read here is of no further use.
    let forget = || fadvise(volume, start, (end - start).try_into().ok(), Advice::DontNeed);
    forget()?;
    let (zeros, mut read) = (vec![0_u8; READ_BYTES], vec![0_u8; READ_BYTES]);
    for at in (start..end).step_by(READ_BYTES) {
        let length = (end - at).min(READ_BYTES as u64) as usize;
        volume.read_exact_at(&mut read[..length], at)?;
        if read[..length] != zeros[..length] {
            return Ok(false);
        }
    }
    forget()?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_byte_anywhere_is_data() {
        let end = 2 * READ_BYTES as u64 + 512;
        for at in [0, READ_BYTES as u64, end - 1] {
            let volume = tempfile::tempfile().unwrap();
            volume.set_len(end).unwrap();
            assert!(has_only_zeros(&volume, 0..end).unwrap());
            volume.write_all_at(&[1], at).unwrap();
            assert!(!has_only_zeros(&volume, 0..end).unwrap(), "{at}");
            assert!(has_only_zeros(&volume, at + 1..end).unwrap(), "{at}");
        }
    }

    #[test]
    fn a_file_is_no_volume() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(bytes(file.path()).is_err() && ensure_idle(file.path()).is_err());
    }
}
