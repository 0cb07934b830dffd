//! The file with the prepared blocks of one image, its digest file, and its record.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use parking_lot::Mutex;
use rackferry_dedup_index::{DomainId, PAGE_SIZE, Page, is_zero};
use rackferry_migrator::rack::images::{DigestFile, punch};
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};

use crate::host::files::unless_missing;
use crate::host::note::{Note, NoteFile, kinds};
use crate::host::storage::blocks::Blocks;
use crate::host::storage::folder::{self, Suffix};
use crate::host::storage::version::Version;

pub(super) const RECORD: Note<Record> = Note::json(&kinds::PREPARED_BLOCKS);
const BLOCK: u64 = PAGE_SIZE as u64;
/// The first block of the file begins with this. All others lie one block later than in their
/// image, so no firmware and no QEMU takes the file for a disk.
const HEAD: &[u8] =
    b"Rackferry's prepared blocks. This is no disk and no backup: it may be deleted.\n";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub file: PathBuf,
    /// The path of the image on its source, for operators.
    pub image: PathBuf,
    pub domain: [u8; 16],
    /// The VMs that have the image, each with the Unix second at which its preparation ends.
    pub vms: BTreeMap<String, Option<u64>>,
    /// The version that the image had when its last whole round began.
    pub version: Option<Version>,
}

/// The prepared blocks of one image.
#[derive(Debug)]
pub struct Content {
    pub key: String,
    pub path: PathBuf,
    pub domain: DomainId,
    pub digests: Arc<DigestFile>,
    /// Held by the connection that brings the blocks.
    pub receiving: tokio::sync::Mutex<()>,
    /// Held for look-ups only.
    pub(super) record: Mutex<Record>,
    note: NoteFile<Record>,
    /// What the note says; none once the files are deleted. Held while a file is changed.
    saved: Mutex<Option<Record>>,
    device: AtomicU64,
    taken: AtomicU64,
    /// The bytes that were overwritten since [`Self::take_if_outworn`] was last true.
    overwritten: AtomicU64,
    is_given_up: AtomicBool,
}

/// What becomes of a block when a newer one arrives for its place.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    Same,
    Added,
    Replaced,
    Erased,
}

impl Change {
    fn of((old, new): (&Page, &Page)) -> Self {
        match (is_zero(old), is_zero(new)) {
            _ if old == new => Self::Same,
            (true, _) => Self::Added,
            (_, true) => Self::Erased,
            _ => Self::Replaced,
        }
    }
}

impl Content {
    /// Takes up the files of a record. It does not touch the storage of disks, which may hang.
    /// Blocks.
    pub(super) fn open(state_dir: &Path, key: String, record: Record) -> io::Result<Self> {
        let note = RECORD.of(state_dir, &key);
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::CLOEXEC;
        let digests = rustix::fs::open(digest_path(&note), flags, Mode::RUSR | Mode::WUSR)?;
        Ok(Self {
            key,
            path: record.file.clone(),
            domain: DomainId(record.domain),
            digests: Arc::new(DigestFile(digests.into())),
            receiving: Default::default(),
            note,
            saved: Mutex::new(Some(record.clone())),
            record: Mutex::new(record),
            device: AtomicU64::new(0),
            taken: AtomicU64::new(0),
            overwritten: AtomicU64::new(0),
            is_given_up: AtomicBool::new(false),
        })
    }

    /// Makes the file, which must be on record already. Blocks.
    pub(super) fn create(&self) -> io::Result<()> {
        self.delete_file()?;
        self.digests.0.set_len(0)?;
        let (parent, name) = folder::of(&self.path)?;
        if !folder::is_free(&parent, name)? {
            let path = self.path.display();
            let why = format!("somebody has overwritten {path} on the target; move it away there");
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, why));
        }
        let file = folder::create(&parent, name)?;
        file.write_all_at(HEAD, 0)?;
        file.sync_all()?;
        self.measure()
    }

    /// The file is opened for each use, so that its storage can be unmounted. Blocks.
    fn file(&self, access: OFlags) -> io::Result<File> {
        let flags = access | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(&self.path, flags, Mode::empty())?);
        match has_head(&file)? {
            true => Ok(file),
            false => Err(io::Error::new(io::ErrorKind::NotFound, "another file has its name")),
        }
    }

    /// Overwrites `blocks`, one for each number in the image. Blocks.
    pub fn read(&self, numbers: &[u32], blocks: &mut [Page]) -> io::Result<()> {
        let places = Vec::from_iter(numbers.iter().map(|number| number.saturating_add(1)));
        Blocks::plain(self.file(OFlags::RDONLY)?)?.read_with_file(&places, blocks)
    }

    /// Takes the blocks that follow a `gap` without data in the image. Only those that differ are
    /// written, if `admit` allows the bytes by which the file grows. Blocks.
    pub(super) fn write(
        &self,
        gap: Range<u64>,
        blocks: &[Page],
        admit: impl FnOnce(u64) -> io::Result<()>,
    ) -> io::Result<()> {
        let _turn = self.saved.lock();
        let file = self.file_to_change()?;
        let mut number = gap.end;
        self.erase(&file, gap)?;
        let mut old = vec![[0; PAGE_SIZE]; blocks.len()];
        file.read_at(old.as_flattened_mut(), place(number))?;
        let changes = Vec::from_iter(old.iter().zip(blocks).map(Change::of));
        let bytes_of = |change| changes.iter().filter(|it| **it == change).count() as u64 * BLOCK;
        admit(bytes_of(Change::Added))?;
        self.overwritten.fetch_add(bytes_of(Change::Replaced), Relaxed);
        let mut rest = blocks;
        for run in changes.chunk_by(Change::eq) {
            let part;
            (part, rest) = rest.split_at(run.len());
            let end = number + run.len() as u64;
            match run[0] {
                Change::Same => {}
                Change::Erased => self.erase(&file, number..end)?,
                _ => file.write_all_at(part.as_flattened(), place(number))?,
            }
            number = end;
        }
        self.note_size(&file)
    }

    /// Ends a whole round over an image of this version, which has no data from block `end` on.
    /// Blocks.
    pub fn finish(&self, end: u64, version: Version) -> io::Result<()> {
        {
            let _turn = self.saved.lock();
            let file = self.file_to_change()?;
            file.set_len(place(end))?;
            self.digests.erase(end..u32::MAX.into())?;
            self.note_size(&file)?;
        }
        self.sync()?;
        self.record.lock().version = Some(version);
        self.save()
    }

    /// A disk that needs the room does not wait for this. Blocks.
    pub fn sync(&self) -> io::Result<()> {
        self.file(OFlags::RDONLY)?.sync_data()?;
        self.digests.0.sync_data()
    }

    fn file_to_change(&self) -> io::Result<File> {
        match self.is_given_up() {
            true => Err(io::Error::other("the target has given its blocks up")),
            false => self.file(OFlags::RDWR),
        }
    }

    fn erase(&self, file: &File, numbers: Range<u64>) -> io::Result<()> {
        punch(file, place(numbers.start)..place(numbers.end))?;
        self.digests.erase(numbers)
    }

    /// Fails with [`io::ErrorKind::NotFound`] if the file is gone. Blocks.
    pub(super) fn measure(&self) -> io::Result<()> {
        self.note_size(&self.file(OFlags::RDONLY)?)
    }

    fn note_size(&self, file: &File) -> io::Result<()> {
        let about = file.metadata()?;
        self.device.store(about.dev(), Relaxed);
        self.taken.store(about.blocks() * 512, Relaxed);
        Ok(())
    }

    /// The file system of the file, as it was last seen.
    pub fn device(&self) -> u64 {
        self.device.load(Relaxed)
    }

    /// The bytes on storage, as they were last seen.
    pub fn taken(&self) -> u64 {
        self.taken.load(Relaxed)
    }

    /// Whether a whole round has read the image at this version.
    pub fn has_version(&self, version: Version) -> bool {
        self.record.lock().version == Some(version)
    }

    /// True once whenever an eighth of the blocks was replaced. The index still has the old ones.
    pub fn take_if_outworn(&self) -> bool {
        let outworn = |bytes| (bytes > self.taken() / 8).then_some(0);
        self.overwritten.try_update(Relaxed, Relaxed, outworn).is_ok()
    }

    pub fn is_given_up(&self) -> bool {
        self.is_given_up.load(Relaxed)
    }

    /// From now on the blocks serve nobody. False if that was so before.
    pub(super) fn give_up(&self) -> bool {
        !self.is_given_up.swap(true, Relaxed)
    }

    /// Brings the note up to date. Blocks.
    pub(super) fn save(&self) -> io::Result<()> {
        let mut saved = self.saved.lock();
        let record = self.record.lock().clone();
        if let Some(saved) = saved.as_mut().filter(|saved| **saved != record) {
            self.note.write(&record)?;
            *saved = record;
        }
        Ok(())
    }

    /// Deletes both files, and then the note. May be repeated. Blocks.
    pub(super) fn delete(&self) -> io::Result<()> {
        let mut saved = self.saved.lock();
        if saved.is_some() {
            self.delete_file()?;
            unless_missing(std::fs::remove_file(digest_path(&self.note)))?;
            self.note.remove()?;
            *saved = None;
        }
        Ok(())
    }

    /// A file of that name which neither is empty nor has the head is somebody else's, and stays.
    fn delete_file(&self) -> io::Result<()> {
        let Some((parent, name)) = unless_missing(folder::of(&self.path))? else { return Ok(()) };
        // An agent that was killed in the middle of a deletion has left the first name.
        for name in [&Suffix::Doomed.of(name), name] {
            let Some(file) = folder::open(&parent, name)? else { continue };
            let about = file.metadata()?;
            if about.len() == 0 || has_head(&file)? {
                folder::delete(&parent, name, |now| Version::of(now) == Version::of(&about))?;
            }
        }
        Ok(())
    }
}

/// Where the block with this number lies in the file.
fn place(number: u64) -> u64 {
    (number + 1) * BLOCK
}

fn has_head(file: &File) -> io::Result<bool> {
    let mut head = [0; HEAD.len()];
    file.read_at(&mut head, 0)?;
    Ok(head == HEAD)
}

fn digest_path(note: &NoteFile<Record>) -> PathBuf {
    note.path().with_extension("digests")
}
