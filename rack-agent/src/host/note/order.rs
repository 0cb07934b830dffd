//! The changes of one note take effect in the order in which they were asked for.
//!
//! A thread carries a write out even if nobody waits for it any more. It must then neither spoil the
//! temporary file of a later write, nor undo that write or a removal.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::task::spawn_blocking;

static NEXT: AtomicU64 = AtomicU64::new(0);
/// The notes with changes under way, each with the number of its latest completed one.
static BUSY: Mutex<BTreeMap<PathBuf, Weak<Mutex<u64>>>> = Mutex::new(BTreeMap::new());

/// The place of a change in that order.
pub(super) struct Turn {
    number: u64,
    latest: Arc<Mutex<u64>>,
}

impl Turn {
    pub(super) fn of(note: &Path) -> Self {
        let mut busy = BUSY.lock();
        busy.retain(|_, latest| latest.strong_count() > 0);
        let latest = busy.get(note).and_then(Weak::upgrade).unwrap_or_default();
        busy.insert(note.to_owned(), Arc::downgrade(&latest));
        Self { number: NEXT.fetch_add(1, Ordering::SeqCst), latest }
    }

    /// Makes a change on a thread that may block. It is left out if a later one is complete by then.
    pub(super) async fn in_background<T: Default + Send + 'static>(
        self,
        change: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let unless_overtaken = move || {
            let mut latest = self.latest.lock();
            if *latest > self.number {
                return Ok(T::default());
            }
            change().inspect(|_| *latest = self.number)
        };
        spawn_blocking(unless_overtaken).await?
    }

    /// Makes a change on this thread. Blocks.
    pub(super) fn now<T>(self, change: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let mut latest = self.latest.lock();
        change().inspect(|_| *latest = self.number.max(*latest))
    }
}
