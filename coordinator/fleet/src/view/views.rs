//! Views for clients as plain values, made on request.

use std::sync::Arc;

use rackferry_model::{
    BootId, Condition, Connection, Counters, DedupDomain, End, EvacuationId, EvacuationState,
    Generation, HostId, HostName, Installation, MigrationId, Phase, PostCopyPart, RackName,
    RunState, VmName, WaitCode,
    control::{Activity, Progress},
    label::Labels,
    view::{Card, Cordon, Totals},
};

use crate::{
    hosts::capacity,
    ownership::{dead, post_copy, unanswered},
    records::{EvacuationRecord, HostRecord, MigrationRecord, Moment, OwnerState, Stage},
    state::{Session, Source, State, Target, Wait},
};

#[derive(Clone, Debug, PartialEq)]
pub struct MigrationView<'a> {
    /// What is durable of it.
    pub record: &'a MigrationRecord,
    /// Rack of the source.
    pub source_rack: RackName,
    /// Rack of the target.
    pub target_rack: RackName,
    /// How far it is.
    pub phase: Phase,
    /// What its source said last.
    pub progress: Progress,
    pub wait: Option<Wait>,
    /// Why it did not move its VM; empty if it did.
    pub reason: &'a str,
}

#[derive(Clone, Debug, PartialEq)]
pub struct EvacuationView<'a> {
    /// What is durable of it.
    pub record: &'a EvacuationRecord,
    /// How far it is.
    pub state: EvacuationState,
    /// Its deadline passed before it ended.
    pub overdue: bool,
    /// The latest attempt of every VM, by name.
    pub migrations: Vec<MigrationView<'a>>,
    /// All together.
    pub totals: Totals,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostView {
    pub name: HostName,
    pub rack: RackName,
    pub id: HostId,
    /// Where its pages are served; empty without agent.
    pub page_addr: String,
    /// Its whole memory.
    pub memory_bytes: u64,
    /// What it can still take.
    pub memory_free_bytes: u64,
    /// The connection of its agent.
    pub connection: Option<Connection>,
    /// The start of its agent.
    pub boot: Option<BootId>,
    /// Version of its agent.
    pub agent_version: String,
    /// VMs it owns.
    pub vms: u32,
    /// Moves leaving it.
    pub outgoing: u32,
    /// Moves reaching it.
    pub incoming: u32,
    /// The host takes no VMs.
    pub cordoned: bool,
    pub cordon: Option<Cordon>,
    /// The host was declared dead.
    pub declared_dead: bool,
    /// The installation that speaks for it.
    pub installation: Option<Installation>,
    /// What the inventory says of it.
    pub listed: Listed,
    /// Its cards whose virtual functions VMs can have.
    pub cards: Vec<Card>,
    /// Why it takes none of the manager's VMs.
    pub manager_note: Option<&'static str>,
    /// Taken by the images that VMs have left.
    pub left_image_bytes: u64,
}

/// What the inventory says of a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Listed {
    /// There is no inventory.
    NoInventory,
    /// The host is there.
    Yes,
    /// The host is not there.
    No,
    /// The host is there, in another rack than its agent says.
    Elsewhere(RackName),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmView {
    pub name: VmName,
    /// The host that owns it.
    pub owner: HostName,
    /// The rack of that.
    pub rack: RackName,
    /// Guest memory.
    pub memory_bytes: u64,
    /// The generation of the VM's ownership.
    pub generation: Generation,
    /// The state of the VM's ownership.
    pub standing: OwnerState,
    /// What it does.
    pub condition: Condition,
    /// The migration it takes part in.
    pub migration: Option<MigrationId>,
    pub qemu_version: String,
    pub machine_type: String,
    pub is_managed: bool,
    pub labels: Option<Arc<Labels>>,
    /// None: it shares no content.
    pub dedup_domain: Option<DedupDomain>,
}

pub(crate) fn evacuation(state: &State, id: EvacuationId) -> Option<EvacuationView<'_>> {
    Some(evacuation_view(state.store.evacuation(id)?, state.now, |id| migration(state, id)))
}

pub(crate) fn migration(state: &State, id: MigrationId) -> Option<MigrationView<'_>> {
    let record = state.store.migration(id)?;
    let live = state.live.get(&record.id);
    let reason = match &record.stage {
        Stage::Ended { reason, .. } => reason.as_str(),
        _ => live.and_then(|live| live.call_off.why()).unwrap_or_default(),
    };
    Some(MigrationView {
        record,
        source_rack: state.rack_of(&record.source),
        target_rack: state.rack_of(&record.target),
        phase: phase(state, record),
        progress: live.map(|live| live.progress).unwrap_or_default(),
        wait: live
            .and_then(|live| live.wait.clone())
            .map(|wait| counted(state, record, wait))
            .or_else(|| silence(state, record)),
        reason,
    })
}

/// A paused evacuation shows how many of its moves are still under way.
fn counted(state: &State, record: &MigrationRecord, wait: Wait) -> Wait {
    match (wait.code, record.evacuation) {
        (WaitCode::EvacuationPaused, Some(id)) => {
            let begun = state.store.index().begun().filter(|&one| capacity::counts(state, one));
            let begun = begun.filter_map(|one| state.store.migration(one));
            let used = begun.filter(|one| one.evacuation == Some(id)).count() as u32;
            Wait { used, ..wait }
        }
        _ => wait,
    }
}

/// A move under way waits for a silent agent.
fn silence(state: &State, record: &MigrationRecord) -> Option<Wait> {
    if !record.may_send() || record.managed.is_some() {
        return None;
    }
    if !state.is_connected(&record.source) {
        return Some(Wait::new(WaitCode::SourceDisconnected, &record.source));
    }
    let silent = !state.is_connected(&record.target);
    silent.then(|| Wait::new(WaitCode::TargetDisconnected, &record.target))
}

fn phase(state: &State, record: &MigrationRecord) -> Phase {
    let Some(live) = state.live.get(&record.id) else {
        return match &record.stage {
            Stage::Ended { end: End::Moved | End::Ended, .. } => Phase::Done,
            Stage::Ended { end: End::Lost, .. } => Phase::Failed,
            _ => Phase::RolledBack,
        };
    };
    if live.conflict {
        return Phase::OwnerUnknown;
    }
    let standing = state.store.vm(&record.vm).map(|vm| vm.standing);
    match (&record.stage, standing) {
        (Stage::Queued, _) => Phase::Queued,
        _ if record.awaits_pages() => post_copy::phase(state, record),
        (Stage::Settling | Stage::Ended { .. }, _) => Phase::Announcing,
        (_, Some(OwnerState::Committed { source_stopped: true, .. })) => {
            let away = live.target == Target::Unknown && !state.is_connected(&record.target);
            let listed = state.listed_vm(&record.target, &record.vm);
            if listed.is_some_and(|copy| copy.post_copy == Some(PostCopyPart::Waits)) {
                Phase::PostCopyPaused
            } else if away || unanswered::is_unanswered(state, &record.target, &record.vm) {
                Phase::PausedRecoverable
            } else {
                Phase::Switching
            }
        }
        (_, Some(OwnerState::Committed { .. })) => {
            let silent = live.source == Source::Unknown && !state.is_connected(&record.source);
            let hangs = unanswered::is_unanswered(state, &record.source, &record.vm);
            if silent || hangs || live.source == Source::Died {
                Phase::OwnerUnknown
            } else {
                Phase::Switching
            }
        }
        _ if record.cancelled || live.call_off.why().is_some() => Phase::Cancelling,
        (Stage::Preparing { .. }, _) => Phase::Preparing,
        (Stage::Managed(_), _) if live.session == Session::Unheard => Phase::Preparing,
        (Stage::Managed(_), _) if live.arrived => Phase::Announcing,
        _ => match live.progress.activity {
            Activity::Copying => Phase::Copying,
            Activity::Verifying => Phase::Verifying,
            Activity::Switching => Phase::Switching,
        },
    }
}

pub(crate) fn host(state: &State, name: &HostName) -> Option<HostView> {
    let record = state.store.host(name)?;
    let agent = state.reports.agents.get(&record.name);
    let strangers = agent.and_then(|agent| agent.strangers.as_ref());
    Some(HostView {
        left_image_bytes: strangers.map_or(0, |all| all.left_images.bytes),
        manager_note: state.closure(&record.name),
        name: record.name.clone(),
        rack: record.rack.clone(),
        id: record.id,
        page_addr: agent.map(|agent| agent.page_addr.clone()).unwrap_or_default(),
        memory_bytes: record.memory_bytes,
        memory_free_bytes: capacity::free_bytes(state, &record.name, None),
        connection: agent.map(|agent| agent.connection),
        boot: agent.map(|agent| agent.boot.clone()),
        agent_version: agent.map(|agent| agent.version.clone()).unwrap_or_default(),
        vms: state.store.index().vm_count(&record.name) as u32,
        outgoing: capacity::busy_from(state, &record.name),
        incoming: capacity::busy_to(state, &record.name),
        cordoned: record.cordoned,
        cordon: cordon(state, record).filter(|_| record.cordoned),
        declared_dead: record.declared_dead,
        installation: record.installation.clone(),
        listed: listed_as(state, record),
        cards: agent.map(|agent| agent.cards.clone()).unwrap_or_default(),
    })
}

fn cordon(state: &State, record: &HostRecord) -> Option<Cordon> {
    let (by, reason, since) = match (record.cordoned_by, &record.cordon_note) {
        (Some(id), _) => {
            (id.to_string(), String::new(), state.store.evacuation(id).map(|it| it.created))
        }
        (None, Some(note)) => (note.by.clone(), note.reason.clone(), Some(note.since)),
        (None, None) => return None,
    };
    let [by, reason] = [by, reason].map(|text| Some(text).filter(|text| !text.is_empty()));
    Some(Cordon { by, reason, since_unix_ms: since.map(|at| state.store.calendar().unix_ms(at)) })
}

pub(crate) fn listed_as(state: &State, record: &HostRecord) -> Listed {
    let Some(inventory) = state.inventory() else { return Listed::NoInventory };
    match inventory.topology.rack_of(&record.name) {
        None => Listed::No,
        Some(rack) if *rack == record.rack => Listed::Yes,
        Some(rack) => Listed::Elsewhere(rack.clone()),
    }
}

pub(crate) fn vm(state: &State, name: &VmName) -> Option<VmView> {
    let record = state.store.vm(name)?;
    let listed = state.listed_vm(&record.owner, name);
    Some(VmView {
        is_managed: state.store.is_managed(name),
        labels: state.topology().and_then(|known| known.labels.get(name)).cloned(),
        dedup_domain: state.dedup_domain(name),
        name: name.clone(),
        owner: record.owner.clone(),
        rack: state.rack_of(&record.owner),
        memory_bytes: record.memory_bytes,
        generation: record.generation,
        standing: record.standing,
        condition: match listed {
            None if dead::is_lost_with_its_host(state, record) => Condition::Dead,
            listed => super::managed::condition(state, name)
                .unwrap_or_else(|| condition(listed.map(|vm| vm.run_state))),
        },
        migration: state.move_of(name),
        qemu_version: listed.map(|vm| vm.qemu_version.clone()).unwrap_or_default(),
        machine_type: listed.map(|vm| vm.machine_type.clone()).unwrap_or_default(),
    })
}

/// An evacuation, with its moves as something shows them.
pub(crate) fn evacuation_view<'a>(
    record: &'a EvacuationRecord,
    now: Moment,
    migration: impl Fn(MigrationId) -> Option<MigrationView<'a>>,
) -> EvacuationView<'a> {
    let mut migrations = Vec::with_capacity(record.vms.len());
    let mut totals = Totals::default();
    for attempts in record.vms.values() {
        for view in attempts.iter().filter_map(|&id| migration(id)) {
            totals.counters += view.counters();
        }
        if let Some(view) = attempts.last().and_then(|&id| migration(id)) {
            count(&mut totals, &view);
            migrations.push(view);
        }
    }
    for sent in record.definitions.iter().filter_map(|one| one.sent) {
        totals.counters += sent;
    }
    let is_empty = record.left_out.is_empty() && record.remains.is_empty();
    // A VM that has ended need not move, unless it was to come back.
    let settled = totals.done + if record.restores.is_none() { totals.ended } else { 0 };
    let state = match (record.ended, record.cancelled) {
        (None, false) if record.paused => EvacuationState::Paused,
        (None, false) => EvacuationState::Running,
        (None, true) => EvacuationState::Cancelling,
        (Some(_), _) if settled == totals.vms && is_empty => EvacuationState::Done,
        (Some(_), true) => EvacuationState::Cancelled,
        (Some(_), false) => EvacuationState::Incomplete,
    };
    EvacuationView { record, state, overdue: record.is_overdue(now), migrations, totals }
}

fn condition(run_state: Option<RunState>) -> Condition {
    match run_state {
        Some(RunState::Running) => Condition::Running,
        Some(RunState::Paused) => Condition::Paused,
        Some(RunState::Incoming | RunState::Loaded | RunState::MovedOut) => Condition::Switching,
        Some(RunState::Dead) => Condition::Dead,
        Some(RunState::Unknown) | None => Condition::Unknown,
    }
}

impl MigrationView<'_> {
    /// What was transferred so far.
    pub fn counters(&self) -> Counters {
        if self.record.result.counters == Counters::default() {
            self.progress.counters
        } else {
            self.record.result.counters
        }
    }
}

fn count(totals: &mut Totals, view: &MigrationView<'_>) {
    totals.vms += 1;
    totals.memory_bytes += view.record.memory_bytes;
    let of_its_kind = match view.phase {
        Phase::Queued => &mut totals.queued,
        Phase::Preparing | Phase::Copying | Phase::Verifying | Phase::Cancelling => {
            &mut totals.copying
        }
        Phase::Switching | Phase::PostCopy | Phase::Announcing => &mut totals.switching,
        Phase::Done if !view.record.has_moved() => &mut totals.ended,
        Phase::Done => {
            totals.memory_done_bytes += view.record.memory_bytes;
            &mut totals.done
        }
        Phase::RolledBack => &mut totals.failed,
        Phase::Failed | Phase::PausedRecoverable | Phase::OwnerUnknown | Phase::PostCopyPaused => {
            &mut totals.uncertain
        }
    };
    *of_its_kind += 1;
}
