//! Plans a restore: which VMs go home from wherever they are now, and which cannot.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{AskedOptions, EvacuationId, EvacuationOptions, HostName, VmName};

use super::{
    evacuate::Move,
    homes::{self, Journey, Now},
    movable::movable,
    policy,
    restore::{Origin, Restore, RestoreRequest},
    selection::why_unwanted,
};
use crate::{
    hosts::{capacity, cordoned, places},
    placement::{Obstacle, Room},
    records::{DefinitionMove, EvacuationRecord, StayingVm, VmRecord, shorten},
    refusal::Refusal,
    scheduling::links,
    state::State,
};

/// The VMs that a request is about.
#[derive(Default)]
struct Chosen<'a> {
    /// Each with its home.
    due: Vec<(&'a Journey<'a>, &'a HostName)>,
    /// The evacuations that are undone.
    undone: BTreeSet<EvacuationId>,
    /// VMs that are back already.
    back: Vec<StayingVm>,
    warnings: Vec<String>,
}

/// What a restore would do now.
///
/// # Errors
/// If its evacuation is not known or has not ended, if nothing is away and no cordon is left, or if
/// nothing can be brought back.
pub(crate) fn plan_restore(state: &State, request: &RestoreRequest) -> Result<Restore, Refusal> {
    let asked = &request.evacuation_options;
    links::check_links(state, asked.link_limits.keys().chain(&request.unlimited))?;
    let (record, hosts) = origin(state, &request.origin)?;
    let journeys = homes::journeys(state, &names(state, record, &hosts));
    let is_missing = |vm: &&VmName| journeys.iter().all(|one| one.vm != *vm);
    let missing = Vec::from_iter(asked.exclude.iter().filter(is_missing).cloned());
    if !missing.is_empty() {
        return Err(Refusal::NotOnSources(missing));
    }
    let Chosen { due, undone, back, mut warnings } = match record {
        Some(record) => of_evacuation(&journeys, record),
        None => of_homes(state, &journeys, &hosts),
    };
    let homes: BTreeSet<HostName> = due.iter().map(|&(_, home)| home.clone()).collect();
    let rooms = capacity::rooms(state, &Vec::from_iter(homes)).into_iter();
    let mut rooms = rooms.map(|room| (room.host.clone(), room)).collect();
    let (mut moves, mut definitions, mut staying) = (Vec::new(), Vec::new(), Vec::new());
    for (journey, home) in due {
        let planned = match (why_unwanted(state, asked, journey.vm), &journey.now) {
            (Some(why), _) => Err(why.to_owned()),
            (None, Now::Owned(vm)) => way(state, vm, home, &mut rooms).map(|it| moves.push(it)),
            (None, Now::ShutOff(off)) => takes_vms(state, home).map(|()| {
                definitions.push(DefinitionMove { target: Some(home.clone()), ..(**off).clone() });
            }),
            (None, Now::Defined(_)) => {
                Err("it is shut off, and is being moved or is defined on several hosts".to_owned())
            }
            (None, Now::Gone) if state.is_connected(journey.last) => Err("it is gone".to_owned()),
            (None, Now::Gone) => Err(format!("the agent of {} is not connected", journey.last)),
        };
        staying.extend(planned.err().map(|why| stays(journey, why)));
    }
    let cordons = left_cordons(state, record, &hosts);
    warnings.extend(forgotten(state, &cordons));
    let latest = record.map(|record| record.id).or(undone.last().copied());
    let latest = latest.or(cordons.values().max().copied());
    // A host to which no VM is due still has its cordon lifted.
    let only_reopens = staying.is_empty() && !cordons.is_empty();
    let has_work = !moves.is_empty() || !definitions.is_empty() || only_reopens;
    let Some(restores) = latest.filter(|_| has_work) else {
        staying.extend(back);
        staying.sort_by(|a, b| a.vm.cmp(&b.vm));
        return Err(if staying.is_empty() {
            Refusal::NothingToMove
        } else {
            Refusal::NoneRestorable(staying)
        });
    };
    moves.sort_by_key(|step| policy::manner(state, &step.vm, AskedOptions::default()).priority);
    let evacuation_options = with_limits_of(state, &undone, request);
    let reopened = cordons.into_keys().collect();
    Ok(Restore { restores, evacuation_options, moves, definitions, reopened, staying, warnings })
}

/// The cordons that a restore lifts, each with the evacuation that has left it. To undo one
/// evacuation lifts only its own, and only where the agent is back.
fn left_cordons(
    state: &State,
    record: Option<&EvacuationRecord>,
    hosts: &[HostName],
) -> BTreeMap<HostName, EvacuationId> {
    let left = hosts.iter().filter(|host| cordoned::is_left_cordoned(state, host));
    left.filter_map(|host| Some((host.clone(), cordoned::cordoned_by(state, host)?)))
        .filter(|(host, by)| record.is_none_or(|it| it.id == *by && state.is_connected(host)))
        .collect()
}

/// A warning if the evacuation that has emptied a host is no longer on record.
fn forgotten(state: &State, cordons: &BTreeMap<HostName, EvacuationId>) -> Option<String> {
    let hosts = cordons.iter().filter(|(_, by)| state.store.evacuation(**by).is_none());
    let hosts: Vec<_> = hosts.map(|(host, by)| format!("{host} ({by})")).collect();
    (!hosts.is_empty()).then(|| {
        format!(
            "the coordinator has forgotten which VMs have left {}, because it keeps only \
             limits.history evacuations; move those back with rackferry migrate",
            shorten(&hosts)
        )
    })
}

/// The VMs that a request may move.
pub(crate) fn candidates(state: &State, of: &Origin) -> Result<Vec<VmName>, Refusal> {
    let (record, hosts) = origin(state, of)?;
    Ok(names(state, record, &hosts).into_iter().cloned().collect())
}

/// The evacuation that is named, if one is, and the hosts whose VMs are meant.
fn origin<'a>(
    state: &'a State,
    origin: &Origin,
) -> Result<(Option<&'a EvacuationRecord>, Vec<HostName>), Refusal> {
    match *origin {
        Origin::Homes(ref homes) => Ok((None, places::resolve(state, homes)?)),
        Origin::Evacuation(id) => {
            let record = state.store.evacuation(id).ok_or(Refusal::UnknownEvacuation(id))?;
            record.ended.ok_or(Refusal::Running(id))?;
            Ok((Some(record), record.source_hosts.clone()))
        }
    }
}

fn names<'a>(
    state: &'a State,
    record: Option<&'a EvacuationRecord>,
    hosts: &[HostName],
) -> BTreeSet<&'a VmName> {
    let hosts: BTreeSet<&HostName> = hosts.iter().collect();
    let all = state.store.evacuations().values();
    let emptying = all.filter(|it| it.source_hosts.iter().any(|host| hosts.contains(host)));
    homes::names(emptying.chain(record))
}

fn of_evacuation<'a>(journeys: &'a [Journey<'a>], record: &EvacuationRecord) -> Chosen<'a> {
    let mut chosen = Chosen { undone: [record.id].into(), ..Chosen::default() };
    let mut others = Vec::new();
    for journey in journeys {
        let Some(&[home, target]) = journey.moves.get(&record.id) else {
            let mut left = journey.open.iter().filter(|_| journey.host().is_some());
            let left = left.find(|one| record.source_hosts.contains(one.home));
            others.extend(left.map(|one| format!("{} ({})", journey.vm, one.by)));
            continue;
        };
        let since = journey.open.iter().position(|one| one.home == home);
        match journey.host() {
            Some(host) if host == home || since.is_none() && host != target => {
                chosen.back.push(stays(journey, format!("it is back on {host}")));
            }
            _ => {
                let later = since.map_or(&[][..], |since| &journey.open[since..]);
                chosen.undone.extend(later.iter().map(|one| one.by));
                chosen.due.push((journey, home));
            }
        }
    }
    if !others.is_empty() {
        chosen.warnings.push(format!(
            "other evacuations have also taken VMs from these hosts: {}; to bring all back: \
             rackferry restore {}",
            shorten(&others),
            record.sources.join(" ")
        ));
    }
    chosen
}

fn of_homes<'a>(state: &State, journeys: &'a [Journey<'a>], hosts: &[HostName]) -> Chosen<'a> {
    let mut chosen = Chosen::default();
    let (mut guests, mut gone) = (Vec::new(), Vec::new());
    for journey in journeys {
        let named = journey.open.iter().position(|one| hosts.binary_search(one.home).is_ok());
        let Some(named) = named else { continue };
        let (earlier, undone) = journey.open.split_at(named);
        let awaited = earlier.iter().find(|one| {
            cordoned::is_cordoned(state, one.home) && !state.is_declared_dead(one.home)
        });
        if journey.host().is_none() && state.is_connected(journey.last) {
            gone.push(journey.vm);
        } else if let Some(first) = awaited {
            guests.push(format!("{} (of {})", journey.vm, first.home));
            chosen.back.push(stays(journey, format!("it belongs to {}", first.home)));
        } else {
            chosen.undone.extend(undone.iter().map(|one| one.by));
            chosen.due.push((journey, undone[0].home));
        }
    }
    if !guests.is_empty() {
        chosen.warnings.push(format!(
            "VMs that were only guests here stay, and return when you restore their own hosts: {}",
            shorten(&guests)
        ));
    }
    if !gone.is_empty() {
        chosen
            .warnings
            .push(format!("VMs that have left these hosts are gone: {}", shorten(&gone)));
    }
    chosen
}

fn stays(journey: &Journey<'_>, why: String) -> StayingVm {
    StayingVm::new(journey.vm.clone(), journey.host().cloned(), why)
}

/// The way back sends the same bytes over the same links, so their limits still hold. Of several
/// limits of a link the latest counts.
fn with_limits_of(
    state: &State,
    undone: &BTreeSet<EvacuationId>,
    request: &RestoreRequest,
) -> EvacuationOptions {
    let records = undone.iter().filter_map(|&id| state.store.evacuation(id));
    let kept = records.flat_map(|it| &it.evacuation_options.link_limits).filter(|(link, _)| {
        !request.unlimited.contains(*link)
            && state.topology().is_some_and(|known| known.link(link).is_some())
    });
    let all = kept.chain(&request.evacuation_options.link_limits);
    let limits: BTreeMap<_, _> = all.map(|(link, limit)| (link.clone(), *limit)).collect();
    request.evacuation_options.clone().with_limits(limits)
}

fn takes_vms(state: &State, home: &HostName) -> Result<(), String> {
    if state.store.running_evacuations().any(|other| other.source_hosts.contains(home)) {
        return Err(format!("{home} is being emptied"));
    }
    // A cordon that an evacuation has left ends with the way back.
    if cordoned::is_closed(state, home) {
        return Err(format!("{home} is cordoned"));
    }
    Ok(())
}

/// One VM's way back, or why it stays; `rooms` is what homes can still take.
fn way(
    state: &State,
    vm: &VmRecord,
    home: &HostName,
    rooms: &mut BTreeMap<HostName, Room>,
) -> Result<Move, String> {
    if let Some(why) = movable(state, &vm.name).map_err(|refusal| refusal.to_string())? {
        return Err(why.to_string());
    }
    takes_vms(state, home)?;
    let room =
        rooms.get_mut(home).ok_or_else(|| format!("the agent of {home} is not connected"))?;
    let demand = capacity::demand_at(state, &vm.name, vm.memory_bytes, home);
    room.admit(&demand).map_err(|obstacle| match obstacle {
        Obstacle::KeptApart { group, mate } => {
            format!("{home} has {mate} of its anti-affinity group {group}, or gets it back")
        }
        obstacle => state.explain(&obstacle, home),
    })?;
    room.reserve(&demand);
    let (source, target) = (vm.owner.clone(), home.clone());
    Ok(Move { vm: vm.name.clone(), memory_bytes: vm.memory_bytes, source, target })
}
