//! With whom each VM of this host shares content (decision 104). A VM without a dedup domain uses
//! and offers nothing.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use parking_lot::Mutex;
pub use rackferry_agent_core::sharing::Guest;
use rackferry_agent_core::sharing::{Audience, Look, Owner, Tenants};
use rackferry_dedup_index::DomainId;
use rackferry_model::{Dedup, DedupDomains};
use tokio::sync::{oneshot, watch};
use tokio::task::spawn_blocking;

use crate::host::note::{Note, kinds};
use crate::metrics::Fallback;

const OFF: Note<BTreeSet<String>> = Note::json(&kinds::DEDUP_OFF);

#[derive(Debug, Default)]
pub struct Tenancy {
    state: Mutex<State>,
    changed: watch::Sender<()>,
    /// Locked while the note in it is written. Tests have none.
    state_dir: Mutex<Option<PathBuf>>,
}

#[derive(Debug, Default)]
struct State {
    tenants: Tenants,
    /// The domains in which own VMs have begun to leave: the table drops them at the commit.
    left: HashMap<String, DomainId>,
}

/// A domain that no session has, for the sketch of a memory or an image that shares nothing.
pub fn solitary(name: &str) -> DomainId {
    DomainId::named(&format!("solitary:{name}"))
}

impl Tenancy {
    pub fn open(state_dir: &Path) -> Result<Self> {
        let note = OFF.at(state_dir);
        let off = note.read().with_context(|| {
            format!(
                "cannot read {}; if you delete it, its VMs share content again",
                note.path().display()
            )
        })?;
        let tenants = Tenants { table: None, off: off.unwrap_or_default() };
        let state = State { tenants, left: HashMap::new() };
        let state_dir = Some(state_dir.to_owned()).into();
        Ok(Self { state: state.into(), changed: watch::Sender::default(), state_dir })
    }

    pub fn set_table(&self, table: Arc<DedupDomains>) {
        self.state.lock().tenants.table = Some(table);
        self.changed.send_replace(());
    }

    /// An older coordinator sends no table. What a newer one has separated stays so.
    pub fn expect_no_table(&self) {
        if !self.has_table() {
            self.set_table(DedupDomains::one().into());
        }
    }

    pub fn has_table(&self) -> bool {
        self.state.lock().tenants.table.is_some()
    }

    /// The site separates no VMs.
    pub fn is_one(&self) -> bool {
        self.state.lock().tenants.is_one()
    }

    /// Every VM shares with every other.
    pub fn all_share(&self) -> bool {
        self.is_one() && self.state.lock().tenants.off.is_empty()
    }

    pub fn is_off(&self, vm: &str) -> bool {
        self.state.lock().tenants.off.contains(vm)
    }

    pub fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    pub fn of(&self, guest: &Guest) -> Option<DomainId> {
        self.state.lock().tenants.of(guest)
    }

    /// The domain of what a VM has left behind, when it was in the domain `was`.
    pub fn of_remains(&self, vm: &str, was: Option<DomainId>) -> Option<DomainId> {
        self.state.lock().tenants.of_remains(vm, was)
    }

    /// Who may use the blocks of this owner's image.
    pub fn audience(&self, owner: &mut Owner, look: Look<'_>) -> Audience {
        owner.audience(&self.state.lock().tenants, look)
    }

    /// The domain of a VM's last departure, once.
    pub fn take_left(&self, vm: &str) -> Option<DomainId> {
        self.state.lock().left.remove(vm)
    }

    /// The domain for a connection of a VM that leaves.
    pub async fn leaves(self: &Arc<Self>, guest: &Guest, dedup: Dedup) -> Option<DomainId> {
        self.set_off(&guest.name, dedup == Dedup::Off).await;
        let domain = self.of(guest);
        if domain.is_none() && dedup != Dedup::Off {
            Fallback::NoDedupDomain.report(&guest.name, "it is sent without dedup");
        }
        let left = &mut self.state.lock().left;
        left.remove(&guest.name);
        left.extend(domain.filter(|_| guest.uuid.is_none()).map(|it| (guest.name.clone(), it)));
        domain
    }

    /// For a VM that arrives without an order that has its options.
    pub fn arrives(self: &Arc<Self>, vm: &str, has_dedup: oneshot::Receiver<bool>) {
        let (tenancy, vm) = (self.clone(), vm.to_owned());
        tokio::spawn(async move {
            if let Ok(has_dedup) = has_dedup.await {
                tenancy.set_off(&vm, !has_dedup).await;
            }
        });
    }

    /// Holds until the VM's next migration, also for later agents.
    pub async fn set_off(self: &Arc<Self>, vm: &str, is_off: bool) {
        let has_changed = match is_off {
            true => self.state.lock().tenants.off.insert(vm.to_owned()),
            false => self.state.lock().tenants.off.remove(vm),
        };
        if !has_changed {
            return;
        }
        self.changed.send_replace(());
        let tenancy = self.clone();
        let saved = spawn_blocking(move || tenancy.save()).await;
        if let Err(error) = saved.map_err(io::Error::from).flatten() {
            Fallback::SharingNotNoted.report(vm, error);
        }
    }

    fn save(&self) -> io::Result<()> {
        let state_dir = self.state_dir.lock();
        let off = self.state.lock().tenants.off.clone();
        Ok(state_dir.iter().try_for_each(|state_dir| OFF.at(state_dir).write(&off))?)
    }
}

#[cfg(test)]
impl Tenancy {
    /// Separates the site, with these VMs and domains.
    pub fn separate(&self, vms: &[(&str, &str)]) {
        let named = rackferry_model::DedupDomain::named;
        let vms = vms.iter().map(|&(vm, domain)| (vm.into(), named(domain)));
        self.set_table(DedupDomains { vms: vms.collect(), ..DedupDomains::default() }.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vm_has_no_domain_unless_a_table_gives_it_one() {
        let tenancy = Tenancy::default();
        assert_eq!(tenancy.of(&Guest::own("web")), None);
        tenancy.separate(&[("web", "a")]);
        tenancy.expect_no_table();
        assert_eq!(tenancy.of(&Guest::own("web")), Some(DomainId::named("a")));
        assert_eq!(tenancy.of(&Guest::own("db")), None);
        assert_eq!(tenancy.of(&Guest::foreign("web", "1")), None);
        assert_eq!(tenancy.of_remains("db", Some(DomainId::SITE)), None);
    }

    #[tokio::test]
    async fn dedup_off_outlives_the_agent_and_ends_with_the_next_migration() {
        let folder = tempfile::tempdir().unwrap();
        let started = || {
            let tenancy = Arc::new(Tenancy::open(folder.path()).unwrap());
            tenancy.expect_no_table();
            tenancy
        };
        let web = Guest::own("web");
        for (dedup, domain) in [(Dedup::Off, None), (Dedup::Rack, Some(DomainId::SITE))] {
            assert_eq!(started().leaves(&web, dedup).await, domain);
            assert_eq!(started().of(&web), domain);
            assert_eq!(started().of_remains("web", None), domain);
        }
    }
}
