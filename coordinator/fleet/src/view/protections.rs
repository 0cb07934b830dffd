//! Protected VMs, and their problems.

use rackferry_model::{
    HostName, ProblemCode, VmName,
    protection::{DISK_ERROR, Protection, ProtectionState, ReplicaState},
    view::Received,
};

use super::problems::{Problem, about};
use crate::{
    protection::{
        devices, kept,
        verdict::{OUTDATED_MS, SILENT_MS, Side},
    },
    records::{KeptCopy, Pair, PairStage, ProtectionRecord},
    recovery,
    state::State,
};

pub(crate) fn view(state: &State, record: &ProtectionRecord) -> Option<Protection> {
    let vm = state.store.vm(&record.vm).filter(|_| record.is_wanted)?;
    let mut view = Protection {
        vm: vm.name.clone(),
        mode: Received(Some(record.mode)),
        budget_percent: record.budget_percent,
        state: Received(Some(ProtectionState::Unprotected)),
        host: vm.owner.clone(),
        backup_host: None,
        checkpoint_age_ms: None,
        reason: record.failure.as_ref().map(|failure| failure.why.clone()).unwrap_or_default(),
        figures: Default::default(),
    };
    let Some(pair) = &record.pair else { return Some(view) };
    let [primary, backup] = Side::both(state, &vm.name, pair);
    let is_ready = |side: &Side| side.state == Some(ReplicaState::Ready);
    view.state.0 = Some(match pair.stage {
        PairStage::Seeding => ProtectionState::Seeding,
        PairStage::Protected if is_ready(&primary) && is_ready(&backup) => {
            ProtectionState::Protected
        }
        PairStage::Protected => ProtectionState::Unknown,
        _ => ProtectionState::FailingOver,
    });
    if pair.stage != PairStage::Seeding {
        view.reason.clear();
    }
    view.backup_host = Some(pair.backup.clone());
    view.checkpoint_age_ms = is_ready(&backup).then_some(backup.age_ms);
    let report = state.replica(&pair.primary, &vm.name, pair.session);
    Some(Protection { figures: report.map(|report| report.figures).unwrap_or_default(), ..view })
}

pub(super) fn problem(state: &State, record: &ProtectionRecord) -> Option<Problem> {
    let Protection { vm, host, reason, .. } = view(state, record)?;
    let (code, cause, fix) = match record.pair.as_ref().filter(|it| it.stage != PairStage::Seeding)
    {
        Some(pair) => of_pair(state, record, pair)?,
        None if is_silent(state, &host) => without_primary(state, &vm, &host),
        None if record.kept.as_ref().is_some_and(|kept| kept.is_last) => (
            ProblemCode::VmDown,
            format!(
                "{host} died while it took the VM over; only kept copies of its disks are left"
            ),
            format!("stop the agent of {host}, then: rackferry recover {host} --force"),
        ),
        None if reason.is_empty() => (
            ProblemCode::Unprotected,
            "its backup is not ready yet".into(),
            "wait; see rackferry protection list".into(),
        ),
        None => (
            ProblemCode::Unprotected,
            format!("it has no backup: {reason}"),
            format!("it is retried; to retry now: rackferry protect {vm}"),
        ),
    };
    Some(Problem { vm: Some(vm), ..about(code, &host, cause, fix) })
}

/// An agent reports its primaries each second, so it may be missed before its connection is.
fn is_silent(state: &State, host: &HostName) -> bool {
    state.reports.agents.get(host).is_none_or(|agent| {
        let is_late = |at| state.now.since(at) / 1_000_000 > SILENT_MS;
        agent.replicas.as_ref().is_some_and(|(all, at)| !all.is_empty() && is_late(*at))
    })
}

fn without_primary(state: &State, vm: &VmName, host: &HostName) -> (ProblemCode, String, String) {
    let cause = format!("its host {host} does not report, and it has no backup");
    let restart = recovery::of(state, host).and_then(|it| it.restarts.get(vm));
    let refusal = |it: &KeptCopy| restart.filter(|restart| restart.refused_by.contains(&it.host));
    let (cause, fix) = match kept::usable(state, vm) {
        Some(it) if refusal(it).is_some() => (
            format!(
                "{cause}; it has not booted from its copy: {}",
                restart.map_or("", |it| &it.reason)
            ),
            format!("mend that, then: rackferry recover {host}; or bring {host} back"),
        ),
        Some(it) => {
            (format!("{cause}; it can boot from {}", kept::describe(state, it)), kept::advice(it))
        }
        None => (format!("{cause}; its only disks are there"), super::advice::start_agent(host)),
    };
    (ProblemCode::Unprotected, cause, fix)
}

fn of_pair(
    state: &State,
    record: &ProtectionRecord,
    pair: &Pair,
) -> Option<(ProblemCode, String, String)> {
    let vm = &record.vm;
    let Pair { primary: host, backup: other, .. } = pair;
    let [primary, backup] = Side::both(state, vm, pair);
    let age = format!("its backup on {other} is {} s old", backup.age_ms / 1000);
    let is_dead = primary.state == Some(ReplicaState::Died);
    let has_disk_error =
        state.replica(host, vm, pair.session).is_some_and(|it| it.reason == DISK_ERROR);
    let own_disks = format!(
        "; or, to boot it from its newer disks on {host}: rackferry unprotect --force {vm}"
    );
    let is_moving = matches!(pair.stage, PairStage::Loading | PairStage::TakenOver);
    Some(if devices::may_be_torn(state, vm, pair) {
        let [cause, fix] = devices::explain_torn(vm, pair);
        (ProblemCode::VmDown, cause, fix)
    } else if backup.state.is_none() {
        let code =
            if is_dead || is_moving { ProblemCode::Halted } else { ProblemCode::Unprotected };
        let mut fix = super::advice::start_agent(other);
        if is_dead && !is_moving && !is_silent(state, host) {
            fix += &own_disks;
        }
        (code, format!("its backup's host {other} does not report"), fix)
    } else if pair.is_rolling_back() {
        let cause = format!("{other} rolls its block devices back to the last checkpoint");
        (ProblemCode::Halted, cause, format!("wait; errors are in the log of the agent of {other}"))
    } else if is_moving {
        return None;
    } else if is_dead {
        let mut fix = format!("to continue from the backup: rackferry failover {vm}");
        if !is_silent(state, host) {
            fix += &own_disks;
        }
        (ProblemCode::VmDown, format!("it is down, and {age}"), fix)
    } else if primary.state.is_some() && has_disk_error {
        let fix = format!("to continue from the backup: rackferry failover --force {vm}");
        (ProblemCode::Halted, format!("{DISK_ERROR}, and {age}"), fix)
    } else if backup.age_ms <= OUTDATED_MS {
        return None;
    } else if primary.state == Some(ReplicaState::Ready) {
        let fix =
            "resume the VM if it is paused; else give it more bandwidth: rackferry limit show";
        (ProblemCode::Unprotected, age, fix.into())
    } else {
        let fix = format!("if it no longer runs on {host}: rackferry failover --force {vm}");
        (ProblemCode::Unprotected, format!("it does not answer, and {age}"), fix)
    })
}
