//! The start of a recovery: an operator or the policy asks, and the host is proved dead.

use std::sync::Arc;

use rackferry_model::{Action, HostName, protection::RestartState};

use super::{RecoveryAnswer, autostart, change, of, unheard, unwatched};
use crate::{
    hosts::{cordoned, places, vouched},
    ownership::{dead, post_copy},
    protection::{kept, verdict::predates_silence},
    records::{
        HostRecord, KeptCopy, MINUTE_NS, Moment, OwnerState, Recovery, RecoveryStage, Restart,
        VmRecord,
    },
    refusal::Refusal,
    state::State,
};

/// So long a fenced host counts against the policy's limit: a VM may crash one host after another.
const COUNTS_NS: u64 = 60 * MINUTE_NS;
const FOUND_WITHIN_NS: u64 = MINUTE_NS / 4;

/// `force`: the caller has powered the host off.
pub(crate) fn recover(
    state: &mut State,
    host: &HostName,
    places: Vec<String>,
    force: bool,
) -> Result<(), Refusal> {
    state.store.host(host).ok_or_else(|| Refusal::UnknownHost(host.clone()))?;
    places::resolve(state, &places)?;
    if state.is_connected(host) {
        return Err(Refusal::Connected(host.clone()));
    }
    let is_dead = force || state.is_declared_dead(host);
    if !is_dead && !state.limits.recovery.fences {
        return Err(Refusal::NotFenced(host.clone()));
    }
    begin(state, host, places, false);
    if force {
        vouched::vouch(state, host);
    }
    if is_dead { fenced(state, host) } else { Ok(()) }
}

fn begin(state: &mut State, host: &HostName, places: Vec<String>, is_automatic: bool) {
    let earlier = of(state, host);
    let is_fencing = |it: &&Recovery| it.stage == RecoveryStage::Fencing;
    let since = earlier.filter(is_fencing).map_or(state.now, |it| it.since);
    let mut restarts = earlier.map(|it| it.restarts.clone()).unwrap_or_default();
    restarts.retain(|_, restart| restart.host.is_some());
    // An operator's earlier word has expired if the host may have run since.
    let still_off = earlier.filter(|it| it.stage == RecoveryStage::Fenced);
    let is_as_saved = still_off.is_some_and(|it| it.is_as_saved);
    let stays_off = still_off.is_some_and(|it| it.stays_off);
    let stage = RecoveryStage::Fencing;
    let recovery =
        Recovery { since, stage, places, restarts, is_automatic, is_as_saved, stays_off };
    state.store.change_host(host, |host| host.recovery = Some(Arc::new(recovery)));
}

/// Its VMs, unless they are known to be powered off.
fn running<'a>(state: &'a State, host: &'a HostName) -> impl Iterator<Item = &'a VmRecord> {
    let vms = state.store.index().vms_of_host(host).filter(|vm| !state.store.is_managed(vm));
    let vms = vms.filter_map(|vm| state.store.vm(vm));
    vms.filter(|vm| {
        vm.saved.as_ref().is_none_or(|it| !it.packed.is_empty() || !it.obstacle.is_empty())
    })
}

/// VMs that are committed to leave it. Their targets may not have got their last pages.
pub(super) fn leaving<'a>(
    state: &'a State,
    host: &'a HostName,
) -> impl Iterator<Item = &'a VmRecord> {
    let migrations = state.store.index().begun_from(host);
    migrations.filter_map(|id| state.store.migration(id)).filter_map(|migration| {
        let vm = state.store.vm(&migration.vm)?;
        (matches!(vm.standing, OwnerState::Committed { .. }) || migration.awaits_pages())
            .then_some(vm)
    })
}

fn fenced(state: &mut State, host: &HostName) -> Result<(), Refusal> {
    dead::declare_dead(state, host, None)?;
    let may_return = leaving(state, host).filter(|vm| state.is_connected(&vm.owner));
    let vms = running(state, host).chain(may_return);
    let vms = vms.map(|vm| (vm.name.clone(), vm.uuid.clone(), autostart::is_held(state, &vm.name)));
    let vms = Vec::from_iter(vms);
    change(state, host, |recovery| {
        recovery.stage = RecoveryStage::Fenced;
        for (vm, uuid, was_paired) in vms {
            recovery.restarts.entry(vm).or_insert(Restart {
                uuid,
                state: RestartState::Waiting,
                host: None,
                refused_by: Vec::new(),
                reason: String::new(),
                copy: None,
                was_paired,
            });
        }
    });
    Ok(())
}

pub(super) fn answered(state: &mut State, host: &HostName, since: Moment, answer: RecoveryAnswer) {
    let is_due =
        of(state, host).is_some_and(|it| (&it.stage, it.since) == (&RecoveryStage::Fencing, since));
    let done = match answer {
        RecoveryAnswer::Refused(why) | RecoveryAnswer::Unknown(why)
            if !planted!(state, FailedFenceCounts) =>
        {
            Err(why)
        }
        _ if is_due => fenced(state, host).map_err(|why| why.to_string()),
        _ => Ok(()),
    };
    let detail = done.as_ref().map_or_else(|why| format!("failed: {why}"), |()| "it is off".into());
    state.note(true, format!("fencing {host}: {detail}"));
    state.happened(Action::Fenced, host.as_str(), &detail);
    if let (Err(why), true) = (done, is_due) {
        change(state, host, |recovery| recovery.stage = RecoveryStage::NotFenced(why));
    }
}

/// Whether a copy is about as new as its owner's disks. Only an operator falls back to an older
/// one, as those may come back with their host.
pub(super) fn is_recent(state: &State, kept: &KeptCopy) -> bool {
    let silent = state.silent_for(&kept.owner).unwrap_or(0);
    state.now.since(kept.at) <= silent.saturating_add(MINUTE_NS)
}

/// Under a new leader the agent may just not have found it yet.
pub(super) fn may_fence(state: &State, host: &HostName, since: Moment) -> bool {
    state
        .reports
        .silent_since
        .get(host)
        .is_some_and(|at| *at < since || state.now.since(*at) > FOUND_WITHIN_NS)
}

/// Recovers hosts that are silent for too long, unless they are cordoned or too many. `outage`: when
/// they were last too many; the last one to reconnect is not dead.
pub(super) fn apply_policy(state: &mut State, outage: &mut Moment) {
    let limits = state.limits.recovery;
    let now = state.now;
    if !limits.fences || limits.after_ns == 0 {
        return;
    }
    let is_missed = |host: &&HostRecord| {
        !host.declared_dead
            && state.silent_for(&host.name).is_some()
            && !cordoned::is_cordoned(state, &host.name)
            && running(state, &host.name).next().is_some()
    };
    let is_fenced = |host: &&HostRecord| {
        host.declared_dead
            && host.recovery.as_ref().is_some_and(|it| now.since(it.since) < COUNTS_NS)
    };
    let hosts = || state.store.hosts().values();
    let down = hosts().filter(|host| is_missed(host) || is_fenced(host)).count();
    if down > limits.max_hosts as usize || state.reports.agents.iter().next().is_none() {
        *outage = now;
    }
    let is_past = |at| now.since(at) > limits.after_ns;
    let gains = |vm: &VmRecord, is_one_unheard: bool| {
        let can_go_on = vm.is_restartable() && !(is_one_unheard && unheard::has_no_lock(vm))
            || state.store.pair(&vm.name).is_some_and(|it| !predates_silence(state, &vm.name, it))
            || kept::usable(state, &vm.name).is_some_and(|it| is_recent(state, it));
        can_go_on && !autostart::would_run_twice(state, vm)
    };
    let is_due = |host: &&HostRecord| {
        is_past(*outage)
            // It may only be cut off, and has part of the memory of a VM that runs elsewhere.
            && !post_copy::is_lender(state, &host.name)
            && !unwatched::fence_may_harm(state, &host.name)
            && state.silent_for(&host.name) > Some(limits.after_ns)
            && running(state, &host.name).any(|vm| gains(vm, false))
            && host.recovery.as_ref().is_none_or(|it| it.is_over() && is_past(it.since))
    };
    let mut due =
        Vec::from_iter(hosts().filter(is_missed).filter(is_due).map(|it| it.name.clone()));
    // A host may only be cut off, so it is not powered off for restarts that would wait.
    let is_fencing = |host| of(state, host).is_some_and(|it| it.stage == RecoveryStage::Fencing);
    if vouched::doubted(state).any(|host| !due.contains(host) && !is_fencing(host)) {
        due.retain(|host| running(state, host).any(|vm| gains(vm, true)));
    }
    for host in due {
        state.happened(Action::Recover, host.as_str(), "by policy");
        begin(state, &host, Vec::new(), true);
    }
}
