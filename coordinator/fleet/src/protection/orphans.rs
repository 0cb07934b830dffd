//! Pairs from before a restore of the coordinators, which only their agents know (decision 103).
//!
//! **Invariant:** such a primary is released, and its VM started, only after its backup has
//! reported that it was never ordered to run, or by an operator's force.

use rackferry_model::{
    HostName, RunState, VmName,
    protection::{ReplicaOrigin, ReplicaReport, ReplicaRole, ReplicaState, ReplicaTask},
};

use super::can_protect;
use crate::{
    ownership::{astray::alive_beside, starting::OwnedElsewhere, unmanaged::differ},
    records::{
        Orphan,
        OrphanStage::{Released, TakenOver, TakingOver, Unknown},
        ProtectionRecord,
    },
    state::{Signal, State},
};

/// Each needs a further failover whose primary has not been heard since.
const ORPHANS_PER_VM: usize = 8;

/// The pair of a copy that an earlier cluster has made.
pub(super) fn of_report(state: &State, host: &HostName, report: &ReplicaReport) -> Option<Orphan> {
    let ReplicaOrigin { incarnation, peer, role } = report.origin.as_ref()?;
    let (primary, backup, stage) = match (role, report.state) {
        _ if *incarnation >= state.store.incarnation() => return None,
        (ReplicaRole::Primary, ReplicaState::Done) => return None,
        (ReplicaRole::Primary, _) => (host, peer, Unknown),
        (ReplicaRole::Backup, _) => (peer, host, Released),
        // A new agent has yet to look at its QEMU.
        (_, ReplicaState::Seeding) => (peer, host, TakingOver(Some(ReplicaTask::StandBy))),
        // Its QEMU lives, so its host was not fenced, and the order holds.
        (_, ReplicaState::Loaded) => (peer, host, TakingOver(Some(ReplicaTask::Run))),
        _ => (peer, host, TakingOver(None)),
    };
    Some(Orphan {
        session: report.session,
        primary: primary.clone(),
        backup: backup.clone(),
        stage,
    })
}

fn is_same(one: &Orphan, other: &Orphan) -> bool {
    (one.session, &one.primary, &one.backup) == (other.session, &other.primary, &other.backup)
}

/// Whether a host still has its side of the pair. None if it does not report.
fn has(state: &State, vm: &VmName, host: &HostName, orphan: &Orphan) -> Option<bool> {
    let found = state.replica(host, vm, orphan.session).and_then(|it| of_report(state, host, it));
    can_protect(state, host).then(|| found.is_some_and(|it| is_same(&it, orphan)))
}

pub(super) fn learn(state: &State, record: &mut ProtectionRecord, mut new: Orphan) {
    let is_started_anew = has(state, &record.vm, &new.primary, &new) == Some(false);
    let own: &[_] = if is_started_anew { &[&new.backup] } else { &[&new.backup, &new.primary] };
    if matches!(new.stage, TakingOver(_)) && alive_beside(state, &record.vm, own).is_some() {
        new.stage = TakingOver(None);
    }
    let has_room = record.orphans.len() < ORPHANS_PER_VM;
    match record.orphans.iter_mut().find(|it| is_same(it, &new)) {
        Some(known) if known.stage != Released && new.stage != Unknown => *known = new,
        None if has_room => record.orphans.push(new),
        _ => {}
    }
}

/// Fences the primaries that were replaced, and forgets the pairs that are over.
pub(super) fn settle(state: &mut State, record: &mut ProtectionRecord) {
    let vm = record.vm.clone();
    for mut orphan in std::mem::take(&mut record.orphans) {
        let [primary, backup] =
            [&orphan.primary, &orphan.backup].map(|it| has(state, &vm, it, &orphan));
        if matches!(orphan.stage, TakingOver(_)) && backup == Some(false) {
            orphan.stage = TakenOver;
        }
        let is_over = match (primary, successor(state, &vm, &orphan)) {
            _ if record.fenced.contains_key(&orphan.primary) => true,
            (Some(true), Some(host)) => {
                fence(state, record, &orphan, &host);
                true
            }
            // A silent primary reports the pair again when it returns.
            (None, Some(host)) => host == orphan.backup,
            _ => primary == Some(false),
        };
        if !is_over || matches!(orphan.stage, TakingOver(_)) {
            record.orphans.push(orphan);
        }
    }
}

/// A host that runs the VM in the primary's place. The backup's host had no such VM when the pair
/// began. On a third host it may be a stray, which must not end a primary that runs.
fn successor(state: &State, vm: &VmName, orphan: &Orphan) -> Option<HostName> {
    let old = state.listed_vm(&orphan.primary, vm);
    let runs = old.is_some_and(|it| !matches!(it.run_state, RunState::Paused | RunState::Dead));
    let found = state.reports.agents.iter().find(|(host, agent)| {
        let (Some(new), Some((replicas, _))) = (agent.vms.get(vm), &agent.replicas) else {
            return false;
        };
        new.run_state == RunState::Running
            && (**host == orphan.backup || !runs && orphan.stage != Released)
            && replicas.get(vm).is_none_or(|it| it.session >= orphan.session)
            && !differ(new.uuid.as_ref(), old.and_then(|it| it.uuid.as_ref()))
    });
    found.map(|(host, _)| host.clone())
}

fn fence(state: &mut State, record: &mut ProtectionRecord, orphan: &Orphan, host: &HostName) {
    let (vm, primary) = (&record.vm, &orphan.primary);
    record.fenced.insert(primary.clone(), orphan.session);
    state.note(
        false,
        format!("VM {vm} runs on {host}, so its former primary on {primary} is removed"),
    );
    // The first host that lists a VM becomes its owner.
    if state.store.vm(vm).is_some_and(|vm| vm.owner == *primary) {
        let generation = state.store.next();
        state.store.change_vm(vm, |vm| (vm.owner, vm.generation) = (host.clone(), generation));
        state.unpublished.host(primary);
        state.raise(Signal::VmChanged(vm.clone()));
    }
}

/// An operator says that no backup has run, or will.
pub(super) fn give_up(state: &State, record: &mut ProtectionRecord) -> Result<(), String> {
    for orphan in record.orphans.iter_mut().filter(|it| it.stage != Released) {
        let is_at_work = has(state, &record.vm, &orphan.backup, orphan) == Some(true);
        if is_at_work || is_outdated(state, &record.vm, orphan) {
            return Err(explain(state, &record.vm, orphan).join("; "));
        }
        orphan.stage = Released;
    }
    Ok(())
}

/// The primary may have memory that is older than the disks.
fn is_outdated(state: &State, vm: &VmName, orphan: &Orphan) -> bool {
    let primary = &orphan.primary;
    state.listed_vm(primary, vm).is_some_and(|it| it.run_state != RunState::Dead)
        && (orphan.stage != Unknown || alive_beside(state, vm, &[primary]).is_some())
}

pub(crate) fn open<'a>(state: &'a State, vm: &VmName) -> Option<&'a Orphan> {
    state.store.protections().get(vm)?.open_orphans().next()
}

pub(crate) fn refuse_start(state: &State, vm: &VmName) -> Option<OwnedElsewhere> {
    let orphan = open(state, vm).filter(|_| !planted!(state, StartsBesideOrphan))?;
    Some(OwnedElsewhere {
        host: orphan.backup.clone(),
        advice: explain(state, vm, orphan).join("; "),
    })
}

/// The cause and the fix.
pub(crate) fn explain(state: &State, vm: &VmName, orphan: &Orphan) -> [String; 2] {
    let Orphan { primary, backup, stage, .. } = orphan;
    let verb = if *stage == Unknown { "may have" } else { "had" };
    let cause = format!(
        "it {verb} failed over from {primary} to {backup} before the coordinators were restored"
    );
    let destroy = format!("on {primary}: rackferry-agent vm destroy {vm}");
    let force = format!("rackferry unprotect --force {vm}");
    let way_out = match stage {
        _ if is_outdated(state, vm, orphan) => format!("{destroy}, then: {force}"),
        Unknown => format!("{force} (if it has run on {backup}, first {destroy})"),
        _ if !can_protect(state, primary) => format!("power {primary} off, then: {force}"),
        _ => force,
    };
    let fix = match has(state, vm, backup, orphan) {
        Some(true) => {
            format!("wait until {backup} has finished that; errors are in its agent's log")
        }
        Some(false) => format!("if its new host does not report, start that agent; else {way_out}"),
        None => format!("start the agent of {backup}; if that host is off for good, {way_out}"),
    };
    [cause, fix]
}
