//! Rack information for agents: neighbours, open crossings and storage.

use std::sync::Arc;

use rackferry_model::{
    HostName, RackName,
    control::{Member, Order},
};

use super::Ownership;
use crate::{
    records::PairStage,
    state::{Signal, State},
};

impl Ownership {
    /// Tells agents of their neighbours where these have changed.
    pub(crate) fn show_racks(&mut self, state: &mut State) {
        for host in state.store.take_receivers_changed() {
            let rack = state.store.host(&host).map(|record| record.rack.clone());
            self.racks_due.extend(rack);
        }
        let due = std::mem::take(&mut self.racks_due);
        if due.is_empty() {
            return;
        }
        for rack in due {
            show_rack(state, &rack);
        }
        // The neighbours of a target are told that it receives before it is told to prepare.
        state.outbox.orders.sort_by_key(|(_, order)| match order {
            Order::Welcome(_) => 0,
            Order::RackView { .. } => 1,
            _ => 2,
        });
    }

    /// If a migration was the last of its crossing, its rack forgets what was claimed.
    pub(crate) fn hear(&mut self, state: &State, signal: &Signal) {
        if let Signal::RackChanged(host) = signal {
            self.racks_due.insert(state.rack_of(host));
        }
        if let Signal::Ended { migration: last, .. } = signal
            && !state.store.index().is_open(last.crossing)
        {
            let rack = state.store.host(&last.source).map(|host| host.rack.clone());
            self.racks_due.extend(rack);
        }
    }
}

/// Tells every agent of a rack which neighbours it has, which of them VMs are on their way to,
/// and what they still claim for.
fn show_rack(state: &mut State, rack: &RackName) {
    let hosts = state.store.index().hosts_of_rack(rack);
    let members: Arc<[Member]> = hosts.filter_map(|host| member(state, host)).collect();
    if members.is_empty() {
        return;
    }
    let epoch = state.store.next_epoch();
    let seeding = state.store.pairs().filter(|(_, pair)| pair.stage == PairStage::Seeding);
    let seeding = seeding.map(|(_, pair)| pair.crossing);
    let carried = state.manager.crossings.keys().copied();
    let rounds = state.prepared.rounds.values().map(|round| round.crossing);
    let open: Arc<[_]> =
        state.store.index().open_crossings().chain(seeding).chain(carried).chain(rounds).collect();
    let storage = state.topology().and_then(|it| it.storage.get(rack));
    let storage: Arc<[String]> = storage.cloned().unwrap_or_default().into();
    for member in members.iter() {
        let order = Order::RackView {
            epoch,
            members: members.clone(),
            open: open.clone(),
            storage: storage.clone(),
        };
        state.tell(&member.host, order);
    }
}

/// A host as others are told of it, if its agent is connected.
pub(crate) fn member(state: &State, host: &HostName) -> Option<Member> {
    let record = state.store.host(host)?;
    let agent = state.reports.agents.get(host)?;
    let mut definitions = state.store.running_evacuations().flat_map(|it| &it.definitions);
    let receives = state.store.index().begun_to(host).next().is_some()
        || definitions.any(|one| one.copies_to() == Some(host))
        || state.prepared.rounds.values().any(|round| round.step.target == *host)
        || state.store.pairs().any(|(_, pair)| pair.backup == *host);
    Some(Member { id: record.id, host: host.clone(), page_addr: agent.page_addr.clone(), receives })
}
