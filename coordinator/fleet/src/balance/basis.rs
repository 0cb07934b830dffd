//! The snapshot that a balancer decided by, and its differences from the current state.

use std::collections::BTreeSet;

use super::BatchRequest;
use crate::{Fleet, HostName, Refusal, Revision, VmName};

impl Fleet {
    /// Whether the VMs of a batch, and those on hosts that it names as targets, are as the balancer
    /// has read them.
    pub(crate) fn check_basis(&self, request: &BatchRequest) -> Result<(), Refusal> {
        let Some(basis) = request.basis else { return Ok(()) };
        let published = self.view.published();
        let known = published.revision();
        if basis.term != known.term || basis.number > known.number {
            let text = format!(
                "revision {basis} comes from an earlier leader; the current one is {known}"
            );
            return Err(Refusal::BasisChanged(vec![text]));
        }
        let hosts: BTreeSet<HostName> = request
            .wishes
            .iter()
            .flat_map(|wish| &wish.targets)
            .map(|target| HostName::from(target.as_str()))
            .filter(|host| self.store.hosts().contains_key(host))
            .collect();
        let there = hosts.iter().flat_map(|host| self.store.index().vms_of_host(host));
        let named: BTreeSet<&VmName> = request.wishes.iter().map(|wish| &wish.vm).collect();
        let touched: BTreeSet<&VmName> = named.into_iter().chain(there).collect();
        let changed = touched.into_iter().filter_map(|vm| self.vm_since(vm, basis));
        let changed: Vec<String> = changed.collect();
        if changed.is_empty() { Ok(()) } else { Err(Refusal::BasisChanged(changed)) }
    }

    /// How a VM stands now, if that is not as it was.
    fn vm_since(&self, name: &VmName, basis: Revision) -> Option<String> {
        let now = self.vm(name);
        // What was published last may be a turn old.
        let (since, published) = self.view.published().vm_row(name).unzip();
        if now.as_ref() == published && since.is_none_or(|since| since <= basis.number) {
            return None;
        }
        Some(match now {
            None => format!("VM {name} is gone"),
            Some(vm) => {
                let moves = vm.migration.map(|id| format!(", and moves by {id}"));
                let moves = moves.unwrap_or_default();
                format!("VM {name} has changed: it is {} on {}{moves}", vm.condition, vm.owner)
            }
        })
    }
}
