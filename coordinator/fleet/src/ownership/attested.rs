//! Reports of hosts about their migrations, reduced to the terms of the ownership table.

use rackferry_model::{
    HostName, MigrationId, RunState,
    control::{Progress, VmReport},
};

use super::{prepare, reconcile, table::Passed, unmanaged};
use crate::{
    records::Stage,
    state::{Source, State, Target},
};

/// What a host attested came through a stream that is gone.
pub(super) fn forget_words(state: &mut State, host: &HostName) {
    for id in state.active_on(host) {
        let Some(migration) = state.store.migration(id) else { continue };
        let Some(live) = state.live.get_mut(&id) else { continue };
        if migration.source == *host {
            live.source = Source::Unknown;
            live.call_off.forget_told();
            live.told = None;
            live.force_told = false;
            live.progress =
                Progress { dirty_bytes_per_second: 0, send_bytes_per_second: 0, ..live.progress };
        }
        if migration.target == *host {
            live.target = Target::Unknown;
            live.ready = false;
        }
    }
}

/// Reduces a host's list to its word on one migration.
pub(super) fn hear_list(state: &mut State, id: MigrationId, host: &HostName, hello: bool) {
    let died_is_gone = planted!(state, DiedIsGone);
    let early_counts = planted!(state, EarlyListsCount);
    let may_roll_back =
        matches!(reconcile::passed(state, id), Some(Passed::Copying | Passed::Committed));
    let is_uncommitted =
        matches!(reconcile::passed(state, id), Some(Passed::Preparing | Passed::Copying));
    let Some(migration) = state.store.migration(id) else { return };
    let Some(agent) = state.reports.agents.get(host) else { return };
    let lost = state.store.lost(host, migration.generation);
    let is_domain = state.store.vm(&migration.vm).is_some_and(|vm| vm.is_domain());
    let Some(live) = state.live.get_mut(&id) else { return };
    let listed = agent.vms.get(&migration.vm);
    // A copy on the target counts only if this migration has brought it.
    let counts = |vm: &&VmReport| migration.source == *host || vm.migration == Some(id);
    live.powered_off |= listed.filter(counts).is_some_and(|vm| vm.powered_off);
    if migration.source == *host {
        let (session, settling) = match &migration.stage {
            Stage::Started { source_boot, .. } => (Some(source_boot), false),
            stage => (None, *stage == Stage::Settling),
        };
        let alive = (settling || session == Some(&agent.boot))
            && listed.is_some_and(|vm| vm.migration == Some(id));
        // What an earlier stream carried has come by now, or is lost: also the order to start.
        if alive || (hello && session.is_some()) {
            live.session.hear();
        }
        // A list from before the order to start must not look like the end of the session. An
        // agent that was restarted since never had the order.
        let conclusive = live.session.is_heard() || session != Some(&agent.boot) || early_counts;
        match source_word(listed, alive, conclusive) {
            // The session's last message follows on this stream, and its cause decides about
            // the retry. If it does not come, the next list ends the migration.
            Some(Source::Runs)
                if may_roll_back && live.source == Source::Moving && !live.end_is_due =>
            {
                live.end_is_due = true;
            }
            Some(word) => live.source = word,
            None => {}
        }
    } else {
        // Our copy loses its mark only after a commit. Before that, `virsh migrate` has brought one
        // without a mark, and ours is gone.
        let is_foreign = |vm: &VmReport| is_uncommitted && vm.is_domain();
        let ours = listed.filter(|vm| vm.migration.map_or(!is_foreign(vm), |other| other == id));
        let (boot, conclusive) = match &migration.stage {
            Stage::Preparing { target_boot } => (Some(target_boot), live.ready),
            Stage::Started { target_boot, .. } => (Some(target_boot), true),
            _ => (None, true),
        };
        let word = target_word(ours, boot == Some(&agent.boot), conclusive);
        // An agent of 0.5 bars no definition, so anybody could start the domain while it was away.
        let was_open = is_domain
            && !is_uncommitted
            && agent.is_unnumbered()
            && boot.is_some_and(|boot| *boot != agent.boot);
        let word = match word {
            Some(Target::Gone) if was_open => Some(Target::Died),
            // An installation that is dead may have run it.
            Some(Target::Gone) if listed.is_none() && lost => Some(Target::Died),
            word => word,
        };
        if let Some(word) = word {
            live.target = if died_is_gone && word == Target::Died { Target::Gone } else { word };
        }
    }
    // The order to prepare may have been lost with the stream before, or could not be given
    // again without the source; to repeat it does no harm.
    if hello && matches!(live.target, Target::Unknown | Target::Paused) {
        prepare::repeat_prepare(state, id);
    }
}

/// Notes that a source's list shows the VM running after the commit, by an order that was not
/// Rackferry's. That stays true when this copy has ended again.
pub(super) fn notice_restart(state: &mut State, id: MigrationId, host: &HostName) {
    let Some(migration) = state.store.migration(id) else { return };
    let passed = reconcile::passed(state, id).filter(|_| migration.source == *host);
    let runs = |vm: &VmReport| vm.is_domain() && vm.run_state == RunState::Running;
    let unmanaged = || unmanaged::unmanaged_copies(state, &migration.vm).any(|at| at == host);
    let restarted = match passed {
        Some(Passed::Committed) => unmanaged(),
        Some(Passed::Stopped) => {
            // A list that still counts the domain to a session may be older than the message
            // that it has stopped.
            let is_news = state.live.get(&id).is_some_and(|live| live.source == Source::Runs);
            unmanaged() || is_news && state.listed_vm(host, &migration.vm).is_some_and(runs)
        }
        _ => false,
    };
    if let Some(live) = state.live.get_mut(&id) {
        live.restarted |= restarted;
    }
}

/// What a source's list says, or nothing new.
fn source_word(listed: Option<&VmReport>, alive: bool, conclusive: bool) -> Option<Source> {
    let may_have_run = listed.is_some_and(|vm| vm.may_have_run);
    let is_unmarked = listed.is_some_and(|vm| vm.migration.is_none());
    match listed.map(|vm| vm.run_state) {
        // Somebody else's migration has stopped it, so it has run since our target's copy was made.
        Some(RunState::MovedOut) if is_unmarked => conclusive.then_some(Source::Runs),
        Some(RunState::Dead) if may_have_run => Some(Source::Died),
        None | Some(RunState::Dead) => Some(Source::Gone),
        Some(RunState::MovedOut) => Some(Source::Stopped),
        Some(RunState::Running | RunState::Paused) if alive => Some(Source::Moving),
        Some(RunState::Running | RunState::Paused) => conclusive.then_some(Source::Runs),
        Some(RunState::Incoming | RunState::Loaded | RunState::Unknown) => None,
    }
}

/// What a target's list says, or nothing new. `listed` is the copy of this migration.
fn target_word(listed: Option<&VmReport>, alive: bool, conclusive: bool) -> Option<Target> {
    let Some(vm) = listed else { return conclusive.then_some(Target::Gone) };
    match vm.run_state {
        // A body without a number may be older than the migration.
        RunState::Dead | RunState::MovedOut if !conclusive && vm.migration.is_none() => None,
        RunState::Dead if vm.may_have_run => Some(Target::Died),
        RunState::Dead | RunState::MovedOut => Some(Target::Gone),
        RunState::Running | RunState::Paused => Some(Target::Runs),
        RunState::Incoming | RunState::Loaded if alive => Some(Target::Paused),
        RunState::Incoming | RunState::Loaded => Some(Target::Orphaned),
        RunState::Unknown => None,
    }
}
