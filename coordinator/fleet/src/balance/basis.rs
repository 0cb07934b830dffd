//! The snapshot that a balancer decided by, and its differences from the current state.

use std::collections::BTreeSet;

use rackferry_model::{HostName, VmName};

use crate::{
    records::{BatchRequest, Revision},
    refusal::Refusal,
    state::State,
    view::{Publisher, views},
};

/// Whether the VMs of a batch, and those on hosts that it names as targets, are as the balancer
/// has read them.
pub(super) fn check_basis(
    state: &State,
    publisher: &Publisher,
    request: &BatchRequest,
) -> Result<(), Refusal> {
    let Some(basis) = request.basis else { return Ok(()) };
    let published = publisher.last();
    let known = published.revision();
    if basis.term != known.term || basis.number > known.number {
        let text =
            format!("revision {basis} comes from an earlier leader; the current one is {known}");
        return Err(Refusal::BasisChanged(vec![text]));
    }
    let hosts: BTreeSet<HostName> = request
        .wishes
        .iter()
        .flat_map(|wish| &wish.targets)
        .map(|target| HostName::from(target.as_str()))
        .filter(|host| state.store.hosts().contains_key(host))
        .collect();
    let there = hosts.iter().flat_map(|host| state.store.index().vms_of_host(host));
    let named: BTreeSet<&VmName> = request.wishes.iter().map(|wish| &wish.vm).collect();
    let touched: BTreeSet<&VmName> = named.into_iter().chain(there).collect();
    let changed = touched.into_iter().filter_map(|vm| vm_since(state, publisher, vm, basis));
    let changed: Vec<String> = changed.collect();
    if changed.is_empty() { Ok(()) } else { Err(Refusal::BasisChanged(changed)) }
}

/// How a VM stands now, if that is not as it was.
fn vm_since(
    state: &State,
    publisher: &Publisher,
    name: &VmName,
    basis: Revision,
) -> Option<String> {
    let now = views::vm(state, name);
    // What was published last may be a turn old.
    let (since, published) = publisher.last().vm_row(name).unzip();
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
