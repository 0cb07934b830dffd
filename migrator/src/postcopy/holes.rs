//! The missing pages of the target's QEMU, and their note.
//!
//! The note has a line of JSON, the bitmap of missing pages, and then the runs that have ceased to
//! be missing. Without those, a new agent would refill a page that the guest has given back since.

use std::fs::{self, File};
use std::io::{self, BufRead, Write};
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd, RawFd};
use std::sync::Arc;

use rackferry_dedup_index::is_zero;
use rackferry_userfault::{Event, Userfault};
use roaring::RoaringBitmap;
use tokio::io::unix::AsyncFd;
use tokio::task::{spawn_blocking, yield_now};
use tracing::warn;

use super::puller::Guest;
use super::{PAGE, Page, check, runs, write_note};
use crate::memory::Mapped;
use crate::replication::layout::Layout;

pub(super) struct Holes {
    pub guest: Arc<Guest>,
    userfault: Userfault,
    /// The number that the userfault descriptor has in QEMU.
    number: RawFd,
    readable: AsyncFd<OwnedFd>,
    pub mapped: Mapped,
    pub layout: Layout,
    /// Pages of a host page, which is missing as a whole.
    pub unit: u32,
    pub missing: RoaringBitmap,
    /// Faults that were read and not handled, each by the first page of its unit.
    pub faults: Vec<u32>,
    note: Option<File>,
}

impl Holes {
    pub fn new(
        guest: Arc<Guest>,
        (userfault, number): (Userfault, RawFd),
        mapped: Mapped,
    ) -> io::Result<Self> {
        let readable = crate::socket::readable(userfault.as_fd().try_clone_to_owned()?)?;
        let layout = Layout::new(&mapped.addresses, std::iter::repeat(mapped.page_bytes));
        let unit = (mapped.page_bytes / PAGE) as u32;
        let (missing, faults, note) = Default::default();
        Ok(Self { guest, userfault, number, readable, mapped, layout, unit, missing, faults, note })
    }

    /// From the note; none if an earlier agent has closed them.
    pub fn reopen(guest: Arc<Guest>) -> io::Result<Option<Self>> {
        let note = fs::read(&guest.note)?;
        let (mut rest, mut head) = (&note[..], String::new());
        rest.read_line(&mut head)?;
        let (number, mapped) = serde_json::from_str(&head)?;
        let Some(userfault) = Userfault::reopen(guest.pidfd.as_fd(), number)? else {
            // A process that is ending has no descriptors either.
            guest.placed.memory.read_stored(0, &mut [0]).map_err(io::Error::other)?;
            return Ok(None);
        };
        let mut holes = Self::new(guest, (userfault, number), mapped)?;
        holes.missing = RoaringBitmap::deserialize_from(&mut rest)?;
        for [start, end] in rest.as_chunks::<4>().0.as_chunks::<2>().0 {
            holes.missing.remove_range(u32::from_le_bytes(*start)..u32::from_le_bytes(*end));
        }
        if let Err(error) = holes.save() {
            warn!(%error, "the progress of a post-copy is not recorded");
        }
        holes.guest.placed.memory.file().iter().for_each(|file| file.keep_holes(true));
        Ok(Some(holes))
    }

    pub fn save(&mut self) -> io::Result<()> {
        let mut note = serde_json::to_vec(&(self.number, &self.mapped))?;
        note.push(b'\n');
        self.missing.serialize_into(&mut note)?;
        write_note(&self.guest.note, &note)?;
        self.note = Some(File::options().append(true).open(&self.guest.note)?);
        Ok(())
    }

    /// Whether accesses to pages that are not there wait.
    pub fn register(&self, on: bool) -> io::Result<()> {
        self.guest.placed.memory.file().iter().for_each(|file| file.keep_holes(on));
        self.mapped.addresses.iter().cloned().try_for_each(|block| match on {
            true => self.userfault.register_missing(block),
            false => self.userfault.unregister(block),
        })
    }

    /// Whoever waits for these pages tries again.
    pub fn wake(&self, pages: Range<u32>) -> io::Result<()> {
        self.layout.addresses(pages).try_for_each(|at| self.userfault.wake(at))
    }

    /// Call [`Holes::read_events`] next. Cancel safe.
    pub async fn readable(&self) -> io::Result<()> {
        self.readable.readable().await.map(|mut guard| guard.clear_ready())
    }

    pub fn read_events(&mut self) -> io::Result<()> {
        loop {
            let events = Vec::from_iter(self.userfault.events()?);
            if events.is_empty() {
                return Ok(());
            }
            for event in events {
                match event {
                    Event::Fault(at) => {
                        let pages = self.layout.pages_at(at..at + 1);
                        self.faults
                            .extend(pages.map(|pages| self.layout.around(pages.start, 1).start));
                    }
                    // The guest has given them back: they are zero.
                    Event::Discard(at) => self.remove(&Vec::from_iter(self.layout.pages_at(at))),
                    Event::Unmap => {}
                }
            }
        }
    }

    fn remove(&mut self, runs: &[Range<u32>]) {
        let removed = runs.iter().filter(|run| self.missing.remove_range(run.start..run.end) > 0);
        let bytes =
            Vec::from_iter(removed.flat_map(|run| [run.start, run.end]).flat_map(u32::to_le_bytes));
        if let Some(Err(error)) = self.note.as_mut().map(|note| note.write_all(&bytes)) {
            warn!(%error, "the progress of a post-copy is not recorded");
            self.note = None;
        }
    }

    /// Fills those of these whole units that are missing. Zero pages stay holes, and wake nobody.
    pub async fn fill(&mut self, pages: &[u32], contents: &[Page]) -> io::Result<()> {
        check(&self.layout, pages)?;
        while !self.try_fill(pages, contents)? {
            self.read_events()?;
            yield_now().await;
        }
        self.remove(&Vec::from_iter(runs(pages)));
        Ok(())
    }

    fn try_fill(&self, pages: &[u32], contents: &[Page]) -> io::Result<bool> {
        let is_due = |at: &usize| {
            self.missing.contains(pages[*at]) && (self.unit > 1 || !is_zero(&contents[*at]))
        };
        let due = Vec::from_iter((0..pages.len()).filter(is_due));
        for run in due.chunk_by(|a, b| a + 1 == *b && pages[*a] + 1 == pages[*b]) {
            if !self.copy(pages[run[0]], contents[run[0]..][..run.len()].as_flattened())? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn copy(&self, first: u32, mut content: &[u8]) -> io::Result<bool> {
        for at in self.layout.addresses(first..first + (content.len() as u64 / PAGE) as u32) {
            let part = content.split_off(..(at.end - at.start) as usize);
            let part =
                part.ok_or_else(|| io::Error::other("only a part of a huge page has come"))?;
            if !self.userfault.fill(at.start, part, self.mapped.page_bytes as usize)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Serves a fault on a unit that is not missing: it is zero, or has just been filled.
    pub fn fill_untouched(&self, page: u32) -> io::Result<()> {
        self.copy(page, &vec![0; self.mapped.page_bytes as usize])?;
        self.wake(page..page + 1)
    }

    /// Runs system calls in QEMU. They wait until its events are read, which are dropped.
    pub async fn in_qemu(
        &self,
        calls: impl FnOnce(&Guest) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let guest = self.guest.clone();
        let mut done = spawn_blocking(move || calls(&guest));
        loop {
            while self.userfault.events()?.count() > 0 {}
            tokio::select! {
                done = &mut done => return done?,
                readable = self.readable() => readable?,
            }
        }
    }

    /// Leaves QEMU without its userfaultfd. No memory may be registered.
    pub async fn close(self) {
        let number = self.number;
        let close = move |it: &Guest| rackferry_userfault::close(it.pid, it.pidfd.as_fd(), number);
        if let Err(error) = self.in_qemu(close).await {
            warn!(pid = self.guest.pid, %error, "QEMU keeps an unused userfaultfd");
        }
    }
}

#[cfg(test)]
mod tests {
    use rackferry_tests::released::agents::stored;

    use super::*;

    /// `Holes::reopen` needs the QEMU, so this reads the parts of its note with the same types.
    #[test]
    fn the_missing_pages_of_a_released_note_lie_in_its_memory() {
        for path in stored("vms/busy", "post-copy-lacks").unwrap() {
            let note = fs::read(path).unwrap();
            let (mut rest, mut head) = (&note[..], String::new());
            rest.read_line(&mut head).unwrap();
            let (_, mapped): (RawFd, Mapped) = serde_json::from_str(&head).unwrap();
            let bytes: u64 = mapped.addresses.iter().map(|block| block.end - block.start).sum();
            assert_eq!(bytes, 96 << 20);
            let last = RoaringBitmap::deserialize_from(&mut rest).unwrap().max().unwrap();
            assert!(u64::from(last) * PAGE < bytes);
        }
    }
}
