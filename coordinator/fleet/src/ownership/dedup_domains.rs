//! Tells each agent the dedup domains of its VMs, before any order that needs them.

use std::collections::BTreeSet;
use std::sync::Arc;

use rackferry_model::{DedupDomains, HostName, VmName, control::Order};

use crate::records::{Topology, log_version};
use crate::refusal::Refusal;
use crate::state::{Agent, Signal, State};

/// Hosts whose tables may have changed. Each report makes its host due.
#[derive(Debug, Default)]
pub(crate) struct DedupTables(BTreeSet<HostName>);

impl DedupTables {
    pub(crate) fn hear(&mut self, state: &State, signal: &Signal) {
        let host = match signal {
            Signal::Listed { host, hello } if *hello || state.separates() => host,
            Signal::RoomTaken(host) if state.separates() => host,
            _ => return,
        };
        self.0.insert(host.clone());
    }

    pub(crate) fn review(&mut self, state: &State) {
        self.0.extend(state.reports.agents.iter().map(|(host, _)| host.clone()));
    }

    pub(crate) fn send(&mut self, state: &mut State) {
        if state.separates() {
            let orders = state.outbox.orders.iter();
            let arrivals =
                orders.filter(|(_, it)| matches!(it, Order::PrepareTarget(_) | Order::Duties(_)));
            self.0
                .extend(arrivals.filter_map(|(to, _)| state.reports.agents.host_of(*to)).cloned());
        }
        let others = state.outbox.orders.len();
        std::mem::take(&mut self.0).iter().for_each(|host| send(state, host));
        if state.outbox.orders.len() > others {
            state.outbox.orders.sort_by_key(|(_, order)| match order {
                Order::Welcome(_) => 0,
                Order::DedupDomains(_) => 1,
                _ => 2,
            });
        }
    }
}

fn send(state: &mut State, host: &HostName) {
    let agent = state.reports.agents.get(host).filter(|it| it.knows_dedup_domains);
    let Some(table) = agent.map(|agent| Arc::new(table(state, host, agent))) else { return };
    let Some(agent) = state.reports.agents.get_mut(host) else { return };
    if agent.dedup_domains.replace(table.clone()).as_ref() != Some(&table) {
        state.tell(host, Order::DedupDomains(table));
    }
}

fn table(state: &State, host: &HostName, agent: &Agent) -> DedupDomains {
    if !state.separates() {
        return DedupDomains::one();
    }
    let store = &state.store;
    let arriving = || store.index().begun_to(host).filter_map(|id| store.migration(id));
    let definitions = store.running_evacuations().flat_map(|it| &it.definitions);
    let off = agent.strangers.iter().flat_map(|all| &all.off);
    let own = (agent.vms.keys())
        .chain(arriving().filter(|it| it.managed.is_none()).map(|it| &it.vm))
        .chain(store.pairs().filter(|(_, pair)| pair.backup == *host).map(|(vm, _)| vm))
        .chain(definitions.filter(|it| it.copies_to() == Some(host)).map(|it| &it.vm))
        .cloned()
        .chain(off.map(|name| VmName::new(name.as_str())))
        .filter_map(|vm| state.dedup_domain_by_name(&vm).map(|its| (vm, its)));
    let managed = arriving()
        .filter_map(|it| state.manager.by_uuid(it.managed.as_ref()?))
        .chain(state.managed_on(host))
        .filter_map(|vm| Some((vm.uuid.clone(), state.dedup_domain_of_managed(vm)?)));
    let strangers = agent.strangers.iter().flat_map(|all| &all.uuids).filter_map(|(name, uuid)| {
        let uuid = uuid.to_ascii_lowercase();
        state.dedup_domain_of_stranger(name, &uuid).map(|its| (uuid, its))
    });
    DedupDomains { is_one: false, vms: own.collect(), foreign: managed.chain(strangers).collect() }
}

/// An older coordinator would ignore the labels once it leads.
pub(crate) fn may_import(state: &State, topology: &Topology) -> Result<(), Refusal> {
    let is_first = !topology.dedup_domains.is_empty()
        && state.topology().is_none_or(|known| known.dedup_domains.is_empty());
    if is_first && state.log_version < log_version::DEDUP_DOMAINS {
        return Err(Refusal::OlderCoordinator);
    }
    Ok(())
}
