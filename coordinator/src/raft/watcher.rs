//! Watches what the replicated log shows of itself.

use std::ops::Deref;

use openraft::{
    async_runtime::{WatchReceiver, watch::RecvError},
    type_config::alias::WatchReceiverOf,
};
use tokio::time::timeout;

use super::{Metrics, Raft, Types, node::HEARTBEAT};

/// The metrics of the log. A leader loses its quorum by silence, which changes no metric, so a
/// watcher also wakes once in each heartbeat.
#[derive(Clone)]
pub struct Watcher(WatchReceiverOf<Types, Metrics>);

impl Watcher {
    pub fn of(raft: &Raft) -> Self {
        Self(raft.metrics())
    }

    /// The metrics as they are now. The log waits while they are held.
    pub fn borrow(&self) -> impl Deref<Target = Metrics> {
        self.0.borrow_watched()
    }

    /// Returns when it is time to look again. Cancel safe.
    ///
    /// # Errors
    /// If the log has ended.
    pub async fn next(&mut self) -> Result<(), RecvError> {
        timeout(HEARTBEAT, self.0.changed()).await.unwrap_or(Ok(()))
    }

    /// The first metrics that meet a condition. Cancel safe.
    ///
    /// # Errors
    /// If the log has ended before.
    pub async fn wait_for(&mut self, met: impl Fn(&Metrics) -> bool) -> Result<Metrics, RecvError> {
        loop {
            if let Some(seen) = Some(self.borrow()).filter(|seen| met(seen)) {
                return Ok(seen.clone());
            }
            self.next().await?;
        }
    }
}
