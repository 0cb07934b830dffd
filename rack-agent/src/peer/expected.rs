//! The calls that this host expects for the VMs that come to it.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use rackferry_agent_core::{HostName, MigrationId};
use rackferry_migrator::conn::Peer;

/// Entries that are kept for each purpose: sources of earlier versions never call.
const EXPECTED_MAX: usize = 256;

/// What a source calls for, beside its session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// What precedes the pages of a migration or replication: the comparison of disks, pipelines and
    /// RDMA lanes.
    Setup,
    /// A primary's calls for its backup. A revocation may come at any time, so this entry stays until
    /// the backup removes it.
    Replica,
    /// The offer of a domain.
    Offer,
    /// Beside that, if bytes matter more than time: the offer waits for network disks to be read.
    PatientOffer,
    /// The offer of another VM's local disks.
    DiskOffer,
    /// The contents of a disk that is copied.
    Disk,
    /// The history of a console.
    Console,
}

type Table = BTreeMap<Purpose, BTreeMap<MigrationId, Expected>>;

/// Which host may call for what. The lock is held for look-ups only.
#[derive(Debug, Default)]
pub struct ExpectedCalls(Mutex<Table>);

#[derive(Debug)]
struct Expected {
    vm: String,
    source: Option<HostName>,
}

impl Expected {
    fn comes_from(&self, caller: &Peer) -> bool {
        is_host(caller, self.source.as_ref())
    }
}

/// Whether the caller is this host. Without TLS every caller is.
pub fn is_host(caller: &Peer, host: Option<&HostName>) -> bool {
    match caller {
        Peer::Known(peer) => host.is_some_and(|host| host.as_str() == peer.name),
        Peer::Unnamed(_) => true,
    }
}

impl ExpectedCalls {
    /// Lets `source` call about the VM of this migration.
    pub fn insert(&self, purpose: Purpose, id: MigrationId, vm: &str, source: Option<HostName>) {
        let mut table = self.0.lock();
        let calls = table.entry(purpose).or_default();
        calls.insert(id, Expected { vm: vm.to_owned(), source });
        if calls.len() > EXPECTED_MAX && purpose != Purpose::Replica {
            calls.pop_first();
        }
    }

    pub fn remove(&self, purpose: Purpose, id: MigrationId) {
        self.0.lock().entry(purpose).or_default().remove(&id);
    }

    /// The VM that this caller may call about.
    pub fn get(&self, purpose: Purpose, id: MigrationId, caller: &Peer) -> Option<String> {
        let table = self.0.lock();
        let expected = table.get(&purpose)?.get(&id)?;
        expected.comes_from(caller).then(|| expected.vm.clone())
    }

    /// As [`Self::get`], for the last call of its purpose.
    pub fn take(&self, purpose: Purpose, id: MigrationId, caller: &Peer) -> Option<String> {
        let mut table = self.0.lock();
        let calls = table.get_mut(&purpose)?;
        calls.get(&id).filter(|expected| expected.comes_from(caller))?;
        calls.remove(&id).map(|expected| expected.vm)
    }
}

#[cfg(test)]
mod tests {
    use rackferry_tls::{Identity, Role};

    use super::*;

    #[test]
    fn a_primary_may_call_until_its_backup_ends_whatever_else_comes_to_the_host() {
        let (calls, pair) = (ExpectedCalls::default(), MigrationId(1));
        let caller = Peer::Known(Identity { role: Role::Agent, name: "a-1".into() });
        for id in (1..=2 * EXPECTED_MAX as u64).map(MigrationId) {
            calls.insert(Purpose::Setup, id, "db", caller.name());
            calls.insert(Purpose::Replica, id, "db", caller.name());
        }
        assert_eq!(calls.get(Purpose::Setup, pair, &caller), None);
        assert_eq!(calls.get(Purpose::Replica, pair, &caller).as_deref(), Some("db"));
        calls.remove(Purpose::Replica, pair);
        assert_eq!(calls.get(Purpose::Replica, pair, &caller), None);
    }
}
