//! Preview of movable VMs and possible targets; changes nothing.

use std::collections::BTreeMap;

use rackferry_model::{Connection, HostName, VmName, control::VmReport};

use super::{
    evacuate::{self, EvacuationRequest, MigrationRequest, Move},
    left_out::Plan,
    movable::{Immovable, movable_alone},
    survey,
};
use crate::{
    groups,
    hosts::places,
    ownership::{spec, unmanaged},
    refusal::Refusal,
    state::State,
    view::advice,
};

/// A VM that a client asks about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub vm: VmName,
    /// Its owner.
    pub host: HostName,
    /// Its owner's agent.
    pub connection: Option<Connection>,
    /// Why it cannot move now, whatever its agent says.
    pub obstacle: Option<String>,
    /// The code of that obstacle; none if it is a missing agent, a manager or another move.
    pub immovable: Option<Immovable>,
    pub qemu_version: String,
    pub machine_type: String,
    /// How to start it elsewhere.
    pub spec_toml: String,
    /// What its disks take that are copied along with it.
    pub copied_disk_bytes: u64,
    /// The group that is suspended when it moves.
    pub suspend_group: Option<String>,
    /// Its policies allow post-copy.
    pub post_copy: bool,
    /// Why that cannot be done now.
    pub group_obstacle: Option<String>,
    /// Another copy of it runs, or may: its agent, which knows only one, cannot give advice.
    pub has_rival: bool,
    /// The VM moves by a failover.
    pub is_protected: bool,
    /// Hosts that run another domain of its name, each with what to do about that.
    pub namesakes: Vec<(HostName, String)>,
    pub managed: Option<ManagedCandidate>,
}

/// What is known of a VM that its manager migrates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManagedCandidate {
    /// Why its manager cannot, and what to do.
    pub obstacle: Option<(String, String)>,
    /// Hosts that its manager has not enabled, with the reason.
    pub closed: BTreeMap<HostName, &'static str>,
}

fn managed(state: &State, name: &VmName) -> Option<ManagedCandidate> {
    let vm = state.manager.vms().get(name)?;
    let advice = || state.manager.silence().unwrap_or(&vm.advice).to_owned();
    let down = state.manager.unreached.get(&vm.host).map(|_| {
        (
            "its manager reports its host as down".to_owned(),
            "start the manager's service there".to_owned(),
        )
    });
    Some(ManagedCandidate {
        obstacle: state.manager.obstacle(vm).map(|why| (why.to_owned(), advice())).or(down),
        closed: state
            .manager
            .closed
            .iter()
            .filter_map(|host| Some((host.clone(), state.closure(host)?)))
            .collect(),
    })
}

/// Names of VMs, and of those of hosts and racks, each once, in order.
pub(crate) fn candidate_names(state: &State, places: &[String]) -> Result<Vec<VmName>, Refusal> {
    let mut names = Vec::new();
    for place in places {
        let name = VmName::from(place.as_str());
        if state.store.vms().contains_key(&name) {
            names.push(name);
            continue;
        }
        let hosts = places::resolve(state, std::slice::from_ref(place))?;
        names.extend(state.owned_by(&hosts).into_iter().map(|vm| vm.name.clone()));
    }
    names.sort();
    names.dedup();
    Ok(names)
}

/// A VM that is known.
pub(crate) fn candidate(state: &State, name: &VmName) -> Option<Candidate> {
    let vm = state.store.vm(name)?;
    let (immovable, obstacle) = match movable_alone(state, name) {
        Ok(why) => (why, why.map(|why| why.to_string())),
        Err(refusal) => (None, Some(refusal.to_string())),
    };
    let listed = state.listed_vm(&vm.owner, name);
    let told = |of: fn(&VmReport) -> &String| listed.map(of).cloned().unwrap_or_default();
    let rename = |host: HostName| {
        let fix = advice::rename(name, &vm.owner, &host);
        (host, fix)
    };
    Some(Candidate {
        managed: managed(state, name),
        is_protected: state.store.is_protected(name),
        has_rival: matches!(immovable, Some(Immovable::Astray | Immovable::UnclearCopy)),
        namesakes: unmanaged::namesakes_of(state, vm).into_iter().map(rename).collect(),
        vm: name.clone(),
        host: vm.owner.clone(),
        connection: state.reports.agents.get(&vm.owner).map(|agent| agent.connection),
        obstacle,
        immovable,
        qemu_version: told(|vm| &vm.qemu_version),
        machine_type: told(|vm| &vm.machine_type),
        spec_toml: listed.map(|vm| spec::spec_for_target(state, vm)).unwrap_or_default(),
        copied_disk_bytes: survey::disk_bytes(state, vm),
        suspend_group: groups::suspend_group_of(state, name).cloned(),
        post_copy: super::policy::allows_post_copy(state, name),
        group_obstacle: groups::group_obstacle(state, name),
    })
}

/// Hosts, and those of racks, with the connections of their agents.
pub(crate) fn places(
    state: &State,
    names: &[String],
) -> Result<Vec<(HostName, Option<Connection>)>, Refusal> {
    let hosts = places::resolve(state, names)?.into_iter();
    Ok(hosts.map(|host| (host.clone(), state.connection_of(&host))).collect())
}

/// What an evacuation would begin; no moves if this request has begun them before.
pub(crate) fn new_plan(state: &State, request: &EvacuationRequest) -> Result<Plan, Refusal> {
    match evacuate::evacuation_by_request(state, &request.request) {
        Some(_) => Ok(Plan::default()),
        None => evacuate::plan_evacuation(state, request),
    }
}

/// The move that a request would begin; none if it has begun it before.
pub(crate) fn new_move(state: &State, request: &MigrationRequest) -> Result<Vec<Move>, Refusal> {
    match evacuate::migration_by_request(state, &request.request) {
        Some(_) => Ok(Vec::new()),
        None => Ok(vec![evacuate::plan_move(state, &request.vm, &request.target)?]),
    }
}
