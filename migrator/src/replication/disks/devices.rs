//! A backup's copy of a block device that it shares with its primary (decision 98).
//!
//! The copy is a raw file as of the last checkpoint. All calls block.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rackferry_migrator_protocol::frame::DiskData;
use rustix::fs::{FallocateFlags, fallocate};

use super::files::check_room;

/// Compared and written at a time.
const EXTENT_BYTES: usize = 1 << 20;
/// Of buffers for `O_DIRECT`.
const ALIGNMENT: usize = 4096;

pub struct DeviceCopy {
    path: PathBuf,
    file: File,
    pub(super) bytes: u64,
}

impl DeviceCopy {
    /// Gives the empty `file` at `path` the size of the device, if there is room for all of that.
    pub fn new(path: &Path, file: File, device: &File) -> io::Result<Self> {
        let bytes = size(device)?;
        check_room(path, &file, bytes)?;
        file.set_len(bytes)?;
        Ok(Self { path: path.to_owned(), file, bytes })
    }

    pub(super) fn write(&self, offset: u64, data: &DiskData) -> io::Result<()> {
        match data {
            DiskData::Bytes(bytes) if offset.saturating_add(bytes.len() as u64) > self.bytes => {
                Err(io::Error::other("the primary wrote past the end of a block device"))
            }
            DiskData::Bytes(bytes) if bytes.iter().any(|byte| *byte != 0) => {
                check_room(&self.path, &self.file, bytes.len() as u64)?;
                self.file.write_all_at(bytes, offset)
            }
            DiskData::Bytes(zeros) => self.punch(offset, zeros.len() as u64),
            DiskData::Zeros(count) => self.punch(offset, (*count).into()),
        }
    }

    fn punch(&self, offset: u64, bytes: u64) -> io::Result<()> {
        let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        Ok(fallocate(&self.file, mode, offset, bytes)?)
    }
}

/// Makes a device equal to its copy. Planning takes long, but only reads: a host that is lost
/// meanwhile leaves the device whole.
pub struct Rollback {
    copy: File,
    device: File,
    /// Offsets and lengths of what differs.
    extents: Vec<(u64, usize)>,
}

impl Rollback {
    /// Another host has written to `device`, so it must be open with `O_DIRECT`.
    pub fn plan(copy: File, device: File) -> io::Result<Self> {
        let bytes = size(&copy)?;
        let mut wanted = vec![0; EXTENT_BYTES];
        let mut buffer = Buffer::new();
        let mut extents = Vec::new();
        for offset in (0..bytes).step_by(EXTENT_BYTES) {
            let length = (bytes - offset).min(EXTENT_BYTES as u64) as usize;
            copy.read_exact_at(&mut wanted[..length], offset)?;
            if *buffer.read(&device, offset, length)? != wanted[..length] {
                extents.push((offset, length));
            }
        }
        Ok(Self { copy, device, extents })
    }

    /// Returns the bytes that differed, and are durable now. After an interruption, plan again.
    ///
    /// Meanwhile all devices of the VM are sealed, so that no guest boots from them (decision 103).
    pub fn apply_all(all: &[Self]) -> io::Result<usize> {
        let bytes = all.iter().flat_map(|it| &it.extents).map(|(_, length)| length).sum();
        if bytes > 0 {
            all.iter().try_for_each(|it| it.write_head(seal))?;
            all.iter().try_for_each(Self::write_rest)?;
            all.iter().rev().try_for_each(|it| it.write_head(|_| ()))?;
        }
        // An earlier agent may have ended before its last flush.
        all.iter().try_for_each(|it| it.device.sync_data()).map(|()| bytes)
    }

    /// Whether an interrupted rollback has left this device sealed, so that no guest has used it
    /// since. None if a seal would not show.
    pub fn is_sealed(copy: &File, device: &File) -> io::Result<Option<bool>> {
        let (mut wanted, mut found) = (Buffer::new(), Buffer::new());
        let wanted = wanted.head(copy)?;
        let found = found.read(device, 0, wanted.len())?;
        let is_open = found == wanted;
        seal(wanted);
        Ok(Some(found == wanted).filter(|is_sealed| !(*is_sealed && is_open)))
    }

    fn write_head(&self, change: fn(&mut [u8])) -> io::Result<()> {
        let mut buffer = Buffer::new();
        let head = buffer.head(&self.copy)?;
        change(head);
        self.device.write_all_at(head, 0)?;
        self.device.sync_data()
    }

    fn write_rest(&self) -> io::Result<()> {
        let mut buffer = Buffer::new();
        for &(offset, length) in self.extents.iter().filter(|(offset, _)| *offset > 0) {
            self.device.write_all_at(buffer.read(&self.copy, offset, length)?, offset)?;
        }
        self.device.sync_data()
    }
}

/// Hides partition tables and superblocks, but loses nothing: `dd conv=swab` undoes it.
fn seal(head: &mut [u8]) {
    head.as_chunks_mut::<2>().0.iter_mut().for_each(|pair| pair.swap(0, 1));
}

/// Holds one extent, aligned.
struct Buffer(Vec<u8>);

impl Buffer {
    fn new() -> Self {
        Self(vec![0; EXTENT_BYTES + ALIGNMENT])
    }

    fn head(&mut self, file: &File) -> io::Result<&mut [u8]> {
        self.read(file, 0, size(file)?.min(EXTENT_BYTES as u64) as usize)
    }

    fn read(&mut self, file: &File, offset: u64, length: usize) -> io::Result<&mut [u8]> {
        let start = self.0.as_ptr().align_offset(ALIGNMENT);
        let extent = &mut self.0[start..start + length];
        file.read_exact_at(extent, offset)?;
        Ok(extent)
    }
}

/// The metadata of a device has none.
fn size(mut file: &File) -> io::Result<u64> {
    file.seek(SeekFrom::End(0))
}

#[cfg(test)]
mod tests {
    use tempfile::tempfile;

    use super::*;

    #[test]
    fn an_interrupted_rollback_leaves_no_boot_signature_and_is_recognized() {
        let [copy, device] = [7, 9].map(|byte| {
            let file = tempfile().unwrap();
            file.write_all_at(&[0x55, 0xaa], 510).unwrap();
            file.write_all_at(&[byte], EXTENT_BYTES as u64).unwrap();
            file
        });
        let plan = || Rollback::plan(copy.try_clone()?, device.try_clone()?);
        let state = || {
            let signature = Buffer::new().read(&device, 510, 2).unwrap().to_vec();
            (signature, Rollback::is_sealed(&copy, &device).unwrap())
        };
        let mut failing = plan().unwrap();
        failing.extents.push((9 << 20, 1));
        Rollback::apply_all(&[failing]).unwrap_err();
        assert_eq!(state(), (vec![0xaa, 0x55], Some(true)));
        Rollback::apply_all(&[plan().unwrap()]).unwrap();
        assert_eq!(state(), (vec![0x55, 0xaa], Some(false)));
    }

    #[test]
    fn a_rollback_writes_only_what_differs_from_the_copy() {
        let bytes = 2 * EXTENT_BYTES + 512;
        let device = tempfile().unwrap();
        device.write_all_at(&[9], bytes as u64 - 1).unwrap();
        let copy = DeviceCopy::new("copy".as_ref(), tempfile().unwrap(), &device).unwrap();
        copy.write(0, &DiskData::Bytes(vec![7; 4])).unwrap();
        copy.write(1, &DiskData::Zeros(1)).unwrap();
        copy.write(2, &DiskData::Bytes(vec![0])).unwrap();
        copy.write(bytes as u64, &DiskData::Bytes(vec![1])).unwrap_err();
        let plan = || Rollback::plan(copy.file.try_clone()?, device.try_clone()?);
        drop(plan().unwrap());
        assert_eq!(Rollback::apply_all(&[plan().unwrap()]).unwrap(), EXTENT_BYTES + 512);
        assert_eq!(Rollback::apply_all(&[plan().unwrap()]).unwrap(), 0);
        assert_eq!(Buffer::new().read(&device, 0, 5).unwrap(), [7, 0, 0, 7, 0]);
    }
}
