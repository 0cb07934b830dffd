//! Priority of evacuations over balancers.
//!
//! When an evacuation begins, moves of batches that are
//!
//! * queued, to or from its sources, end: the evacuation plans their VMs itself;
//! * under way from its sources become its own: they are waited for, and tried again if they fail;
//! * under way to its sources become its own and are called off. A VM that arrives all the same is
//!   moved on.

use rackferry_model::{End, EvacuationId, HostName, MigrationId, VmName};

use super::evacuate::{self, Move, Purpose};
use crate::{
    hosts::capacity,
    ownership::reconcile,
    records::{Aside, MigrationRecord, Record, Stage},
    scheduling::Scheduling,
    state::State,
};

/// A migration of a batch that is under way: an evacuation of its source need not wait for its
/// end to begin.
pub(super) fn can_be_adopted(state: &State, id: MigrationId) -> bool {
    let migration = state.store.migration(id);
    migration.is_some_and(|one| {
        one.batch.is_some()
            && one.evacuation.is_none()
            && one.is_active()
            && one.stage != Stage::Queued
    })
}

/// Migrations of batches leave these hosts, or reach them.
pub(super) fn would_adopt(state: &State, hosts: &[HostName]) -> bool {
    let index = state.store.index();
    let mut begun =
        hosts.iter().flat_map(|host| index.begun_from(host).chain(index.begun_to(host)));
    begun.any(|id| can_be_adopted(state, id))
}

/// A queued migration that only a balancer wants ends: another one of its VM begins.
pub(super) fn supersede(state: &mut State, vm: &VmName, by: &str) {
    if let Some(id) = state.move_of(vm).filter(|&id| capacity::gives_way(state, id)) {
        put_aside(state, id, Aside::Superseded(by.to_owned()));
    }
}

/// An evacuation has begun: moves of batches to its sources end, and those from there are its
/// own.
pub(super) fn make_way(state: &mut State, evacuation: EvacuationId) {
    let Some(record) = state.store.evacuation(evacuation) else { return };
    let hosts = record.source_hosts.clone();
    let options = record.evacuation_options.clone();
    let index = state.store.index();
    let reaching: Vec<MigrationId> = hosts.iter().flat_map(|host| index.reaching(host)).collect();
    let leaving: Vec<MigrationId> = hosts.iter().flat_map(|host| index.begun_from(host)).collect();
    for &id in &reaching {
        if can_be_adopted(state, id) {
            take_over(state, id, evacuation);
            turn_back(state, id, evacuation);
        } else if is_queued_of_batch(state, id) {
            put_aside(state, id, Aside::Superseded(evacuation.to_string()));
        }
    }
    for id in leaving {
        let vm = state.store.migration(id).map(|one| &one.vm);
        if can_be_adopted(state, id)
            && vm.is_some_and(|vm| super::selection::why_unwanted(state, &options, vm).is_none())
        {
            take_over(state, id, evacuation);
        }
    }
}

fn is_queued_of_batch(state: &State, id: MigrationId) -> bool {
    let migration = state.store.migration(id);
    migration.is_some_and(|one| one.batch.is_some() && one.stage == Stage::Queued)
}

/// A migration of a batch counts among those of an evacuation from here on. If a client has
/// just cancelled it, its VM leaves all the same: the cancelled migration has failed for the
/// evacuation.
fn take_over(state: &mut State, id: MigrationId, evacuation: EvacuationId) {
    let Some(migration) = state.store.migration(id).cloned() else { return };
    let vm = migration.vm.clone();
    let adopted = MigrationRecord { evacuation: Some(evacuation), cancelled: false, ..migration };
    state.store.put(Record::Migration(Box::new(adopted)));
    state.store.change_evacuation(evacuation, |record| {
        record.vms.entry(vm).or_default().push(id);
    });
}

/// The target takes no VM any more. What is committed arrives.
fn turn_back(state: &mut State, id: MigrationId, evacuation: EvacuationId) {
    let Some(migration) = state.store.migration(id) else { return };
    let why = format!("{evacuation} empties {}", migration.target);
    reconcile::give_up(state, id, &why);
}

/// What an evacuation does about a migration that it had adopted, and that has ended.
pub(super) fn follow_adopted(
    state: &mut State,
    scheduling: &mut Scheduling,
    ended: &MigrationRecord,
    end: End,
    evacuation: EvacuationId,
    not_converged: bool,
) {
    let Some(record) = state.store.evacuation(evacuation) else { return };
    let empties = |host: &HostName| record.source_hosts.contains(host);
    match end {
        End::Moved if empties(&ended.target) && !record.cancelled => {
            move_on(state, scheduling, ended, evacuation);
        }
        End::RolledBack if empties(&ended.source) => {
            scheduling.retry(state, ended, evacuation, not_converged);
        }
        End::RolledBack | End::Cancelled if !empties(&ended.source) => {
            // The VM stays where it is, on a host that is not emptied.
            state.store.change_evacuation(evacuation, |record| {
                record.vms.remove(&ended.vm);
            });
        }
        _ => {}
    }
}

/// A VM has arrived on a host that is being emptied.
fn move_on(
    state: &mut State,
    scheduling: &mut Scheduling,
    arrived: &MigrationRecord,
    evacuation: EvacuationId,
) {
    let Some(record) = state.store.evacuation(evacuation) else { return };
    let hosts = record.target_hosts.clone();
    let options = record.options;
    let vm = arrived.vm.clone();
    let memory_bytes = arrived.memory_bytes;
    let found =
        capacity::place_one(state, &vm, memory_bytes, &hosts).or_else(|| hosts.first().cloned());
    let Some(target) = found else { return };
    let step = Move { vm: vm.clone(), memory_bytes, source: arrived.target.clone(), target };
    let id = evacuate::queue(state, scheduling, &step, options, Purpose::Evacuation(evacuation));
    state.store.change_evacuation(evacuation, |record| {
        record.vms.entry(vm).or_default().push(id);
    });
}

/// Ends a queued migration of a batch, and says why.
pub(crate) fn put_aside(state: &mut State, id: MigrationId, why: Aside) {
    let Some(migration) = state.store.migration(id).cloned() else { return };
    let text = match &why {
        Aside::Superseded(by) => format!("superseded by {by}"),
        Aside::Skipped(why) => format!("skipped: {why}"),
        Aside::Expired => "it did not start in time".to_owned(),
        Aside::Restored => "the VM goes back".to_owned(),
        Aside::Cancelled => "cancelled".to_owned(),
    };
    if let Some(batch) = migration.batch {
        state.store.change_batch(batch, |record| {
            if let Some(at) = record.position(&migration.vm) {
                record.moves[at].aside = Some(why);
            }
        });
    }
    reconcile::end_migration(state, id, End::Cancelled, text);
}
