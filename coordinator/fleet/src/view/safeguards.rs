//! Safeguards of the inventory that do not hold: labels of VMs that do not exist, slips in its
//! file, and what an import takes away.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use rackferry_model::{HostName, ProblemCode, VmName, dedup_domain};

use super::problems::{Problem, about};
use crate::records::{Topology, shorten};
use crate::state::State;

/// `doctor` repeats so many warnings of the inventory's file.
const FILE_WARNINGS: usize = 10;

pub(super) fn problems(state: &State) -> Vec<Problem> {
    let Some(topology) = state.topology() else { return Vec::new() };
    let of_file = topology.warnings.iter().take(FILE_WARNINGS);
    let of_file = of_file.map(|(cause, fix)| of_site(cause.clone(), fix));
    let found = unknown_names(state, topology).into_iter().chain(other_addresses(state, topology));
    found.chain(of_file).collect()
}

/// What the site's VMs and agents show to be amiss in the inventory, for the answer to its import.
pub(crate) fn warnings(state: &State) -> Vec<String> {
    let names = state.topology().into_iter().flat_map(|it| unknown_names(state, it));
    let addresses = state.topology().and_then(|it| other_addresses(state, it));
    let all = names.chain(addresses).chain(super::dedup_domains::of_labels(state));
    all.map(|it| format!("{}; {}", it.cause, it.fix)).collect()
}

fn of_site(cause: String, fix: &str) -> Problem {
    about(ProblemCode::NoEffect, &HostName::new(""), cause, fix.to_owned())
}

/// Pages go where an agent says, so a `mig_addr` that differs is without effect.
fn other_addresses(state: &State, topology: &Topology) -> Option<Problem> {
    let differing = topology.migration_addresses.iter().filter_map(|(host, wanted)| {
        let used = state.page_addr_of(host)?.parse::<SocketAddr>().ok()?.ip();
        (used != *wanted).then(|| format!("{host} (at {used}, not {wanted})"))
    });
    let differing = Vec::from_iter(differing);
    let fix = "set listen, or advertise, to that address in the agent.toml of these hosts";
    (!differing.is_empty()).then(|| {
        let hosts = shorten(&differing);
        of_site(format!("mig_addr has no effect, as agents take pages elsewhere: {hosts}"), fix)
    })
}

fn unknown_names(state: &State, topology: &Topology) -> Vec<Problem> {
    if state.limits.manager_per_host > 0 && state.manager.silence().is_some() {
        return Vec::new();
    }
    let strangers = state.reports.agents.iter().filter_map(|(_, it)| it.strangers.as_ref());
    let off: BTreeSet<&str> = strangers.flat_map(|all| &all.off).map(String::as_str).collect();
    let is_ours = |vm: &VmName| state.store.vms().contains_key(vm) || off.contains(vm.as_str());
    let unprotected: Vec<_> = topology.protected.keys().filter(|vm| !is_ours(vm)).collect();
    // The label of dedup domains also applies by UUID, and has a warning of its own.
    let labelled = topology.labels.iter().filter(|(vm, labels)| {
        labels.keys().any(|key| key != dedup_domain::LABEL) && !topology.protected.contains_key(*vm)
    });
    let is_unknown = |vm: &&VmName| !is_ours(vm) && !state.manager.vms().contains_key(*vm);
    let unknown: Vec<_> = labelled.map(|(vm, _)| vm).filter(is_unknown).collect();
    let fix = "unless these VMs are yet to be made, write the names that rackferry vm list shows";
    let found = [
        ("a policy of the inventory protects names of no VM that agents manage", unprotected),
        ("the inventory labels names that no VM has", unknown),
    ];
    let found = found.into_iter().filter(|(_, vms)| !vms.is_empty());
    found.map(|(what, vms)| of_site(format!("{what}: {}", shorten(&vms)), fix)).collect()
}

/// Says which safeguards the site's VMs lose if `new` replaces the inventory.
pub(crate) fn losses(state: &State, new: &Topology) -> Vec<String> {
    let Some(old) = state.topology() else { return Vec::new() };
    let exists =
        |vm: &&VmName| state.store.vms().contains_key(*vm) || state.manager.vms().contains_key(*vm);
    let lost = |of: fn(&Topology) -> BTreeSet<&VmName>| -> Vec<VmName> {
        of(old).difference(&of(new)).copied().filter(exists).cloned().collect()
    };
    // These labels can be given by UUID, so the name need not be a VM's.
    let joined = old.dedup_domains.keys().filter(|vm| !new.dedup_domains.contains_key(*vm));
    let found = [
        ("label dedup_domain, and may share content with other VMs", joined.cloned().collect()),
        ("protection by a policy", lost(|it| it.protected.keys().collect())),
        ("anti-affinity group", lost(|it| it.groups.keys().collect())),
        ("group that is suspended with them", lost(|it| it.suspend_groups.keys().collect())),
        ("job that evacuations wait for", lost(|it| it.jobs.keys().collect())),
        ("policy against post-copy", lost(without_post_copy)),
    ];
    let found = found.into_iter().filter(|(_, vms)| !vms.is_empty());
    found.map(|(what, vms)| format!("these VMs lose their {what}: {}", shorten(&vms))).collect()
}

/// The VMs whose first policy on post-copy forbids it.
fn without_post_copy(topology: &Topology) -> BTreeSet<&VmName> {
    let mut decided = BTreeSet::new();
    let mut forbidden = BTreeSet::new();
    for policy in &topology.policies {
        let Some(is_allowed) = policy.post_copy else { continue };
        forbidden.extend(policy.vms.iter().filter(|vm| decided.insert(*vm) && !is_allowed));
    }
    forbidden
}
