//! What the tasks of a carrier have in common.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rackferry_model::carrier::CarrierPeer;
use tokio::sync::Notify;
use tokio_util::task::TaskTracker;

use super::passage::Passage;
use crate::config::CarrierSettings;
use crate::migration::moves::Mover;

/// Connections that a host carries or passes on at a time.
pub(super) const CONNECTIONS: usize = 1024;
/// What a target answers about a connection that is no migration.
pub(super) const NO_MIGRATION: &str = "no QEMU awaits a migration there";

#[derive(Debug)]
pub(super) struct Shared {
    pub mover: Mover,
    pub settings: CarrierSettings,
    /// All connections that were diverted.
    pub accepted: TaskTracker,
    /// Those of migrations, in both directions. Closed when the agent is told to end.
    pub connections: TaskTracker,
    /// A report is due.
    pub changed: Notify,
    /// The rules are to be renewed.
    pub redirected: Notify,
    pub state: Mutex<State>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub peers: Arc<[CarrierPeer]>,
    pub passages: Vec<Arc<Passage>>,
    /// Why the rules are not in place.
    pub no_rules: Option<String>,
    /// Why this site's migrations are not what its settings state.
    pub risk: Option<String>,
}

impl State {
    /// They stay diverted: a migration connects for its memory only when its disks are copied.
    pub fn targets(&self) -> impl Iterator<Item = &CarrierPeer> {
        self.passages.iter().filter(|it| *it.open.borrow() > 0).map(|it| &it.peer)
    }
}

impl Shared {
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
