//! What a host must know before it renames or deletes the images that a VM has left there
//! (decision 89), or the copies of a migration that was undone (decision 148), or a backup's
//! unfinished first copy (decision 178).

use rackferry_model::{Generation, HostName, MigrationId, RunState, VmName};

use crate::ownership::adopt;
use crate::records::{MigrationRecord, OwnerState, VmRecord};
use crate::state::State;

/// What has become of a VM. Whatever is not known is false.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Departure {
    /// The migration has taken it from that host, and it has run on the target.
    pub has_moved: bool,
    /// Its present owner lists it as running or paused.
    pub is_alive: bool,
    /// It runs there and nowhere else, and does not migrate. A paused VM may have a disk error.
    /// It has come there by migrations alone, and its owner vouches that a disk continues the image.
    /// For the target of an undone migration: the VM runs on from the disks that were copied, and its
    /// owner vouches that these have their names.
    pub is_settled: bool,
}

pub(crate) fn of(
    state: &State,
    vm: &VmName,
    uuid: &str,
    source: &HostName,
    id: MigrationId,
    image: Option<u64>,
) -> Departure {
    let Some(record) = record(state, vm, uuid) else { return Departure::default() };
    let migration = state.store.migration(id);
    if let Some(undone) = migration.filter(|it| it.vm == *vm && it.target == *source) {
        let is_alive = adopt::runs_at_owner(state, vm);
        let is_settled = has_gone_on(state, record, undone) && is_vouched(state, record, image);
        return Departure { has_moved: false, is_alive, is_settled };
    }
    let listed = state.listed_vm(&record.owner, vm);
    let later = state.store.migrations().range(id..).map(|(_, it)| it);
    let mut moves = later.filter(|it| it.vm == *vm && it.has_moved());
    // A domain that has ended is recorded anew, and may have been restored from a backup.
    let generation = moves.clone().next_back().map(|it| it.generation);
    let reached = moves.try_fold(source, |at, it| (it.source == *at).then_some(&it.target));
    let has_moved =
        migration.is_some_and(|it| it.vm == *vm && it.source == *source && it.has_moved());
    Departure {
        has_moved,
        is_alive: adopt::runs_at_owner(state, vm),
        is_settled: listed.is_some_and(|it| it.run_state == RunState::Running)
            && is_vouched(state, record, image)
            && has_moved
            && reached == Some(&record.owner)
            && generation == Some(record.generation)
            && record.standing == OwnerState::Stable
            && !state.reports.astray.contains(vm),
    }
}

/// For the host of a backup whose pair has ended during its first copy. The VM had this `generation`
/// then, and gets a later one if it is started anew, perhaps from older disks.
pub(crate) fn after_pair(
    state: &State,
    vm: &VmName,
    uuid: &str,
    session: MigrationId,
    generation: Generation,
    image: Option<u64>,
) -> Departure {
    let Some(record) = record(state, vm, uuid) else { return Departure::default() };
    let listed = state.listed_vm(&record.owner, vm);
    // A report that still names the pair may be the last one of a host that is lost.
    let is_settled = listed.is_some_and(|it| it.run_state == RunState::Running)
        && state.replica(&record.owner, vm, session).is_none()
        && record.generation == generation
        && is_vouched(state, record, image);
    Departure { has_moved: false, is_alive: adopt::runs_at_owner(state, vm), is_settled }
}

/// Whether a VM's owner reports the id by which a host asks. The log misses a new start between two
/// reports, and a disk that has lost its name under its QEMU.
fn is_vouched(state: &State, vm: &VmRecord, image: Option<u64>) -> bool {
    let report = state.reports.agents.get(&vm.owner).and_then(|it| it.strangers.as_ref());
    report.zip(image).is_some_and(|(it, image)| it.left_images.continued.contains(&image))
}

/// Only domains have a UUID.
fn record<'a>(state: &'a State, vm: &VmName, uuid: &str) -> Option<&'a VmRecord> {
    state.store.vm(vm).filter(|it| it.uuid.as_deref().unwrap_or_default() == uuid)
}

/// Whether a VM runs from the disks of a migration's source although that migration has ended: on
/// the source, or where the next attempt has taken it.
fn has_gone_on(state: &State, vm: &VmRecord, undone: &MigrationRecord) -> bool {
    // A VM that was started anew has a later generation, and may have been restored from a backup.
    let has_stayed = vm.owner == undone.source
        && (vm.generation < undone.generation || Some(vm.generation) == undone.given_back);
    let is_retry = |it: &MigrationRecord| {
        (&it.vm, &it.source, it.evacuation) == (&undone.vm, &undone.source, undone.evacuation)
            && it.attempt > undone.attempt
            && it.has_moved()
            && it.generation == vm.generation
    };
    // A list that still names the migration may be the last one of a host that is lost.
    let listed = state.listed_vm(&vm.owner, &undone.vm);
    listed.is_some_and(|it| it.run_state == RunState::Running && it.migration != Some(undone.id))
        && !undone.is_active()
        && !undone.is_lost()
        && (has_stayed || state.store.migrations().range(undone.id..).any(|(_, it)| is_retry(it)))
}
