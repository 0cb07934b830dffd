//! VMs that a policy of the inventory protects (decision 101).
//!
//! **Invariant:** a policy gives up a backup or a kept copy only while the VM's host reports that
//! the VM lives.

use rackferry_model::{HostName, RunState, VmName};

use super::{PROTECTED_VMS, moves, place, verdict};
use crate::{
    records::{ByPolicy, ProtectPolicy, ProtectionRecord, Topology, log_version},
    refusal::Refusal,
    state::State,
};

pub(crate) fn of<'a>(state: &'a State, vm: &VmName) -> Option<&'a ProtectPolicy> {
    state.topology()?.protected.get(vm)
}

pub(crate) fn may_import(state: &State, topology: &Topology) -> Result<(), Refusal> {
    let Some((last, _)) = topology.protected.last_key_value() else { return Ok(()) };
    let is_first = state.topology().is_none_or(|known| known.protected.is_empty());
    if is_first && state.log_version < log_version::PROTECT_POLICIES {
        return Err(Refusal::OlderCoordinator);
    }
    let count = count(state, topology);
    if count > PROTECTED_VMS {
        let why = format!(
            "would be one of {count} protected VMs, and the limit is {PROTECTED_VMS}; label fewer"
        );
        return Err(Refusal::Protection(last.clone(), why));
    }
    Ok(())
}

/// How many VMs this inventory and operators protect, including those that do not exist yet.
pub(super) fn count(state: &State, topology: &Topology) -> usize {
    let all = state.store.protections().values();
    let by_hand = all.filter(|it| it.policy.as_ref().is_none_or(|by| by.is_also_by_hand));
    topology.protected.len() + by_hand.filter(|it| !topology.protected.contains_key(&it.vm)).count()
}

/// A VM's record, with those changes of its policy that cost no backup.
pub(super) fn record(state: &State, vm: &VmName) -> Option<ProtectionRecord> {
    let stored = state.store.protections().get(vm).cloned();
    let exists = state.store.vm(vm).is_some();
    let Some(policy) = of(state, vm).filter(|_| exists) else {
        let mut record = stored?;
        if record.ended_on.is_none() {
            record.policy.take_if(|by| by.is_also_by_hand || !record.is_wanted || !exists);
        }
        return Some(record);
    };
    let mut record = stored.unwrap_or_else(|| ProtectionRecord::new(vm.clone()));
    if record.policy.is_none() {
        let by_hand = std::mem::replace(&mut record.is_wanted, true);
        record.policy = Some(ByPolicy { is_also_by_hand: by_hand, is_proven: by_hand });
        record.failure = None;
        record.places.retain(|_| by_hand);
    }
    if record.pair.is_none() || record.mode == policy.mode {
        apply(policy, &mut record);
    }
    Some(record)
}

pub(super) fn apply(policy: &ProtectPolicy, record: &mut ProtectionRecord) {
    record.failure.take_if(|_| record.mode != policy.mode);
    record.set_mode(policy.mode, policy.budget_percent);
}

/// Refuses settings by hand that the VM's policy would undo.
pub(super) fn permits(state: &State, record: &ProtectionRecord) -> Result<(), Refusal> {
    let Some(ProtectPolicy { name, mode, budget_percent }) = of(state, &record.vm) else {
        return Ok(());
    };
    let budget_percent = budget_percent.unwrap_or(mode.default_budget_percent());
    if (record.mode, record.budget_percent) == (*mode, budget_percent) {
        return Ok(());
    }
    let why = format!("has its mode and budget from policy {name}; change them in the inventory");
    Err(Refusal::Protection(record.vm.clone(), why))
}

/// Its policy is gone, and nothing that it has can be the VM's only copy.
pub(super) fn is_over(state: &State, record: &ProtectionRecord) -> bool {
    if record.policy.is_none_or(|by| by.is_also_by_hand) || of(state, &record.vm).is_some() {
        return false;
    }
    let lives = state.store.vm(&record.vm).is_some_and(|vm| {
        let listed = state.listed_vm(&vm.owner, &vm.name).map(|it| it.run_state);
        matches!(listed, Some(RunState::Running | RunState::Paused))
            && !verdict::is_silent(state, &vm.owner)
    });
    lives && moves::may_replace(state, record)
        || planted!(state, BackupGoesWithLabel)
        || record.pair.is_none() && record.kept.is_none()
}

/// Why no host is looked for now.
pub(crate) fn obstacle(state: &State, record: &ProtectionRecord) -> Option<String> {
    if !record.is_wanted {
        return Some("it was unprotected by hand".into());
    }
    // A new pair would make a failover of the migration, or take its backup from the target.
    let disturbs = record.pair.is_some() || !record.moves_by_failover();
    match state.move_of(&record.vm).filter(|_| disturbs) {
        Some(migration) => Some(format!("it takes part in {migration}")),
        None => place::protectable(state, &record.vm).err(),
    }
}

/// Its backup shares the VM's rack, although the record allows hosts of another one.
pub(crate) fn is_too_near(state: &State, record: &ProtectionRecord) -> bool {
    let Some(pair) = &record.pair else { return false };
    let rack = state.rack_of(&pair.primary);
    let is_far = |host: &HostName| state.rack_of(host) != rack;
    !is_far(&pair.backup)
        && match record.places.is_empty() {
            true => state.store.hosts().values().any(|host| host.rack != rack),
            false => place::allowed(state, record).iter().any(is_far),
        }
}
