//! Counts this host's writes to files (decision 212). `cp -p` puts a file's time back, and libvirt
//! changes the ctime of a base for each domain that uses it, so neither time tells of a write.

use std::collections::HashMap;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, Reader, WatchFlags};
use rustix::io::Errno;

/// A file stays watched until it is deleted, and has one watch however many VMs use it.
#[derive(Debug, Default)]
pub struct Writes(Mutex<Counts>);

#[derive(Debug, Default)]
struct Counts {
    events: Option<Arc<OwnedFd>>,
    by_watch: HashMap<i32, u64>,
}

/// How many writes to a file had been counted at some moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tally {
    watch: i32,
    writes: u64,
}

impl Writes {
    /// Begins to count the writes to a file, unless that is done already. Blocks.
    pub fn watch(&self, path: &Path) -> io::Result<Tally> {
        // Storage may hang in this call, so the counts are not locked meanwhile.
        let events = self.events()?;
        let watch = inotify::add_watch(&*events, path, WatchFlags::MODIFY)?;
        Ok(Tally { watch, writes: self.count(watch)? })
    }

    /// Whether the file may have been written since a tally.
    pub fn have_followed(&self, tally: Tally) -> io::Result<bool> {
        Ok(self.count(tally.watch)? != tally.writes)
    }

    fn events(&self) -> io::Result<Arc<OwnedFd>> {
        let mut counts = self.0.lock();
        if let Some(events) = &counts.events {
            return Ok(Arc::clone(events));
        }
        let events = Arc::new(inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?);
        counts.events = Some(Arc::clone(&events));
        Ok(events)
    }

    fn count(&self, watch: i32) -> io::Result<u64> {
        let events = self.events()?;
        let mut buffer = [MaybeUninit::uninit(); 1024];
        let mut reader = Reader::new(&*events, &mut buffer);
        let mut counts = self.0.lock();
        loop {
            match reader.next() {
                Ok(event) if event.events().contains(ReadFlags::QUEUE_OVERFLOW) => {
                    counts.by_watch.values_mut().for_each(|writes| *writes += 1);
                }
                Ok(event) => *counts.by_watch.entry(event.wd()).or_default() += 1,
                Err(Errno::AGAIN) => return Ok(*counts.by_watch.entry(watch).or_default()),
                Err(error) => return Err(error.into()),
            }
        }
    }
}
