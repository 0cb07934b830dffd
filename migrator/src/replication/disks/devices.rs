//! A backup's copy of a block device that it shares with its primary (decision 98).
//!
//! The copy is a raw file as of the last checkpoint. All calls block.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rackferry_migrator_protocol::frame::DiskData;
use rustix::fs::{FallocateFlags, fallocate};
use tokio::runtime::Handle;

use super::files::check_room;
use super::served::Served;

/// So many bytes are compared and written at a time.
const EXTENT_BYTES: usize = 1 << 20;
/// `O_DIRECT` needs buffers with this alignment.
const ALIGNMENT: usize = 4096;
const SECTOR_BYTES: usize = 512;
/// The first file system of a disk begins within this, and a guest that boots writes to that.
const START_BYTES: u64 = 64 << 20;

pub struct DeviceCopy {
    path: PathBuf,
    file: File,
    pub(super) bytes: u64,
}

impl DeviceCopy {
    /// Gives the empty `file` at `path` the size of the disk, if there is room for all of that.
    pub fn new(path: &Path, file: File, bytes: u64) -> io::Result<Self> {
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
/// meanwhile leaves the device whole. After an interruption, plan again.
pub struct Rollback {
    copy: File,
    device: Device,
    /// Offsets and lengths of what differs.
    extents: Vec<(u64, usize)>,
    /// The digest of the offsets and contents of those extents.
    digest: blake3::Hash,
}

impl Rollback {
    pub fn plan(copy: File, mut device: Device) -> io::Result<Self> {
        let all = (0..copy.metadata()?.len()).step_by(EXTENT_BYTES);
        let (extents, digest) = compare(&copy, &mut device, all)?;
        Ok(Self { copy, device, extents, digest })
    }

    /// Two plans of one copy have the same digest if the device had the same contents for both.
    pub fn digest(&self) -> String {
        self.digest.to_string()
    }

    /// Whether the device has changed since the plan, at its start or where it differed. A second
    /// pass over all of it would give another guest as much time to start as the first.
    pub fn is_outdated(&mut self) -> io::Result<bool> {
        let start = (0..self.copy.metadata()?.len().min(START_BYTES)).step_by(EXTENT_BYTES);
        let later = self.extents.iter().map(|(offset, _)| *offset).filter(|it| *it >= START_BYTES);
        Ok(compare(&self.copy, &mut self.device, start.chain(later))?.1 != self.digest)
    }

    /// Whether any sector of the device is sealed, as after half a seal. None if no seal would show.
    pub fn has_seal(&mut self) -> io::Result<Option<bool>> {
        let (mut open, mut found) = (Buffer::new(), Buffer::new());
        let open = &*open.head(&self.copy)?;
        let mut sealed = open.to_vec();
        seal(&mut sealed);
        let found = found.part(open.len());
        self.device.read_exact_at(found, 0)?;
        let sectors = sealed.chunks(SECTOR_BYTES).zip(open.chunks(SECTOR_BYTES));
        let sectors = sectors.zip(found.chunks(SECTOR_BYTES));
        let telling = sectors.filter(|((sealed, open), _)| sealed != open);
        Ok(telling.map(|((sealed, _), found)| sealed == found).max())
    }

    /// The bytes of all extents that differ.
    pub fn bytes(&self) -> usize {
        self.extents.iter().map(|(_, length)| length).sum()
    }

    /// Makes `image`, which has the contents of the copy, durably equal to the device.
    pub fn save_differences(&mut self, mut image: Device) -> io::Result<()> {
        let mut buffer = Buffer::new();
        for &(offset, length) in &self.extents {
            let found = buffer.part(length);
            self.device.read_exact_at(found, offset)?;
            image.write_all_at(found, offset)?;
        }
        image.close()
    }

    /// Durably changes the device's first extent so that no guest boots from it (decision 103).
    pub fn seal(&mut self) -> io::Result<()> {
        self.write_head(seal)
    }

    /// Durably writes what differs, except for the first extent.
    pub fn restore(&mut self) -> io::Result<()> {
        let mut buffer = Buffer::new();
        for &(offset, length) in self.extents.iter().filter(|(offset, _)| *offset > 0) {
            self.device.write_all_at(buffer.read(&self.copy, offset, length)?, offset)?;
        }
        self.device.sync_data()
    }

    /// Durably gives the device the first extent of its copy.
    pub fn unseal(&mut self) -> io::Result<()> {
        self.write_head(|_| ())
    }

    /// Flushes the device, because an earlier agent may have ended before its last flush.
    pub fn close(self) -> io::Result<()> {
        self.device.close()
    }

    /// Whether an interrupted rollback has left this device sealed, so that no guest has used it
    /// since. None if a seal would not show.
    pub fn is_sealed(copy: &File, mut device: Device) -> io::Result<Option<bool>> {
        let (mut wanted, mut found) = (Buffer::new(), Buffer::new());
        let wanted = wanted.head(copy)?;
        let found = found.part(wanted.len());
        device.read_exact_at(found, 0)?;
        device.close()?;
        let is_open = found == wanted;
        seal(wanted);
        Ok(Some(found == wanted).filter(|is_sealed| !(*is_sealed && is_open)))
    }

    fn write_head(&mut self, change: fn(&mut [u8])) -> io::Result<()> {
        let mut buffer = Buffer::new();
        let head = buffer.head(&self.copy)?;
        change(head);
        self.device.write_all_at(head, 0)?;
        self.device.sync_data()
    }
}

/// Gives those of the extents at these offsets that differ, and their digest.
fn compare(
    copy: &File,
    device: &mut Device,
    offsets: impl Iterator<Item = u64>,
) -> io::Result<(Vec<(u64, usize)>, blake3::Hash)> {
    let bytes = copy.metadata()?.len();
    let (mut wanted, mut buffer) = (Buffer::new(), Buffer::new());
    let (mut extents, mut hasher) = (Vec::new(), blake3::Hasher::new());
    for offset in offsets {
        let length = (bytes - offset).min(EXTENT_BYTES as u64) as usize;
        let found = buffer.part(length);
        device.read_exact_at(found, offset)?;
        if *found != *wanted.read(copy, offset, length)? {
            extents.push((offset, length));
            hasher.update(&offset.to_le_bytes()).update(found);
        }
    }
    Ok((extents, hasher.finalize()))
}

/// Hides partition tables and superblocks, but loses nothing: `dd conv=swab` undoes it.
fn seal(head: &mut [u8]) {
    head.as_chunks_mut::<2>().0.iter_mut().for_each(|pair| pair.swap(0, 1));
}

/// A device as its guest sees it.
pub enum Device {
    /// Another host has written to it, so it must be open with `O_DIRECT`.
    Raw(File),
    Qcow2(Box<Served>),
}

impl Device {
    /// For blocking threads of tokio. `socket` is a path in a folder that only the caller can enter.
    /// Even opening an image for writing can change it.
    pub fn qcow2(path: &Path, socket: &Path) -> io::Result<Self> {
        let options = ["--format=qcow2", "--cache=none"];
        Ok(Self::Qcow2(Box::new(wait(Served::open(path, &options, socket, None))?)))
    }

    fn read_exact_at(&mut self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        match self {
            Self::Raw(file) => file.read_exact_at(bytes, offset),
            Self::Qcow2(served) => wait(served.client.read_at(offset, bytes)),
        }
    }

    fn write_all_at(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        match self {
            Self::Raw(file) => file.write_all_at(bytes, offset),
            // A thin volume may have no room for further clusters.
            Self::Qcow2(served) => wait(served.client.amend(offset, bytes)),
        }
    }

    fn sync_data(&mut self) -> io::Result<()> {
        match self {
            Self::Raw(file) => file.sync_data(),
            Self::Qcow2(served) => wait(served.client.flush()),
        }
    }

    fn close(self) -> io::Result<()> {
        match self {
            Self::Raw(file) => file.sync_data(),
            Self::Qcow2(served) => wait(served.close()),
        }
    }
}

fn wait<T>(work: impl Future<Output = T>) -> T {
    Handle::current().block_on(work)
}

/// Holds one extent, aligned.
struct Buffer(Vec<u8>);

impl Buffer {
    fn new() -> Self {
        Self(vec![0; EXTENT_BYTES + ALIGNMENT])
    }

    fn head(&mut self, file: &File) -> io::Result<&mut [u8]> {
        self.read(file, 0, file.metadata()?.len().min(EXTENT_BYTES as u64) as usize)
    }

    fn part(&mut self, length: usize) -> &mut [u8] {
        let start = self.0.as_ptr().align_offset(ALIGNMENT);
        &mut self.0[start..start + length]
    }

    fn read(&mut self, file: &File, offset: u64, length: usize) -> io::Result<&mut [u8]> {
        let extent = self.part(length);
        file.read_exact_at(extent, offset)?;
        Ok(extent)
    }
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
        let plan = || Rollback::plan(copy.try_clone()?, Device::Raw(device.try_clone()?));
        let state = || {
            let signature = Buffer::new().read(&device, 510, 2).unwrap().to_vec();
            (
                signature,
                Rollback::is_sealed(&copy, Device::Raw(device.try_clone().unwrap())).unwrap(),
            )
        };
        let mut failing = plan().unwrap();
        failing.extents.push((9 << 20, 1));
        failing.seal().unwrap();
        failing.restore().unwrap_err();
        assert_eq!(state(), (vec![0xaa, 0x55], Some(true)));
        let mut again = plan().unwrap();
        again.seal().unwrap();
        again.restore().unwrap();
        assert_eq!(state(), (vec![0xaa, 0x55], Some(true)));
        again.unseal().unwrap();
        assert_eq!(state(), (vec![0x55, 0xaa], Some(false)));
    }

    #[test]
    fn a_later_write_changes_the_digest_and_outdates_the_plan_at_the_start_or_where_it_differs() {
        let [equal, differing] = [1, 2].map(|at| START_BYTES + at * EXTENT_BYTES as u64);
        let [copy, device] = [7, 9].map(|byte| {
            let file = tempfile().unwrap();
            file.write_all_at(&[byte, 0], differing).unwrap();
            file
        });
        let plan = || Rollback::plan(copy.try_clone()?, Device::Raw(device.try_clone()?));
        for (offset, shows) in [(START_BYTES - 1, true), (differing + 1, true), (equal, false)] {
            let mut earlier = plan().unwrap();
            assert!(!earlier.is_outdated().unwrap());
            device.write_all_at(&[1], offset).unwrap();
            assert_eq!(earlier.is_outdated().unwrap(), shows, "{offset}");
            assert_ne!(plan().unwrap().digest(), earlier.digest(), "{offset}");
        }
    }

    #[test]
    fn one_sealed_sector_shows() {
        for (wanted, found, expected) in [
            ([1, 2, 3, 4], [1, 2, 9, 4], Some(false)),
            ([1, 2, 3, 4], [2, 1, 3, 4], Some(true)),
            ([0, 0, 3, 4], [0, 0, 3, 4], Some(false)),
            ([0, 0, 5, 5], [1, 2, 5, 5], None),
        ] {
            let [copy, device] = [wanted, found].map(|bytes: [u8; 4]| {
                let file = tempfile().unwrap();
                file.write_all_at(&bytes[..2], 0).unwrap();
                file.write_all_at(&bytes[2..], SECTOR_BYTES as u64).unwrap();
                file
            });
            let mut plan = Rollback::plan(copy, Device::Raw(device)).unwrap();
            assert_eq!(plan.has_seal().unwrap(), expected, "{found:?}");
        }
    }

    #[test]
    fn a_rollback_writes_only_what_differs_from_the_copy() {
        let bytes = 2 * EXTENT_BYTES + 512;
        let device = tempfile().unwrap();
        device.write_all_at(&[9], bytes as u64 - 1).unwrap();
        let copy = DeviceCopy::new("copy".as_ref(), tempfile().unwrap(), bytes as u64).unwrap();
        copy.write(0, &DiskData::Bytes(vec![7; 4])).unwrap();
        copy.write(1, &DiskData::Zeros(1)).unwrap();
        copy.write(2, &DiskData::Bytes(vec![0])).unwrap();
        copy.write(bytes as u64, &DiskData::Bytes(vec![1])).unwrap_err();
        let plan = || Rollback::plan(copy.file.try_clone()?, Device::Raw(device.try_clone()?));
        drop(plan().unwrap());
        let mut first = plan().unwrap();
        assert_eq!(first.bytes(), EXTENT_BYTES + 512);
        first.restore().unwrap();
        first.unseal().unwrap();
        assert_eq!(plan().unwrap().bytes(), 0);
        assert_eq!(Buffer::new().read(&device, 0, 5).unwrap(), [7, 0, 0, 7, 0]);
    }
}
