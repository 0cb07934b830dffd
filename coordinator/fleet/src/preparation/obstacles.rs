//! What keeps a round of a VM from running.

use std::collections::BTreeSet;

use rackferry_model::{
    HostName, RackName, RunState, VmName, manager::ManagedVmState, preparation::PreparedKind,
};

use super::Preparer;
use crate::{
    hosts::cordoned,
    records::{LinkDirection, PreparedMove},
    scheduling::Scheduling,
    state::State,
};

/// An agent that knows preparations reports on them within this time after it has connected.
const REPORTS_WITHIN_NS: u64 = 10_000_000_000;
/// An agent that is restarted is back within this time.
const BACK_WITHIN_NS: u64 = 15_000_000_000;

/// Why no round of a VM can run now.
pub(super) enum Obstacle {
    /// It passes by itself.
    Passing(String),
    /// An operator may have to act.
    Lasting(String),
}

/// Where migrations send now. They come first.
#[derive(Debug)]
pub(super) struct Traffic<'a> {
    /// Knows the routes.
    scheduling: &'a Scheduling,
    hosts: BTreeSet<HostName>,
    /// Racks whose links carry migrations out.
    leaving: BTreeSet<RackName>,
    /// Racks whose links carry migrations in.
    reaching: BTreeSet<RackName>,
    /// Other racks may share these, as those of two halls share the link between them.
    lanes: BTreeSet<LinkDirection>,
}

impl<'a> Traffic<'a> {
    pub(super) fn of(state: &State, scheduling: &'a Scheduling) -> Self {
        let begun = state.store.index().begun().filter_map(|id| state.store.migration(id));
        let begun = begun.filter(|one| one.may_send() && !state.is_written_off(&one.source));
        let shut_off = state.store.running_evacuations().flat_map(|one| &one.definitions);
        let copies = shut_off.filter_map(|one| Some((&one.source, one.copies_to()?)));
        let (hosts, leaving, reaching, lanes) = Default::default();
        let mut traffic = Self { scheduling, hosts, leaving, reaching, lanes };
        for (source, target) in begun.map(|one| (&one.source, &one.target)).chain(copies) {
            traffic.hosts.extend([source.clone(), target.clone()]);
            let (from, to) = (state.rack_of(source), state.rack_of(target));
            if from != to {
                traffic.leaving.insert(from);
                traffic.reaching.insert(to);
                let route = scheduling.known_route(state, source, target);
                traffic.lanes.extend(route.map(|(lane, _)| lane.clone()));
            }
        }
        traffic
    }

    /// Whether a round between these hosts would take CPUs or links from a migration.
    pub(super) fn holds_up(&self, state: &State, source: &HostName, target: &HostName) -> bool {
        if planted!(state, RoundsGoOn) {
            return false;
        }
        let (from, to) = (state.rack_of(source), state.rack_of(target));
        let mut route = self.scheduling.known_route(state, source, target);
        self.hosts.contains(source)
            || self.hosts.contains(target)
            || from != to && (self.leaving.contains(&from) || self.reaching.contains(&to))
            || route.any(|(lane, _)| self.lanes.contains(lane))
    }
}

impl Preparer {
    pub(super) fn obstacle(
        &self,
        state: &State,
        traffic: &Traffic<'_>,
        vm: &VmName,
        step: &PreparedMove,
    ) -> Option<Obstacle> {
        let PreparedMove { source, target, .. } = step;
        if cordoned::is_closed(state, target) {
            let why = format!("{target} takes no VMs; prepare again for another target");
            return Some(Obstacle::Lasting(why));
        }
        if let Some(absent) = [source, target].into_iter().find_map(|it| self.absence(state, it)) {
            return Some(absent);
        }
        if traffic.holds_up(state, source, target) {
            return Some(Obstacle::Passing("a migration comes first".to_owned()));
        }
        if state.begun_move_of(vm).is_some() {
            return Some(Obstacle::Passing(format!("it is leaving {source}")));
        }
        if step.domain.is_none() {
            return Some(Obstacle::Lasting("its dedup domain is none".to_owned()));
        }
        let has_content = match step.kind {
            PreparedKind::ShutOff => true,
            PreparedKind::Managed => {
                state.manager.vms().get(vm).is_none_or(|vm| vm.state != ManagedVmState::Off)
            }
            PreparedKind::Live => {
                state.listed_vm(source, vm).is_some_and(|vm| vm.run_state != RunState::Dead)
            }
        };
        (!has_content).then(|| Obstacle::Lasting(format!("it does not run on {source}")))
    }

    /// Why a host cannot take part.
    pub(super) fn absence(&self, state: &State, host: &HostName) -> Option<Obstacle> {
        let (why, is_lasting) = match state.reports.agents.get(host) {
            Some(_) if self.takes_part(state, host) => return None,
            Some(agent) if state.now.since(agent.connected) > REPORTS_WITHIN_NS => {
                (format!("the agent of {host} is too old for preparations; upgrade it"), true)
            }
            Some(_) => (format!("the agent of {host} has only just connected"), false),
            None => (
                format!("the agent of {host} is not connected"),
                state.silent_for(host).is_none_or(|ns| ns > BACK_WITHIN_NS),
            ),
        };
        Some(if is_lasting { Obstacle::Lasting(why) } else { Obstacle::Passing(why) })
    }
}
