//! Problems of dedup domains.

use std::collections::BTreeSet;

use rackferry_model::{DedupDomain, HostName, ProblemCode};

use super::problems::{Problem, about};
use crate::state::State;

pub(super) fn problems(state: &State) -> impl Iterator<Item = Problem> {
    let hosts = state.reports.agents.iter().filter(|(host, _)| state.mixes_dedup_domains(host));
    let old = hosts.map(|(host, _)| {
        let cause = "its agent is too old for dedup domains: its migrations are neither \
                     deduplicated nor carried, and it takes part in no new protection";
        about(ProblemCode::DedupDomain, host, cause.into(), "upgrade its agent".into())
    });
    old.chain(shared_unasked(state)).chain(without_project(state))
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
