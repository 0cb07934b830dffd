//! Problems of dedup domains.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{DedupDomain, HostName, ProblemCode, VmName, dedup_domain::NONE};

use super::problems::{Problem, about};
use crate::{records::shorten, state::State};

pub(super) fn problems(state: &State) -> impl Iterator<Item = Problem> {
    let hosts = state.reports.agents.iter().filter(|(host, _)| state.mixes_dedup_domains(host));
    let old = hosts.map(|(host, _)| {
        let cause = "its agent is too old for dedup domains: its migrations are neither \
                     deduplicated nor carried, and it takes part in no new protection";
        about(ProblemCode::DedupDomain, host, cause.into(), "upgrade its agent".into())
    });
    old.chain(shared_unasked(state)).chain(without_project(state)).chain(of_labels(state))
}

/// Where the label `dedup_domain` does not separate VMs as it seems to.
pub(super) fn of_labels(state: &State) -> impl Iterator<Item = Problem> {
    joined(state).into_iter().chain(unlabelled(state)).chain(unmatched(state))
}

/// A tenant's new VM has no label until the next import, and neither has another tenant's.
fn unlabelled(state: &State) -> Option<Problem> {
    state.topology()?.dedup_domains.values().find(|label| *label != NONE)?;
    let rest = Some(DedupDomain::rest());
    let managed = state.manager.vms().keys().filter(|_| state.limits.sharing.is_none());
    let vms: BTreeSet<_> = state.store.vms().keys().chain(managed).collect();
    let vms: Vec<_> = vms.into_iter().filter(|vm| state.dedup_domain(vm) == rest).collect();
    let cause = format!(
        "these VMs have no label dedup_domain, so they share content with each other: {}",
        shorten(&vms)
    );
    let fix = "label each in the inventory; none shares nothing";
    (vms.len() > 1).then(|| of_site(cause, fix))
}

fn of_site(cause: String, fix: &str) -> Problem {
    about(ProblemCode::DedupDomain, &HostName::new(""), cause, fix.to_owned())
}

fn shared_unasked(state: &State) -> Option<Problem> {
    if state.limits.sharing.is_some() {
        return None;
    }
    let rest = Some(DedupDomain::rest());
    let vms = state.manager.vms().values();
    let vms = vms.filter(|vm| !state.separates() || state.dedup_domain_of_managed(vm) == rest);
    let count = vms.filter_map(|vm| vm.project.as_ref()).collect::<BTreeSet<_>>().len();
    let cause = format!(
        "{count} projects share one dedup domain, so a tenant can test for another's memory"
    );
    let fix = "in every coordinator.toml, set manager.dedup_domains = \"project\", or \"site\" if \
               the projects trust each other; then restart the coordinators";
    (count > 1).then(|| of_site(cause, fix))
}

fn without_project(state: &State) -> Option<Problem> {
    let mut vms = state.separates_projects().then(|| state.manager.vms().values())?;
    let vm = vms.find(|vm| vm.project.is_none() && state.dedup_domain_of_managed(vm).is_none())?;
    let cause = format!(
        "the manager reports VMs without a project, such as {}: they share no content",
        vm.name
    );
    Some(of_site(cause, "let its program report the key project for each VM"))
}

fn joined(state: &State) -> Vec<Problem> {
    if !state.separates() {
        return Vec::new();
    }
    let mut projects: BTreeMap<DedupDomain, BTreeSet<&str>> = BTreeMap::new();
    for vm in state.manager.vms().values() {
        if let Some((its, project)) = state.dedup_domain_of_managed(vm).zip(vm.project.as_deref()) {
            projects.entry(its).or_default().insert(project);
        }
    }
    projects.remove(&DedupDomain::rest());
    let fix = "unless they trust each other, give each its own label; none shares nothing";
    let shared = projects.iter().filter(|(_, all)| all.len() > 1);
    shared.map(|(its, all)| of_site(format!("{its} joins {} projects", all.len()), fix)).collect()
}

fn unmatched(state: &State) -> Option<Problem> {
    let labels = &state.topology()?.dedup_domains;
    let has_manager = state.limits.manager_per_host > 0;
    if labels.is_empty() || (has_manager && state.manager.silence().is_some()) {
        return None;
    }
    let unknown = labels.keys().filter(|vm| !state.store.vms().contains_key(*vm));
    let mut unknown: BTreeSet<&str> = unknown.map(VmName::as_str).collect();
    let mut matches = |name: &str, uuid: &str| {
        unknown.remove(name);
        unknown.remove(uuid.to_ascii_lowercase().as_str());
        unknown.remove(uuid.to_ascii_uppercase().as_str());
    };
    for vm in state.manager.vms().values() {
        matches(vm.name.as_str(), &vm.uuid);
    }
    for strangers in state.reports.agents.iter().filter_map(|(_, it)| it.strangers.as_ref()) {
        for name in &strangers.off {
            matches(name.as_str(), "");
        }
        for (name, uuid) in strangers.uuids.iter().filter(|_| !has_manager) {
            matches(name.as_str(), uuid.as_str());
        }
    }
    let cause = format!(
        "the label dedup_domain has no effect on names that match no VM, such as {} ({} in all)",
        unknown.first()?,
        unknown.len()
    );
    Some(of_site(cause, "in the inventory, write the names that rackferry vm list shows"))
}
