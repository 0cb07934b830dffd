//! Connections of agents, and their reports.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use crate::{
    Action, BootId, Card, Connection, Devices, Fleet, Hello, HostName, HostRecord, MigrationId,
    Moment, Order, Record, RunState, Strangers, VmName, VmReport, ownership::Target,
};

/// An agent reports everything on its host within this; it does so every two seconds.
const HEARD_WITHIN_NS: u64 = 5_000_000_000;

/// A connected agent.
#[derive(Debug)]
pub(crate) struct Agent {
    pub(crate) connection: Connection,
    pub(crate) boot: BootId,
    pub(crate) page_addr: String,
    pub(crate) version: String,
    /// None until it says so.
    pub(crate) memory_free_bytes: Option<u64>,
    pub(crate) vms: Arc<BTreeMap<VmName, VmReport>>,
    /// QEMUs that run beside its VMs; none until it says so.
    pub(crate) strangers: Option<Strangers>,
    /// Devices that none of its VMs has.
    pub(crate) free_devices: Devices,
    /// Its cards whose virtual functions VMs can have.
    pub(crate) cards: Vec<Card>,
    pub(super) connected: Moment,
    /// When VMs came to do what they do, as far as that was later.
    changed: BTreeMap<VmName, Moment>,
}

impl Agent {
    /// It has only just connected, and says in a moment what runs beside its VMs.
    pub(crate) fn is_heard_in_part(&self, now: Moment) -> bool {
        self.strangers.is_none() && now.since(self.connected) <= HEARD_WITHIN_NS
    }

    /// It has connected less than `limit_ns` ago, and its libvirt has not answered yet.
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

    pub(crate) fn contains_key(&self, host: &HostName) -> bool {
        self.by_host.contains_key(host)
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
    fn insert(&mut self, host: HostName, agent: Agent) {
        self.remove(&host);
        self.hosts.insert(agent.connection, host.clone());
        self.by_host.insert(host, agent);
    }

    fn remove(&mut self, host: &HostName) {
        if let Some(agent) = self.by_host.remove(host) {
            self.hosts.remove(&agent.connection);
        }
    }

    pub(super) fn get_mut(&mut self, host: &HostName) -> Option<&mut Agent> {
        self.by_host.get_mut(host)
    }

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

impl Fleet {
    pub(crate) fn connected(&mut self, connection: Connection, hello: Hello) {
        let Hello { host, rack, page_addr, memory_bytes, agent_version, boot, installation, vms } =
            hello;
        let before = self.store.hosts().get(&host).cloned();
        let mut record = before.clone().unwrap_or_else(|| {
            HostRecord::new(host.clone(), self.store.next(), rack.clone(), memory_bytes)
        });
        record.rack = rack.clone();
        record.memory_bytes = memory_bytes;
        record.installation = installation.or(record.installation);
        record.declared_dead = false;
        let why = before.as_ref().and_then(|before| {
            let known = before.installation.is_some();
            let replaced = known && before.installation != record.installation;
            let dead = before.declared_dead.then_some("the host was declared dead");
            dead.or(replaced.then_some("the host was silent and had no VMs"))
        });
        if let Some(why) = why {
            self.happened(Action::InstallationAdmitted, host.as_str(), why);
        }
        let id = record.id;
        if before.as_ref() != Some(&record) {
            self.store.put(Record::Host(record));
        }
        // Whatever was known of it came through a stream that is void now.
        self.forget_words(&host);
        self.forget_strangers(&host);
        self.ownership.silent_since.remove(&host);
        let agent = Agent {
            connection,
            boot,
            page_addr,
            version: agent_version,
            memory_free_bytes: None,
            vms: by_name(vms),
            strangers: None,
            free_devices: Devices::new(),
            cards: Vec::new(),
            connected: self.now,
            changed: BTreeMap::new(),
        };
        self.ownership.agents.insert(host.clone(), agent);
        self.tell(&host, Order::Welcome(id));
        self.ownership.racks_due.extend(before.map(|old| old.rack));
        self.ownership.racks_due.insert(rack);
        self.listed(&host, true);
        self.free_room(&host);
        // It may have come back with less.
        self.tighten(&host);
    }

    pub(crate) fn disconnected(&mut self, connection: Connection) {
        let Some(host) = self.ownership.agents.host_of(connection).cloned() else { return };
        self.ownership.agents.remove(&host);
        self.ownership.silent_since.insert(host.clone(), self.now);
        self.forget_words(&host);
        self.ownership.astray.take(&host);
        self.ownership.unclear.take(&host);
        self.ownership.namesakes.take(&host);
        self.forget_strangers(&host);
        self.ownership
            .racks_due
            .extend(self.store.hosts().get(&host).map(|record| record.rack.clone()));
        for id in self.active_on(&host) {
            self.reconcile(id);
        }
        self.unpublish_host(&host);
        // Its moves hold up no others while it is silent.
        for id in self.store.index().begun_from(&host).collect::<Vec<_>>() {
            if let Some(target) = self.store.migrations().get(&id).map(|one| one.target.clone()) {
                self.free_ends(&host, &target);
            }
        }
        for id in self.store.index().queued_from(&host).collect::<Vec<_>>() {
            self.scheduling.look_again(id);
        }
        self.look_at_reaching(&host);
        self.scheduling.review();
        self.outbox.publish = true;
    }

    /// An agent has other devices free than before.
    pub(crate) fn see_devices(&mut self, host: &HostName, free: Devices) {
        if let Some(agent) = self.ownership.agents.get_mut(host) {
            agent.free_devices = free;
            self.free_room(host);
        }
    }

    /// The cards of a host have changed.
    pub(crate) fn see_cards(&mut self, host: &HostName, cards: Vec<Card>) {
        if let Some(agent) = self.ownership.agents.get_mut(host) {
            agent.cards = cards;
            self.view.touch_host(host);
        }
    }

    pub(crate) fn report(&mut self, host: &HostName, free: u64, vms: Vec<VmReport>) {
        let Some(agent) = self.ownership.agents.get_mut(host) else { return };
        // They are named before the report.
        agent.strangers.get_or_insert_default();
        // Without a figure before, it may be more or less than what was reckoned.
        let (less, more) = match agent.memory_free_bytes.replace(free) {
            Some(known) => (free < known, free > known),
            None => (true, true),
        };
        let before = std::mem::replace(&mut agent.vms, by_name(vms));
        let fewer = before.keys().any(|vm| !agent.vms.contains_key(vm));
        let fuller = agent.vms.keys().any(|vm| !before.contains_key(vm));
        let differ = |(name, vm): &(&VmName, &VmReport)| before.get(*name) != Some(*vm);
        let changed = agent.vms.iter().filter(differ).map(|(name, _)| name);
        let gone = before.keys().filter(|vm| !agent.vms.contains_key(*vm));
        for vm in changed.chain(gone) {
            self.view.touch_vm(vm);
            let state = |vms: &BTreeMap<VmName, VmReport>| vms.get(vm).map(|vm| vm.run_state);
            if state(&before) != state(&agent.vms) {
                agent.changed.insert(vm.clone(), self.now);
            }
        }
        let vms = self.store.vms();
        agent.changed.retain(|vm, _| agent.vms.contains_key(vm) || vms.contains_key(vm));
        self.listed(host, false);
        // What it lists now is reserved no more: it may have been taken off twice before.
        if fewer || more || fuller {
            self.free_room(host);
        }
        if fuller || less {
            self.tighten(host);
        }
    }

    pub(crate) fn tick(&mut self) {
        self.audit_tick();
        self.attest_for_dead_hosts();
        for id in self.store.index().begun().collect::<Vec<_>>() {
            self.give_up_silent(id);
            self.give_up_unanswered(id);
            self.miss_ready(id);
        }
        self.lose_patience();
        self.watch_deadlines();
        self.watch_job_windows();
        self.watch_groups();
        self.tidy_batches();
        self.dispatch_tick();
        self.scheduling.review();
    }

    /// A target that lists its copy and has not said that it is ready: its word may be lost, for a
    /// full outbox drops words. It says it again when it is asked again.
    fn miss_ready(&mut self, id: MigrationId) {
        let live = self.live.get(&id);
        if live.is_some_and(|live| live.target == Target::Paused && !live.ready) {
            self.repeat_prepare(id);
        }
    }

    /// Everything that follows from a host's complete list.
    fn listed(&mut self, host: &HostName, hello: bool) {
        for id in self.active_on(host) {
            self.hear_list(id, host, hello);
            self.notice_restart(id, host);
            self.reconcile(id);
        }
        self.sweep(host, hello);
        self.view.touch_host(host);
        self.touch_moves(host);
        if hello {
            self.unpublish_host(host);
        }
        self.scheduling.release_host(host);
        for id in self.store.index().queued_from(host).collect::<Vec<_>>() {
            let vm = self.store.migrations().get(&id).and_then(|one| self.listed_vm(host, &one.vm));
            if vm.is_none_or(|vm| vm.run_state != RunState::Running) {
                self.scheduling.look_again(id);
            }
        }
        // Moves of a source that was silent count again, and slots are given to those that are
        // heard.
        if hello {
            self.scheduling.review();
        }
        self.outbox.publish = true;
    }

    /// What is shown of moves that a host takes part in may have changed.
    fn touch_moves(&mut self, host: &HostName) {
        for id in self.active_on(host) {
            self.view.touch_migration(id);
        }
    }

    /// Active migrations a host takes part in, and was told of.
    pub(crate) fn active_on(&self, host: &HostName) -> Vec<MigrationId> {
        let index = self.store.index();
        let mut active: Vec<MigrationId> =
            index.begun_from(host).chain(index.begun_to(host)).collect();
        active.sort_unstable();
        active
    }

    pub(crate) fn boot_of(&self, host: &HostName) -> Option<BootId> {
        self.ownership.agents.get(host).map(|agent| agent.boot.clone())
    }

    pub(crate) fn listed_vm(&self, host: &HostName, vm: &VmName) -> Option<&VmReport> {
        self.ownership.agents.get(host)?.vms.get(vm)
    }
}

fn by_name(vms: Vec<VmReport>) -> Arc<BTreeMap<VmName, VmReport>> {
    Arc::new(vms.into_iter().map(|vm| (vm.name.clone(), vm)).collect())
}
