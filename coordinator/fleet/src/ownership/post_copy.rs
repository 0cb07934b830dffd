//! Migrations whose VM runs on its target before all its pages are there.
//!
//! Ownership passes as in any migration. Then:
//!
//! 1. The migration does not end until the target is known to have all pages, or its copy is dead.
//!    So the VM is busy, and its evacuation is not done. Silence changes nothing.
//! 2. The source lends its pages until then. Only [`Order::EndLoan`] or the target's own word lets
//!    its agent remove that QEMU.
//! 3. A target is given up only if its source's QEMU is known to be gone, or its migration was undone.

use rackferry_model::{
    Action, End, HostName, MigrationId, Phase, PostCopyPart, RunState,
    control::{Order, VmReport},
};

use super::{reconcile, unmanaged};
use crate::{
    records::{MigrationRecord, Pages},
    state::{Signal, Source, State, Target},
};

/// A target without a source gets so long for the pages that its rack has.
const STARVES_AFTER_NS: u64 = 10_000_000_000;
const WAS_PAUSED: &str =
    "its post-copy was paused; if its guest has a watchdog, check whether that has reset it";

/// Records what is known of the target's memory, if that is more than before.
pub(super) fn learn(state: &mut State, id: MigrationId, pages: Pages) {
    let is_news = |one: &&MigrationRecord| one.options.post_copy && one.result.pages < Some(pages);
    let Some(migration) = state.store.migration(id).filter(is_news).cloned() else { return };
    state.store.change_migration(id, |record| record.result.pages = Some(pages));
    if pages == Pages::Complete && migration.awaits_pages() {
        state.raise(Signal::Settled(Box::new(migration)));
    }
}

/// A target that is still being filled may yet turn to post-copy; one that has run cannot.
fn is_complete(copy: &VmReport) -> bool {
    matches!(copy.run_state, RunState::Running | RunState::Paused) && !copy.lacks_pages()
}

/// A host of a migration has sent a list, and the ownership table has seen it.
pub(super) fn hear_list(state: &mut State, id: MigrationId, host: &HostName) {
    let ours = |one: &&MigrationRecord| one.options.post_copy && one.target == *host;
    let Some(migration) = state.store.migration(id).filter(ours).cloned() else { return };
    let Some(copy) = state.listed_vm(host, &migration.vm) else { return };
    let waits = copy.post_copy == Some(PostCopyPart::Waits);
    if migration.awaits_pages() && (is_complete(copy) || waits && planted!(state, PauseIsEnd)) {
        learn(state, id, Pages::Complete);
        return reconcile::reconcile(state, id);
    }
    let now = state.now;
    let impatient = planted!(state, SilentLenderIsGone) && !state.is_connected(&migration.source);
    let Some(live) = state.live.get_mut(&id) else { return };
    let starves = waits && (matches!(live.source, Source::Gone | Source::Died) || impatient);
    live.starving = starves.then(|| live.starving.unwrap_or(now));
    if live.starving.is_some_and(|since| now.since(since) > STARVES_AFTER_NS) {
        state.tell(host, Order::AbandonTarget(id, migration.generation));
    }
}

/// Follows a migration that awaits pages.
pub(super) fn watch(state: &mut State, id: MigrationId) {
    let Some((migration, live)) = state.active(id) else { return };
    if matches!(live.target, Target::Gone | Target::Died) {
        let source_is_gone = matches!(live.source, Source::Gone | Source::Died);
        return lose(state, &migration, source_is_gone);
    }
    if live.source == Source::Runs {
        return reconcile::conflict(state, id);
    }
    let MigrationRecord { vm, source, target, .. } = &migration;
    let tell = |state: &mut State, action| {
        state.happened(action, format!("VM {vm} in {id}"), &format!("from {source} to {target}"));
    };
    let lacks_pages = state.listed_vm(target, vm).is_some_and(VmReport::lacks_pages);
    if lacks_pages && migration.result.pages == Some(Pages::Unknown) {
        learn(state, id, Pages::Missing);
        tell(state, Action::PostCopy);
    }
    let is_paused =
        phase(state, &migration) == Phase::PostCopyPaused && !reconcile::may_return(state, target);
    let Some(live) = state.live.get_mut(&id) else { return };
    if !std::mem::replace(&mut live.post_copy_paused, is_paused) && is_paused {
        // A source whose agent restarts does not say how long its guest has waited.
        live.remark.get_or_insert_with(|| WAS_PAUSED.to_owned());
        state.note(true, format!("{id}: the post-copy of VM {vm} is paused; see rackferry doctor"));
        tell(state, Action::PostCopyPaused);
    }
}

/// The phase of a migration that awaits pages.
pub(crate) fn phase(state: &State, migration: &MigrationRecord) -> Phase {
    match state.listed_vm(&migration.target, &migration.vm).map(|copy| copy.post_copy) {
        None | Some(Some(PostCopyPart::Waits)) => Phase::PostCopyPaused,
        Some(Some(PostCopyPart::Pulls)) => Phase::PostCopy,
        Some(_) => Phase::Announcing,
    }
}

/// The VM stays its target's, which has its newest disks.
fn lose(state: &mut State, migration: &MigrationRecord, source_is_gone: bool) {
    let MigrationRecord { id, vm, source, target, .. } = migration;
    let died = |host| {
        (End::Lost, format!("its QEMU on {host} died before {target} had reported all its pages"))
    };
    let (end, reason) = match state.listed_vm(target, vm) {
        Some(copy) if copy.powered_off => (End::Ended, reconcile::POWERED_OFF.to_owned()),
        _ if source_is_gone => died(source),
        // An agent also reports a domain that has crashed as destroyed.
        Some(copy) if copy.destroyed && !copy.is_domain() => {
            (End::Ended, format!("it was ended on {target}"))
        }
        _ => died(target),
    };
    let what = if end == End::Lost { "is lost" } else { "has ended" };
    state.note(end == End::Lost, format!("VM {vm} {what}: {reason}"));
    reconcile::end_migration(state, *id, end, reason);
}

/// Ends what is left of a post-copy that is over.
pub(super) fn sweep(
    state: &mut State,
    host: &HostName,
    copy: &VmReport,
    moved_by: Option<&MigrationRecord>,
) {
    let Some(id) = copy.migration else { return };
    if copy.lends_pages() && is_loan_over(state, host, copy, moved_by) {
        state.tell(host, Order::EndLoan(id));
    }
    // It hangs for a page, and its agent discards no QEMU that is silent and may have run.
    let undone = moved_by.filter(|one| !one.is_active() && !one.has_moved());
    if let Some(undone) = undone
        && copy.lacks_pages()
        && copy.run_state == RunState::Unknown
    {
        state.tell(host, Order::AbandonTarget(id, undone.generation));
    }
}

fn is_loan_over(
    state: &State,
    host: &HostName,
    copy: &VmReport,
    moved_by: Option<&MigrationRecord>,
) -> bool {
    match moved_by {
        Some(one) if one.is_lost() || one.result.pages == Some(Pages::Complete) => true,
        Some(one) if one.is_active() => false,
        // It is not on record, or an older coordinator has ended it.
        _ => unmanaged::record_of(state, host, copy).is_some_and(|vm| {
            vm.owner != *host && state.listed_vm(&vm.owner, &vm.name).is_some_and(is_complete)
        }),
    }
}

/// Whether the source of an ended post-copy may still wait for the end of its loan. Once the VM has
/// ended too, only the migration's record proves that nobody needs those pages.
pub(crate) fn may_still_lend(state: &State, id: MigrationId) -> bool {
    let has_lent =
        |one: &&MigrationRecord| one.options.post_copy && (one.has_moved() || one.is_lost());
    let Some(MigrationRecord { vm, source, .. }) = state.store.migration(id).filter(has_lent)
    else {
        return false;
    };
    if state.is_connected(source) {
        state.listed_vm(source, vm).is_some_and(|it| it.lends_pages() && it.migration == Some(id))
    } else {
        state.store.host(source).is_some_and(|host| !host.declared_dead)
    }
}

/// Whether a VM on another host may need pages of this one.
pub(crate) fn is_lender(state: &State, host: &HostName) -> bool {
    let mut begun = state.store.index().begun_from(host).filter_map(|id| state.store.migration(id));
    begun.any(|one| {
        one.awaits_pages()
            || state.listed_vm(&one.target, &one.vm).is_some_and(VmReport::lacks_pages)
    })
}
