//! Write-protects QEMU's memory, and serves its faults on a thread that waits for no network.

use std::collections::VecDeque;
use std::io::{self, PipeReader, PipeWriter};
use std::ops::Range;
use std::os::fd::AsFd;
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use parking_lot::{Mutex, MutexGuard};
use rackferry_dedup_index::{PAGE_SIZE, is_zero};
use rackferry_migrator_protocol::session::outstanding::PageId;
use rackferry_migrator_protocol::stream::Item;
use rackferry_userfault::{Event, Userfault};

use super::error::{ReplicationError, Result, cannot};
use super::hot::{Cut, Hot};
use super::layout::Layout;
use super::ledger::{Ledger, Spoiled, runs};
use crate::limits::READ_BYTES;
use crate::memory::ProcessMemory;

/// Protecting so many pages again costs less than another system call.
const GAP: usize = 256;
/// Pages that one fault makes hot.
const CLUSTER: u32 = 4;
/// Pages that are protected at a time while the guest runs: QEMU cannot map memory meanwhile.
const STRIDE: u32 = 1 << 14;
/// The kernel refuses changes of protection during a discard, which ends within this.
const DISCARD_LIMIT: Duration = Duration::from_secs(5);
/// Between two writes to new pages under the brake: 1 MB/s.
const BRAKED: Duration = Duration::from_millis(4);
/// A huge page waits as long as so many small ones. Its whole share would stall a CPU for seconds.
const BRAKED_PAGES: usize = 32;
const TRACK: &str = "track writes to guest memory";

/// Dropping it ends the protection.
#[derive(Debug)]
pub(super) struct Tracker {
    shared: Arc<Shared>,
    /// The thread owns it, so that the guest runs on if the thread fails.
    faults: Weak<Userfault>,
    thread: Option<(PipeWriter, JoinHandle<()>)>,
}

#[derive(Debug)]
struct Shared {
    layout: Layout,
    memory: ProcessMemory,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    ledger: Ledger,
    hot: Hot,
    failure: Option<ReplicationError>,
    /// Beyond so many written pages the guest is slowed down.
    brake: Option<u64>,
    last_braked: Instant,
}

impl Tracker {
    /// Protects all memory while the guest runs. All of it is owed, and none is copied. Blocks.
    pub fn start(faults: Userfault, layout: Layout, memory: ProcessMemory) -> Result<Self> {
        let pages = layout.pages();
        let registered = layout.addresses(0..pages).try_for_each(|block| faults.register(block));
        registered.map_err(|error| {
            ReplicationError::Refused(match error.kind() {
                io::ErrorKind::ResourceBusy => {
                    "another replication tracks its memory already".into()
                }
                _ => format!(
                    "its memory cannot be tracked ({error}); use ordinary memory or a memfd"
                ),
            })
        })?;
        let mut ledger = Ledger::new(pages);
        ledger.cut(0);
        let state = Mutex::new(State {
            ledger,
            hot: Hot::default(),
            failure: None,
            brake: None,
            last_braked: Instant::now(),
        });
        let shared = Arc::new(Shared { layout, memory, state });
        let owned = Arc::new(faults);
        let served = shared.clone();
        let faults = Arc::downgrade(&owned);
        let (ended, end) = io::pipe().map_err(cannot(TRACK))?;
        let thread = thread::Builder::new().name("faults".into());
        let thread = thread.spawn(move || served.serve(&owned, &ended)).map_err(cannot(TRACK))?;
        let tracker = Self { shared, faults, thread: Some((end, thread)) };
        for first in (0..pages).step_by(STRIDE as usize) {
            tracker.protect(first..pages.min(first.saturating_add(STRIDE)))?;
        }
        Ok(tracker)
    }

    /// Ends an epoch; the VM must be paused. With `copies_now`, its pages are copied at once if
    /// they are within `copy_limit`. Blocks.
    pub fn cut(&self, copy_limit: usize, copies_now: bool, patchable: &[u16]) -> Result<Cut> {
        let Shared { layout, memory, .. } = &*self.shared;
        let mut state = self.state()?;
        let State { ledger, hot, .. } = &mut *state;
        let name = |page| {
            let (block, page) = layout.place(page);
            patchable.contains(&block).then_some(PageId { block, page })
        };
        let cut = hot.cut(ledger, copy_limit, |runs, into| Ok(memory.gather(runs, into)?), name)?;
        if copies_now && cut.cold.len() <= copy_limit as u64 {
            for run in runs(&cut.cold, |_| false) {
                memory.read_pages(run.start.into(), ledger.room(run))?;
            }
        }
        let cold: Vec<_> = runs(&cut.cold, |gap| gap.len() <= GAP && !hot.has_any(gap)).collect();
        drop(state);
        cold.into_iter().try_for_each(|run| self.protect(run)).map(|()| cut)
    }

    /// Spoils the epoch of a cut during which the VM may have run.
    pub fn resumed(&self, cut: &Cut) {
        self.shared.state.lock().ledger.resumed(&cut.cold);
    }

    pub fn limit_hot(&self, pages: usize) {
        self.shared.state.lock().hot.limit = pages;
    }

    /// Reads the next pages that are owed, as they were in the pause; none at the end.
    pub fn read(&self, into: &mut Vec<u8>) -> Result<Vec<Item>> {
        let pages: Vec<_> = self.state()?.ledger.owed().take(READ_BYTES / PAGE_SIZE).collect();
        pages.iter().for_each(|_| into.extend_from_slice(&[0; PAGE_SIZE]));
        let contents = into.as_chunks_mut().0;
        let mut at = 0;
        // No lock: a page that changes meanwhile was copied before.
        for run in runs(pages.iter().copied(), |_| false) {
            let part = contents[at..at + run.len()].as_flattened_mut();
            self.shared.memory.read_pages(run.start.into(), part)?;
            at += run.len();
        }
        self.state()?.ledger.settle(&pages, contents);
        let item = |(index, page): (usize, &u32)| match self.shared.layout.place(*page) {
            (block, page) if is_zero(&contents[index]) => Item::Zero { block, page },
            (block, page) => Item::Page { block, page, at: index * PAGE_SIZE },
        };
        Ok(pages.iter().enumerate().map(item).collect())
    }

    /// How many pages of the epoch were copied, and whether it is spoiled. This is final once all
    /// are read and QEMU has answered a command since: its main loop has finished any discard then.
    pub fn verdict(&self) -> Result<(usize, Option<Spoiled>)> {
        self.state().map(|state| (state.ledger.copied(), state.ledger.spoiled()))
    }

    /// Slows the guest down once it has written so many pages since the last pause. None: never.
    pub fn brake(&self, pages: Option<u64>) {
        self.shared.state.lock().brake = pages;
    }

    pub fn pages_written(&self) -> u64 {
        self.shared.state.lock().ledger.written()
    }

    /// How many pages [`Tracker::read`] has read in this epoch.
    pub fn pages_read(&self) -> u64 {
        self.shared.state.lock().ledger.settled()
    }

    fn protect(&self, pages: Range<u32>) -> Result<()> {
        let faults = self.faults()?;
        if !faults.protects_untouched() {
            self.shared.memory.map_untouched(pages.start.into()..pages.end.into())?;
        }
        let deadline = Instant::now() + DISCARD_LIMIT;
        for addresses in self.shared.layout.addresses(pages) {
            while !faults.protect(addresses.clone(), true).map_err(cannot(TRACK))? {
                if Instant::now() > deadline {
                    return Err(cannot(TRACK)(io::ErrorKind::TimedOut));
                }
                thread::yield_now();
            }
        }
        Ok(())
    }

    fn faults(&self) -> Result<Arc<Userfault>> {
        self.faults.upgrade().ok_or_else(|| cannot(TRACK)(io::Error::other("the thread has ended")))
    }

    /// An error if writes may have been missed.
    fn state(&self) -> Result<MutexGuard<'_, State>> {
        let mut state = self.shared.state.lock();
        state.failure.take().map_or_else(|| self.faults().map(|_| state), Err)
    }
}

impl Drop for Tracker {
    fn drop(&mut self) {
        if let Some((end, thread)) = self.thread.take() {
            drop(end);
            // A panic was printed, and has ended the protection too.
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn serve(&self, faults: &Userfault, ended: &PipeReader) {
        let mut waiting = VecDeque::new();
        loop {
            let mut fds =
                [faults.as_fd(), ended.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
            let limit = if waiting.is_empty() { PollTimeout::NONE } else { 1_u8.into() };
            let polled = poll(&mut fds, limit);
            // Before the read: that lets a discard proceed, which `verdict` must then see.
            let mut state = self.state.lock();
            state.failure = match polled {
                Ok(_) if fds[1].any() == Some(true) => return,
                Ok(_) | Err(Errno::EINTR) => self.handle(faults, &mut state, &mut waiting).err(),
                Err(error) => Some(cannot(TRACK)(error)),
            };
            if state.failure.is_some() {
                return;
            }
        }
    }

    /// `waiting` keeps the pages whose writers are braked, or cannot be released during a discard.
    fn handle(
        &self,
        faults: &Userfault,
        state: &mut State,
        waiting: &mut VecDeque<u32>,
    ) -> Result<()> {
        let ledger = &mut state.ledger;
        for event in faults.events().map_err(cannot(TRACK))? {
            match event {
                Event::Fault(at) => waiting.extend(self.layout.pages_at(at..at + 1).flatten()),
                Event::Discard(at) => self.layout.pages_at(at).for_each(|run| ledger.discard(run)),
                Event::Unmap => return Err(ReplicationError::Changed("memory")),
            }
        }
        while let Some(&page) = waiting.front() {
            let mut pages = self.layout.around(page, CLUSTER);
            let read = |into: &mut [u8]| Ok(self.memory.read_pages(pages.start.into(), into)?);
            if !state.hot.admit(pages.clone(), ledger, read)? {
                pages = self.layout.around(page, 1);
                if state.brake.is_some_and(|pages| ledger.written() >= pages) {
                    if state.last_braked.elapsed() < BRAKED * pages.len().min(BRAKED_PAGES) as u32 {
                        return Ok(());
                    }
                    state.last_braked = Instant::now();
                }
                for page in pages.clone() {
                    if let Some(copy) = ledger.write(page) {
                        self.memory.read_pages(page.into(), copy)?;
                    }
                }
            }
            for addresses in self.layout.addresses(pages) {
                if !faults.protect(addresses, false).map_err(cannot(TRACK))? {
                    return Ok(());
                }
            }
            waiting.pop_front();
        }
        Ok(())
    }
}
