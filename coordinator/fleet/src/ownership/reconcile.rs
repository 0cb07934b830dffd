//! Actions that follow from the ownership table.

use rackferry_model::{
    Action, Counters, End, HostName, MigrationId, RunState, VmName,
    control::{Order, VmReport},
};

use super::{
    astray, post_copy,
    table::{Passed, Verdict, decide},
    unanswered, unmanaged,
};
use crate::{
    limits::WAIT_LIMIT_NS,
    records::{MigrationRecord, Moment, OwnerState, Pages, Stage, VmRecord},
    state::{Live, Session, Signal, Source, State, Target},
};

/// An agent sends its last message about a migration when it has cleaned up.
const LAST_MESSAGE_WITHIN_NS: u64 = 10_000_000_000;
/// Agents find a new leader within this.
const RETURNS_WITHIN_NS: u64 = 10_000_000_000;
/// Why a migration ends whose VM has nothing left to move.
pub(crate) const POWERED_OFF: &str = "its guest powered itself off";
/// A source that removes a domain sends its last message within this: libvirt gets 90 s for that.
const DOMAIN_REMOVED_WITHIN_NS: u64 = 100_000_000_000;

/// Does what the table says about a migration, as often as one step opens the next.
pub(crate) fn reconcile(state: &mut State, id: MigrationId) {
    if state.stage(id) == Some(&Stage::Settling) {
        return reconcile_settling(state, id);
    }
    while let Some(passed) = passed(state, id) {
        let Some(live) = state.live.get(&id) else { return };
        let target = if never_loads(state, id, live) { Target::Gone } else { live.target };
        match decide(passed, live.source, target) {
            Verdict::Wait if passed == Passed::Preparing => {
                return state.raise(Signal::SourceMayStart(id));
            }
            #[cfg(feature = "planted-bugs")]
            Verdict::Wait
                if passed == Passed::Committed
                    && state.has(crate::planted::PlantedBug::ResumesBeforeStopped) =>
            {
                return resume_early(state, id);
            }
            Verdict::Wait => return go_on_cancelling(state, id, passed),
            Verdict::CallOff => {
                return call_off(state, id, "the target's copy is gone");
            }
            Verdict::RollBack => return roll_back(state, id),
            // Nor is the source recorded as stopped: the next leader would resume the target.
            Verdict::MarkStopped | Verdict::Resume if live.restarted => {
                return conflict(state, id);
            }
            Verdict::MarkStopped => stand_committed(state, id, true),
            Verdict::Resume => return resume_target(state, id),
            Verdict::Abort => return abort(state, id),
            Verdict::Settle => return settle(state, id),
            Verdict::Lost => return lose(state, id),
            Verdict::Conflict => return conflict(state, id),
        }
    }
}

/// A commit may precede the load. A copy that has lost both its source and its agent before the
/// end of that can never run, but its QEMU may live on.
fn never_loads(state: &State, id: MigrationId, live: &Live) -> bool {
    let Some(migration) = state.store.migration(id) else { return false };
    let Stage::Started { target_boot, .. } = &migration.stage else { return false };
    let is_incoming = |copy: &VmReport| copy.run_state == RunState::Incoming;
    matches!((live.source, live.target), (Source::Gone | Source::Died, Target::Orphaned))
        && state.boot_of(&migration.target).as_ref() != Some(target_boot)
        && state.listed_vm(&migration.target, &migration.vm).is_some_and(is_incoming)
        && !planted!(state, UnloadedAwaited)
}

pub(super) fn passed(state: &State, id: MigrationId) -> Option<Passed> {
    let migration = state.store.migration(id)?;
    let standing = state.store.vm(&migration.vm)?.standing;
    match (&migration.stage, standing) {
        (Stage::Preparing { .. }, _) => Some(Passed::Preparing),
        (Stage::Started { .. }, OwnerState::Committed { source_stopped, .. }) => {
            Some(if source_stopped { Passed::Stopped } else { Passed::Committed })
        }
        (Stage::Started { .. }, _) => Some(Passed::Copying),
        _ => None,
    }
}

/// Writes down a commit, or that the source stopped after it.
pub(super) fn stand_committed(state: &mut State, id: MigrationId, source_stopped: bool) {
    let Some((migration, _)) = state.active(id) else { return };
    if !state.store.vms().contains_key(&migration.vm) {
        return;
    }
    state.store.change_vm(&migration.vm, |vm| {
        vm.owner = migration.target;
        vm.generation = migration.generation;
        vm.standing = OwnerState::Committed { migration: id, source_stopped };
    });
    state.raise(Signal::RoomFreed(migration.source.clone()));
    state.raise(Signal::Committed(id));
}

fn resume_target(state: &mut State, id: MigrationId) {
    let Some((migration, _)) = state.active(id) else { return };
    let ends = [&migration.source, &migration.target];
    // Who claims a part in a migration of others lies, and must not keep its VM stopped.
    let counts = |copy: &VmReport| copy.migration != Some(id);
    let beside = astray::copy_beside(state, &migration.vm, &ends, counts).is_some()
        || unmanaged::unmanaged_copies(state, &migration.vm).next().is_some();
    if !beside && !may_have_restarted(state, &migration) {
        state.tell(&migration.target, Order::ResumeTarget(id, migration.generation));
    }
}

/// The source of a domain has just connected, and its first report is yet to say whether
/// libvirt has started the domain.
fn may_have_restarted(state: &State, migration: &MigrationRecord) -> bool {
    let is_domain = state.store.vm(&migration.vm).is_some_and(VmRecord::is_domain);
    let source = state.reports.agents.get(&migration.source);
    is_domain && source.is_some_and(|agent| agent.is_heard_in_part(state.now))
}

/// Tells the source to cancel; its answer ends the migration.
pub(crate) fn call_off(state: &mut State, id: MigrationId, why: &str) {
    let Some((migration, live)) = state.active(id) else { return };
    if let Some(why) = live.call_off.tell(why) {
        state.tell(&migration.source, Order::Cancel(id, why));
        state.outbox.publish = true;
    }
}

/// A move that is being cancelled must not be forgotten, whichever process was restarted
/// meanwhile. If the source stays silent it ends here: the source owns its VM, and a commit
/// will be refused.
fn go_on_cancelling(state: &mut State, id: MigrationId, passed: Passed) {
    let Some((migration, live)) = state.active(id) else { return };
    if passed != Passed::Copying || !(migration.cancelled || live.call_off.why().is_some()) {
        return;
    }
    if live.source != Source::Unknown {
        return call_off(state, id, "cancelled");
    }
    if migration.cancelled && state.is_written_off(&migration.source) {
        roll_back(state, id);
    }
}

/// The VM stays with its source, which owns it all the time.
pub(crate) fn roll_back(state: &mut State, id: MigrationId) {
    let Some((migration, live)) = state.active(id) else { return };
    let reason = failure(&migration, live);
    let end = if migration.cancelled { End::Cancelled } else { End::RolledBack };
    stand_stable(state, &migration, &migration.source.clone());
    leave_source(state, &migration, reason, end);
}

fn roll_back_for(state: &mut State, id: MigrationId, why: String) {
    if let Some(live) = state.live.get_mut(&id) {
        live.reason = Some(why);
    }
    roll_back(state, id);
}

/// Turns back a session that has begun, unless it has committed.
pub(crate) fn give_up(state: &mut State, id: MigrationId, why: &str) {
    let Some((migration, _)) = state.active(id) else { return };
    let standing = state.store.vm(&migration.vm).map(|vm| vm.standing);
    match migration.stage {
        Stage::Preparing { .. } => roll_back_for(state, id, why.to_owned()),
        Stage::Started { .. } if standing == Some(OwnerState::Moving(id)) => {
            call_off(state, id, why)
        }
        _ => {}
    }
}

/// The commit is undone.
fn abort(state: &mut State, id: MigrationId) {
    let Some((migration, live)) = state.active(id) else { return };
    let reason = failure(&migration, live);
    stand_stable(state, &migration, &migration.source.clone());
    let generation = state.store.next();
    let kept = planted!(state, AbortKeepsGeneration);
    let generation = if kept { migration.generation } else { generation };
    state.store.change_vm(&migration.vm, |vm| vm.generation = generation);
    state.store.change_migration(id, |record| record.given_back = Some(generation));
    leave_source(state, &migration, reason, End::RolledBack);
}

/// Ends a migration whose VM is its source's: the target's copy goes, a stopped source goes on.
fn leave_source(state: &mut State, migration: &MigrationRecord, reason: String, end: End) {
    let stopped = state.live.get(&migration.id).is_some_and(|l| l.source == Source::Stopped);
    state.tell(&migration.target, Order::DiscardTarget(migration.id, reason.clone()));
    if stopped {
        release(state, migration, &migration.source, true);
    }
    end_migration(state, migration.id, end, reason);
}

/// The target owns the VM for good; its source is heard next.
fn settle(state: &mut State, id: MigrationId) {
    let Some((migration, _)) = state.active(id) else { return };
    stand_stable(state, &migration, &migration.target.clone());
    state.store.change_vm(&migration.vm, |vm| vm.generation = migration.generation);
    state.store.change_migration(id, |record| record.stage = Stage::Settling);
    post_copy::learn(state, id, Pages::Unknown);
    state.raise(Signal::Settled(Box::new(migration)));
    reconcile_settling(state, id);
}

/// The VM runs at the target. The migration ends when both agents have finished: only then can
/// the VM migrate again.
fn reconcile_settling(state: &mut State, id: MigrationId) {
    let Some((migration, live)) = state.active(id) else { return };
    if migration.awaits_pages() {
        return post_copy::watch(state, id);
    }
    let source = live.source;
    match source {
        Source::Moving => {}
        Source::Stopped => {
            if state.listed_vm(&migration.source, &migration.vm).is_some_and(is_moved_out) {
                release(state, &migration, &migration.source, false);
            }
        }
        Source::Unknown if state.is_connected(&migration.source) => {}
        Source::Runs => {
            let MigrationRecord { vm, source, target, .. } = &migration;
            state.note(
                true,
                format!("{id}: {source} reports that it runs VM {vm}, but {target} owns it"),
            );
            state.reports.astray.insert(vm.clone(), source.clone());
            end_migration(state, id, End::Moved, String::new());
        }
        Source::Unknown | Source::Gone | Source::Died => {
            if !awaits_source(state, &migration) && !awaits_target(state, &migration) {
                end_migration(state, id, End::Moved, String::new());
            } else if let Some(live) = state.live.get_mut(&id) {
                live.awaits_last_message.get_or_insert(state.now);
            }
        }
    }
}

/// The source is connected, and has not yet sent the figures of its session, or reported that
/// its copy is gone.
fn awaits_source(state: &State, migration: &MigrationRecord) -> bool {
    let Some(live) = state.live.get(&migration.id) else { return false };
    let listed = state.listed_vm(&migration.source, &migration.vm);
    state.is_connected(&migration.source)
        && (live.session != Session::Ended || listed.is_some_and(ends_by_report))
}

/// The target is connected, and has not yet reported that the VM is its own, or is gone.
fn awaits_target(state: &State, migration: &MigrationRecord) -> bool {
    let Some(live) = state.live.get(&migration.id) else { return false };
    let is_own = |copy: &VmReport| copy.migration.is_none() && copy.run_state != RunState::Dead;
    let has_finished = live.arrived
        || matches!(live.target, Target::Gone | Target::Died)
        || state.listed_vm(&migration.target, &migration.vm).is_some_and(is_own);
    let listed = state.listed_vm(&migration.target, &migration.vm);
    state.is_connected(&migration.target) && !has_finished
        || listed.is_some_and(VmReport::lacks_pages)
}

fn lose(state: &mut State, id: MigrationId) {
    let Some((migration, live)) = state.active(id) else { return };
    let died = live.target == Target::Died;
    let source_gone = live.source == Source::Gone;
    let powered_off = live.powered_off;
    let reason = match (&live.reason, died) {
        _ if powered_off => POWERED_OFF.to_owned(),
        (Some(reason), _) => reason.clone(),
        (None, true) => {
            format!("its QEMU on {} died after the VM may have run there", migration.target)
        }
        (None, false) => "its QEMU died".to_owned(),
    };
    let owner = state.store.vm(&migration.vm).map(|vm| vm.owner.clone());
    let mut owner = owner.unwrap_or_else(|| migration.source.clone());
    if !died && owner != migration.source {
        // It has never run on the target: the commit is undone.
        owner.clone_from(&migration.source);
        let generation = state.store.next();
        state.store.change_vm(&migration.vm, |vm| vm.generation = generation);
    }
    stand_stable(state, &migration, &owner);
    // The VM's own record says that too, but a domain goes off record when it is shut off.
    if owner == migration.source {
        state.store.change_migration(id, |record| record.result.died_on_source = true);
    }
    // What died where the VM belongs is its user's to start again, or to remove.
    if !died || owner != migration.target {
        state.tell(&migration.target, Order::DiscardTarget(id, reason.clone()));
    }
    if powered_off {
        state.note(false, format!("VM {} has ended: {reason}", migration.vm));
        return end_migration(state, id, End::Ended, reason);
    }
    let is_destroyed = state.listed_vm(&owner, &migration.vm).is_some_and(|vm| vm.destroyed);
    let is_removed = is_destroyed || (source_gone && was_removed(state, &migration));
    if owner == migration.source && is_removed {
        let reason = format!("it was ended on {owner}");
        state.note(false, format!("VM {} has ended: {reason}", migration.vm));
        return end_migration(state, id, End::Ended, reason);
    }
    state.note(true, format!("VM {} is lost: {reason}", migration.vm));
    end_migration(state, id, End::Lost, reason);
}

/// The source's operator has removed the VM: a host lists what has died by itself.
fn was_removed(state: &State, migration: &MigrationRecord) -> bool {
    let source = &migration.source;
    let generation = state.store.vm(&migration.vm).map(|vm| vm.generation);
    state.is_connected(source)
        && state.listed_vm(source, &migration.vm).is_none()
        && generation.is_some_and(|generation| !state.store.lost(source, generation))
}

pub(super) fn conflict(state: &mut State, id: MigrationId) {
    let Some((migration, live)) = state.active(id) else { return };
    if std::mem::replace(&mut live.conflict, true) {
        return;
    }
    let source = live.source;
    let target = live.target;
    let MigrationRecord { vm, source: from, target: to, .. } = &migration;
    let detail = format!("{from} says {source:?}, {to} says {target:?}");
    state.note(true, format!("{id}: the owner of VM {vm} is uncertain: {detail}"));
    state.happened(Action::OwnerUncertain, format!("VM {vm} in {id}"), &detail);
    state.outbox.publish = true;
}

fn stand_stable(state: &mut State, migration: &MigrationRecord, owner: &HostName) {
    state.store.change_vm(&migration.vm, |vm| {
        vm.owner = owner.clone();
        vm.standing = OwnerState::Stable;
    });
    if *owner != migration.source {
        state.raise(Signal::RoomFreed(migration.source.clone()));
    }
}

/// A host owns a VM, and no commit says that it leaves. It may be moving once more: a copy that
/// an earlier move stopped goes on all the same.
fn stays_with(state: &State, host: &HostName, vm: &VmName) -> bool {
    state
        .store
        .vm(vm)
        .is_some_and(|vm| vm.owner == *host && !matches!(vm.standing, OwnerState::Committed { .. }))
}

/// Whether the copy that a migration has stopped goes on. Once the VM may have run at the
/// target that copy is old, whoever owns the VM by now.
pub(super) fn source_goes_on(state: &State, migration: &MigrationRecord) -> bool {
    let is_old = migration.has_moved() || migration.is_lost() && !planted!(state, LostGoesOn);
    !is_old && stays_with(state, &migration.source, &migration.vm)
}

/// Tells a host what to do with a copy that moved out. It is not run beside another one: the
/// next list asks again.
pub(super) fn release(
    state: &mut State,
    migration: &MigrationRecord,
    host: &HostName,
    resume: bool,
) {
    if resume && astray::alive_beside(state, &migration.vm, &[host]).is_some() {
        return;
    }
    // Its agent would refuse.
    if !resume && state.listed_vm(host, &migration.vm).is_some_and(VmReport::lends_pages) {
        return;
    }
    let vm = state.store.vm(&migration.vm);
    let generation = vm.map_or(migration.generation, |vm| vm.generation);
    let order = Order::ReleaseSource { migration: migration.id, generation, resume };
    state.tell(host, order);
}

/// Ends a migration; ownership is settled before.
pub(crate) fn end_migration(state: &mut State, id: MigrationId, end: End, reason: String) {
    let at = state.now;
    let live = state.live.remove(&id);

    let not_converged = live.as_ref().is_some_and(|live| live.not_converged);
    let setback = live.as_ref().map(|live| live.setback).unwrap_or_default();
    let was_uncertain = live.as_ref().is_some_and(|live| live.conflict);
    let remark = live.as_ref().and_then(|live| live.remark.clone()).filter(|_| end == End::Moved);
    if let Some(remark) = &remark {
        state.note(true, format!("{id}: its VM has moved, but {remark}"));
    }
    let reason = remark.unwrap_or(reason);
    state.store.change_migration(id, |record| {
        if let Some(live) = live
            && record.result.counters == Counters::default()
        {
            record.result.counters = live.progress.counters;
        }
        record.stage = Stage::Ended { end, reason, at };
    });

    let Some(record) = state.store.migration(id).cloned() else { return };
    if end == End::Lost || was_uncertain {
        tell_of_end(state, &record, was_uncertain);
    }
    state.raise(Signal::Ended { migration: Box::new(record), end, not_converged, setback });
}

/// Operators ask what became of a VM that is lost, or was uncertain.
pub(crate) fn tell_of_end(state: &mut State, record: &MigrationRecord, was_uncertain: bool) {
    let Stage::Ended { end, reason, .. } = &record.stage else { return };
    let action = if was_uncertain { Action::OwnerSettled } else { Action::VmLost };
    let dash = if reason.is_empty() { "" } else { ": " };
    let detail = format!("{end}{dash}{reason}");
    state.happened(action, format!("VM {} in {}", record.vm, record.id), &detail);
}

/// Gives up a move whose target is silent for too long and cannot have begun. The VM is not
/// touched: its source was never told.
pub(super) fn give_up_silent(state: &mut State, id: MigrationId) {
    let now = state.now;
    let Some((migration, live)) = state.active(id) else { return };
    let session = live.session;
    let since = live.awaits_last_message;
    let removes_domain = session != Session::Ended
        && state.listed_vm(&migration.source, &migration.vm).is_some_and(VmReport::is_domain);
    let limit = if removes_domain { DOMAIN_REMOVED_WITHIN_NS } else { LAST_MESSAGE_WITHIN_NS };
    let overdue = since.is_some_and(|since| now.since(since) > limit);
    let target_silent = state.is_written_off(&migration.target);
    let source_silent = state.is_written_off(&migration.source);
    match migration.stage {
        Stage::Preparing { .. } if target_silent => {
            roll_back_for(state, id, format!("the agent of {} disconnected", migration.target));
        }
        Stage::Started { .. }
            if source_silent
                && passed(state, id) == Some(Passed::Committed)
                && planted!(state, SilenceIsEvidence) =>
        {
            stand_committed(state, id, true);
            reconcile(state, id);
        }
        Stage::Preparing { .. } | Stage::Started { .. } if is_left(state, id) => {
            let why = format!("the agent of {} was disconnected for an hour", migration.source);
            roll_back_for(state, id, why);
        }
        Stage::Started { .. } if source_silent => {
            if let Some(passed) = passed(state, id) {
                go_on_cancelling(state, id, passed);
            }
        }
        Stage::Settling if migration.awaits_pages() && !planted!(state, PostCopyTimesOut) => {
            post_copy::watch(state, id);
        }
        // What is left of its source is removed whenever that answers.
        Stage::Settling
            if source_silent
                || overdue
                || unanswered::is_unanswered(state, &migration.source, &migration.vm) =>
        {
            end_migration(state, id, End::Moved, String::new());
        }
        _ => {}
    }
}

/// A move before its commit whose source has been silent for so long that it is given up: the
/// source owns the VM, and its commit will be refused.
fn is_left(state: &State, id: MigrationId) -> bool {
    let unheard = state.live.get(&id).is_some_and(|live| live.source == Source::Unknown);
    let source = state.store.migration(id).map(|one| &one.source);
    let before = matches!(passed(state, id), Some(Passed::Preparing | Passed::Copying));
    unheard && before && source.is_some_and(|source| is_given_up(state, source))
}

/// This leader has begun so lately that the host's agent may still be dialling it.
pub(crate) fn may_return(state: &State, host: &HostName) -> bool {
    let began = state.reports.began;
    state.now.since(began) < RETURNS_WITHIN_NS
        && state.reports.silent_since.get(host) == Some(&began)
}

/// This leader began less than so many nanoseconds ago, and a host whose agent may be dialling
/// it is not heard yet. An agent that goes later is not waited for: it would hold up requests
/// that have nothing to do with it.
pub(crate) fn awaits_agents(state: &State, now: Moment, within_ns: u64) -> bool {
    let began = state.reports.began;
    let awaits_manager = state.limits.manager_per_host > 0 && state.manager.listed.is_none();
    now.since(began) < within_ns
        && (awaits_manager || state.reports.silent_since.values().any(|&since| since == began))
}

/// Tells the target to run though the source has not stopped.
#[cfg(feature = "planted-bugs")]
fn resume_early(state: &mut State, id: MigrationId) {
    let Some((migration, _)) = state.active(id) else { return };
    state.tell(&migration.target, Order::ResumeTarget(id, migration.generation));
}

/// The source of a move under way has been silent for so long that its VM stays there, as far
/// as anybody knows.
pub(crate) fn is_given_up(state: &State, host: &HostName) -> bool {
    state.silent_for(host).is_some_and(|silent| silent > WAIT_LIMIT_NS)
}

/// Only a report of its host says when such a copy has freed its devices, or whether libvirt has
/// removed its definition.
pub(super) fn ends_by_report(copy: &VmReport) -> bool {
    let holds_devices = !copy.devices.is_empty() && copy.run_state != RunState::Dead;
    holds_devices || copy.is_domain()
}

fn is_moved_out(vm: &VmReport) -> bool {
    vm.run_state == RunState::MovedOut
}

/// Why a migration did not move its VM, for people.
fn failure(migration: &MigrationRecord, live: &Live) -> String {
    if migration.cancelled {
        return "cancelled".to_owned();
    }
    // What a session says is nearer to the cause: its other end may have told of the consequence
    // before.
    if let Some(reason) = live.reason.as_deref().or(live.call_off.why()) {
        return reason.to_owned();
    }
    match (live.source, live.target) {
        (_, Target::Gone | Target::Died) => format!("the copy at {} is gone", migration.target),
        (_, Target::Orphaned) => format!("the agent of {} was restarted", migration.target),
        _ => format!("the session at {} is gone", migration.source),
    }
}
