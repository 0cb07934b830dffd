//! Messages of migration sessions: ready, progress, request to commit, stopped, running, ended.

use rackferry_model::{
    End, Generation, HostName, MigrationId, Outcome,
    control::{Activity, Order, Progress, SessionEnd},
};

use super::{
    astray, post_copy,
    reconcile::{self, ends_by_report},
};
use crate::{
    records::{MigrationRecord, OwnerState, Pages, Stage},
    state::{Session, Signal, Source, State, Target},
};

/// The migration, if this host is its source and was told so.
fn as_source(state: &State, host: &HostName, id: MigrationId) -> Option<MigrationRecord> {
    state.store.migration(id).filter(|one| one.source == *host).cloned()
}

fn as_target(state: &State, host: &HostName, id: MigrationId) -> Option<MigrationRecord> {
    state.store.migration(id).filter(|one| one.target == *host).cloned()
}

pub(crate) fn target_ready(state: &mut State, host: &HostName, id: MigrationId) {
    if as_target(state, host, id).is_none() {
        return;
    }
    if let Some(live) = state.live.get_mut(&id) {
        live.ready = true;
        live.target = Target::Paused;
        reconcile::reconcile(state, id);
    }
}

pub(crate) fn progressed(state: &mut State, host: &HostName, id: MigrationId, progress: Progress) {
    let Some(migration) = as_source(state, host, id) else { return };
    if !matches!(migration.stage, Stage::Started { .. }) && !migration.awaits_pages() {
        return;
    }
    let Some(live) = state.live.get_mut(&id) else { return };
    let activity = live.progress.activity;
    let pass1_ratio = progress.pass1_ratio.clamp(live.progress.pass1_ratio, 1.0);
    live.progress = Progress { pass1_ratio, ..progress };
    live.session.hear();
    if live.source == Source::Unknown {
        live.source = Source::Moving;
    }
    if activity != progress.activity {
        state.raise(Signal::ActivityChanged);
    }
    if progress.activity == Activity::Switching && !migration.awaits_pages() {
        state.raise(Signal::Switching(id));
    }
    state.touch(id);
}

/// The point of no return, as far as the log goes: from here on the source may let its QEMU
/// finish.
pub(crate) fn commit_requested(
    state: &mut State,
    host: &HostName,
    id: MigrationId,
    generation: Generation,
) {
    let refusal = refuse_commit(state, host, id, generation);
    if refusal.is_none() {
        if let Some(live) = state.live.get_mut(&id) {
            live.source = Source::Moving;
            live.session.hear();
        }
        let committed = standing(state, id) != Some(OwnerState::Moving(id));
        if !committed {
            reconcile::stand_committed(state, id, false);
        }
    }
    let order = Order::CommitDecision { migration: id, generation, refusal };
    state.tell(host, order);
}

fn refuse_commit(
    state: &State,
    host: &HostName,
    id: MigrationId,
    generation: Generation,
) -> Option<String> {
    let Some(migration) = as_source(state, host, id) else {
        return Some(format!("{host} is not the source of {id}"));
    };
    if generation != migration.generation {
        return Some(format!("the generation of {id} is {}", migration.generation));
    }
    let told = match &migration.stage {
        Stage::Started { source_boot, .. } => Some(source_boot.clone()),
        Stage::Ended { reason, .. } => return Some(format!("{id} is over: {reason}")),
        _ => None,
    };
    if told.is_none() || told != state.boot_of(host) {
        return Some(format!("{host} was not told to start {id}"));
    }
    match standing(state, id) {
        Some(OwnerState::Committed { .. }) if planted!(state, AskedAgainRefused) => {
            Some("asked before".to_owned())
        }
        // Said again, the answer is the same.
        Some(OwnerState::Committed { migration, .. }) if migration == id => None,
        Some(OwnerState::Moving(moving)) if moving == id => doubt(state, id, &migration),
        _ => Some(format!("{id} does not move this VM")),
    }
}

/// Why a move that could commit should not.
fn doubt(state: &State, id: MigrationId, migration: &MigrationRecord) -> Option<String> {
    if planted!(state, CommitsInDoubt) {
        return None;
    }
    if migration.cancelled {
        return Some("cancelled".to_owned());
    }
    let live = state.live.get(&id)?;
    let no_copy = matches!(live.target, Target::Gone | Target::Died | Target::Orphaned);
    if live.call_off.why().is_some() || no_copy {
        return Some("the target's copy is gone".to_owned());
    }
    if live.end_is_due {
        return Some("its session has ended".to_owned());
    }
    if live.conflict {
        return Some("the owner of the VM is uncertain".to_owned());
    }
    let other =
        astray::alive_beside(state, &migration.vm, &[&migration.source, &migration.target])?;
    Some(format!("{other} lists the VM, too"))
}

/// How the VM of a migration stands.
fn standing(state: &State, id: MigrationId) -> Option<OwnerState> {
    let migration = state.store.migration(id)?;
    state.store.vm(&migration.vm).map(|vm| vm.standing)
}

pub(crate) fn source_stopped(state: &mut State, host: &HostName, id: MigrationId) {
    let Some(migration) = as_source(state, host, id) else { return };
    if let Some(live) = state.live.get_mut(&id) {
        live.source = Source::Stopped;
        live.session.hear();
        return reconcile::reconcile(state, id);
    }
    // The commit was undone meanwhile, because the target lost its copy.
    if reconcile::source_goes_on(state, &migration) {
        reconcile::release(state, &migration, host, true);
    }
}

pub(crate) fn target_running(state: &mut State, host: &HostName, id: MigrationId) {
    let Some(migration) = as_target(state, host, id) else { return };
    if let Some(live) = state.live.get_mut(&id) {
        live.target = Target::Runs;
        live.arrived = true;
        state.reports.agents.copy_runs(host, &migration.vm, id, state.now);
        return reconcile::reconcile(state, id);
    }
    let vm = state.store.vm(&migration.vm);
    if vm.is_some_and(|vm| vm.owner != *host && vm.generation < migration.generation) {
        state.note(
            true,
            format!("{host} runs VM {} because of {id}, which has ended", migration.vm),
        );
    }
}

pub(crate) fn target_discarded(state: &mut State, host: &HostName, id: MigrationId) {
    let Some(migration) = as_target(state, host, id) else { return };
    let copy = state.listed_vm(host, &migration.vm);
    if copy.is_some_and(|vm| vm.migration == Some(id)) {
        state.reports.agents.forget_copy(host, &migration.vm);
    }
    state.raise(Signal::CopyDiscarded(host.clone()));
    state.raise(Signal::RoomFreed(host.clone()));
    target_gone(state, id, None);
}

fn target_gone(state: &mut State, id: MigrationId, reason: Option<String>) {
    let settling = state.stage(id) == Some(&Stage::Settling);
    if let Some(live) = state.live.get_mut(&id).filter(|_| !settling) {
        live.target = Target::Gone;
        live.ready = false;
        live.reason = reason.or(live.reason.take());
        reconcile::reconcile(state, id);
    }
}

/// The copy is there and did not want to run; its session is over.
fn target_stuck(state: &mut State, id: MigrationId, reason: Option<String>) {
    if let Some(live) = state.live.get_mut(&id) {
        live.target = Target::Orphaned;
        live.reason = reason.or(live.reason.take());
        reconcile::reconcile(state, id);
    }
}

pub(crate) fn session_ended(state: &mut State, host: &HostName, id: MigrationId, end: SessionEnd) {
    let Some(migration) = state.store.migration(id).cloned() else { return };
    let reason = (!end.reason.is_empty()).then(|| end.reason.clone());
    if migration.source == *host {
        keep_figures(state, id, &end);
        keep_reason(state, id, end.outcome, reason.as_deref());
        if let Some(live) = state.live.get_mut(&id) {
            live.not_converged = end.not_converged;
            live.powered_off |= end.powered_off;
        }
        if end.powered_off {
            state.reports.agents.powered_off(host, &migration.vm, state.now);
        }
        source_ended(state, &migration, end.outcome, reason);
    } else if migration.target == *host {
        keep_target_digest(state, id, &end);
        match end.outcome {
            Outcome::Moved => target_running(state, host, id),
            Outcome::RolledBack | Outcome::VmLost => target_gone(state, id, reason),
            Outcome::Stopped => target_stuck(state, id, reason),
        }
    }
}

fn source_ended(
    state: &mut State,
    migration: &MigrationRecord,
    outcome: Outcome,
    reason: Option<String>,
) {
    let id = migration.id;
    let Some(live) = state.live.get_mut(&id) else {
        if outcome == Outcome::Stopped {
            source_stopped(state, &migration.source, id);
        }
        return;
    };
    live.session = Session::Ended;
    if outcome == Outcome::Moved && reason.is_some() {
        live.remark.clone_from(&reason);
    }
    live.reason = reason.or(live.reason.take());
    live.source = match outcome {
        // Its session heard from the target that the VM runs there, before the target told us.
        Outcome::Moved => {
            live.target = Target::Runs;
            Source::Gone
        }
        Outcome::VmLost => Source::Died,
        Outcome::RolledBack => Source::Runs,
        Outcome::Stopped => Source::Stopped,
    };
    if outcome == Outcome::Moved {
        post_copy::learn(state, id, Pages::Complete);
    }
    let copy = state.listed_vm(&migration.source, &migration.vm);
    if outcome == Outcome::Moved && copy.is_some_and(|copy| !ends_by_report(copy)) {
        // The copy is released before the source says so: its memory takes the next VM, or the same
        // one back.
        state.reports.agents.forget_copy(&migration.source, &migration.vm);
        state.raise(Signal::RoomFreed(migration.source.clone()));
    }
    reconcile::reconcile(state, id);
}

/// The source's figures are the last ones; they may come after the end.
fn keep_figures(state: &mut State, id: MigrationId, end: &SessionEnd) {
    state.store.change_migration(id, |record| {
        record.result.counters = end.counters;
        record.result.figures = end.figures;
        record.result.source_digest.clone_from(&end.memory_digest);
    });
}

/// A list may have been faster than the word why.
fn keep_reason(state: &mut State, id: MigrationId, outcome: Outcome, why: Option<&str>) {
    let Some(why) = why else { return };
    match state.stage(id) {
        Some(Stage::Ended { end: End::RolledBack, .. }) => {}
        Some(Stage::Ended { end: End::Lost, .. }) if outcome == Outcome::VmLost => {}
        _ => return,
    }
    state.store.change_migration(id, |record| {
        if let Stage::Ended { reason, .. } = &mut record.stage {
            why.clone_into(reason);
        }
    });
}

fn keep_target_digest(state: &mut State, id: MigrationId, end: &SessionEnd) {
    if end.memory_digest.is_empty() {
        return;
    }
    state.store.change_migration(id, |record| {
        record.result.target_digest.clone_from(&end.memory_digest);
    });
}

pub(crate) fn switchover_requested(state: &mut State, host: &HostName, id: MigrationId) {
    let Some(migration) = as_source(state, host, id) else { return };
    if !matches!(migration.stage, Stage::Started { .. }) {
        return;
    }
    let Some(live) = state.live.get_mut(&id) else { return };
    live.session.hear();
    state.raise(Signal::SlotAsked(host.clone(), id));
    state.touch(id);
}
