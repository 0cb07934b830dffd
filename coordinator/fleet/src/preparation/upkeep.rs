//! Keeps the records of preparations true: they expire, and their VMs change, move or go.

use rackferry_model::{Action, DedupDomain, VmName, preparation::PreparedKind};

use crate::{
    ownership::unmanaged::differ,
    records::{PreparationRecord, PreparedMove, Record},
    state::{Signal, State},
};

/// A domain that is being started or shut down is on no list for a moment, so a VM counts as gone
/// only after this time.
const MISSING_NS: u64 = 5_000_000_000;

/// What is known of a prepared VM at its source.
pub(super) enum Sighting {
    /// With what it is now.
    There(PreparedMove),
    /// Whoever could tell is silent, or the VM migrates.
    Unknown,
    Missing,
    /// It is elsewhere, or another VM has its name.
    Gone,
}

pub(super) fn sight(state: &State, vm: &VmName, step: &PreparedMove) -> Sighting {
    let there = |kind, uuid: Option<&String>, memory_bytes, domain: Option<DedupDomain>| {
        let uuid = uuid.map(|uuid| uuid.to_ascii_lowercase());
        if differ(uuid.as_ref(), step.uuid.as_ref()) {
            return Sighting::Gone;
        }
        let domain = domain.map(|domain| domain.to_string());
        Sighting::There(PreparedMove { kind, uuid, memory_bytes, domain, ..step.clone() })
    };
    if state.store.host(&step.source).is_none_or(|host| host.declared_dead) {
        return Sighting::Gone;
    }
    let record = state.store.vm(vm);
    if let Some(record) = record.filter(|record| record.owner == step.source) {
        let is_managed = state.store.is_managed(vm);
        let kind = if is_managed { PreparedKind::Managed } else { PreparedKind::Live };
        return there(kind, record.uuid.as_ref(), record.memory_bytes, state.dedup_domain(vm));
    }
    if state.move_of(vm).is_some() {
        return Sighting::Unknown;
    }
    if record.is_some_and(|record| !differ(record.uuid.as_ref(), step.uuid.as_ref())) {
        return Sighting::Gone;
    }
    if step.kind == PreparedKind::Managed {
        let is_silent = state.manager_silence().is_some();
        return if is_silent { Sighting::Unknown } else { Sighting::Missing };
    }
    let listed = state.reports.agents.get(&step.source).and_then(|it| it.strangers.as_ref());
    let Some(listed) = listed.filter(|all| !all.domains_unknown) else { return Sighting::Unknown };
    match listed.off_uuids.get(vm.as_str()) {
        Some(uuid) => there(PreparedKind::ShutOff, Some(uuid), 0, state.dedup_domain_by_name(vm)),
        None => Sighting::Missing,
    }
}

/// Ends what has expired, and takes out the VMs that have left their sources.
pub(super) fn tidy(state: &mut State) {
    let all: Vec<_> = state.store.preparations().values().cloned().collect();
    for mut record in all {
        let has_expired = record.ends().is_some_and(|end| end <= state.now);
        record.vms.retain(|vm, step| !has_expired && stays(state, vm, step));
        if record.vms.is_empty() {
            let why = if has_expired { "its time is over" } else { "its last VM has left" };
            state.happened(Action::PreparationEnded, record.id.to_string(), why);
        }
        write(state, record);
    }
}

/// Whether a VM is still prepared. If so, `step` says what it is now.
fn stays(state: &mut State, vm: &VmName, step: &mut PreparedMove) -> bool {
    let (sighting, now) = (sight(state, vm, step), state.now);
    let missing = &mut state.prepared.vms.entry(vm.clone()).or_default().missing;
    match sighting {
        Sighting::There(seen) => *step = seen,
        Sighting::Unknown => {}
        Sighting::Missing => return now.since(*missing.get_or_insert(now)) < MISSING_NS,
        Sighting::Gone => return false,
    }
    *missing = None;
    true
}

/// Writes a record if it has changed, or removes it if it has no VM.
pub(super) fn write(state: &mut State, record: PreparationRecord) {
    if record.vms.is_empty() {
        state.store.remove_preparation(record.id);
    } else if state.store.preparations().get(&record.id) != Some(&record) {
        state.store.put(Record::Preparation(Box::new(record)));
    } else {
        return;
    }
    state.prepared.orders_due = true;
    // Its limits may be new to a round that runs.
    state.raise(Signal::ActivityChanged);
}
