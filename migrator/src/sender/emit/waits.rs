//! What an emitter waits for from one batch to the next, and how its time went in the end.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use rackferry_migrator_protocol::session::ladder::{Rung, Spent};
use tokio::time::Instant;
use tracing::info;

use super::compression::bytes_on;
use crate::pace::Paced;
use crate::sender::flow::Flow;
use crate::stats::Counters;

/// Times that only rise.
#[derive(Clone, Copy, Default)]
struct Clocks {
    passed: Duration,
    yielded: Duration,
    writing: Duration,
    window_full: Duration,
    packing: Duration,
}

/// Logs the connection's rungs and waits when it is dropped.
pub(super) struct Waits {
    session: Option<u64>,
    counters: Arc<Counters>,
    began: Instant,
    packing: Duration,
    /// When the latest batch was written.
    latest: Clocks,
}

impl Waits {
    pub fn new(session: Option<u64>, counters: Arc<Counters>) -> Self {
        let (packing, latest) = Default::default();
        Self { session, counters, began: Instant::now(), packing, latest }
    }

    /// The emitter has done nothing `since` then but pack batches, or wait for that.
    pub fn packed(&mut self, since: Instant) {
        self.packing += since.elapsed();
    }

    /// A batch was written. Returns the times since the one before.
    pub fn written<W>(&mut self, link: &Paced<W>, flow: &Flow) -> Spent {
        let now = Clocks {
            passed: self.began.elapsed(),
            yielded: link.yielded(),
            writing: link.waited(),
            window_full: flow.window_full(),
            packing: self.packing,
        };
        let was = std::mem::replace(&mut self.latest, now);
        let yielded = now.yielded - was.yielded;
        Spent {
            passed: (now.passed - was.passed).saturating_sub(yielded),
            writing: now.writing - was.writing,
            // A batch that is held back fills the window, too.
            window_full: (now.window_full - was.window_full).saturating_sub(yielded),
            packing: now.packing - was.packing,
            ..Spent::default()
        }
    }
}

impl Drop for Waits {
    fn drop(&mut self) {
        let bytes = Rung::ALL.map(|rung| (rung, bytes_on(rung, &self.counters).load(Relaxed)));
        let used = bytes.into_iter().filter(|(_, bytes)| *bytes > 0);
        let mix = Vec::from_iter(used.map(|(rung, bytes)| format!("{}:{bytes}", rung.name())));
        if mix.is_empty() {
            return;
        }
        let Clocks { passed, yielded, writing, window_full, packing } = self.latest;
        info!(
            session = self.session,
            bytes = mix.join(","),
            ?passed,
            ?writing,
            ?window_full,
            ?packing,
            ?yielded,
            "rungs of a connection"
        );
    }
}
