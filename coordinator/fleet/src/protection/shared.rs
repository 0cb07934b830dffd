//! Restarts of protected VMs whose disks are files on shared storage (decision 97).
//!
//! **Invariant:** such a VM boots from those files, which are newer than any kept copy, and only
//! when no former primary may write them.

use rackferry_model::{HostName, VmName};

use crate::{records::Record, state::State};

pub(super) fn has_only_shared_files(state: &State, vm: &VmName) -> bool {
    state.store.vm(vm).and_then(|vm| vm.saved.as_ref()).is_some_and(|saved| saved.is_shared)
}

/// A replaced primary that may still run, if its backup is not known to have replaced its files.
pub(crate) fn writer<'a>(state: &'a State, vm: &VmName) -> Option<&'a HostName> {
    let host = &state.store.protections().get(vm)?.kept.as_ref().filter(|it| it.is_last)?.host;
    let may_run = state.store.is_fenced(host, vm) && !state.is_declared_dead(host);
    (may_run && !planted!(state, BootsBesidePrimary)).then_some(host)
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
