//! Block devices that are to take the copy of a disk, or whose disk has been copied. All calls block.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::iter::successors;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rackferry_dedup_index::{PAGE_SIZE, is_zero};
use rustix::fs::{Advice, SeekFrom, fadvise, seek};

use super::lock::{Against, Lock};
use super::{folder, image, lock};
use crate::host::files::with_suffix;
use crate::host::own_path;

/// The *head* of a volume has its partition table or superblock, so nothing boots without it. The
/// superblock of Btrfs, which lies farthest in, begins at 64 KiB.
pub const HEAD_BYTES: u64 = 128 << 10;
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

/// Whether the head of a disk has data on its storage, where other hosts would see it.
pub fn has_head(path: &Path) -> io::Result<bool> {
    let disk = image::open(path)?;
    let bytes = seek(&disk, SeekFrom::End(0))?.min(HEAD_BYTES);
    // The page cache may have what the storage has not yet. A direct read needs aligned memory.
    let is_device = disk.metadata()?.file_type().is_block_device();
    let mut direct = OpenOptions::new();
    direct.read(true).custom_flags(if is_device { nix::libc::O_DIRECT } else { 0 });
    let mut memory = vec![0_u8; HEAD_BYTES as usize + PAGE_SIZE];
    let start = memory.as_ptr().addr().wrapping_neg() % PAGE_SIZE;
    let head = &mut memory[start..][..bytes as usize];
    direct.open(own_path(disk.as_raw_fd()))?.read_exact_at(head, 0)?;
    Ok(head.iter().any(|byte| *byte != 0))
}

/// Moves the head of an outdated volume into a new file, which is to a volume what another name is
/// to an image. Gives that file, whose name begins with `kept`; none if the head has always been blank.
/// May be repeated.
pub fn take_head(path: &Path, kept: &Path) -> io::Result<Option<PathBuf>> {
    let volume = open(path)?;
    let _lock = Lock::take(volume.try_clone()?, Against::Everybody)?;
    let mut exclusively = OpenOptions::new();
    exclusively.read(true).write(true).custom_flags(nix::libc::O_EXCL);
    move_head(&exclusively.open(own_path(volume.as_raw_fd()))?, kept)
}

fn move_head(volume: &File, kept: &Path) -> io::Result<Option<PathBuf>> {
    let bytes = seek(volume, SeekFrom::End(0))?.min(HEAD_BYTES);
    if has_only_zeros(volume, 0..bytes)? {
        // An agent that has ended since may have taken it.
        let names = successors(Some(kept.to_owned()), |it| Some(with_suffix(it, "+")));
        return Ok(names.take_while(|it| it.exists()).last());
    }
    // QEMU writes past the page cache.
    fadvise(volume, 0, bytes.try_into().ok(), Advice::DontNeed)?;
    let mut head = vec![0; bytes as usize];
    volume.read_exact_at(&mut head, 0)?;
    let (parent, name) = folder::of(kept)?;
    let name = folder::free_name(&parent, name)?;
    let mut file = folder::create(&parent, &name)?;
    file.write_all(&head)?;
    file.sync_all()?;
    // The folder may be new too.
    kept.ancestors().skip(1).take(2).try_for_each(|it| File::open(it)?.sync_all())?;
    head.fill(0);
    volume.write_all_at(&head, 0)?;
    volume.sync_all()?;
    Ok(Some(kept.with_file_name(name)))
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
    let mut read = vec![0_u8; READ_BYTES];
    for at in (start..end).step_by(READ_BYTES) {
        let length = (end - at).min(READ_BYTES as u64) as usize;
        volume.read_exact_at(&mut read[..length], at)?;
        // The rest of the last page has zeros from earlier rounds.
        if !read[..length.next_multiple_of(PAGE_SIZE)].as_chunks().0.iter().all(is_zero) {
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
    fn a_volume_loses_its_head_and_no_data() {
        let temp = tempfile::tempdir().unwrap();
        let (volume, kept) = (tempfile::tempfile().unwrap(), temp.path().join("head"));
        std::fs::write(&kept, "an earlier head").unwrap();
        volume.write_all_at(&vec![7; HEAD_BYTES as usize + 1], 0).unwrap();
        let file = move_head(&volume, &kept).unwrap().unwrap();
        assert!(std::fs::read(&file).unwrap() == vec![7; HEAD_BYTES as usize]);
        assert_eq!(std::fs::read(&kept).unwrap(), b"an earlier head");
        assert!(has_only_zeros(&volume, 0..HEAD_BYTES).unwrap());
        assert!(!has_only_zeros(&volume, 0..HEAD_BYTES + 1).unwrap());
        assert_eq!(move_head(&volume, &kept).unwrap(), Some(file), "the next agent finds it");
        assert_eq!(move_head(&volume, &temp.path().join("other")).unwrap(), None);
    }

    #[test]
    fn a_file_is_no_volume() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(bytes(file.path()).is_err() && ensure_idle(file.path()).is_err());
    }
}
