//! Problems of the site's manager, and of carriers.

use rackferry_model::carrier::CARRIER_ADDRESSES;
use rackferry_model::manager::{ManagedVm, ManagedVmState};
use rackferry_model::{Condition, HostName, ProblemCode, VmName};

use super::problems::{Problem, about};
use crate::records::Unsaved;
use crate::state::{Harm, State};

pub(super) const CHECK_MANAGER: &str =
    "check the manager, its credential, and [manager] in coordinator.toml";

pub(super) fn condition(state: &State, vm: &VmName) -> Option<Condition> {
    let vm = state.manager.vms().get(vm)?;
    Some(match vm.state {
        _ if state.manager.silence().is_some() || state.manager.down.contains(&vm.host) => {
            Condition::Unknown
        }
        ManagedVmState::Running | ManagedVmState::Busy => Condition::Running,
        ManagedVmState::Paused => Condition::Paused,
        ManagedVmState::Off => Condition::Dead,
        ManagedVmState::Pinned | ManagedVmState::Blocked => Condition::Unknown,
    })
}

/// A site without any carrier has chosen to use only a driver, so that is no problem.
fn saving_problems(state: &State) -> Vec<Problem> {
    let problem = |(host, why): (&HostName, Unsaved)| {
        let cause = format!("nothing is saved of its manager's migrations: {}", why.cause());
        about(ProblemCode::Carrier, host, cause, why.fix_and_proof())
    };
    let agents = || state.reports.agents.iter();
    let has_carriers = agents().any(|(_, agent)| agent.carrier.is_some());
    let bare = agents()
        .filter(|(host, it)| it.carrier.is_none() && state.manager.hosts.contains_key(*host))
        .filter(|_| has_carriers)
        .map(|(host, _)| (host, Unsaved::NoCarrier));
    bare.chain(state.unsaving_hosts()).map(problem).collect()
}

fn carrier_problems(state: &State) -> Vec<Problem> {
    let mut found = Vec::new();
    for (host, carrier) in
        state.reports.agents.iter().filter_map(|(host, it)| Some((host, it.carrier.as_ref()?)))
    {
        if !carrier.in_clear.is_empty() {
            let fix = "check that both hosts had running carriers, and that carrier.ports and carrier.addresses cover it; carrier.undiverted = \"reject\" refuses such migrations. This is shown for a day, or until the agent restarts";
            found.push(about(ProblemCode::Carrier, host, carrier.in_clear.clone(), fix.to_owned()));
        }
        let cause = match carrier.trouble.as_str() {
            "" if carrier.addresses.is_empty() => "no migration is diverted to it: its agent is stopping, or it has none of carrier.addresses".to_owned(),
            "" if carrier.omitted_addresses > 0 => {
                let cause = format!("migrations to {} of its addresses are not carried, and may travel in clear: only {CARRIER_ADDRESSES} are diverted", carrier.omitted_addresses);
                let fix = "list those to which migrations go in carrier.addresses, and restart its agent";
                found.push(about(ProblemCode::Carrier, host, cause, fix.to_owned()));
                continue;
            }
            "" => continue,
            trouble => format!("it diverts no migration: {trouble}"),
        };
        let fix = "if its agent is stopping, wait; otherwise correct that, and restart it";
        found.push(about(ProblemCode::Carrier, host, cause, fix.to_owned()));
    }
    found
}

pub(super) fn problems(state: &State) -> Vec<Problem> {
    let mut found = carrier_problems(state);
    found.extend(saving_problems(state));
    let problem = |host, cause, fix: &str| about(ProblemCode::Manager, host, cause, fix.to_owned());
    let nowhere = HostName::new("");
    if let Some(why) = state.manager_silence() {
        let cause = format!("the manager's VMs are not known: {why}");
        found.push(problem(&nowhere, cause, CHECK_MANAGER));
        return found;
    }
    for host in &state.manager.without_agent {
        let fix = "install an agent there, and set its host to this name; if it is to have none, \
                   add it to manager.hosts_without_agent";
        let cause = "the manager has this host, and no agent has its name".to_owned();
        found.push(problem(host, cause, fix));
    }
    // A host that was emptied may be switched off.
    for host in state.manager.unreached.iter().filter(|it| state.managed_on(it).next().is_some()) {
        let cause = "the manager reports it as down, so its VMs cannot migrate".to_owned();
        found.push(problem(host, cause, "start the manager's service there"));
    }
    for (host, why) in
        state.manager.hosts.iter().filter_map(|(host, it)| Some((host, it.failure.as_ref()?)))
    {
        let cause = format!("the manager does not follow its cordon: {why}");
        found.push(problem(host, cause, CHECK_MANAGER));
    }
    let is_stuck =
        |vm: &&ManagedVm| matches!(vm.state, ManagedVmState::Pinned | ManagedVmState::Blocked);
    for vm in state.manager.vms().values().filter(is_stuck) {
        let hosts = state
            .reports
            .agents
            .iter()
            .filter(|(host, _)| state.has_qemu(host, &vm.uuid) == Some(true));
        let hosts: Vec<&str> = hosts.map(|(host, _)| host.as_str()).collect();
        let seen = if hosts.is_empty() { "no host".to_owned() } else { hosts.join(" and ") };
        let cause = format!("its manager cannot migrate it; agents see its QEMU on {seen}");
        found.push(Problem { vm: Some(vm.name.clone()), ..problem(&vm.host, cause, &vm.advice) });
    }
    for vm in state.manager.vms().values().filter(|vm| has_vanished(state, vm)) {
        let cause = "its manager reports it as running, but it has no QEMU since its migration";
        let fix = "if no other host runs it, restart it through its manager";
        found.push(Problem {
            vm: Some(vm.name.clone()),
            ..problem(&vm.host, cause.to_owned(), fix)
        });
    }
    found
}

fn has_vanished(state: &State, vm: &ManagedVm) -> bool {
    let last = state.store.attempts(&vm.name).next_back();
    last.is_some_and(|one| state.harm(one) == Some(Harm::Lost))
        && matches!(vm.state, ManagedVmState::Running | ManagedVmState::Paused)
        && state.lacks_qemu(&vm.host, &vm.uuid)
}
