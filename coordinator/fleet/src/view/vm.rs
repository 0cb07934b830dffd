//! View of one VM with all its copies.

use std::collections::BTreeSet;

use rackferry_model::{
    CopyRole, Generation, HostName, ProblemCode, RackName, VmName, control::VmReport,
};

use super::{
    problems::{self, Problem},
    views::{self, MigrationView, VmView},
};
use crate::{
    ownership::spec::{self, VmSpecs},
    records::{MigrationRecord, Moment},
    state::State,
};

/// A VM with every copy of it.
#[derive(Clone, Debug, PartialEq)]
pub struct VmDetail<'a> {
    /// What is on record of it.
    pub vm: VmView,
    /// Its copies, the owner's first.
    pub copies: Vec<CopyView>,
    /// The migration under way.
    pub migration: Option<MigrationView<'a>>,
    /// Its problems, and those of the hosts of its copies if their agents are silent.
    pub problems: Vec<Problem>,
    /// How to start it.
    pub specs: VmSpecs,
}

/// A copy of a VM, or the place where one should be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyView {
    pub host: HostName,
    /// The rack of that.
    pub rack: RackName,
    /// Its part.
    pub role: CopyRole,
    /// The agent of its host is connected.
    pub connected: bool,
    /// What that agent lists.
    pub listed: Option<VmReport>,
    /// The copy is so at least since then: listed in this state, not listed, or without agent.
    pub since: Moment,
    /// The generation of the ownership that the copy has, or would get.
    pub generation: Option<Generation>,
}

/// A VM with every copy of it. `version` is the coordinator's.
pub(crate) fn vm_detail<'a>(
    state: &'a State,
    name: &VmName,
    version: &str,
) -> Option<VmDetail<'a>> {
    let vm = views::vm(state, name)?;
    let migration = vm.migration.and_then(|id| views::migration(state, id));
    let record = migration.as_ref().map(|view| view.record);
    let listing = state.reports.agents.iter().filter(|(_, one)| one.vms.contains_key(name));
    let mut others: BTreeSet<&HostName> = listing.map(|(host, _)| host).collect();
    others.extend(record.iter().flat_map(|one| [&one.source, &one.target]));
    others.remove(&vm.owner);
    let hosts = std::iter::once(&vm.owner).chain(others);
    let copies: Vec<_> = hosts.map(|host| copy(state, host, &vm, record)).collect();
    let mut problems = problems::problems_without_agents(state);
    for host in copies.iter().map(|copy| &copy.host) {
        let agent = state.reports.agents.get(host).into_iter();
        problems.extend(
            agent.flat_map(|agent| problems::problems_of_agent(state, host, agent, version)),
        );
    }
    Problem::sort(&mut problems);
    problems.retain(|one| match &one.vm {
        Some(vm) => vm == name,
        None => {
            let silent = matches!(one.kind, ProblemCode::AgentAway | ProblemCode::HostDuplicate);
            silent && copies.iter().any(|copy| copy.host == one.host)
        }
    });
    let specs = spec::vm_specs(state, name).ok()?;
    Some(VmDetail { vm, copies, migration, problems, specs })
}

fn copy(
    state: &State,
    host: &HostName,
    vm: &VmView,
    migration: Option<&MigrationRecord>,
) -> CopyView {
    let role = match migration {
        Some(migration) if migration.source == *host => CopyRole::Source,
        Some(migration) if migration.target == *host => CopyRole::Target,
        _ if vm.owner == *host => CopyRole::Owner,
        _ => CopyRole::Other,
    };
    let would_get = migration.filter(|_| role == CopyRole::Target).map(|one| one.generation);
    let owns = (vm.owner == *host).then_some(vm.generation);
    let agent = state.reports.agents.get(host);
    let silent_ns = state.silent_for(host).unwrap_or_default();
    CopyView {
        host: host.clone(),
        rack: state.rack_of(host),
        role,
        connected: agent.is_some(),
        listed: state.listed_vm(host, &vm.name).cloned(),
        since: agent.map_or(Moment(state.now.0.saturating_sub(silent_ns)), |agent| {
            agent.state_since(&vm.name)
        }),
        generation: owns.or(would_get),
    }
}
