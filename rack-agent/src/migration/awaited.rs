//! Connections that the source of a migration may make beside its session.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use rackferry_agent_core::{HostName, MigrationId};
use rackferry_migrator::conn::Peer;

use super::pipelines::Pipelines;

/// Migrations that are kept of each kind: sources of earlier versions never call.
const AWAITED_MAX: usize = 256;

/// The calls that are awaited, by kind.
#[derive(Debug, Default)]
pub struct Calls {
    /// With the history of a console.
    pub consoles: Awaited,
    /// With the offer of a domain.
    pub domains: Awaited,
    /// To compare disks, and then to set up pipelines and RDMA.
    pub lanes: Awaited,
    /// With disks that are copied.
    pub disks: Awaited,
    pub pipelines: Pipelines,
}

/// VMs whose sources may call, by migration. Held for look-ups only.
#[derive(Debug, Default)]
pub struct Awaited(Mutex<BTreeMap<MigrationId, Expected>>);

#[derive(Debug)]
struct Expected {
    vm: String,
    source: Option<HostName>,
}

impl Expected {
    fn comes_from(&self, caller: &Peer) -> bool {
        match caller {
            Peer::Known(peer) => {
                self.source.as_ref().is_some_and(|source| source.as_str() == peer.name)
            }
            Peer::Unnamed(_) => true,
        }
    }
}

impl Awaited {
    /// A VM comes with this migration from this host.
    pub fn expect(&self, migration: MigrationId, vm: &str, source: Option<HostName>) {
        let expected = Expected { vm: vm.to_owned(), source };
        let mut awaited = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        awaited.insert(migration, expected);
        if awaited.len() > AWAITED_MAX {
            awaited.pop_first();
        }
    }

    /// The VM that this caller may send something of.
    pub fn awaited(&self, migration: MigrationId, caller: &Peer) -> Option<String> {
        let awaited = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        awaited.get(&migration).filter(|one| one.comes_from(caller)).map(|one| one.vm.clone())
    }

    /// The same, once.
    pub fn take(&self, migration: MigrationId, caller: &Peer) -> Option<String> {
        let mut awaited = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        awaited.get(&migration).filter(|one| one.comes_from(caller))?;
        awaited.remove(&migration).map(|expected| expected.vm)
    }
}
