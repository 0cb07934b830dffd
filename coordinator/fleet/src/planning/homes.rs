//! Where VMs belong: the hosts that evacuations have taken them from ([decision 143]). It follows
//! from the moves that the log remembers, so it needs no record of its own.
//!
//! [decision 143]: ../../../../docs/decisions/0143-homes.md

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{End, EvacuationId, HostName, VmName};

use super::definitions;
use crate::{
    ownership::unmanaged::{self, differ},
    records::{DefinitionMove, DefinitionStage, EvacuationRecord, Stage, VmRecord},
    state::State,
};

/// An evacuation has taken a VM from a host.
#[derive(Clone, Copy, Debug)]
pub(super) struct Departure<'a> {
    pub(super) home: &'a HostName,
    pub(super) by: EvacuationId,
}

/// What has become of a VM that was moved.
pub(super) enum Now<'a> {
    Owned(&'a VmRecord),
    /// It is a domain that is shut off, and this would move it.
    ShutOff(Box<DefinitionMove>),
    /// It is shut off on these hosts, and cannot move at present.
    Defined(Vec<HostName>),
    Gone,
}

/// A VM that was moved.
pub(super) struct Journey<'a> {
    pub(super) vm: &'a VmName,
    pub(super) now: Now<'a>,
    /// The departures from which it has not returned, the earliest first.
    pub(super) open: Vec<Departure<'a>>,
    /// The source and the target of its move by each evacuation or restore.
    pub(super) moves: BTreeMap<EvacuationId, [&'a HostName; 2]>,
    /// Where its last move has put it.
    pub(super) last: &'a HostName,
}

impl Journey<'_> {
    pub(super) fn host(&self) -> Option<&HostName> {
        match &self.now {
            Now::Owned(vm) => Some(&vm.owner),
            Now::ShutOff(off) => Some(&off.source),
            Now::Defined(hosts) => hosts.first(),
            Now::Gone => None,
        }
    }
}

/// A VM that is back on a host has also no reason to return to those that it had visited since.
fn arrive(open: &mut Vec<Departure<'_>>, host: &HostName) {
    if let Some(back) = open.iter().position(|one| one.home == host) {
        open.truncate(back);
    }
}

/// The names of the VMs and shut-off domains that these evacuations were to move.
pub(super) fn names<'a>(
    records: impl Iterator<Item = &'a EvacuationRecord>,
) -> BTreeSet<&'a VmName> {
    records.flat_map(|it| it.vms.keys().chain(it.definitions.iter().map(|one| &one.vm))).collect()
}

/// The journeys of the VMs with these names. Domains of one name are told apart by their UUIDs.
pub(super) fn journeys<'a>(state: &'a State, names: &BTreeSet<&'a VmName>) -> Vec<Journey<'a>> {
    let hosts = names.iter().flat_map(|&vm| unmanaged::definitions_of(state, vm, None));
    let hosts = Vec::from_iter(hosts.cloned().collect::<BTreeSet<_>>());
    let mut shut_off: BTreeMap<VmName, Vec<DefinitionMove>> = BTreeMap::new();
    for one in definitions::definitions_on(state, &hosts, &Default::default(), &[]) {
        shut_off.entry(one.vm.clone()).or_default().push(one);
    }
    // The record of a migration has no UUID.
    let uuid_of = |vm: &VmName| match (state.store.vm(vm), shut_off.get(vm).map(Vec::as_slice)) {
        (Some(record), _) => record.uuid.clone(),
        (None, Some([only])) => Some(only.uuid.clone()),
        (None, _) => None,
    };
    let mut steps = Vec::new();
    for one in state.store.migrations().values().filter(|one| names.contains(&one.vm)) {
        if let Stage::Ended { end: End::Moved, at, .. } = one.stage {
            let by = one.evacuation.and_then(|id| state.store.evacuation(id));
            steps.push((at, (&one.vm, uuid_of(&one.vm)), [&one.source, &one.target], by));
        }
    }
    for record in state.store.evacuations().values() {
        for one in record.definitions.iter().filter(|one| names.contains(&one.vm)) {
            if let (DefinitionStage::Moved, Some(target)) = (&one.stage, &one.target) {
                let who = (&one.vm, Some(one.uuid.clone()));
                steps.push((one.since, who, [&one.source, target], Some(record)));
            }
        }
    }
    steps.sort_by_key(|step| step.0);
    let mut all = BTreeMap::new();
    for (_, (vm, uuid), [source, target], by) in steps {
        let journey = all.entry((vm, uuid.clone())).or_insert_with(|| {
            let now =
                now(state, vm, uuid.as_ref(), shut_off.get(vm).map_or(&[][..], Vec::as_slice));
            Journey { vm, now, open: Vec::new(), moves: BTreeMap::new(), last: target }
        });
        // It may have returned by a move that is forgotten.
        arrive(&mut journey.open, source);
        if let Some(by) = by {
            journey.moves.insert(by.id, [source, target]);
            if by.source_hosts.contains(source) {
                journey.open.push(Departure { home: source, by: by.id });
            }
        }
        arrive(&mut journey.open, target);
        journey.last = target;
    }
    let up_to_date = |mut journey: Journey<'a>| {
        if let Some(host) = journey.host().cloned() {
            arrive(&mut journey.open, &host);
        }
        journey
    };
    all.into_values().map(up_to_date).collect()
}

fn now<'a>(
    state: &'a State,
    vm: &VmName,
    uuid: Option<&String>,
    shut_off: &[DefinitionMove],
) -> Now<'a> {
    if let Some(record) = state.store.vm(vm).filter(|it| !differ(it.uuid.as_ref(), uuid)) {
        return Now::Owned(record);
    }
    if let Some(off) = shut_off.iter().find(|one| Some(&one.uuid) == uuid) {
        return Now::ShutOff(Box::new(off.clone()));
    }
    let hosts = Vec::from_iter(unmanaged::definitions_of(state, vm, uuid).cloned());
    if hosts.is_empty() { Now::Gone } else { Now::Defined(hosts) }
}
