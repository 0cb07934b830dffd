//! What agents have reported. None of it is persisted.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use rackferry_model::{
    BootId, Connection, DedupDomains, HostName, Installation, MigrationId, RunState, VmName,
    carrier::CarrierReport,
    control::{Devices, Strangers, VmReport},
    protection::ReplicaReport,
    view::Card,
};

use crate::records::{Moment, Store};

/// An agent reports everything on its host within this; it does so every two seconds.
const HEARD_WITHIN_NS: u64 = 5_000_000_000;

/// A connected agent.
#[derive(Debug)]
pub(crate) struct Agent {
    pub(crate) connection: Connection,
    pub(crate) boot: BootId,
    pub(crate) page_addr: String,
    pub(crate) version: String,
    pub(crate) knows_dedup_domains: bool,
    /// What it was told last.
    pub(crate) dedup_domains: Option<Arc<DedupDomains>>,
    /// None until it says so.
    pub(crate) memory_free_bytes: Option<u64>,
    pub(crate) vms: Arc<BTreeMap<VmName, VmReport>>,
    /// QEMUs that run beside its VMs; none until it says so.
    pub(crate) strangers: Option<Strangers>,
    /// Devices that none of its VMs has.
    pub(crate) free_devices: Devices,
    /// Its cards whose virtual functions VMs can have.
    pub(crate) cards: Vec<Card>,
    /// Its primaries and backups, and when it reported them. Earlier agents never do.
    pub(crate) replicas: Option<(BTreeMap<VmName, ReplicaReport>, Moment)>,
    /// Without its VMs; none if it has no carrier.
    pub(crate) carrier: Option<CarrierReport>,
    pub(crate) connected: Moment,
    /// When VMs came to do what they do, as far as that was later.
    pub(crate) changed: BTreeMap<VmName, Moment>,
}

impl Agent {
    /// The agent is of a release up to 0.5, whose programs all give the same version.
    pub(crate) fn is_unnumbered(&self) -> bool {
        self.version.starts_with("0.1.0")
    }

    /// The agent has only just connected, and says in a moment what runs beside its VMs.
    pub(crate) fn is_heard_in_part(&self, now: Moment) -> bool {
        self.strangers.is_none() && now.since(self.connected) <= HEARD_WITHIN_NS
    }

    /// The agent has connected less than `limit_ns` ago, and its libvirt has not answered yet.
    pub(crate) fn awaits_libvirt(&self, now: Moment, limit_ns: u64) -> bool {
        let is_unknown = self.strangers.as_ref().is_some_and(|all| all.domains_unknown);
        is_unknown && now.since(self.connected) <= limit_ns
    }

    /// A VM does what it does at least since then.
    pub(crate) fn state_since(&self, vm: &VmName) -> Moment {
        self.changed.get(vm).copied().unwrap_or(self.connected)
    }
}

/// Connected agents, by host and by connection.
#[derive(Debug, Default)]
pub(crate) struct Agents {
    by_host: BTreeMap<HostName, Agent>,
    hosts: BTreeMap<Connection, HostName>,
}

impl Agents {
    pub(crate) fn get(&self, host: &HostName) -> Option<&Agent> {
        self.by_host.get(host)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&HostName, &Agent)> {
        self.by_host.iter()
    }

    /// Those of hosts behind one, all of them without one.
    pub(crate) fn behind(
        &self,
        last: Option<&HostName>,
    ) -> impl Iterator<Item = (&HostName, &Agent)> {
        let from = last.map_or(Bound::Unbounded, Bound::Excluded);
        self.by_host.range((from, Bound::Unbounded))
    }

    /// The host whose latest connection this is.
    pub(crate) fn host_of(&self, connection: Connection) -> Option<&HostName> {
        self.hosts.get(&connection)
    }

    /// An agent takes the place of the one that its host had.
    pub(crate) fn insert(&mut self, host: HostName, agent: Agent) {
        self.remove(&host);
        self.hosts.insert(agent.connection, host.clone());
        self.by_host.insert(host, agent);
    }

    pub(crate) fn remove(&mut self, host: &HostName) {
        if let Some(agent) = self.by_host.remove(host) {
            self.hosts.remove(&agent.connection);
        }
    }

    pub(crate) fn get_mut(&mut self, host: &HostName) -> Option<&mut Agent> {
        self.by_host.get_mut(host)
    }
}

/// Corrections of a list that is older than a session's last message. Released agents send the
/// message first; present ones only when a move has failed, or while a paused VM waits.
impl Agents {
    /// The guest of a VM has powered itself off at this host; the host's list says so with its next
    /// report only.
    pub(crate) fn powered_off(&mut self, host: &HostName, vm: &VmName, now: Moment) {
        let Some(agent) = self.by_host.get_mut(host) else { return };
        if let Some(copy) = Arc::make_mut(&mut agent.vms).get_mut(vm) {
            copy.run_state = RunState::Dead;
            copy.powered_off = true;
            agent.changed.insert(vm.clone(), now);
        }
    }

    /// The copy that a migration brought to a host runs; the host's list says so with its next
    /// report only.
    pub(crate) fn copy_runs(
        &mut self,
        host: &HostName,
        vm: &VmName,
        migration: MigrationId,
        now: Moment,
    ) {
        let waits = |copy: &VmReport| {
            copy.migration == Some(migration)
                && matches!(
                    copy.run_state,
                    RunState::Incoming | RunState::Loaded | RunState::Unknown
                )
        };
        let Some(agent) = self.by_host.get_mut(host) else { return };
        if agent.vms.get(vm).is_some_and(waits)
            && let Some(copy) = Arc::make_mut(&mut agent.vms).get_mut(vm)
        {
            copy.run_state = RunState::Running;
            agent.changed.insert(vm.clone(), now);
        }
    }

    /// A host has this copy no more, and its memory is free: its next list says the same.
    pub(crate) fn forget_copy(&mut self, host: &HostName, vm: &VmName) {
        let Some(agent) = self.by_host.get_mut(host) else { return };
        let Some(copy) = Arc::make_mut(&mut agent.vms).remove(vm) else { return };
        if let Some(free) = &mut agent.memory_free_bytes
            && copy.run_state != RunState::Dead
        {
            *free = free.saturating_add(copy.memory_bytes);
        }
    }
}

/// Names of VMs, each with hosts that have something of that name without owning it.
#[derive(Debug, Default)]
pub(crate) struct Astray(BTreeMap<VmName, BTreeSet<HostName>>);

impl Astray {
    pub(crate) fn contains(&self, vm: &VmName) -> bool {
        self.0.contains_key(vm)
    }

    pub(crate) fn is_at(&self, vm: &VmName, host: &HostName) -> bool {
        self.0.get(vm).is_some_and(|hosts| hosts.contains(host))
    }

    /// The hosts of one.
    pub(crate) fn hosts_of(&self, vm: &VmName) -> impl Iterator<Item = &HostName> {
        self.0.get(vm).into_iter().flatten()
    }

    /// Each with the host that it runs on.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&VmName, &HostName)> {
        self.0.iter().flat_map(|(vm, hosts)| hosts.iter().map(move |host| (vm, host)))
    }

    pub(crate) fn insert(&mut self, vm: VmName, host: HostName) {
        self.0.entry(vm).or_default().insert(host);
    }

    /// Forgets those of a host, and returns them.
    pub(crate) fn take(&mut self, host: &HostName) -> BTreeSet<VmName> {
        let mut taken = BTreeSet::new();
        self.0.retain(|vm, hosts| {
            if hosts.remove(host) {
                taken.insert(vm.clone());
            }
            !hosts.is_empty()
        });
        taken
    }
}

/// When a host's last two lists of VMs arrived.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lists {
    pub(crate) last: Moment,
    before: Option<Moment>,
}

/// What agents have reported to this leader. The rules of ownership write it; all others read it.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    pub(crate) agents: Agents,
    /// When this leader began: every host was silent then.
    pub(crate) began: Moment,
    /// Since when a host is without agent, as far as this process has seen.
    pub(crate) silent_since: BTreeMap<HostName, Moment>,
    /// These outlast the connections of their agents.
    pub(crate) lists: BTreeMap<HostName, Lists>,
    /// When domains of suspend groups last went off record.
    pub(crate) vanished: BTreeMap<VmName, Moment>,
    /// VMs that run where they should not.
    pub(crate) astray: Astray,
    /// Copies of VMs that other hosts own, and whose QEMUs do not say whether they run.
    pub(crate) unclear: Astray,
    /// Domains that run under the name of another one.
    pub(crate) namesakes: Astray,
    /// QEMUs that no agent manages, and no other manager is known to.
    pub(crate) unmanaged: Astray,
    /// Domains that are shut off.
    pub(crate) shut_off: Astray,

    /// Installations that wanted to speak for a host and were refused, and when they were last.
    pub(crate) refused_installations: BTreeMap<HostName, (Installation, Moment)>,
}

impl Reports {
    /// Every host is silent until its agent connects.
    pub(crate) fn new(store: &Store, now: Moment) -> Self {
        let silent_since = store.hosts().keys().map(|host| (host.clone(), now)).collect();
        Self { began: now, silent_since, ..Self::default() }
    }

    pub(crate) fn note_list(&mut self, host: &HostName, now: Moment) {
        let before = self.lists.get(host).map(|lists| lists.last);
        self.lists.insert(host.clone(), Lists { last: now, before });
    }

    /// Whether a host's agent began its last list after a list that arrived after this moment.
    pub(crate) fn has_listed_since(&self, host: &HostName, moment: Moment) -> bool {
        self.lists.get(host).is_some_and(|lists| lists.before > Some(moment))
    }
}
