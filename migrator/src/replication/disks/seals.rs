//! Whether another program has written a backup's local images (decision 217). `cp` takes no lock, so
//! QEMU does not keep it out.

use std::fs::File;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;
use std::time::SystemTime;

use parking_lot::Mutex;
use rustix::fs::inotify::{self, CreateFlags, Reader, WatchFlags};
use rustix::io::Errno;

/// The images as their backup has left them. All calls block.
#[derive(Default)]
pub struct Seals {
    images: Mutex<Vec<Sealed>>,
    /// Tells of each program that closes an image which it had open for writing.
    closes: Option<OwnedFd>,
}

struct Sealed {
    path: PathBuf,
    file: File,
    watch: Option<i32>,
    /// The image's size and time at the last check.
    version: Option<(u64, SystemTime)>,
}

impl Seals {
    pub fn add(&mut self, path: PathBuf, file: File) {
        self.images.get_mut().push(Sealed { path, file, watch: None, version: None });
    }

    /// Without this, a write is missed that falls among the backup's own writes.
    pub fn watch(&mut self) -> io::Result<()> {
        if self.images.get_mut().is_empty() {
            return Ok(());
        }
        let closes =
            &*self.closes.insert(inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?);
        for image in self.images.get_mut() {
            let path = format!("/proc/self/fd/{}", image.file.as_raw_fd());
            image.watch = Some(inotify::add_watch(closes, path, WatchFlags::CLOSE_WRITE)?);
        }
        Ok(())
    }

    /// Gives an image that another program may have written since the last check; the first check
    /// only seals them. If the backup `has_written` meanwhile, it must have flushed that.
    pub(super) fn check(&self, has_written: bool) -> io::Result<Option<PathBuf>> {
        let closed = self.closed()?;
        for image in self.images.lock().iter_mut() {
            let about = image.file.metadata()?;
            let now = (about.len(), about.modified()?);
            let Some(then) = image.version.replace(now) else { continue };
            let has_changed = if has_written { now.0 < then.0 } else { now != then };
            if has_changed || image.watch.is_some_and(|watch| closed.contains(&watch)) {
                return Ok(Some(image.path.clone()));
            }
        }
        Ok(None)
    }

    /// The watches that have had an event since the last call.
    fn closed(&self) -> io::Result<Vec<i32>> {
        let mut watches = Vec::new();
        let Some(closes) = &self.closes else { return Ok(watches) };
        let mut buffer = [MaybeUninit::uninit(); 1024];
        let mut reader = Reader::new(closes, &mut buffer);
        loop {
            match reader.next() {
                Ok(event) => watches.push(event.wd()),
                Err(Errno::AGAIN) => return Ok(watches),
                Err(error) => return Err(error.into()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::FileExt;

    use rackferry_test_support::Wait;

    use super::*;

    #[test]
    fn only_the_backups_own_writes_leave_its_seals_whole() {
        // What is copied over the image, whether that is watched, and whether the backup writes too.
        for (copied, is_watched, has_written, is_broken) in [
            (None, true, false, false),
            (None, true, true, false),
            (Some("old"), false, false, true),
            (Some("o"), false, true, true),
            (Some("old"), true, true, true),
        ] {
            let own = tempfile::NamedTempFile::new().unwrap();
            own.as_file().write_all_at(b"new", 0).unwrap();
            own.as_file().set_modified(SystemTime::UNIX_EPOCH).unwrap();
            let mut seals = Seals::default();
            seals.add(own.path().to_owned(), File::open(own.path()).unwrap());
            if is_watched {
                seals.watch().unwrap();
            }
            assert_eq!(seals.check(true).unwrap(), None);
            if has_written {
                own.as_file().write_all_at(b"newer", 0).unwrap();
                own.as_file().set_len(3).unwrap();
            }
            if let Some(copied) = copied {
                fs::write(own.path(), copied).unwrap();
            }
            let find = || seals.check(has_written).unwrap();
            if is_broken {
                // A process that another test forks can delay the close.
                let is_found = || find().ok_or("the seal is whole");
                let found = Wait::within(std::time::Duration::from_secs(30)).retry(is_found);
                assert_eq!(found.unwrap(), own.path());
            } else {
                assert_eq!(find(), None, "{has_written}");
            }
        }
    }
}
