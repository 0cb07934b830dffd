//! Protected VMs, and their problems.

use rackferry_model::{
    HostName, ProblemCode, VmName,
    protection::{DISK_ERROR, Protection, ProtectionState, ReplicaCause, ReplicaState},
    view::Received,
};

use super::problems::{Problem, about, copy_problem};
use crate::{
    ownership::{reconcile::may_return, unmanaged::definitions_of},
    protection::{
        devices, down, kept, orphans, policy, shared,
        verdict::{OUTDATED_MS, Side, awaits_operator, is_silent, may_be_outdated},
        way_out,
    },
    records::{KeptCopy, Pair, PairStage, ProtectionRecord, shorten},
    recovery,
    state::{Agent, State},
};

pub(crate) fn view(state: &State, record: &ProtectionRecord) -> Option<Protection> {
    let vm = state.store.vm(&record.vm).filter(|_| record.is_wanted || record.policy.is_some())?;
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
    let Some(pair) = &record.pair else {
        if record.policy.is_some() {
            let failure = Some(view.reason).filter(|why| !why.is_empty());
            let why = policy::obstacle(state, record).or(failure);
            view.reason = why.unwrap_or_else(|| "it waits for its turn".into());
        }
        return Some(view);
    };
    let [primary, backup] = Side::both(state, &vm.name, pair);
    let is_ready = |side: &Side| side.state == Some(ReplicaState::Ready);
    view.state.0 = Some(match pair.stage {
        PairStage::Seeding if is_silent(state, &vm.owner) && !may_return(state, &vm.owner) => {
            view.reason = format!("{} does not report", vm.owner);
            ProtectionState::Unknown
        }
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
    if let Some(orphan) = record.open_orphans().next() {
        let [cause, fix] = orphans::explain(state, &record.vm, orphan);
        let problem = about(ProblemCode::OwnerUncertain, &orphan.primary, cause, fix);
        return Some(Problem { vm: Some(record.vm.clone()), ..problem });
    }
    if let Some(host) = &record.ended_on {
        return Some(ended(state, &record.vm, host));
    }
    let Protection { vm, host, reason, .. } = view(state, record)?;
    let of_copy = state.listed_vm(&host, &vm).and_then(|it| copy_problem(state, &host, it));
    let (code, cause, fix) = match record.pair.as_ref().filter(|it| it.stage != PairStage::Seeding)
    {
        Some(pair) => {
            of_pair(state, record, pair).or_else(|| short_of_policy(state, record, pair))?
        }
        None if !record.is_wanted => {
            (ProblemCode::Unprotected, reason, format!("rackferry protect {vm}"))
        }
        // Without a backup so far, nothing is known about its disks.
        None if is_silent(state, &host)
            && (record.moves_by_failover() || record.kept.is_some()) =>
        {
            without_primary(state, &vm, &host)
        }
        None if record.kept.as_ref().is_some_and(|kept| kept.is_last) => (
            ProblemCode::VmDown,
            format!(
                "{host} died while it took the VM over; only kept copies of its disks are left"
            ),
            format!("stop the agent of {host}, then: rackferry recover {host} --force"),
        ),
        None if of_copy.is_some_and(|it| it.kind == ProblemCode::VmDown) => return None,
        None if state.has_replica(&host, &vm)
            && state.listed_vm(&host, &vm).is_some_and(down::has_crashed) =>
        {
            let cause = "its QEMU died, no backup took over, and its agent still ends the pair";
            let fix = format!("wait; if this lasts, check libvirt, disk and agent's log on {host}");
            (ProblemCode::VmDown, cause.into(), fix)
        }
        None if reason.is_empty() => (
            ProblemCode::Unprotected,
            "its backup is not ready yet".into(),
            "wait; see rackferry protection list".into(),
        ),
        None => (
            ProblemCode::Unprotected,
            format!("it has no backup: {reason}"),
            match way_out(state, record) {
                Some(to) => format!("allow another host: rackferry protect {vm} --to {to}"),
                None => format!("it is retried; to retry now: rackferry protect {vm}"),
            },
        ),
    };
    let cause = match policy::of(state, &vm) {
        Some(policy) => format!("{cause} (policy {})", policy.name),
        None => cause,
    };
    Some(Problem { vm: Some(vm), ..about(code, &host, cause, fix) })
}

/// A protected domain that was shut down, destroyed or saved, perhaps with its host.
fn ended(state: &State, vm: &VmName, last_host: &HostName) -> Problem {
    // An evacuation may have moved its definition since.
    let defined = Vec::from_iter(definitions_of(state, vm, None));
    let host = if let [only] = defined[..] { only } else { last_host };
    let cause = format!(
        "it is protected, but was shut down, destroyed or saved on {last_host}, perhaps by a \
         shutdown of that host"
    );
    let start = if defined.contains(&host) || !state.is_connected(host) {
        format!("unless it runs elsewhere, start it on {host}: virsh start {vm}")
    } else {
        "unless it runs elsewhere, define and start it on a host that has its disks".to_owned()
    };
    let fix = format!("{start}; if it is meant to be off: rackferry unprotect {vm}");
    Problem { vm: Some(vm.clone()), ..about(ProblemCode::VmDown, host, cause, fix) }
}

/// Its backup is current, but not what its policy asks for.
fn short_of_policy(
    state: &State,
    record: &ProtectionRecord,
    pair: &Pair,
) -> Option<(ProblemCode, String, String)> {
    let vm = &record.vm;
    let policy = policy::of(state, vm).filter(|_| pair.stage == PairStage::Protected)?;
    let (what, option, failure) = if record.mode != policy.mode {
        (format!("it is still in {} mode", record.mode), "", None)
    } else if policy::is_too_near(state, record) {
        let what = format!("its backup on {} is in its own rack", pair.backup);
        (what, " --to RACK", record.failure.as_ref())
    } else {
        return None;
    };
    let why = policy::obstacle(state, record).unwrap_or_else(|| match failure {
        Some(it) if it.why.is_empty() => format!("{} did not take it", shorten(&it.hosts)),
        Some(it) => it.why.clone(),
        None => "it waits for its turn".into(),
    });
    let fix = format!("it is retried; to retry now: rackferry protect {vm}{option}");
    Some((ProblemCode::Unprotected, format!("{what}: {why}"), fix))
}

/// VMs of policies that run on a host whose agent does not manage them.
pub(super) fn unmanaged<'a>(
    state: &'a State,
    host: &'a HostName,
    agent: &'a Agent,
) -> impl Iterator<Item = Problem> + 'a {
    agent.strangers.iter().flat_map(|it| &it.names).filter_map(move |name| {
        let vm = VmName::from(name.as_str());
        let policy = policy::of(state, &vm).filter(|_| state.store.vm(&vm).is_none())?;
        let cause = format!("it has no backup: no agent manages it (policy {})", policy.name);
        let fix = "add it to [libvirt] in agent.toml, or start it with rackferry-agent vm start";
        Some(Problem { vm: Some(vm), ..about(ProblemCode::Unprotected, host, cause, fix.into()) })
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
        Some(it) => (
            format!("{cause}; it can boot from {}", kept::describe(state, vm, it)),
            kept::advice(it),
        ),
        None if shared::has_only_shared_files(state, vm) => (
            format!("{cause}; it can boot from its shared disks"),
            format!("if {host} is lost, power it off, then: rackferry recover {host} --force"),
        ),
        None => (format!("{cause}; its only disks are there"), super::advice::start_agent(host)),
    };
    (ProblemCode::Unprotected, cause, fix)
}

/// The primary's local disks may have been written since the backup's checkpoint.
fn unproven(
    vm: &VmName,
    host: &HostName,
    is_dead: bool,
    age: &str,
) -> (ProblemCode, String, String) {
    if is_dead {
        let fix = format!(
            "to boot it from its newer disks on {host}: rackferry unprotect --force {vm}; or, to \
             continue from the backup without what was written since: rackferry failover --force {vm}"
        );
        return (ProblemCode::VmDown, format!("it is down, and {age}"), fix);
    }
    let cause = format!("it does not answer, and {age}; its disks on {host} may be newer");
    let fix = format!(
        "bring {host} and its agent back; if that host is lost, power it off, then continue \
         without what was written since: rackferry failover --force {vm}"
    );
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
        state.replica(host, vm, pair.session).is_some_and(|it| it.cause == ReplicaCause::DiskError);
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
        if is_dead && pair.stage != PairStage::TakenOver && !is_silent(state, host) {
            fix += &own_disks;
        }
        (code, format!("its backup's host {other} does not report"), fix)
    } else if let Some(third) = devices::unheard_host(state, pair) {
        let [cause, fix] = devices::explain_unheard(third);
        (ProblemCode::VmDown, cause, fix)
    } else if pair.is_rolling_back() {
        let cause = format!("{other} rolls its block devices back to the last checkpoint");
        (ProblemCode::Halted, cause, format!("wait; errors are in the log of the agent of {other}"))
    } else if is_moving && !awaits_operator(state, vm, pair) {
        return None;
    } else if may_be_outdated(state, vm, pair) {
        return Some(unproven(vm, host, is_dead && !is_silent(state, host), &age));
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
