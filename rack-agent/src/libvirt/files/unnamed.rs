//! A copy on its target, until it has its name. All calls block.
//!
//! The copy of a base has no name at all, so the kernel removes it when it is closed. The copy of a
//! disk may become all that is left of that disk, so it has a hidden name and outlasts its agent. So
//! has a base on storage without unnamed files, such as NFS.
//!
//! After each write, a copy with a hidden name gets the time of its original back. Its [`Version`]
//! therefore stays the same until somebody else writes it, and is a proof for a later agent too.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{FallocateFlags, Mode, OFlags, Timespec, Timestamps, fallocate, futimens, openat};
use rustix::io::Errno;

use super::{Header, Version};
use crate::host::storage::folder::{self, Suffix, proof};
use crate::metrics::Fallback;

/// So much is written between two syncs: the last one must not take long.
const SYNC_BYTES: u64 = 128 << 20;

pub struct Unnamed {
    pub file: Arc<File>,
    folder: File,
    name: PathBuf,
    /// Its name until it gets its own, if it must have one, and its version under that name.
    hidden: Option<(PathBuf, Version)>,
    is_disk: bool,
    is_named: bool,
    original: Version,
    /// Holds the space that the copy will still need, so that all checks of free space count it.
    /// Space in the copy itself would fill its holes. Only an unnamed file can hold it.
    reserve: Option<File>,
    /// May be written until the next sync.
    released: u64,
    is_begun: bool,
}

impl Unnamed {
    pub fn create(folder: &File, name: &Path, header: &Header, is_disk: bool) -> io::Result<Self> {
        let unnamed = || open(folder, OFlags::TMPFILE | OFlags::RDWR);
        let reserve = match unnamed() {
            Err(Errno::NOTSUP | Errno::ISDIR) => None,
            reserve => Some(reserve?),
        };
        if let Some(reserve) = &reserve {
            match fallocate(reserve, FallocateFlags::empty(), 0, header.takes.max(1)) {
                // A write fails then if the space runs out.
                Err(Errno::NOTSUP) => {}
                reserved => reserved?,
            }
        }
        let mut copy = match is_disk || reserve.is_none() {
            true => Self::create_hidden(folder, name, header)?,
            false => Self::new(unnamed()?, folder, name, header)?,
        };
        (copy.reserve, copy.is_disk) = (reserve, is_disk);
        Ok(copy)
    }

    /// What earlier attempts have left stays as it is.
    fn create_hidden(folder: &File, name: &Path, header: &Header) -> io::Result<Self> {
        let hidden = folder::free_name(folder, &Suffix::Unnamed.of(name))?;
        let mut copy = Self::new(folder::create(folder, &hidden)?, folder, name, header)?;
        copy.stamp()?;
        copy.hidden = Some((hidden, Version::of(&copy.file.metadata()?)));
        Ok(copy)
    }

    /// Its hidden name, and the version that it has there unless somebody else writes it.
    pub fn hidden(&self) -> Option<(PathBuf, Version)> {
        self.hidden.clone().filter(|_| !self.is_named)
    }

    fn new(file: File, folder: &File, name: &Path, header: &Header) -> io::Result<Self> {
        file.set_len(header.version.bytes)?;
        Ok(Self {
            file: Arc::new(file),
            folder: open(folder, OFlags::RDONLY)?,
            name: name.to_owned(),
            hidden: None,
            is_disk: false,
            is_named: false,
            original: header.version,
            reserve: None,
            released: 0,
            is_begun: false,
        })
    }

    fn release(&self, bytes: u64) -> io::Result<()> {
        self.reserve
            .iter()
            .try_for_each(|it| it.set_len(it.metadata()?.len().saturating_sub(bytes)))
    }

    pub fn write(&mut self, offset: u64, piece: &[u8]) -> io::Result<()> {
        let length = piece.len() as u64;
        if offset.saturating_add(length) > self.original.bytes {
            return Err(io::Error::other("a write beyond its end"));
        }
        if self.released < length {
            self.file.sync_data()?;
            self.release(SYNC_BYTES)?;
            self.released += SYNC_BYTES;
        }
        self.released = self.released.saturating_sub(length);
        self.is_begun = true;
        self.ensure_untouched()?;
        let written = self.file.write_all_at(piece, offset);
        if self.hidden.is_some() { written.and(self.stamp()) } else { written }
    }

    fn ensure_untouched(&self) -> io::Result<()> {
        self.hidden.iter().try_for_each(|(_, own)| proof(own.matches(&self.file.metadata()?)))
    }

    /// Gives it the time of its original.
    fn stamp(&self) -> io::Result<()> {
        let (tv_sec, tv_nsec) = self.original.modified;
        let time = Timespec { tv_sec, tv_nsec };
        Ok(futimens(&self.file, &Timestamps { last_access: time, last_modification: time })?)
    }

    /// Makes it durable, with the time of its original.
    pub fn seal(&mut self) -> io::Result<Version> {
        self.ensure_untouched()?;
        self.stamp()?;
        self.file.sync_all()?;
        Ok(Version::of(&self.file.metadata()?))
    }

    /// Gives it its name, durably. False if that is taken.
    pub fn link(&mut self) -> io::Result<bool> {
        self.is_named = match &self.hidden {
            None => folder::link_open(&self.file, &self.folder, &self.name)?,
            Some((hidden, _)) => match folder::rename(&self.folder, hidden, &self.name) {
                Err(why) if why.kind() == io::ErrorKind::AlreadyExists => false,
                renamed => renamed.map(|()| true)?,
            },
        };
        if !self.is_named {
            return Ok(false);
        }
        if let Some((_, own)) = self.hidden.as_ref().filter(|_| self.reserve.is_none()) {
            // NFS keeps a name that an open file has lost until that is closed, which changes its ctime.
            let named = folder::open(&self.folder, &self.name)?.ok_or(io::ErrorKind::NotFound)?;
            proof(own.matches(&named.metadata()?))?;
            self.file = Arc::new(named);
        }
        // The count of its links must be durable too.
        self.file.sync_all()?;
        self.folder.sync_all()?;
        Ok(true)
    }
}

impl Drop for Unnamed {
    fn drop(&mut self) {
        let stays = self.is_disk && self.is_begun;
        let Some((hidden, own)) = self.hidden().filter(|_| !stays) else { return };
        if let Err(why) = folder::delete(&self.folder, &hidden, |about| own.matches(about)) {
            Fallback::LeftImageStays.report("", format!("{}: {why}", hidden.display()));
        }
    }
}

fn open(folder: &File, flags: OFlags) -> rustix::io::Result<File> {
    openat(folder, ".", flags | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR).map(File::from)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::MetadataExt;

    use super::*;
    use crate::host::own_path;
    use crate::host::storage::folder::tests::{DEEDS, let_the_clock_tick};
    use crate::libvirt::files::Original;

    fn sparse() -> (File, Original) {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&vec![7; 3 << 19], 8 << 20).unwrap();
        file.write_all_at(b"end", 16 << 20).unwrap();
        (file.try_clone().unwrap(), Original::new(file).unwrap())
    }

    #[test]
    fn a_copy_keeps_holes_appears_at_once_and_replaces_nothing() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("a");
        let folder = File::open(temp.path()).unwrap();
        let (file, mut original) = sparse();
        let mut copy = Unnamed::create(&folder, "a".as_ref(), &original.header, false).unwrap();
        while let Some((offset, piece)) = original.read().unwrap() {
            copy.write(offset, &piece).unwrap();
        }
        assert!(copy.write(16 << 20, b"more").is_err());
        assert_eq!(copy.seal().unwrap().modified, original.header.version.modified);
        assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 0);

        fs::write(&path, "mine").unwrap();
        assert!(!copy.link().unwrap());
        assert_eq!(fs::read(&path).unwrap(), b"mine");
        fs::remove_file(&path).unwrap();
        assert!(copy.link().unwrap());
        assert!(fs::read(&path).unwrap() == fs::read(own_path(file.as_raw_fd())).unwrap());
        assert!(fs::metadata(&path).unwrap().blocks() * 512 < 8 << 20);
    }

    #[test]
    fn a_copy_with_a_hidden_name_replaces_nothing_and_deletes_only_itself() {
        for is_taken in [false, true] {
            let temp = tempfile::tempdir().unwrap();
            let (folder, path) = (File::open(temp.path()).unwrap(), temp.path().join("a"));
            fs::write(Suffix::Unnamed.of(&path), "of an agent that was killed").unwrap();
            let mut copy =
                Unnamed::create_hidden(&folder, "a".as_ref(), &sparse().1.header).unwrap();
            copy.write(0, b"copy").unwrap();
            assert!(!path.exists());
            if is_taken {
                fs::write(&path, "mine").unwrap();
            }
            assert_eq!(copy.link().unwrap(), !is_taken);
            drop(copy);
            assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 2);
            assert_eq!(
                fs::read(Suffix::Unnamed.of(&path)).unwrap(),
                b"of an agent that was killed"
            );
            assert!(fs::read(&path).unwrap().starts_with(if is_taken { b"mine" } else { b"copy" }));
        }
    }

    #[test]
    fn a_half_sent_disk_outlasts_its_agent_and_shows_whether_others_have_written_it() {
        for (deed, act) in DEEDS.iter().skip(1) {
            let temp = tempfile::tempdir().unwrap();
            let (folder, header) = (File::open(temp.path()).unwrap(), sparse().1.header);
            let create = || Unnamed::create(&folder, "a".as_ref(), &header, true).unwrap();
            drop(create());
            assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 0, "it has no data yet");

            let mut copy = create();
            let (hidden, version) = copy.hidden().unwrap();
            let path = temp.path().join(hidden);
            let_the_clock_tick();
            copy.write(0, b"half").unwrap();
            drop(copy);
            assert!(fs::read(&path).unwrap().starts_with(b"half"));
            assert!(version.matches(&fs::metadata(&path).unwrap()));
            act(&path);
            assert!(!version.matches(&fs::metadata(&path).unwrap()), "{deed}");
        }
    }

    #[test]
    fn a_copy_that_others_write_while_it_arrives_fails_and_stays() {
        let temp = tempfile::tempdir().unwrap();
        let folder = File::open(temp.path()).unwrap();
        let mut copy = Unnamed::create_hidden(&folder, "a".as_ref(), &sparse().1.header).unwrap();
        let path = temp.path().join(copy.hidden().unwrap().0);
        fs::write(&path, "theirs").unwrap();
        assert!(copy.write(0, b"copy").is_err() && copy.seal().is_err());
        drop(copy);
        assert_eq!(fs::read(&path).unwrap(), b"theirs");
    }

    #[test]
    fn an_original_that_changes_is_not_read_to_its_end() {
        for (deed, act) in &DEEDS {
            let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
            fs::write(&path, "disk").unwrap();
            File::open(&path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
            let mut original = Original::new(File::open(&path).unwrap()).unwrap();
            original.read().unwrap();
            let _user = act(&path);
            assert!(original.read().is_err(), "{deed}");
        }
    }
}
