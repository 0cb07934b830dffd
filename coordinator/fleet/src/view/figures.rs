//! Counts for metrics.

use std::collections::BTreeMap;

use rackferry_model::{End, Phase};

use super::{Publisher, views};
use crate::{
    scheduling::{Scheduling, links::LinkView},
    state::{Signal, State},
};

/// How many there are of what.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Figures {
    /// Migrations that have not ended, by phase.
    pub phases: BTreeMap<Phase, u32>,
    /// Hosts, by what is heard of them.
    pub hosts: BTreeMap<HostState, u32>,
    /// Hosts that take no VMs.
    pub cordoned: u32,
    /// VMs that have an owner.
    pub vms: u32,
    /// What is on the links, and their limits.
    pub links: Vec<LinkFigures>,
}

/// What is heard of a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostState {
    /// Its agent is connected.
    Connected,
    /// Its agent is not.
    Away,
    /// The host was declared dead.
    Dead,
}

/// What is on a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkFigures {
    /// The link, and from a to b and back.
    pub view: LinkView,
    /// What moves may put on it in each direction, bytes per second, if it has a limit.
    pub limit: Option<u64>,
}

impl Publisher {
    /// Counts a migration that has ended.
    pub(crate) fn hear(&mut self, signal: &Signal) {
        if let Signal::Ended { end, .. } = signal {
            *self.ended.entry(*end).or_default() += 1;
        }
    }

    /// How many migrations have ended since this was asked last, by how. Ask once their turn is
    /// committed.
    pub(crate) fn take_ended(&mut self) -> BTreeMap<End, u64> {
        std::mem::take(&mut self.ended)
    }
}

/// How many there are of what.
pub(crate) fn figures(state: &State, scheduling: &Scheduling) -> Figures {
    let mut figures = Figures::default();
    for view in state.live.keys().filter_map(|&id| views::migration(state, id)) {
        *figures.phases.entry(view.phase).or_default() += 1;
    }
    for host in state.store.hosts().values() {
        let run_state = match state.reports.agents.get(&host.name) {
            Some(_) => HostState::Connected,
            None if host.declared_dead => HostState::Dead,
            None => HostState::Away,
        };
        *figures.hosts.entry(run_state).or_default() += 1;
        figures.cordoned += u32::from(host.cordoned);
    }
    figures.vms = state.store.vms().len() as u32;
    figures.links = scheduling.links(state).into_iter().map(LinkFigures::of).collect();
    figures
}

impl LinkFigures {
    fn of(view: LinkView) -> Self {
        let limit = view.limit.zip(view.link.as_ref()).map(|(limit, link)| limit.of(link.rate));
        Self { view, limit }
    }
}
