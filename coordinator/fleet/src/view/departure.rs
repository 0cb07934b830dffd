//! What a host must know before it renames or deletes the images that a VM has left there
//! (decision 89).

use rackferry_model::{HostName, MigrationId, RunState, VmName};

use crate::{ownership::adopt, records::OwnerState, state::State};

/// What has become of a VM. Whatever is not known is false.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Departure {
    /// The migration has taken it from that host, and it has run on the target.
    pub has_moved: bool,
    /// Its present owner lists it as running or paused.
    pub is_alive: bool,
    /// It runs there and nowhere else, and does not migrate. A paused VM may have a disk error.
    /// It has come there by migrations alone, and its owner vouches that a disk continues the image.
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
    // Only domains have a UUID.
    let record = state.store.vm(vm).filter(|it| it.uuid.as_deref().unwrap_or_default() == uuid);
    let Some(record) = record else { return Departure::default() };
    let migration = state.store.migration(id);
    let listed = state.listed_vm(&record.owner, vm);
    let later = state.store.migrations().range(id..).map(|(_, it)| it);
    let mut moves = later.filter(|it| it.vm == *vm && it.has_moved());
    // A domain that has ended is recorded anew, and may have been restored from a backup.
    let generation = moves.clone().next_back().map(|it| it.generation);
    let reached = moves.try_fold(source, |at, it| (it.source == *at).then_some(&it.target));
    // The log misses a new start between two reports, or before a further migration.
    let report = state.reports.agents.get(&record.owner).and_then(|it| it.strangers.as_ref());
    let is_continued =
        report.zip(image).is_some_and(|(it, image)| it.left_images.continued.contains(&image));
    Departure {
        has_moved: migration
            .is_some_and(|it| it.vm == *vm && it.source == *source && it.has_moved()),
        is_alive: adopt::runs_at_owner(state, vm),
        is_settled: listed.is_some_and(|it| it.run_state == RunState::Running)
            && is_continued
            && migration.is_some()
            && reached == Some(&record.owner)
            && generation == Some(record.generation)
            && record.standing == OwnerState::Stable
            && !state.reports.astray.contains(vm),
    }
}
