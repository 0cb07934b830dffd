//! What a host has beside the VMs that it owns or moves: QEMUs of others, domains that are shut
//! off, and namesakes.

use rackferry_model::{
    HostName, ProblemCode, RunState, VmName, control::Strangers, manager::ManagedVmState,
};

use super::{
    advice, backups, managed,
    problems::{Problem, about},
};
use crate::{
    ownership::{
        adopt, dead, leftovers,
        unmanaged::{self, differ},
    },
    records::{MigrationRecord, StayingVm, VmRecord},
    state::{Agent, State},
};

const UNMANAGED: &str = "Rackferry did not start it";

/// Something on a host that Rackferry does not move.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stranger {
    /// What it is, and why it stays.
    pub staying: StayingVm,
    /// What to do.
    pub fix: String,
    /// The entry stands for VMs that an agent or a manager has not reported.
    pub is_unknown: bool,
    /// The stranger is a problem also while its host is not to be emptied.
    problem: Option<ProblemCode>,
    /// The stranger is a domain that is shut off, and no other host has it.
    is_only_definition: bool,
}

impl Stranger {
    fn new(vm: &VmName, host: &HostName, why: impl Into<String>, fix: impl ToString) -> Self {
        let staying = StayingVm::new(vm.clone(), Some(host.clone()), why.into());
        let fix = fix.to_string();
        Self { staying, fix, is_unknown: false, problem: None, is_only_definition: false }
    }

    /// Stands for what may be on a host whose agent is not connected.
    pub(crate) fn unknown(host: &HostName) -> Self {
        let why = "its agent is not connected, so they are not known";
        Self { is_unknown: true, ..Self::new(&"its VMs".into(), host, why, "start the agent") }
    }

    fn namesake(record: &VmRecord, host: &HostName) -> Self {
        let VmRecord { name, owner, .. } = record;
        let why = format!("another domain of this name, with another UUID, is on {owner}");
        let fix = advice::rename(name, owner, host);
        Self { problem: Some(ProblemCode::NameShared), ..Self::new(name, host, why, fix) }
    }
}

/// All of a host.
pub(crate) fn strangers_of(state: &State, host: &HostName) -> Vec<Stranger> {
    let Some(agent) = state.reports.agents.get(host) else { return Vec::new() };
    let namesakes = state.reports.namesakes.iter().filter(|(_, at)| *at == host);
    let namesakes = namesakes.filter_map(|(vm, _)| state.store.vm(vm));
    let mut found: Vec<_> = namesakes.map(|vm| Stranger::namesake(vm, host)).collect();
    found.extend(kept_by_manager(state, host));
    let Some(all) = &agent.strangers else { return found };
    for name in &all.names {
        match all.uuids.get(name).and_then(|uuid| state.manager.by_uuid(uuid)) {
            Some(vm)
                if vm.host == *host || attempts(state, &vm.name).any(|it| it.target == *host) => {}
            Some(vm) => {
                let why = format!("its QEMU is here, but its manager has it on {}", vm.host);
                let fix = "unless it is migrating, correct the manager's record";
                found.push(Stranger::new(&vm.name, host, why, fix));
            }
            None if state.manager_silence().is_some() && all.managers.contains_key(name) => {}
            None => found.push(running(state, host, all, &name.as_str().into())),
        }
    }
    let arriving = state.manager.hosts.get(host).into_iter().flat_map(|it| &it.arriving);
    for vm in arriving.filter(|vm| {
        state
            .manager
            .vms()
            .get(*vm)
            .is_none_or(|it| it.host != *host && it.state == ManagedVmState::Busy)
    }) {
        found.retain(|it| it.staying.vm != *vm);
        let fix = "wait for that, then move it";
        found.push(Stranger::new(vm, host, "its manager is moving it here", fix));
    }
    if let Some(why) = state.not_yet_disabled(host).and_then(|it| it.failure.as_ref()) {
        let why = format!("its manager has not disabled the host: {why}");
        found.push(Stranger::new(&"placement".into(), host, why, managed::CHECK_MANAGER));
    }
    let more = (all.count as usize).saturating_sub(all.names.len());
    if more > 0 {
        let more = VmName::new(format!("{more} more"));
        found.push(Stranger::new(&more, host, UNMANAGED, advice::unmanaged()));
    }
    if all.domains_unknown {
        let why = "libvirt does not answer, so they are not known";
        let fix = format!("start libvirt on {host}, or remove [libvirt] from its agent.toml");
        found.push(Stranger::new(&"its domains".into(), host, why, fix));
    }
    let off = all.off.iter().map(|name| VmName::from(name.as_str()));
    let off = off.filter(|name| !is_accounted_for(state, host, agent, name));
    found.extend(off.map(|name| shut_off(state, host, &name, all.off_uuids.get(name.as_str()))));
    for Stranger { staying: StayingVm { vm, .. }, fix, .. } in &mut found {
        advice::add_uuid(fix, vm, all.uuids.get(vm.as_str()).or(all.off_uuids.get(vm.as_str())));
    }
    found
}

/// What the manager has on a host beside the VMs that it lists there, or may have.
fn kept_by_manager(state: &State, host: &HostName) -> Vec<Stranger> {
    let down = state.manager.down.get(host).map(|_| "it reports the host as down");
    if let Some(why) = state.manager_silence().or(down) {
        let what = "list of the manager".into();
        let why = format!("it is not known: {why}");
        let list = Stranger::new(&what, host, why, managed::CHECK_MANAGER);
        return vec![Stranger { is_unknown: true, ..list }];
    }
    let leaving = state.manager.hosts.get(host).into_iter().flat_map(|it| &it.leaving);
    let kept = |vm| {
        let why = "its manager has not finished moving it, and keeps its data here";
        let advice = state.manager.vms().get(vm).map(|it| it.advice.as_str());
        let fix =
            advice.filter(|it| !it.is_empty()).unwrap_or("wait for that, or confirm it there");
        Stranger::new(vm, host, why, fix)
    };
    leaving.map(kept).collect()
}

/// The domains that are shut off on a host and nowhere else, with their UUIDs. None that is on
/// record: a migration or a person decides about those.
pub(crate) fn only_definitions(state: &State, host: &HostName) -> Vec<(VmName, String)> {
    let agent = state.reports.agents.get(host);
    let Some(all) = agent.and_then(|agent| agent.strangers.as_ref()) else { return Vec::new() };
    let only = strangers_of(state, host).into_iter().filter(|one| one.is_only_definition);
    let with_uuid = |Stranger { staying: StayingVm { vm, .. }, .. }| {
        let uuid = all.off_uuids.get(vm.as_str())?;
        let is_it =
            |record: &VmRecord| record.is_domain() && !differ(record.uuid.as_ref(), Some(uuid));
        (!state.store.vm(&vm).is_some_and(is_it)).then(|| (vm, uuid.clone()))
    };
    only.filter_map(with_uuid).collect()
}

/// Those that are problems, and that no migration takes care of.
pub(super) fn stranger_problems(state: &State, host: &HostName, agent: &Agent) -> Vec<Problem> {
    let problem = |Stranger { staying: StayingVm { vm, why, .. }, fix, problem, .. }| {
        let kind = problem?;
        let passes = takes_part(state, host, &vm)
            || kind == ProblemCode::Leftover
                && leftovers::is_being_removed(state, host, agent, &vm);
        let problem = (!passes).then(|| Problem { vm: Some(vm), ..about(kind, host, why, fix) });
        backups::spare(state, problem?)
    };
    let fix = "leave it as it is while a VM uses it, or an overlay in any folder has it as its backing \
               file (qemu-img info --backing-chain OVERLAY). Otherwise rename the image to keep it; \
               delete it only if its VM runs from newer disks";
    let images = agent.strangers.iter().flat_map(|all| &all.left_images.problems);
    let images = images.map(|why| about(ProblemCode::Leftover, host, why.clone(), fix.to_owned()));
    let seen = agent.strangers.iter().flat_map(|all| &all.problems).cloned();
    let seen = seen.map(|it| Problem { vm: it.vm, ..about(it.code, host, it.cause, it.fix) });
    strangers_of(state, host).into_iter().filter_map(problem).chain(images).chain(seen).collect()
}

/// Whether a host has something with the name of a VM that it neither owns nor moves.
pub(crate) fn has_other_of(state: &State, host: &HostName, vm: &VmName) -> bool {
    let Some(agent) = state.reports.agents.get(host) else { return false };
    let mut others = agent.strangers.iter().flat_map(|all| all.names.iter().chain(&all.off));
    let has = agent.vms.contains_key(vm) || others.any(|name| name == vm.as_str());
    let owns = state.store.vm(vm).is_some_and(|record| record.owner == *host);
    has && !owns && !takes_part(state, host, vm)
}

/// Whether a host is an end of a migration of this VM that has not ended.
pub(crate) fn takes_part(state: &State, host: &HostName, vm: &VmName) -> bool {
    attempts(state, vm).any(|one| one.source == *host || one.target == *host)
}

fn attempts<'a>(state: &'a State, vm: &'a VmName) -> impl Iterator<Item = &'a MigrationRecord> {
    state.store.attempts(vm).filter(|one| one.is_active())
}

/// The list of VMs has a domain that is shut off, and what is reported of that covers its
/// definition.
fn is_accounted_for(state: &State, host: &HostName, agent: &Agent, name: &VmName) -> bool {
    agent.vms.get(name).is_some_and(|vm| {
        let is_own =
            unmanaged::record_of(state, host, vm).is_none_or(|record| record.owner == *host);
        let is_left = vm.is_domain() && vm.migration.is_some();
        vm.run_state != RunState::Dead || is_left || is_own && !vm.destroyed
    })
}

fn running(state: &State, host: &HostName, all: &Strangers, name: &VmName) -> Stranger {
    if let Some(who) = all.managers.get(name.as_str()) {
        let why = format!("it belongs to {who}, which would start it again where it came from");
        return Stranger::new(name, host, why, "have its manager move it");
    }
    let record = state.store.vm(name).filter(|record| record.owner != *host);
    match record.zip(unmanaged::unmanaged_of(state, name).find(|(at, _)| *at == host)) {
        Some((record, (_, uuid))) if differ(record.uuid.as_ref(), uuid) => {
            Stranger::namesake(record, host)
        }
        Some((record, (_, uuid))) => {
            let owner = &record.owner;
            let why = format!("it runs here, not managed by the agent, but belongs to {owner}");
            let is_certain = record.uuid.is_some() && uuid.is_some();
            let both_run = adopt::runs_at_owner(state, name);
            let fix = advice::unmanaged_copy(name, owner, host, is_certain, both_run);
            Stranger { problem: Some(ProblemCode::Astray), ..Stranger::new(name, host, why, fix) }
        }
        None => Stranger::new(name, host, UNMANAGED, advice::unmanaged()),
    }
}

fn shut_off(state: &State, host: &HostName, name: &VmName, uuid: Option<&String>) -> Stranger {
    let leftover = |why: String, fix| Stranger {
        problem: Some(ProblemCode::Leftover),
        ..Stranger::new(name, host, why, fix)
    };
    if let Some((there, its)) = runner_of(state, host, name, uuid) {
        let why = format!("its definition is left here, and the domain runs on {there}");
        let is_certain = uuid.is_some() && its.is_some();
        let left = if planted!(state, AdviceUndefinesRunner) { there } else { host };
        return leftover(why, advice::left_definition(name, there, left, is_certain));
    }
    let record = state.store.vm(name).filter(|record| record.owner != *host);
    let record = record.filter(|vm| vm.is_domain() && !differ(vm.uuid.as_ref(), uuid));
    // With a host that is lost this may be the last definition: the problem of its VM says what
    // to do.
    if let Some(record) = record.filter(|record| !dead::is_lost_with_its_host(state, record)) {
        let why = format!("its definition is left here, and it belongs to {}", record.owner);
        return leftover(why, advice::spare_definition(name, &record.owner, host));
    }
    match unmanaged::definitions_of(state, name, uuid).find(|other| *other != host) {
        Some(other) => {
            let why = format!("it is shut off, and {other} has a definition of it, too");
            let problem = is_left_by_move(state, name, host).then_some(ProblemCode::Leftover);
            Stranger { problem, ..Stranger::new(name, host, why, advice::two_definitions(name)) }
        }
        None => {
            let why = "it is shut off, and its definition is on this host alone";
            let stranger = Stranger::new(name, host, why, advice::shut_off());
            Stranger { is_only_definition: true, ..stranger }
        }
    }
}

/// Whether a host was an end of a move of this shut-off domain, and no such move goes on. Otherwise
/// a second definition is in passing, or the site's own choice.
fn is_left_by_move(state: &State, name: &VmName, host: &HostName) -> bool {
    let all = state.store.evacuations().values().flat_map(|record| &record.definitions);
    let moves = Vec::from_iter(all.filter(|one| one.vm == *name));
    let mut ways = moves.iter().filter_map(|one| Some([&one.source, one.target.as_ref()?]));
    moves.iter().all(|one| one.is_over()) && ways.any(|ends| ends.contains(&host))
}

/// Another host that runs what may be this domain, with the UUID that it has there.
fn runner_of<'a>(
    state: &'a State,
    host: &HostName,
    name: &'a VmName,
    uuid: Option<&String>,
) -> Option<(&'a HostName, Option<&'a String>)> {
    let owner = state.store.vm(name).map(|record| &record.owner);
    let others = state.reports.astray.hosts_of(name);
    let others = others.chain(state.reports.namesakes.hosts_of(name));
    let listed = owner.into_iter().chain(others).filter_map(|there| {
        let vm = state.listed_vm(there, name)?;
        let runs = matches!(vm.run_state, RunState::Running | RunState::Paused);
        (runs && vm.is_domain()).then_some((there, vm.uuid.as_ref()))
    });
    let mut all = listed.chain(unmanaged::unmanaged_of(state, name));
    all.find(|(there, its)| *there != host && !differ(uuid, *its))
}
