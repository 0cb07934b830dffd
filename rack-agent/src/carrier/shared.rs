//! What the tasks of a carrier have in common.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use rackferry_model::carrier::CarrierPeer;
use tokio::sync::Notify;
use tokio_util::task::TaskTracker;

use super::in_clear::InClear;
use super::migration::CarriedMigration;
use crate::config::{CarrierSettings, Config};
use crate::migration::inputs::Inputs;
use crate::rack::images::Images;
use crate::rack::{Memories, Peers};
use crate::vm::VmManager;

/// Connections that a host carries or passes on at a time.
pub(super) const CONNECTIONS: usize = 1024;

#[derive(Debug)]
pub(super) struct Shared {
    pub config: Arc<Config>,
    pub vms: VmManager,
    pub peers: Peers,
    pub memories: Arc<Memories>,
    pub images: Arc<Images>,
    pub inputs: Inputs,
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
    pub migrations: Vec<Arc<CarriedMigration>>,
    /// Why the rules are not in place.
    pub no_rules: Option<String>,
    /// Why this site's migrations are not what its settings state.
    pub risk: Option<String>,
    pub in_clear: InClear,
    /// What the local disks of the manager's VMs take, by UUID.
    pub disk_bytes: BTreeMap<String, u64>,
}

impl State {
    /// They stay diverted: a migration connects for its memory only when its disks are copied.
    pub fn targets(&self) -> impl Iterator<Item = &CarrierPeer> {
        self.migrations.iter().filter(|it| *it.open.borrow() > 0).map(|it| &it.peer)
    }
}

impl Shared {
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}
