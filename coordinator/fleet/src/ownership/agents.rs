//! Connections of agents, and their reports.

use std::{collections::BTreeMap, sync::Arc};

use rackferry_model::{
    Action, Connection, HostName, MigrationId, VmName,
    control::{Devices, Hello, Order, VmReport},
    view::Card,
};

use super::{
    Ownership, attested, dead, installation, post_copy, prepare, reconcile, unanswered, unmanaged,
};
use crate::{
    records::{HostRecord, Record},
    state::{Agent, Signal, State, Target},
};

impl Ownership {
    pub(crate) fn connected(&mut self, state: &mut State, connection: Connection, hello: Hello) {
        let Hello {
            host,
            rack,
            page_addr,
            memory_bytes,
            agent_version,
            dedup_domains,
            boot,
            installation,
            vms,
        } = hello;
        let before = state.store.host(&host).cloned();
        let mut record = before.clone().unwrap_or_else(|| {
            HostRecord::new(host.clone(), state.store.next(), rack.clone(), memory_bytes)
        });
        record.rack = rack.clone();
        record.memory_bytes = memory_bytes;
        installation::end_recovery(&mut record, installation.as_ref());
        record.installation = installation.or(record.installation);
        (record.declared_dead, record.dead_since, record.is_vouched_for) = (false, None, false);
        let why = before.as_ref().and_then(|before| {
            let known = before.installation.is_some();
            let replaced = known && before.installation != record.installation;
            let dead = before.declared_dead.then_some("the host was declared dead");
            dead.or(replaced.then_some("the host was silent and had no VMs"))
        });
        if let Some(why) = why {
            state.happened(Action::InstallationAdmitted, host.as_str(), why);
        }
        let id = record.id;
        if before.as_ref() != Some(&record) {
            state.store.put(Record::Host(record));
        }
        // Whatever was known of it came through a stream that is void now.
        attested::forget_words(state, &host);
        unmanaged::forget_strangers(state, &host);
        state.reports.silent_since.remove(&host);
        let agent = Agent {
            connection,
            boot,
            page_addr,
            version: agent_version,
            knows_dedup_domains: dedup_domains,
            dedup_domains: None,
            memory_free_bytes: None,
            vms: by_name(vms),
            strangers: None,
            free_devices: Devices::new(),
            cards: Vec::new(),
            replicas: None,
            carrier: None,
            connected: state.now,
            changed: BTreeMap::new(),
        };
        state.reports.agents.insert(host.clone(), agent);
        state.tell(&host, Order::Welcome(id));
        self.racks_due.extend(before.map(|old| old.rack));
        self.racks_due.insert(rack);
        self.listed(state, &host, true);
        state.raise(Signal::RoomFreed(host.clone()));
        // The host may have come back with less.
        state.raise(Signal::RoomTaken(host.clone()));
    }

    pub(crate) fn disconnected(&mut self, state: &mut State, connection: Connection) {
        let Some(host) = state.reports.agents.host_of(connection).cloned() else { return };
        state.reports.agents.remove(&host);
        state.reports.silent_since.insert(host.clone(), state.now);
        attested::forget_words(state, &host);
        state.reports.astray.take(&host);
        state.reports.unclear.take(&host);
        state.reports.namesakes.take(&host);
        unmanaged::forget_strangers(state, &host);
        self.racks_due.extend(state.store.host(&host).map(|record| record.rack.clone()));
        for id in state.active_on(&host) {
            reconcile::reconcile(state, id);
        }
        state.unpublish_host(&host);
        state.raise(Signal::AgentLeft(host));
        state.outbox.publish = true;
    }

    pub(crate) fn report(
        &mut self,
        state: &mut State,
        host: &HostName,
        free: u64,
        vms: Vec<VmReport>,
    ) {
        let Some(agent) = state.reports.agents.get_mut(host) else { return };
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
            state.unpublished.vm(vm);
            let run_state = |vms: &BTreeMap<VmName, VmReport>| vms.get(vm).map(|vm| vm.run_state);
            if run_state(&before) != run_state(&agent.vms) {
                agent.changed.insert(vm.clone(), state.now);
            }
        }
        let vms = state.store.vms();
        agent.changed.retain(|vm, _| agent.vms.contains_key(vm) || vms.contains_key(vm));
        let is_news = |vm: &&VmReport| {
            before
                .get(&vm.name)
                .is_none_or(|old| (old.run_state, &old.spec_toml) != (vm.run_state, &vm.spec_toml))
        };
        for vm in agent.vms.clone().values().filter(is_news) {
            state.raise(Signal::VmReported(vm.name.clone()));
        }
        self.listed(state, host, false);
        // What it lists now is reserved no more: it may have been taken off twice before.
        if fewer || more || fuller {
            state.raise(Signal::RoomFreed(host.clone()));
        }
        if fuller || less {
            state.raise(Signal::RoomTaken(host.clone()));
        }
    }

    /// Everything that follows from a host's complete list.
    fn listed(&mut self, state: &mut State, host: &HostName, hello: bool) {
        state.reports.note_list(host, state.now);
        for id in state.active_on(host) {
            attested::hear_list(state, id, host, hello);
            attested::notice_restart(state, id, host);
            reconcile::reconcile(state, id);
            post_copy::hear_list(state, id, host);
        }
        self.sweep(state, host, hello);
        state.unpublished.host(host);
        state.unpublished.migrations.extend(state.active_on(host));
        if hello {
            state.unpublish_host(host);
        }
        state.raise(Signal::Listed { host: host.clone(), hello });
        state.outbox.publish = true;
    }
}

/// An agent has other devices free than before.
pub(crate) fn see_devices(state: &mut State, host: &HostName, free: Devices) {
    if let Some(agent) = state.reports.agents.get_mut(host) {
        agent.free_devices = free;
        state.raise(Signal::RoomFreed(host.clone()));
    }
}

/// The cards of a host have changed.
pub(crate) fn see_cards(state: &mut State, host: &HostName, cards: Vec<Card>) {
    if let Some(agent) = state.reports.agents.get_mut(host) {
        agent.cards = cards;
        state.unpublished.host(host);
    }
}

/// Time has passed: migrations may have waited too long for an agent or a QEMU.
pub(crate) fn watch_migrations(state: &mut State) {
    dead::attest_for_dead_hosts(state);
    for id in state.store.index().begun().collect::<Vec<_>>() {
        reconcile::give_up_silent(state, id);
        unanswered::give_up_unanswered(state, id);
        miss_ready(state, id);
    }
}

/// A target that lists its copy and has not said that it is ready: its word may be lost, for a
/// full outbox drops words. It says it again when it is asked again.
fn miss_ready(state: &mut State, id: MigrationId) {
    let live = state.live.get(&id);
    if live.is_some_and(|live| live.target == Target::Paused && !live.ready) {
        prepare::repeat_prepare(state, id);
    }
}

fn by_name(vms: Vec<VmReport>) -> Arc<BTreeMap<VmName, VmReport>> {
    Arc::new(vms.into_iter().map(|vm| (vm.name.clone(), vm)).collect())
}
