//! Distinguishes a slow backup from one that has failed. Only the second ends a replication.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::sender::Sender;
use crate::sender::flow::Flow;
use crate::stats::Counters;

const POLL: Duration = Duration::from_millis(100);

/// Whether the link takes bytes, or the backup acknowledges anything.
#[derive(Clone)]
pub struct Progress {
    counters: Arc<Counters>,
    flow: Arc<Flow>,
}

impl Progress {
    pub(super) fn of(sender: &Sender) -> Self {
        Self { counters: sender.counters.clone(), flow: sender.flow.clone() }
    }

    /// Rises with any progress.
    pub(super) fn mark(&self) -> u64 {
        self.counters.totals().wire_bytes + self.flow.acks()
    }

    /// Waits for `work`; none if there is no progress for `limit` meanwhile.
    pub async fn watch<T>(&self, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = work => Some(done),
            () = self.stalls(limit) => None,
        }
    }

    async fn stalls(&self, limit: Duration) {
        let mut mark = self.mark();
        let mut since = Instant::now();
        while since.elapsed() < limit {
            sleep(POLL).await;
            if std::mem::replace(&mut mark, self.mark()) != mark {
                since = Instant::now();
            }
        }
    }
}
