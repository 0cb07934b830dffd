//! Check for VMs that are left on evacuated hosts.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{
    End, EvacuationId, EvacuationState, HostName, RackName, RunState, VmName, control::VmReport,
};

use super::{
    definitions,
    evacuate::{self, EvacuationRequest},
    left_out::Plan,
    obligations, yielding,
};
use crate::{
    hosts::places,
    ownership::{installation, unmanaged},
    records::{EvacuationRecord, OwnerState, Remains, Stage, StayingVm},
    state::State,
    view::{
        unrecorded::{self, Stranger},
        views::{self, Listed},
    },
};

/// So many strangers of a host are named: the result of an evacuation is a record.
const NAMED: usize = 64;

/// What hosts, and those of racks, have beside the VMs on record. A place that is a VM has
/// nothing.
pub(crate) fn strangers_on(state: &State, places: &[String]) -> Vec<Stranger> {
    let is_vm = |place: &String| state.store.vms().contains_key(&VmName::from(place.as_str()));
    let places: Vec<String> = places.iter().filter(|place| !is_vm(place)).cloned().collect();
    let of_host = |host: &HostName| {
        let is_known = state.is_connected(host) || state.is_declared_dead(host);
        if is_known { unrecorded::strangers_of(state, host) } else { vec![Stranger::unknown(host)] }
    };
    hosts_to_empty(state, &places, &[]).iter().flat_map(of_host).collect()
}

/// The hosts that places name, alone or by their racks.
pub(super) fn hosts_among(state: &State, places: &[String]) -> BTreeSet<HostName> {
    let is_vm = |place: &str| state.store.vms().contains_key(&VmName::from(place));
    let places = places.iter().filter(|place| !is_vm(place));
    places
        .filter_map(|place| places::resolve(state, std::slice::from_ref(place)).ok())
        .flatten()
        .collect()
}

/// The strangers of one host, as part of its remains.
fn strangers_left(state: &State, host: &HostName) -> Vec<StayingVm> {
    let all = unrecorded::strangers_of(state, host).into_iter();
    let mut all: Vec<StayingVm> = all.map(|one| one.staying).collect();
    if all.len() > NAMED {
        let vm = VmName::new(format!("{} more", all.len() - NAMED));
        all.truncate(NAMED);
        let why = "rackferry check lists them".to_owned();
        all.push(StayingVm::new(vm, Some(host.clone()), why));
    }
    all
}

/// What is on the sources of an evacuation. One that brings VMs back empties nothing.
pub(super) fn remains_of(state: &State, evacuation: &EvacuationRecord) -> Remains {
    if evacuation.source_hosts.is_empty() {
        return Remains::default();
    }
    let hosts = hosts_to_empty(state, &evacuation.sources, &evacuation.source_hosts);
    let mut whys = BTreeMap::new();
    for (vm, attempts) in &evacuation.vms {
        let last = attempts.last().and_then(|id| state.store.migrations().get(id));
        let Some(last) = last else { continue };
        match &last.stage {
            Stage::Ended { end: End::Moved | End::Ended, .. } => {}
            Stage::Ended { reason, .. } => {
                let managed = state.manager.vms().get(vm);
                let is_well = managed.is_some_and(|it| state.manager.obstacle(it).is_none());
                let why = match last.result.reason_without_advice.as_ref().filter(|_| is_well) {
                    Some(cause) => {
                        format!("it was not moved: {cause}; it can move now: evacuate again")
                    }
                    None => format!("it was not moved: {reason}"),
                };
                whys.insert(vm, why);
            }
            _ => {}
        }
    }
    whys.extend(evacuation.left_out.iter().map(|one| (&one.vm, one.why.clone())));
    remains_on(state, &hosts, &whys)
}

/// What is known to need the sources of an evacuation, although it has ended with them empty. Only
/// a roll call shows that nothing else does.
pub(crate) fn since_end(state: &State, id: EvacuationId) -> Remains {
    let remains = done(state, id).map(|record| remains_of(state, record));
    Remains { silent: Vec::new(), ..remains.unwrap_or_default() }
}

/// An evacuation, if it has ended with its sources empty.
pub(super) fn done(state: &State, id: EvacuationId) -> Option<&EvacuationRecord> {
    let view = views::evacuation(state, id)?;
    (view.state == EvacuationState::Done).then_some(view.record)
}

/// Backups leave these hosts once the request has cordoned them.
pub(super) fn moves_backups(
    state: &State,
    request: &EvacuationRequest,
    hosts: &[HostName],
) -> bool {
    !request.evacuation_options.no_cordon
        && state.store.pairs().any(|(_, pair)| hosts.contains(&pair.backup))
}

/// What a plan leaves on its sources: what it does not move, and what is no VM of theirs.
pub(crate) fn left_by(state: &State, request: &EvacuationRequest, plan: &Plan) -> Remains {
    let Ok((sources, _)) = evacuate::plan_hosts(state, request) else { return Remains::default() };
    let mut remains =
        remains_on(state, &hosts_to_empty(state, &request.sources, &sources), &BTreeMap::new());
    let mut planned = plan.left_out_names();
    planned.extend(plan.moves.iter().map(|step| &step.vm));
    let leaves =
        |vm: &VmName| state.move_of(vm).is_some_and(|id| yielding::can_be_adopted(state, id));
    // What else has the name of a VM does not leave with it.
    let is_other = |one: &StayingVm| {
        one.host.as_ref().is_some_and(|host| unrecorded::has_other_of(state, host, &one.vm))
    };
    remains.vms.retain(|one| !planned.contains(&one.vm) && !leaves(&one.vm) || is_other(one));
    if moves_backups(state, request, &sources) {
        let stays = |it: &StayingVm| {
            it.host.as_ref().is_none_or(|host| !state.store.has_backup_on(&it.vm, host))
        };
        remains.vms.retain(stays);
    }
    remains
}

/// The hosts of places: former ones, present ones, and those of the inventory, whatever their
/// agents say.
pub(super) fn hosts_to_empty(
    state: &State,
    places: &[String],
    before: &[HostName],
) -> BTreeSet<HostName> {
    let mut hosts: BTreeSet<HostName> = before.iter().cloned().collect();
    for place in places {
        // A place that has left the inventory has no hosts to add.
        hosts.extend(places::resolve(state, std::slice::from_ref(place)).unwrap_or_default());
        let rack = RackName::from(places::spelled(state, place));
        let listed = state.topology().and_then(|one| one.racks.get(&rack));
        hosts.extend(listed.into_iter().flatten().cloned());
    }
    hosts
}

/// What is on hosts; `whys` are reasons that are known.
pub(super) fn remains_on(
    state: &State,
    hosts: &BTreeSet<HostName>,
    whys: &BTreeMap<&VmName, String>,
) -> Remains {
    let mut remains = Remains::default();
    let obligations = if planted!(state, ObligationsOverlooked) {
        Vec::new()
    } else {
        obligations::of(state, hosts)
    };
    for host in hosts {
        let mut here: BTreeMap<VmName, String> = BTreeMap::new();
        let agent = state.reports.agents.get(host);
        if let Some(agent) = agent {
            let listed = agent.vms.values();
            let listed = listed.filter_map(|vm| Some((vm.name.clone(), is_on(state, host, vm)?)));
            here.extend(listed);
            here.extend(state.managed_on(host).map(|vm| {
                let why = state.manager.why_stuck(vm);
                (vm.name.clone(), why.unwrap_or_else(|| "its manager has it here".to_owned()))
            }));
        } else if state.is_declared_dead(host) {
            // The host is not dead after all: what its agent lists is not heard.
            let dials_in =
                installation::refused_installations(state).any(|(refused, _)| refused == host);
            remains.silent.extend(dials_in.then(|| host.clone()));
            let why = "it is down with its host: rackferry doctor says how to start it elsewhere";
            let owned = state.store.index().vms_of_host(host);
            here.extend(owned.map(|vm| (vm.clone(), why.to_owned())));
        } else {
            remains.silent.push(host.clone());
            let owned = state.store.index().vms_of_host(host);
            here.extend(owned.map(|vm| (vm.clone(), "its agent is not connected".to_owned())));
        }
        for (_, vm, why) in obligations.iter().filter(|(of, ..)| *of == host) {
            here.entry((*vm).clone()).or_insert_with(|| why.clone());
        }
        for (vm, _) in state.store.pairs().filter(|(_, pair)| pair.backup == *host) {
            let why = format!("its backup is here: rackferry protect {vm} --to RACK");
            here.insert(vm.clone(), why);
        }
        let coming = definitions::definition_moves(state).filter(|one| one.is_on_its_way());
        for one in coming.filter(|one| one.target.as_ref() == Some(host)) {
            here.insert(one.vm.clone(), format!("its definition comes from {}", one.source));
        }
        let at = |(vm, why)| StayingVm::new(vm, Some(host.clone()), why);
        let here = here.into_iter().map(|(vm, why)| {
            let why = whys.get(&vm).cloned().unwrap_or(why);
            (vm, why + &doubt_of_rack(state, host))
        });
        remains.vms.extend(here.map(at));
        remains.vms.extend(strangers_left(state, host));
    }
    remains
}

/// Where a host is, if its agent and the inventory disagree.
fn doubt_of_rack(state: &State, host: &HostName) -> String {
    let Some(record) = state.store.host(host) else { return String::new() };
    match views::listed_as(state, record) {
        Listed::Elsewhere(rack) => {
            format!("; {host} reports rack {}, the inventory has it in {rack}", record.rack)
        }
        _ => String::new(),
    }
}

/// Why a VM that a host lists is still there; none if nothing of it is left there that is of
/// use.
fn is_on(state: &State, host: &HostName, vm: &VmReport) -> Option<String> {
    if state.reports.namesakes.is_at(&vm.name, host) {
        // The domain is among the strangers.
        return None;
    }
    let record = unmanaged::record_of(state, host, vm);
    if state.reports.astray.is_at(&vm.name, host) {
        let owner = record.map(|record| record.owner.to_string()).unwrap_or_default();
        return Some(format!("it runs here, but belongs to {owner}"));
    }
    let is_owner = record.is_some_and(|record| record.owner == *host);
    let is_stable = record.is_some_and(|record| record.standing == OwnerState::Stable);
    let is_left =
        vm.is_domain() && vm.migration.is_some() && !unrecorded::takes_part(state, host, &vm.name);
    let why = match vm.run_state {
        RunState::Unknown => "its QEMU does not answer",
        // That is among the host's obligations, which say more.
        RunState::MovedOut if obligations::lends(state, vm) => return None,
        _ if is_left && !is_owner => {
            return Some("a migration has left its definition here".to_owned());
        }
        RunState::Running | RunState::Paused if has_left(state, host, vm) => return None,
        RunState::Running => "it runs, but is not part of the evacuation",
        RunState::Paused => "it is paused",
        RunState::Dead if !vm.destroyed && (is_owner || record.is_none()) => {
            return Some("it is shut off, but its disks and spec are still here".to_owned());
        }
        RunState::Incoming | RunState::Loaded | RunState::MovedOut if is_owner && is_stable => {
            "its only copy is stopped"
        }
        RunState::Incoming | RunState::Loaded | RunState::MovedOut | RunState::Dead => {
            return None;
        }
    };
    let migration = state.move_of(&vm.name);
    Some(migration.map_or_else(|| why.to_owned(), |id| format!("it takes part in {id}")))
}

/// The list is older than the end of the move that took the VM away.
fn has_left(state: &State, host: &HostName, vm: &VmReport) -> bool {
    let is_owner = state.store.vm(&vm.name).is_some_and(|record| record.owner == *host);
    let mut attempts = state.store.attempts(&vm.name).rev();
    let last = attempts.find(|one| one.source == *host);
    !is_owner
        && last.is_some_and(|one| {
            let gone = |end: &End| matches!(end, End::Moved | End::Ended);
            match &one.stage {
                Stage::Ended { end, .. } => gone(end),
                stage => *stage == Stage::Settling,
            }
        })
}
