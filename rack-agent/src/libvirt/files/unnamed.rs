//! A copy on its target. Until it has its name, the kernel removes it when it is closed, or after a
//! power cut. On storage without such files, as NFS, it has a hidden name instead: a copy that a kill
//! has left there goes when that file is offered again. All calls block.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{FallocateFlags, Mode, OFlags, Timespec, Timestamps, fallocate, futimens, openat};
use rustix::io::Errno;

use super::{Header, Version};
use crate::host::storage::folder::{self, Suffix};
use crate::host::storage::version::ImageMark;
use crate::metrics::Fallback;

/// So much is written between two syncs: the last one must not take long.
const SYNC_BYTES: u64 = 128 << 20;

pub struct Unnamed {
    pub file: Arc<File>,
    folder: File,
    name: PathBuf,
    /// Its name until it gets its own, if it must have one.
    hidden: Option<PathBuf>,
    is_named: bool,
    original: Version,
    /// Holds the space that the copy will still need, so that all checks of free space count it.
    /// Space in the copy itself would fill its holes. A copy with a hidden name has none.
    reserve: Option<File>,
    /// May be written until the next sync.
    released: u64,
    is_begun: bool,
}

impl Unnamed {
    pub fn create(folder: &File, name: &Path, header: &Header) -> io::Result<Self> {
        match open(folder, OFlags::TMPFILE | OFlags::RDWR) {
            Err(Errno::NOTSUP | Errno::ISDIR) => Self::create_hidden(folder, name, header),
            file => {
                let mut copy = Self::new(file?, folder, name, header)?;
                let reserve = open(folder, OFlags::TMPFILE | OFlags::RDWR)?;
                match fallocate(&reserve, FallocateFlags::empty(), 0, header.takes.max(1)) {
                    // A write fails then if the space runs out.
                    Err(Errno::NOTSUP) => {}
                    reserved => reserved?,
                }
                copy.reserve = Some(reserve);
                Ok(copy)
            }
        }
    }

    /// The caller keeps other copies from this name, and has just been shown the original.
    fn create_hidden(folder: &File, name: &Path, header: &Header) -> io::Result<Self> {
        let hidden = Suffix::Unnamed.of(name);
        folder::delete(folder, &hidden, |_| true)?;
        let mut copy = Self::new(folder::create(folder, &hidden)?, folder, name, header)?;
        copy.hidden = Some(hidden);
        Ok(copy)
    }

    fn new(file: File, folder: &File, name: &Path, header: &Header) -> io::Result<Self> {
        file.set_len(header.version.bytes)?;
        Ok(Self {
            file: Arc::new(file),
            folder: open(folder, OFlags::RDONLY)?,
            name: name.to_owned(),
            hidden: None,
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
        self.file.write_all_at(piece, offset)
    }

    /// Makes it durable, with the time of its original.
    pub fn seal(&mut self) -> io::Result<Version> {
        let (tv_sec, tv_nsec) = self.original.modified;
        let time = Timespec { tv_sec, tv_nsec };
        futimens(&self.file, &Timestamps { last_access: time, last_modification: time })?;
        self.file.sync_all()?;
        Ok(Version::of(&self.file.metadata()?))
    }

    /// Gives a copy that has not become whole another name, durably. None if nothing was written to
    /// it, or if it has got its own name.
    pub fn set_aside(&mut self, name: &Path) -> io::Result<Option<Version>> {
        if !self.is_begun || self.is_named {
            return Ok(None);
        }
        self.release(u64::MAX)?;
        self.name = name.to_owned();
        if !self.link()? {
            return Err(io::Error::other(folder::in_the_way(name)));
        }
        Ok(Some(Version::strict(&self.file.metadata()?)))
    }

    /// Gives it its name, durably. False if that is taken.
    pub fn link(&mut self) -> io::Result<bool> {
        self.is_named = match &self.hidden {
            None => folder::link_open(&self.file, &self.folder, &self.name)?,
            Some(hidden) => match folder::rename(&self.folder, hidden, &self.name) {
                Err(why) if why.kind() == io::ErrorKind::AlreadyExists => false,
                renamed => renamed.map(|()| true)?,
            },
        };
        if !self.is_named {
            return Ok(false);
        }
        // The count of its links must be durable too.
        self.file.sync_all()?;
        self.folder.sync_all()?;
        Ok(true)
    }
}

impl Drop for Unnamed {
    fn drop(&mut self) {
        let Some(hidden) = self.hidden.as_ref().filter(|_| !self.is_named) else { return };
        let deleted = self.file.metadata().and_then(|own| {
            folder::delete(&self.folder, hidden, |about| ImageMark::of(&own).is_same_file(about))
        });
        if let Err(why) = deleted {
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
        let mut copy = Unnamed::create(&folder, "a".as_ref(), &original.header).unwrap();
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
    fn a_copy_with_a_hidden_name_replaces_nothing_and_leaves_nothing() {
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
            assert_eq!(crate::host::files::names_in(temp.path()).unwrap(), ["a"]);
            assert!(fs::read(&path).unwrap().starts_with(if is_taken { b"mine" } else { b"copy" }));
        }
    }

    #[test]
    fn only_a_copy_that_has_data_and_no_name_is_set_aside() {
        for (is_begun, is_named) in [(false, false), (true, false), (true, true)] {
            let temp = tempfile::tempdir().unwrap();
            let folder = File::open(temp.path()).unwrap();
            let mut copy = Unnamed::create(&folder, "a".as_ref(), &sparse().1.header).unwrap();
            if is_begun {
                copy.write(0, b"half").unwrap();
            }
            assert!(!is_named || copy.link().unwrap());
            let version = copy.set_aside("b".as_ref()).unwrap();
            drop(copy);
            let kept = fs::read(temp.path().join("b")).is_ok_and(|it| it.starts_with(b"half"));
            assert_eq!([kept, version.is_some()], [is_begun && !is_named; 2]);
            assert_eq!(temp.path().join("a").exists(), is_named);
        }
    }

    #[test]
    fn an_original_that_changes_is_not_read_to_its_end() {
        for (deed, act) in &crate::host::storage::folder::tests::DEEDS {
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
