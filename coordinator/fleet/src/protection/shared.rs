//! Restarts of protected VMs whose disks are files on shared storage (decision 97).
//!
//! **Invariant:** such a VM boots from those files, which are newer than any kept copy, and only
//! when no former primary may write them.

use rackferry_model::{HostName, VmName, protection::ProtectionMode};

use super::verdict::{OUTDATED_MS, Side};
use crate::{
    ownership::starting::OwnedElsewhere,
    records::{PairStage, ProtectionRecord, Record},
    state::State,
};

pub(crate) fn has_only_shared_files(state: &State, vm: &VmName) -> bool {
    state.store.vm(vm).and_then(|vm| vm.saved.as_ref()).is_some_and(|saved| saved.is_shared)
}

/// Its disks are shared too, but it boots only on the host of a kept copy, which has its TPM.
pub(super) fn needs_only_tpm(state: &State, vm: &VmName) -> bool {
    let saved = state.store.vm(vm).and_then(|vm| vm.saved.as_ref());
    saved.is_some_and(|it| !it.packed.is_empty() && !it.obstacle.is_empty())
}

pub(super) fn boots_from_shared(state: &State, vm: &VmName) -> bool {
    has_only_shared_files(state, vm) || needs_only_tpm(state, vm)
}

/// Whether a failover would take shared disks further back than an automatic one may.
pub(crate) fn is_ahead_of_backup(state: &State, vm: &VmName) -> bool {
    let Some(record) = state.store.protections().get(vm) else { return false };
    let Some(pair) = &record.pair else { return false };
    let [_, backup] = Side::both(state, vm, pair);
    record.mode == ProtectionMode::Standby
        && matches!(pair.stage, PairStage::Protected | PairStage::HandingOver)
        && (pair.device_writer.is_some() || boots_from_shared(state, vm))
        && backup.age_ms > OUTDATED_MS
}

pub(super) fn explain_ahead(vm: &VmName) -> String {
    format!(
        "has shared disks that may be much newer than its backup; to keep them, boot it after: \
         rackferry unprotect --force {vm}; to lose those writes: rackferry failover --force {vm} \
         (its backup refuses that unless it knows them to be its primary's)"
    )
}

/// A replaced primary that may still run, if its backup is not known to have replaced its files.
pub(crate) fn writer<'a>(state: &'a State, vm: &VmName) -> Option<&'a HostName> {
    let host = &state.store.protections().get(vm)?.kept.as_ref().filter(|it| it.is_last)?.host;
    let may_run = state.store.is_fenced(host, vm) && !state.is_declared_dead(host);
    (may_run && !planted!(state, BootsBesidePrimary)).then_some(host)
}

/// That [`writer`], if its files are known to be those that any other host would boot.
pub(super) fn writer_of_shared<'a>(state: &'a State, vm: &VmName) -> Option<&'a HostName> {
    writer(state, vm).filter(|_| has_only_shared_files(state, vm))
}

/// An operator's start waits for that writer too. A pair and a fence have refusals of their own.
pub(crate) fn refuse_start(state: &State, vm: &VmName, on: &HostName) -> Option<OwnedElsewhere> {
    let host =
        writer_of_shared(state, vm).filter(|it| *it != on && state.store.pair(vm).is_none())?;
    let advice = format!(
        "it may still write its disks; power {host} off, then: rackferry recover {host} --force"
    );
    Some(OwnedElsewhere { host: host.clone(), advice })
}

/// The VM has booted elsewhere. A primary that returns without a duty would continue alone.
pub(crate) fn fence(state: &mut State, vm: &VmName, dead: &HostName) {
    if has_only_shared_files(state, vm)
        && !state.store.is_fenced(dead, vm)
        && let Some(mut record) = state.store.protections().get(vm).cloned()
    {
        record.fenced.insert(dead.clone(), state.store.next());
        state.store.put(Record::Protection(Box::new(record)));
    }
}

/// Fences a host for a VM that was unprotected before its restart. Only the first report of the
/// recovered host shows what it has left of a pair.
pub(super) fn fence_returned(state: &mut State, vm: &VmName, host: &HostName) {
    let record = state.store.protections().get(vm);
    if state.store.host(host).is_some_and(|it| it.recovery.is_some())
        && state.store.vm(vm).is_some_and(|vm| vm.owner != *host)
        && has_only_shared_files(state, vm)
        && record.is_none_or(|record| record.hosts().all(|it| it != host))
    {
        let mut record = record.cloned().unwrap_or_else(|| ProtectionRecord::new(vm.clone()));
        record.fenced.insert(host.clone(), state.store.next());
        state.store.put(Record::Protection(Box::new(record)));
    }
}
