//! Moves of domains that are shut off ([decision 63]). Nothing runs, so they need no session and no
//! owner: the log has the stage of each, and the leader orders the steps of that stage until they
//! are done.
//!
//! [decision 63]: ../../../../docs/decisions/0063-domains-that-are-shut-off.md

use std::collections::BTreeSet;

use rackferry_model::{
    Connection, Crossing, EvacuationId, EvacuationOptions, Generation, HostName, MigrationId,
    VmName, control::StartSource,
};

use super::{
    evacuate::{self, EvacuationRequest},
    prepared::prepared_at,
    remains,
    selection::why_unwanted,
};
use crate::{
    hosts::{capacity, cordoned},
    ownership::{
        racks,
        unmanaged::{self, differ},
    },
    records::{DefinitionMove, DefinitionStage, EvacuationRecord, Remains, StayingVm},
    refusal::Refusal,
    scheduling::Scheduling,
    state::{Signal, State},
    view::unrecorded,
};

/// An evacuation waits so long for a stage whose hosts do not answer. The move goes on after its
/// end.
const STAGE_WITHIN_NS: u64 = 120_000_000_000;
/// A move that has not begun waits so long for an agent or a libvirt that does not answer.
const BACK_WITHIN_NS: u64 = 30_000_000_000;
/// An agent reports within this that a definition is gone.
const REPORTED_WITHIN_NS: u64 = 10_000_000_000;
/// Domains whose disks one host sends at a time.
const COPIES_PER_SOURCE: usize = 2;

/// How the agent of a host is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// By this stream.
    At(Connection),
    /// Not at the moment.
    Away,
    /// Never again: its host is declared dead.
    Dead,
}

/// A move with the agents that its next steps need.
#[derive(Clone, Debug, PartialEq)]
pub struct DefinitionTask {
    pub of: DefinitionMove,
    pub source: Reach,
    /// Its target; until it has one, the hosts to try, best first.
    pub targets: Vec<(HostName, Reach)>,
    /// Hosts that run or own the domain by now, and third hosts that have a definition of it: no
    /// other host may get autostart.
    pub used_on: BTreeSet<HostName>,
    /// The move may still wait for an agent that does not answer: one that is restarted is back in
    /// a moment.
    pub is_patient: bool,
    /// If local disks go along.
    pub copy: Option<DiskCopy>,
}

/// The copy of the local disks of a shut-off domain.
#[derive(Clone, Debug, PartialEq)]
pub struct DiskCopy {
    pub id: MigrationId,
    /// Where and how fast its source sends; none while the target's agent is away.
    pub route: Option<StartSource>,
    /// Its evacuation is cancelled, or has ended.
    pub is_cancelled: bool,
}

/// All that are not over.
pub(super) fn definition_moves(state: &State) -> impl Iterator<Item = &DefinitionMove> {
    let all = state.store.evacuations().values().flat_map(|record| &record.definitions);
    all.filter(|one| !one.is_over())
}

/// The domains that are shut off on these hosts, and are nowhere else as far as agents report.
pub(super) fn definitions_on(
    state: &State,
    hosts: &[HostName],
    options: &EvacuationOptions,
    left_out: &[StayingVm],
) -> Vec<DefinitionMove> {
    let left_out: BTreeSet<_> = left_out.iter().map(|one| &one.vm).collect();
    let stays = |vm: &VmName| left_out.contains(vm) || why_unwanted(state, options, vm).is_some();
    let moving = definition_moves(state);
    let moving = moving.filter(|one| one.is_on_its_way() || one.stage == DefinitionStage::Waiting);
    let moving: BTreeSet<_> = moving.map(|one| &one.uuid).collect();
    let mut found = Vec::new();
    for host in hosts.iter().filter(|host| moves_definitions(state, host)) {
        let off = unrecorded::only_definitions(state, host).into_iter();
        let off = off.filter(|(vm, uuid)| !stays(vm) && !moving.contains(uuid));
        found.extend(off.map(|(vm, uuid)| DefinitionMove {
            vm,
            uuid,
            source: host.clone(),
            target: None,
            stage: DefinitionStage::Waiting,
            since: state.now,
            has_disks: false,
            sent: None,
        }));
    }
    found
}

/// Domains that were shut down on the sources of an evacuation while it ran. Each domain is
/// tried once.
pub(super) fn definitions_since(state: &State, record: &EvacuationRecord) -> Vec<DefinitionMove> {
    let tried: BTreeSet<_> = record.definitions.iter().map(|one| &one.uuid).collect();
    let mut all =
        definitions_on(state, &record.source_hosts, &record.evacuation_options, &record.left_out);
    all.retain(|one| !record.cancelled && !tried.contains(&one.uuid));
    all
}

fn moves_definitions(state: &State, host: &HostName) -> bool {
    let strangers = state.reports.agents.get(host).and_then(|one| one.strangers.as_ref());
    strangers.is_some_and(|all| all.moves_definitions)
}

fn reach(state: &State, host: &HostName) -> Reach {
    match state.connection_of(host) {
        Some(connection) => Reach::At(connection),
        None if state.is_declared_dead(host) => Reach::Dead,
        None => Reach::Away,
    }
}

/// `turn` spreads the definitions of one evacuation over its targets. A prepared one is tried first.
fn task(
    state: &State,
    of: DefinitionMove,
    hosts: &[HostName],
    turn: usize,
    is_plan: bool,
) -> DefinitionTask {
    let mut targets = match &of.target {
        Some(target) => vec![target.clone()],
        None => capacity::rooms(state, hosts).into_iter().map(|room| room.host).collect(),
    };
    if of.stage == DefinitionStage::Waiting {
        targets.retain(|host| takes_definition(state, host, &of, is_plan));
    }
    let first = turn.checked_rem(targets.len()).unwrap_or(0);
    targets.rotate_left(first);
    if let Some(prepared) = prepared_at(state, &of.vm) {
        targets.sort_by_key(|host| *host != prepared.target);
    }
    let targets = targets.into_iter().map(|host| (host.clone(), reach(state, &host))).collect();
    let source = reach(state, &of.source);
    let used_on = used_on(state, &of);
    let is_patient = state.now.since(of.since) <= BACK_WITHIN_NS;
    DefinitionTask { of, source, targets, used_on, is_patient, copy: None }
}

fn disk_copy(
    state: &State,
    scheduling: &Scheduling,
    record: &EvacuationRecord,
    number: usize,
) -> DiskCopy {
    let of = &record.definitions[number];
    let id = DefinitionMove::copy_id(record.id, number);
    let mut options = record.options.or(None, None);
    // No guest waits for it.
    options.prefer_bytes();
    let target = of.copies_to().and_then(|host| racks::member(state, host));
    let route = target.map(|target| StartSource {
        migration: id,
        vm: of.vm.clone(),
        generation: Generation(0),
        crossing: Crossing(id.0),
        options: state.options_between([&of.source, &target.host], options),
        target,
        rate: scheduling.copy_rate(id),
        hold: None,
    });
    DiskCopy { id, route, is_cancelled: record.cancelled || record.ended.is_some() }
}

/// The hosts that send as many disks as they may.
fn busy_sources(state: &State) -> BTreeSet<&HostName> {
    let copies = definition_moves(state).filter(|one| one.copies_to().is_some());
    let mut sources: Vec<_> = copies.map(|one| &one.source).collect();
    sources.sort_unstable();
    let busy = sources.chunk_by(PartialEq::eq).filter(|same| same.len() >= COPIES_PER_SOURCE);
    busy.map(|same| same[0]).collect()
}

/// Whether a move that waits may choose this host. The way back leads to one that an evacuation
/// has left cordoned, and so may a plan, because its start lifts such cordons of its targets.
fn takes_definition(state: &State, host: &HostName, of: &DefinitionMove, is_plan: bool) -> bool {
    let is_shut = if of.target.is_some() || is_plan {
        cordoned::is_closed(state, host)
    } else {
        cordoned::is_cordoned(state, host)
    };
    // An earlier move of the domain would remove it there.
    let clears = |one: &DefinitionMove| {
        matches!(one.stage, DefinitionStage::Clearing { .. })
            && (&one.uuid, one.target.as_ref()) == (&of.uuid, Some(host))
    };
    *host != of.source
        && moves_definitions(state, host)
        && !is_shut
        && !definition_moves(state).any(clears)
}

fn used_on(state: &State, of: &DefinitionMove) -> BTreeSet<HostName> {
    let is_it = |uuid: Option<&String>| !differ(uuid, Some(&of.uuid));
    let record = state.store.vm(&of.vm);
    let owner = record.filter(|vm| vm.is_domain() && is_it(vm.uuid.as_ref())).map(|vm| &vm.owner);
    let runs = unmanaged::unmanaged_of(state, &of.vm)
        .filter(|(_, uuid)| is_it(*uuid))
        .map(|(host, _)| host);
    let defined = unmanaged::definitions_of(state, &of.vm, Some(&of.uuid));
    let third = defined.filter(|host| **host != of.source && Some(*host) != of.target.as_ref());
    owner.into_iter().chain(runs).chain(third).cloned().collect()
}

/// These moves, each with these hosts to try.
pub(crate) fn definition_tasks(
    state: &State,
    moves: Vec<DefinitionMove>,
    targets: &[HostName],
) -> Vec<DefinitionTask> {
    moves.into_iter().enumerate().map(|(turn, one)| task(state, one, targets, turn, true)).collect()
}

/// The moves of definitions that an evacuation would have.
pub(crate) fn plan_definitions(
    state: &State,
    request: &EvacuationRequest,
) -> Result<Vec<DefinitionTask>, Refusal> {
    let (sources, targets) = evacuate::plan_hosts(state, request)?;
    let moves = definitions_on(state, &sources, &request.evacuation_options, &[]);
    Ok(definition_tasks(state, moves, &targets))
}

/// The definitions that could leave hosts and racks. A place that is a VM has none.
pub(crate) fn definitions_at(state: &State, places: &[String]) -> Vec<DefinitionMove> {
    definitions_on(
        state,
        &Vec::from_iter(remains::hosts_among(state, places)),
        &EvacuationOptions::default(),
        &[],
    )
}

/// The moves that have steps to do, each with its evacuation and its number in that.
pub(crate) fn definitions_due(
    state: &State,
    scheduling: &Scheduling,
) -> Vec<((EvacuationId, usize), DefinitionTask)> {
    let mut due = Vec::new();
    let busy = busy_sources(state);
    for record in state.store.evacuations().values() {
        for (number, one) in record.definitions.iter().enumerate() {
            let is_held = record.paused || record.cancelled || busy.contains(&one.source);
            if one.is_over() || one.stage == DefinitionStage::Waiting && is_held {
                continue;
            }
            let mut task = task(state, one.clone(), &record.target_hosts, number, false);
            task.copy = one.has_disks.then(|| disk_copy(state, scheduling, record, number));
            let mut hosts = one.target.iter().chain(&record.target_hosts);
            let awaits_target = task.targets.is_empty()
                && task.is_patient
                && hosts.any(|host| reach(state, host) == Reach::Away);
            if !awaits_target {
                due.push(((record.id, number), task));
            }
        }
    }
    due
}

/// A move has done the steps of the stage `from`. Nothing changes if it is in another stage by
/// now.
pub(crate) fn advance_definition(
    state: &mut State,
    (id, number): (EvacuationId, usize),
    from: &DefinitionStage,
    mut next: DefinitionMove,
) {
    let Some(record) = state.store.evacuation(id) else { return };
    let Some(known) = record.definitions.get(number).filter(|known| known.stage == *from) else {
        return;
    };
    let is_busy = next.has_disks && busy_sources(state).contains(&known.source);
    // Its evacuation may have been held since it was checked, and its target cordoned.
    let may_begin = !record.paused
        && !record.cancelled
        && !is_busy
        && next.target.as_ref().is_some_and(|host| takes_definition(state, host, known, false));
    if *from == DefinitionStage::Waiting && next.is_on_its_way() && !may_begin {
        return;
    }
    let receiver = known.copies_to().xor(next.copies_to()).cloned();
    if let DefinitionStage::Committed { autostart, digests } = next.stage.clone()
        && record.cancelled
    {
        next.stage = DefinitionStage::Undoing { autostart, digests, why: "cancelled".to_owned() };
    }
    if let DefinitionStage::Undoing { why, .. } = &next.stage {
        state.note(false, format!("{id}: the definition of {} stays: {why}", next.vm));
    }
    let next = DefinitionMove { since: state.now, ..next };
    state.store.change_evacuation(id, |record| record.definitions[number] = next);
    if let Some(host) = receiver {
        state.raise(Signal::RackChanged(host));
        state.raise(Signal::ActivityChanged);
    }
}

/// An evacuation cannot end yet: a definition is on its way, or its source has yet to report
/// that it is gone.
pub(super) fn awaits_definitions(state: &State, record: &EvacuationRecord) -> bool {
    record.definitions.iter().any(|one| match one.stage {
        DefinitionStage::Waiting => !record.cancelled && state.is_connected(&one.source),
        DefinitionStage::Moved => {
            state.now.since(one.since) <= REPORTED_WITHIN_NS
                && unmanaged::definitions_of(state, &one.vm, Some(&one.uuid))
                    .any(|at| *at == one.source)
        }
        DefinitionStage::Stays { .. } => false,
        _ => state.now.since(one.since) <= STAGE_WITHIN_NS,
    })
}

impl EvacuationRecord {
    /// The evacuation ends: moves that have not begun never will. Each definition that has not
    /// moved gets its reason among the `remains`.
    pub(crate) fn end_definitions(&mut self, remains: &mut Remains) {
        let why = if self.cancelled { "cancelled" } else { "its agent is not connected" };
        for one in &mut self.definitions {
            if one.stage == DefinitionStage::Waiting {
                one.stage = DefinitionStage::Stays { why: why.to_owned() };
            }
            let why = match &one.stage {
                DefinitionStage::Moved => continue,
                DefinitionStage::Stays { why }
                | DefinitionStage::Undoing { why, .. }
                | DefinitionStage::Clearing { why, .. } => {
                    format!("it is shut off, and its definition was not moved: {why}")
                }
                _ if one.copies_to().is_some() => {
                    "it is shut off, and a host fell silent while its disks were copied".to_owned()
                }
                _ => "it is shut off; its definition moves when both hosts answer".to_owned(),
            };
            let stays = StayingVm::new(one.vm.clone(), Some(one.source.clone()), why);
            match remains.vms.iter_mut().find(|it| (&it.vm, &it.host) == (&stays.vm, &stays.host)) {
                Some(known) => *known = stays,
                None if self.restores.is_some() => self.left_out.push(stays),
                // A domain that is being started is on no list for a moment.
                None => remains.vms.push(stays),
            }
        }
    }
}
