//! The newest copy of a VM's disks that no pair uses any more (decision 77).

use rackferry_model::{HostName, VmName, protection::ReplicaState};

use super::shared;
use super::verdict::{MS_NS, Side};
use crate::{
    records::{KeptCopy, Moment, Pair, PairStage, ProtectionRecord, Record, RecoveryStage},
    state::State,
};

/// Ends a pair whose backup will not run, and records what that leaves.
pub(super) fn give_up(state: &State, record: &mut ProtectionRecord) -> Option<Pair> {
    let pair = record.pair.take()?;
    let [primary, backup] = Side::both(state, &record.vm, &pair);
    let is_usable = match pair.stage {
        PairStage::Seeding => {
            backup.state == Some(ReplicaState::Ready) || planted!(state, KeepsUnseededCopy)
        }
        // Its images are the VM's.
        PairStage::TakenOver => false,
        _ => !planted!(state, BackupDiscarded),
    };
    // A host that was recovered may return with its disks.
    let recovery = state.store.host(&pair.backup).and_then(|host| host.recovery.as_ref());
    let may_return = recovery.is_some_and(|it| it.stage == RecoveryStage::Fenced);
    if is_usable && (may_return || !state.is_declared_dead(&pair.backup)) {
        let silent_ms = state.silent_for(&pair.backup).unwrap_or(0) / MS_NS;
        let age_ms = primary.age_ms.max(backup.age_ms).max(silent_ms);
        record.kept = Some(copy(state, &pair, [&pair.backup, &pair.primary], age_ms));
    }
    Some(pair)
}

/// What the primary of a pair leaves at a failover.
pub(super) fn of_primary(state: &State, pair: &Pair, age_ms: u64) -> KeptCopy {
    KeptCopy { is_last: true, ..copy(state, pair, [&pair.primary, &pair.backup], age_ms) }
}

fn copy(state: &State, pair: &Pair, [host, owner]: [&HostName; 2], age_ms: u64) -> KeptCopy {
    let at = Moment(state.now.0.saturating_sub(age_ms.saturating_mul(MS_NS)));
    KeptCopy { host: host.clone(), owner: owner.clone(), session: pair.session, at, is_last: false }
}

/// Forgets a copy that is of no more use. If the VM has booted from it, its former owner is fenced
/// and leaves a copy, like a replaced primary.
pub(super) fn follow_owner(state: &State, record: &mut ProtectionRecord) {
    let Some(mut kept) = record.kept.take() else { return };
    kept.is_last &= state.listed_vm(&kept.owner, &record.vm).is_none();
    let Some(vm) = state.store.vm(&record.vm) else { return };
    if vm.owner == kept.host {
        if !planted!(state, OwnerOfCopyNotFenced) {
            // Its agent would not report a removal under a second session.
            record.fenced.entry(kept.owner.clone()).or_insert(kept.session);
        }
        let at = Moment(state.now.0.saturating_sub(state.silent_for(&kept.owner).unwrap_or(0)));
        record.kept =
            Some(KeptCopy { host: kept.owner, owner: kept.host, at, is_last: false, ..kept });
    } else if vm.owner == kept.owner
        && (record.is_wanted || kept.is_last || vm.starting_on.as_ref() == Some(&kept.host))
    {
        record.kept = Some(kept);
    }
}

/// Before an ordinary migration to this host, which must not count as a boot from its copy.
pub(crate) fn forget_on(state: &mut State, vm: &VmName, host: &HostName) {
    if let Some(mut record) = state.store.protections().get(vm).cloned()
        && record.kept.take_if(|kept| kept.host == *host).is_some()
    {
        state.store.put(Record::Protection(Box::new(record)));
    }
}

/// The copy that a VM would boot from, unless its host is known to be dead.
pub(crate) fn usable<'a>(state: &'a State, vm: &VmName) -> Option<&'a KeptCopy> {
    if shared::has_only_shared_files(state, vm) {
        return None;
    }
    let kept = state.store.protections().get(vm)?.kept.as_ref()?;
    state.store.host(&kept.host).is_some_and(|host| !host.declared_dead).then_some(kept)
}

pub(crate) fn describe(state: &State, vm: &VmName, kept: &KeptCopy) -> String {
    if shared::needs_only_tpm(state, vm) {
        return format!("its shared disks with the earlier state of its TPM on {}", kept.host);
    }
    format!("the copy of its disks on {}, which is {} old", kept.host, age(state, kept))
}

/// What a VM with local disks may have lost by its failover from this host.
pub(crate) fn describe_loss(state: &State, vm: &VmName, from: &HostName) -> Option<String> {
    let kept = state.store.protections().get(vm)?.kept.as_ref().filter(|it| it.host == *from)?;
    let age = age(state, kept);
    (!shared::boots_from_shared(state, vm)).then(|| {
        format!("continued from its checkpoint of {age} ago; any later writes are only on {from}")
    })
}

fn age(state: &State, kept: &KeptCopy) -> String {
    match state.now.since(kept.at) / MS_NS / 1000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    }
}

pub(crate) fn advice(kept: &KeptCopy) -> String {
    let owner = &kept.owner;
    format!("if {owner} is lost, power it off, then: rackferry recover {owner} --force")
}
