//! Problems of the site, as `rackferry doctor` lists them.

mod copies;
mod hosts;
mod owners;

use rackferry_model::{HostName, ProblemCode, VmName, control::VmReport};

use self::{
    hosts::{hosts_amiss, lost_with_hosts, not_recovered, not_vouched_for},
    owners::{stray, uncertain},
};
use super::{
    advice::{self, Kind},
    old_agents, post_copy, protections,
    reserve::Rehearsal,
    unrecorded,
};
use crate::{
    ownership::spec,
    records::VmRecord,
    state::{Agent, State},
};

pub(crate) use copies::{copy_problem, removal};

/// Something that is not as it should be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub kind: ProblemCode,
    /// The host it is about.
    pub host: HostName,
    /// The VM it is about.
    pub vm: Option<VmName>,
    /// What is so.
    pub cause: String,
    /// What to do.
    pub fix: String,
    /// `repair` does something about it.
    pub repairable: bool,
}

impl Problem {
    /// The most urgent first.
    pub fn sort(problems: &mut [Self]) {
        problems.sort_by(|a, b| (a.kind, &a.host, &a.vm).cmp(&(b.kind, &b.host, &b.vm)));
    }
}

/// Problems in parts, in no order: a look at all VMs of a large site would keep the others
/// waiting. Each part is about the hosts behind one, with about so many VMs, and names the last
/// of them; none if there are no more. The first part also has what is no agent's.
pub(crate) fn problems_behind(
    state: &State,
    last: Option<&HostName>,
    vms: usize,
    version: &str,
) -> (Vec<Problem>, Option<HostName>) {
    let mut found = if last.is_none() { problems_without_agents(state) } else { Vec::new() };
    let rehearsal = Rehearsal::new(state);
    let mut count = 0;
    for (host, agent) in state.reports.agents.behind(last) {
        found.extend(problems_of_agent(state, host, agent, version));
        found.extend(rehearsal.problem(host));
        found.extend(not_recovered(state, host));
        count += agent.vms.len();
        if count >= vms {
            return (found, Some(host.clone()));
        }
    }
    (found, None)
}

/// What is amiss with what an agent lists, and with itself.
pub(super) fn problems_of_agent<'a>(
    state: &'a State,
    host: &'a HostName,
    agent: &'a Agent,
    version: &str,
) -> impl Iterator<Item = Problem> + 'a {
    let other_version = (agent.version != version).then(|| {
        let cause = format!("its agent is {}, the coordinator {version}", agent.version);
        about(ProblemCode::AgentVersion, host, cause, advice::other_version(host))
    });
    let hazard = other_version.as_ref().and_then(|_| old_agents::hazard(state, host, agent));
    let other_version = hazard.into_iter().chain(other_version);
    let of_vm = |vm: &VmReport| {
        let of_copy = if vm.post_copy.is_some() { post_copy::unrecorded } else { copy_problem };
        [of_copy(state, host, vm), spec_problem(state, host, vm)]
    };
    let strangers = unrecorded::stranger_problems(state, host, agent);
    let strangers = strangers.into_iter().chain(protections::unmanaged(state, host, agent));
    let listed = agent.vms.values().flat_map(of_vm).flatten();
    listed.map(|problem| with_uuid(state, problem)).chain(strangers).chain(other_version)
}

/// What is amiss with migrations, strays and hosts.
pub(super) fn problems_without_agents(state: &State) -> Vec<Problem> {
    let mut found = uncertain(state);
    found.extend(state.reports.astray.iter().map(|(vm, host)| stray(state, vm, host)));
    found.extend(lost_with_hosts(state));
    found.extend(hosts_amiss(state));
    found.extend(not_vouched_for(state));
    found.extend(super::managed::problems(state));
    found.extend(super::dedup_domains::problems(state));
    found.extend(super::safeguards::problems(state));
    let protected = state.store.protections().values();
    found.extend(protected.filter_map(|one| {
        super::paused::problem(state, one).or_else(|| protections::problem(state, one))
    }));
    found.into_iter().map(|problem| with_uuid(state, problem)).collect()
}

fn with_uuid(state: &State, mut problem: Problem) -> Problem {
    if let Some(vm) = &problem.vm {
        let listed = state.listed_vm(&problem.host, vm).and_then(|copy| copy.uuid.as_ref());
        let recorded = || state.store.vm(vm)?.uuid.as_ref();
        advice::add_uuid(&mut problem.fix, vm, listed.or_else(recorded));
    }
    problem
}

/// What a VM is. `hosts` have the copies that are compared.
fn kind(state: &State, vm: &VmName, hosts: &[&HostName]) -> Kind {
    let listed = || hosts.iter().map(|host| state.listed_vm(host, vm));
    let is_domain = state.store.vm(vm).is_some_and(VmRecord::is_domain)
        || listed().flatten().any(VmReport::is_domain);
    let is_certain = listed().all(|copy| copy.is_some_and(|copy| copy.uuid.is_some()));
    if is_domain { Kind::Domain { is_certain } } else { Kind::Own }
}

fn spec_problem(state: &State, host: &HostName, listed: &VmReport) -> Option<Problem> {
    if !spec::spec_differs(state, host, listed) {
        return None;
    }
    let name = &listed.name;
    let registered = state.store.vm(name)?.spec.as_ref()?;
    let (cause, changed) = match other_machine(registered.as_str(), listed.spec_toml.as_str()) {
        Some((then, now)) => (
            format!("it was restarted with {now}, but its registered spec has {then}"),
            format!("if QEMU was updated on {host} before that"),
        ),
        None => (
            "its agent reports another spec than the registered one, which targets would use"
                .to_owned(),
            "if its user has changed it".to_owned(),
        ),
    };
    let fix = format!(
        "compare both: rackferry vm spec {name}; {changed}: rackferry vm accept-spec {name}; otherwise {host} may \
         be compromised"
    );
    let kind = ProblemCode::VmSpecChanged;
    Some(Problem { vm: Some(name.clone()), ..about(kind, host, cause, fix) })
}

pub(crate) fn about(kind: ProblemCode, host: &HostName, cause: String, fix: String) -> Problem {
    Problem { kind, host: host.clone(), vm: None, cause, fix, repairable: false }
}

/// The lines with the machine type, if nothing else differs: an agent pins the type that its QEMU
/// makes, and a newer QEMU makes a newer one of `q35`.
fn other_machine<'a>(registered: &'a str, reported: &'a str) -> Option<(&'a str, &'a str)> {
    if registered.lines().count() != reported.lines().count() {
        return None;
    }
    let mut others = registered.lines().zip(reported.lines()).filter(|(then, now)| then != now);
    let (then, now) = others.next().filter(|_| others.next().is_none())?;
    [then, now].iter().all(|line| line.starts_with("machine =")).then_some((then, now))
}
