//! Problems of the site, and those that can be repaired without asking a person.

use rackferry_model::{
    Generation, HostName, Phase, ProblemCode, RunState, VmName,
    control::{Order, VmReport},
};

use super::{
    advice::{self, Kind},
    old_agents, post_copy, protections,
    reserve::Rehearsal,
    unrecorded,
    views::{self, Listed, MigrationView},
};
use crate::{
    ownership::{adopt, astray, dead, installation, leftovers, reconcile, spec, unmanaged},
    protection::{kept, orphans},
    records::{MigrationRecord, OwnerState, VmRecord, shorten},
    recovery,
    state::{Agent, Source, State},
};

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

/// VMs that no agent lists any more because their host died, or has a new installation since.
fn lost_with_hosts(state: &State) -> impl Iterator<Item = Problem> {
    let hosts = state.store.hosts().values();
    let hosts = hosts.filter(|host| host.declared_dead || host.lost_up_to > Generation(0));
    let vms = hosts.flat_map(|host| state.store.index().vms_of_host(&host.name));
    let vms = vms.filter_map(|vm| state.store.vm(vm));
    let lost = vms.filter(|vm| state.store.pair(&vm.name).is_none()).filter(|vm| {
        dead::is_lost_with_its_host(state, vm) && state.listed_vm(&vm.owner, &vm.name).is_none()
    });
    lost.map(|vm| {
        let cause = format!("it ran on {} when that host was declared dead", vm.owner);
        let fix = match astray::alive_beside(state, &vm.name, &[]) {
            Some(there) => advice::runs_on(there),
            None => {
                recover_first(state, vm)
                    + &advice::start_elsewhere(&vm.name, kind(state, &vm.name, &[]))
            }
        };
        let down = about(ProblemCode::VmDown, &vm.owner, cause, fix);
        Problem { vm: Some(vm.name.clone()), ..down }
    })
}

fn or_recover(state: &State, host: &HostName) -> String {
    let can = state.store.index().vms_of_host(host).any(|vm| state.store.vms()[vm].saved.is_some());
    let but = if recovery::unwatched::fence_may_harm(state, host) {
        " (it is not recovered automatically, because its agent has ended first: if a domain has \
         got other disks since, start that one by hand before)"
    } else {
        ""
    };
    if can {
        format!("; if the host is dead: rackferry recover {host}{but}")
    } else {
        String::new()
    }
}

fn recover_first(state: &State, vm: &VmRecord) -> String {
    let restart = recovery::of(state, &vm.owner).and_then(|it| it.restarts.get(&vm.name));
    if let Some(restart) = restart.filter(|it| !it.is_over() && !it.reason.is_empty()) {
        return format!("wait: its restart is retried ({}); or ", restart.reason);
    }
    let has_disks = vm.is_restartable() || kept::usable(state, &vm.name).is_some();
    let can = has_disks && state.is_declared_dead(&vm.owner);
    let failed = restart.filter(|it| it.is_over() && it.host.is_none());
    let last = failed.map(|it| format!(" (the last attempt: {})", it.reason)).unwrap_or_default();
    if can { format!("rackferry recover {}{last}; or ", vm.owner) } else { String::new() }
}

/// Moves that only a human can decide, or that wait for an agent with their VM stopped.
fn uncertain(state: &State) -> Vec<Problem> {
    let live = state.live.keys().filter_map(|&id| views::migration(state, id));
    let problem = |view: MigrationView<'_>| {
        let MigrationRecord { id, vm, source, target, .. } = view.record;
        let (kind, cause, fix) = match view.phase {
            Phase::OwnerUnknown if is_contested(state, view.record) => {
                let (cause, fix) = contest(state, view.record);
                (ProblemCode::OwnerUncertain, format!("{id}: {cause}"), fix)
            }
            Phase::OwnerUnknown if state.live.get(id).is_some_and(|l| l.source == Source::Died) => {
                (
                    ProblemCode::OwnerUncertain,
                    format!(
                        "{id}: it was about to switch to {target}, but died on {source}, where it may have run \
                         again after its pause"
                    ),
                    advice::died_source(vm, source, target),
                )
            }
            Phase::OwnerUnknown => (
                ProblemCode::OwnerUncertain,
                format!(
                    "{id}: it is switching to {target}, but {source} does not report that it has stopped"
                ),
                if !state.is_connected(source) {
                    advice::start_agent(source) + "; do not start the VM by hand"
                } else if state.listed_vm(target, vm).is_some_and(VmReport::lacks_pages) {
                    post_copy::hung_lender(view.record)
                } else {
                    advice::hung_source(vm, source, target)
                },
            ),
            Phase::PostCopyPaused => {
                let (cause, fix) = post_copy::paused(state, view.record);
                (ProblemCode::Halted, cause, fix)
            }
            Phase::PausedRecoverable if state.is_connected(target) => (
                ProblemCode::Halted,
                format!("{id}: it is paused, and its QEMU on {target} does not answer"),
                advice::hung_target(vm, source, target),
            ),
            Phase::PausedRecoverable => (
                ProblemCode::Halted,
                format!("{id}: it is paused, and the agent of its owner {target} is not connected"),
                advice::start_agent(target),
            ),
            _ => return None,
        };
        Some(Problem { vm: Some(vm.clone()), ..about(kind, target, cause, fix) })
    };
    live.filter_map(problem).collect()
}

/// A copy runs, or has run, that no order of this migration allows to.
fn is_contested(state: &State, migration: &MigrationRecord) -> bool {
    state.live.get(&migration.id).is_some_and(|live| live.conflict || live.restarted)
        || unmanaged::unmanaged_copies(state, &migration.vm).any(|host| *host == migration.source)
}

/// What is known of such a migration's copies, and which of them may go.
fn contest(state: &State, migration: &MigrationRecord) -> (String, String) {
    let MigrationRecord { id, vm, source, target, .. } = migration;
    let run_state = |host: &HostName| match state.listed_vm(host, vm).map(|vm| vm.run_state) {
        _ if !state.is_connected(host) => RunState::Unknown,
        _ if unmanaged::unmanaged_copies(state, vm).any(|at| at == host) => RunState::Running,
        Some(RunState::Paused) => RunState::Running,
        run_state => run_state.unwrap_or(RunState::Dead),
    };
    let restarted = state.live.get(id).is_some_and(|live| live.restarted);
    let unknown = |runs, other| {
        let cause = format!("it may run on {runs}, and the copy on {other} is unknown");
        (cause, advice::other_unknown(runs, other))
    };
    match (run_state(source), run_state(target)) {
        (RunState::Running, RunState::Running) => (
            format!("both {source} and {target} report that they run it"),
            both_run(state, vm, [source, target]),
        ),
        (_, RunState::Unknown) => unknown(source, target),
        (RunState::Unknown, _) => unknown(target, source),
        (_, RunState::Running) => (
            format!("it runs on {target}, which was not told to run it"),
            advice::early_target(vm, source, target),
        ),
        (run_state, _) if run_state == RunState::Running || restarted => (
            format!("it has run on {source} again since it was paused for its move to {target}"),
            advice::old_target(vm, source, target),
        ),
        _ => (
            format!("the reports of {source} and {target} have contradicted each other"),
            advice::only_copy(target),
        ),
    }
}

/// The fix for two copies that run. The second host owns the VM, or is about to.
fn both_run(state: &State, vm: &VmName, hosts @ [other, owner]: [&HostName; 2]) -> String {
    let kind = kind(state, vm, &hosts);
    post_copy::resumed_source(state, vm, hosts, kind)
        .unwrap_or_else(|| advice::two_copies(vm, owner, other, kind))
}

/// What a VM is. `hosts` have the copies that are compared.
fn kind(state: &State, vm: &VmName, hosts: &[&HostName]) -> Kind {
    let listed = || hosts.iter().map(|host| state.listed_vm(host, vm));
    let is_domain = state.store.vm(vm).is_some_and(VmRecord::is_domain)
        || listed().flatten().any(VmReport::is_domain);
    let is_certain = listed().all(|copy| copy.is_some_and(|copy| copy.uuid.is_some()));
    if is_domain { Kind::Domain { is_certain } } else { Kind::Own }
}

fn stray(state: &State, vm: &VmName, host: &HostName) -> Problem {
    let owner = state.store.vm(vm).map_or(host, |vm| &vm.owner);
    let of_owner = state.listed_vm(owner, vm);
    let is_marked = of_owner.is_some_and(|it| it.migration.is_some());
    let (cause, fix) = match of_owner.map(|it| it.run_state) {
        _ if !state.is_connected(owner) => {
            let cause =
                format!("it runs here, but belongs to {owner}, whose agent is not connected");
            let fix = if is_same_installation(state, owner, host) {
                advice::renamed_host(vm, owner, host)
            } else {
                advice::silent_owner(vm, owner, host)
            };
            (cause, fix)
        }
        None | Some(RunState::Dead | RunState::MovedOut) => (
            format!("it runs here, but belongs to {owner}, where it does not run"),
            advice::runs_here_alone(vm, owner, host, is_marked),
        ),
        Some(RunState::Running | RunState::Paused) => {
            (format!("it runs here, but belongs to {owner}"), both_run(state, vm, [host, owner]))
        }
        Some(RunState::Unknown | RunState::Incoming | RunState::Loaded) => (
            format!("it runs here, but belongs to {owner}, where it is not known to run"),
            advice::other_unknown(host, owner),
        ),
    };
    Problem { vm: Some(vm.clone()), ..about(ProblemCode::Astray, host, cause, fix) }
}

/// Both names were used by one installation of the agent: the host was renamed, or one is a
/// clone of the other.
fn is_same_installation(state: &State, one: &HostName, other: &HostName) -> bool {
    let of = |host| state.store.host(host).and_then(|record| record.installation.as_ref());
    of(one).is_some() && of(one) == of(other)
}

/// What is wrong with a copy that a host lists and that no move takes care of.
pub(crate) fn copy_problem(state: &State, host: &HostName, vm: &VmReport) -> Option<Problem> {
    // Nearly all, and this is asked of every VM of the site every few seconds.
    if matches!(vm.run_state, RunState::Running | RunState::Paused) {
        return None;
    }
    // A domain cannot be started before its agent has ended the pair.
    let is_paired = state.store.pair(&vm.name).is_some()
        || orphans::open(state, &vm.name).is_some()
        || vm.is_domain()
            && state.store.is_protected(&vm.name)
            && state.has_replica(host, &vm.name);
    let has_backup = vm.run_state == RunState::Dead && is_paired;
    if unrecorded::takes_part(state, host, &vm.name)
        || has_backup
        || state.store.is_fenced(host, &vm.name)
    {
        return None;
    }
    let owner = unmanaged::record_of(state, host, vm).map(|record| &record.owner);
    let is_leftover = vm.is_domain() && vm.migration.is_some() && owner != Some(host);
    let (kind, cause, fix) = match vm.run_state {
        RunState::Running | RunState::Paused => return None,
        RunState::Unknown => (
            ProblemCode::QemuSilent,
            "its QEMU does not answer its agent".to_owned(),
            advice::silent_qemu(&vm.name, host),
        ),
        run_state if is_leftover => {
            let cause = format!("a leftover copy {}, with its definition", what(run_state));
            (ProblemCode::Leftover, cause, leftover_domain(state, host, vm))
        }
        RunState::MovedOut if owner.is_some_and(|owner| died_at(state, owner, &vm.name)) => {
            let owner = owner.map_or("", HostName::as_str);
            let cause = format!(
                "this copy stopped when the VM moved to {owner}, where the VM may have run before it died: this \
                 copy is older"
            );
            let fix = format!(
                "start the VM on {owner} again from its disks; this copy is then removed"
            );
            (ProblemCode::Leftover, cause, fix)
        }
        // The VM has ended; that is no problem.
        RunState::Dead if vm.destroyed || owner == Some(host) && vm.powered_off => return None,
        RunState::Dead if owner == Some(host) => (
            ProblemCode::VmDown,
            "its QEMU is gone, and its guest did not power itself off: it died, or the host was rebooted"
                .to_owned(),
            dead_copy(state, host, vm, advice::start_again),
        ),
        RunState::Dead if owner.is_none() && vm.migration.is_some() && vm.copied_disk_bytes > 0 => (
            ProblemCode::Leftover,
            "it died in a migration, and the other host may have newer local disks".to_owned(),
            format!(
                "save its spec, then on {host}: rackferry-agent vm destroy {} --force; that renames its images",
                vm.name
            ),
        ),
        RunState::Dead if owner.is_none() => (
            ProblemCode::Leftover,
            "it is dead, and the coordinator has no record of it, as after recover or restore".to_owned(),
            dead_copy(state, host, vm, advice::start_unrecorded),
        ),
        run_state if owner == Some(host) => (
            ProblemCode::Halted,
            format!("its only copy {}, and no migration is running", what(run_state)),
            advice::only_copy(host),
        ),
        run_state => {
            let there = owner.map_or("no host owns the VM".to_owned(), |owner| {
                format!("{owner} owns the VM")
            });
            let fix = if removal(state, host, vm).is_some() {
                "rackferry doctor --repair".to_owned()
            } else {
                advice::unneeded_copy(&vm.name, host, vm.migration.is_some())
            };
            let cause = format!("a leftover copy {}; {there}", what(run_state));
            (ProblemCode::Leftover, cause, fix)
        }
    };
    let repairable = kind == ProblemCode::Leftover && removal(state, host, vm).is_some();
    let vm = Some(vm.name.clone());
    super::backups::spare(state, Problem { vm, repairable, ..about(kind, host, cause, fix) })
}

/// What to do about a dead copy that may be started again, unless the VM runs elsewhere.
fn dead_copy(
    state: &State,
    host: &HostName,
    vm: &VmReport,
    start: fn(&VmName, &HostName, Kind, bool) -> String,
) -> String {
    let is_marked = vm.migration.is_some();
    match astray::alive_beside(state, &vm.name, &[host])
        .filter(|_| !unmanaged::is_namesake(state, host, vm))
    {
        Some(there) => advice::runs_elsewhere(&vm.name, host, there, is_marked),
        None => start(&vm.name, host, kind(state, &vm.name, &[host]), is_marked),
    }
}

/// What to do about a domain that a migration has left on a host which does not own it.
fn leftover_domain(state: &State, host: &HostName, vm: &VmReport) -> String {
    if removal(state, host, vm).is_some() {
        return "rackferry doctor --repair".to_owned();
    }
    let migration = vm.migration.and_then(|id| state.store.migration(id));
    let left = migration.filter(|one| one.source == *host);
    let record = unmanaged::record_of(state, host, vm);
    let owner = record.map(|record| &record.owner).or(left.map(|one| &one.target));
    let goes = record.is_some() && adopt::runs_at_owner(state, &vm.name)
        || left.is_some_and(|one| leftovers::is_superseded(state, one, vm));
    let is_source = left.is_some() || vm.run_state == RunState::MovedOut;
    let runs = astray::alive_beside(state, &vm.name, &[])
        .filter(|_| !unmanaged::is_namesake(state, host, vm));
    if let Some(there) = runs.filter(|there| !goes || *there == host) {
        return advice::runs_on(there);
    }
    match owner {
        _ if goes => advice::not_released(&vm.name, host),
        Some(owner) if is_source && !state.is_declared_dead(owner) => {
            advice::lost_domain(&vm.name, host, owner)
        }
        _ => advice::unrecorded_domain(&vm.name, host),
    }
}

fn died_at(state: &State, owner: &HostName, vm: &VmName) -> bool {
    let listed = state.listed_vm(owner, vm);
    listed.is_some_and(|vm| vm.run_state == RunState::Dead && vm.may_have_run)
}

/// How a leftover is removed; not at all if it could be the only copy. The owner's own word is
/// needed that it has the VM, not only the log's.
pub(crate) fn removal(state: &State, host: &HostName, vm: &VmReport) -> Option<Order> {
    let record = unmanaged::record_of(state, host, vm)?;
    let certain = record.owner != *host
        && !matches!(record.standing, OwnerState::Committed { .. })
        && adopt::runs_at_owner(state, &vm.name)
        && !super::backups::may_be_backup(state, host, &vm.name)
        && !state.reports.astray.contains(&vm.name);
    let id = vm.migration.filter(|_| certain)?;
    if state.store.migration(id).is_some_and(MigrationRecord::is_active) {
        return None;
    }
    match vm.run_state {
        RunState::Incoming | RunState::Loaded => {
            Some(Order::DiscardTarget(id, "it is left over".to_owned()))
        }
        RunState::MovedOut => {
            let generation = record.generation;
            Some(Order::ReleaseSource { migration: id, generation, resume: false })
        }
        // Which of the two sides it was, no record says any more; nothing of it can run.
        RunState::Dead | RunState::Running | RunState::Paused | RunState::Unknown => None,
    }
}

/// Hosts without agents, and those that are not as the inventory says.
fn hosts_amiss(state: &State) -> Vec<Problem> {
    let mut found = Vec::new();
    for record in state.store.hosts().values() {
        let host = &record.name;
        if !state.is_connected(host) && !record.declared_dead {
            let seconds = state.silent_for(host).unwrap_or_default() / 1_000_000_000;
            let vms: Vec<&VmName> = state.store.index().vms_of_host(host).collect();
            let named = if vms.is_empty() { String::new() } else { format!(": {}", shorten(&vms)) };
            let returns = reconcile::may_return(state, host);
            let cause = if returns {
                "this coordinator has just taken over, and the agent has not connected to it yet"
                    .to_owned()
            } else {
                format!(
                    "its agent has been disconnected for at least {seconds} s; it owns {}{named}",
                    rackferry_model::counted(vms.len(), "VM")
                )
            };
            let fix = match state.check_not_expelled(host.as_str()) {
                Ok(()) if returns => "wait 10 s, then: rackferry doctor".to_owned(),
                Ok(()) => advice::find_agent(host) + &or_recover(state, host),
                Err(_) => advice::readmit(host),
            };
            found.push(about(ProblemCode::AgentAway, host, cause, fix));
        }
        match views::listed_as(state, record) {
            Listed::NoInventory | Listed::Yes => {}
            Listed::No => {
                let cause = "it is not in the inventory".to_owned();
                found.push(about(ProblemCode::HostUnlisted, host, cause, advice::list_host()));
            }
            Listed::Elsewhere(rack) => {
                let cause =
                    format!("it reports rack {}, the inventory has it in {rack}", record.rack);
                let fix = advice::other_rack(host);
                found.push(about(ProblemCode::HostElsewhere, host, cause, fix));
            }
        }
    }
    for (host, installation) in installation::refused_installations(state) {
        let (cause, fix) = if state.is_declared_dead(host) {
            (
                format!(
                    "it was declared dead, but an agent with its installation {installation} tries to connect"
                ),
                advice::not_dead(host),
            )
        } else {
            (
                format!(
                    "an agent with another installation, {installation}, tries to connect for it"
                ),
                advice::two_installations(host),
            )
        };
        found.push(about(ProblemCode::HostDuplicate, host, cause, fix));
    }
    let listed = state.inventory().into_iter().flat_map(|known| &known.topology.racks);
    for (rack, hosts) in listed {
        for host in hosts.iter().filter(|host| !state.store.hosts().contains_key(*host)) {
            let cause =
                format!("the inventory has it in rack {rack}, but its agent has never connected");
            let fix = advice::missing_host(host);
            found.push(about(ProblemCode::HostMissing, host, cause, fix));
        }
    }
    found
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

/// State of a copy, as a predicate of "copy".
fn what(state: RunState) -> &'static str {
    match state {
        RunState::Incoming => "was being filled",
        RunState::Loaded => "is loaded and stopped",
        RunState::MovedOut => "has moved out",
        RunState::Dead => "is dead",
        RunState::Running => "runs",
        RunState::Paused => "is paused",
        RunState::Unknown => "does not answer",
    }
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
