//! Problems of the site, and those that can be repaired without asking a person.

use super::advice;
use crate::{
    Effect, Fleet, Generation, HostName, Listed, MigrationRecord, Moment, Order, Phase,
    ProblemCode, RunState, Standing, VmName, VmReport, agents::Agent, ownership::Source,
    refusal::shorten,
};

/// Something that is not as it should be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Of which kind.
    pub kind: ProblemCode,
    /// The host it is about.
    pub host: HostName,
    /// The VM it is about.
    pub vm: Option<VmName>,
    /// What is so.
    pub cause: String,
    /// What to do.
    pub fix: String,
    /// [`Fleet::repair`] does something about it.
    pub repairable: bool,
}

impl Problem {
    /// The most urgent first.
    pub fn sort(problems: &mut [Self]) {
        problems.sort_by(|a, b| (a.kind, &a.host, &a.vm).cmp(&(b.kind, &b.host, &b.vm)));
    }
}

impl Fleet {
    /// Everything that is not as it should be, the most urgent first. `version` is the coordinator's.
    pub fn problems(&self, version: &str) -> Vec<Problem> {
        let (mut found, _) = self.problems_behind(None, usize::MAX, version);
        Problem::sort(&mut found);
        found
    }

    /// The same in parts, in no order: a look at all VMs of a large site would keep the others waiting. Each part is about the
    /// hosts behind one, with about so many VMs, and names the last of them; none if there are no more. The first part also has
    /// what is no agent's.
    pub fn problems_behind(
        &self,
        last: Option<&HostName>,
        vms: usize,
        version: &str,
    ) -> (Vec<Problem>, Option<HostName>) {
        let mut found = if last.is_none() { self.problems_without_agents() } else { Vec::new() };
        let mut count = 0;
        for (host, agent) in self.ownership.agents().behind(last) {
            found.extend(self.problems_of_agent(host, agent, version));
            count += agent.vms.len();
            if count >= vms {
                return (found, Some(host.clone()));
            }
        }
        (found, None)
    }

    /// What is amiss with what an agent lists, and with itself.
    pub(super) fn problems_of_agent<'a>(
        &'a self,
        host: &'a HostName,
        agent: &'a Agent,
        version: &str,
    ) -> impl Iterator<Item = Problem> + 'a {
        let other_version = (agent.version != version).then(|| {
            let cause = format!("its agent is {}, the coordinator {version}", agent.version);
            about(ProblemCode::AgentVersion, host, cause, advice::other_version(host))
        });
        let of_vm = |vm: &VmReport| [self.copy_problem(host, vm), self.spec_problem(host, vm)];
        agent.vms.values().flat_map(of_vm).flatten().chain(other_version)
    }

    /// What is amiss with migrations, strays and hosts.
    pub(super) fn problems_without_agents(&self) -> Vec<Problem> {
        let mut found = self.uncertain();
        found.extend(self.ownership.astray().iter().map(|(vm, host)| self.stray(vm, host)));
        found.extend(self.lost_with_hosts());
        found.extend(self.hosts_amiss());
        found
    }

    /// VMs that no agent lists any more because their host died, or has a new installation since.
    fn lost_with_hosts(&self) -> impl Iterator<Item = Problem> {
        let hosts = self.store.hosts().values();
        let hosts = hosts.filter(|host| host.declared_dead || host.lost_up_to > Generation(0));
        let vms = hosts.flat_map(|host| self.store.index().vms_of_host(&host.name));
        let vms = vms.filter_map(|vm| self.store.vms().get(vm));
        let lost = vms.filter(|vm| {
            self.is_lost_with_its_host(vm) && self.listed_vm(&vm.owner, &vm.name).is_none()
        });
        lost.map(|vm| {
            let cause = format!("it ran on {} when that host was declared dead", vm.owner);
            let fix = advice::start_elsewhere(&vm.name);
            let down = about(ProblemCode::VmDown, &vm.owner, cause, fix);
            Problem { vm: Some(vm.name.clone()), ..down }
        })
    }

    /// Removes leftovers of VMs that run elsewhere for certain; returns what was ordered to be removed. Everything else
    /// that reconciliation does waits for the next list of an agent: an old list must not be taken for news.
    pub fn repair(&mut self, now: Moment, out: &mut Vec<Effect>) -> Vec<Problem> {
        self.begin(now);
        let mut repaired = Vec::new();
        let mut orders = Vec::new();
        for (host, agent) in self.ownership.agents().iter() {
            for vm in agent.vms.values() {
                if let Some(problem) = self.copy_problem(host, vm)
                    && let Some(order) = self.removal(host, vm)
                {
                    repaired.push(problem);
                    orders.push((host.clone(), order));
                }
            }
        }
        for (host, order) in orders {
            self.tell(&host, order);
        }
        self.finish(out);
        repaired
    }

    /// Moves that only a human can decide, or that wait for an agent with their VM stopped.
    fn uncertain(&self) -> Vec<Problem> {
        let live = self.live.keys().filter_map(|&id| self.migration(id));
        let problem = |view: crate::MigrationView<'_>| {
            let MigrationRecord { id, vm, source, target, .. } = view.record;
            let (kind, cause, fix) = match view.phase {
                Phase::OwnerUnknown if self.live.get(id).is_some_and(|live| live.conflict) => (
                    ProblemCode::OwnerUncertain,
                    format!(
                        "{id}: both {source} and {target} report that they run it, or neither does"
                    ),
                    advice::two_copies(vm, source, target),
                ),
                Phase::OwnerUnknown
                    if self.live.get(id).is_some_and(|l| l.source == Source::Died) =>
                {
                    (
                        ProblemCode::OwnerUncertain,
                        format!(
                            "{id}: it was about to switch to {target}, but died on {source}, where it may have run \
                             again after its pause"
                        ),
                        format!(
                            "to continue on {target} from the moment of its pause: rackferry-agent vm destroy --force \
                             {vm} on {source}; \
                         to start it on {source} from its disks instead, or if it was detached there and still \
                         runs: the same command on {target}"
                        ),
                    )
                }
                Phase::OwnerUnknown => (
                    ProblemCode::OwnerUncertain,
                    format!(
                        "{id}: it is switching to {target}, but {source} does not report that it has stopped"
                    ),
                    if self.ownership.agents().contains_key(source) {
                        advice::hung_source(vm, source, target)
                    } else {
                        advice::start_agent(source) + "; do not start the VM by hand"
                    },
                ),
                Phase::PausedRecoverable if self.ownership.agents().contains_key(target) => (
                    ProblemCode::Halted,
                    format!("{id}: it is paused, and its QEMU on {target} does not answer"),
                    advice::hung_target(vm, source, target),
                ),
                Phase::PausedRecoverable => (
                    ProblemCode::Halted,
                    format!(
                        "{id}: it is paused, and the agent of its owner {target} is not connected"
                    ),
                    advice::start_agent(target),
                ),
                _ => return None,
            };
            Some(Problem { vm: Some(vm.clone()), ..about(kind, target, cause, fix) })
        };
        live.filter_map(problem).collect()
    }

    fn stray(&self, vm: &VmName, host: &HostName) -> Problem {
        let owner = self.store.vms().get(vm).map_or(host, |vm| &vm.owner);
        let (cause, fix) = match self.listed_vm(owner, vm).map(|vm| vm.run_state) {
            _ if !self.ownership.agents().contains_key(owner) => {
                let cause =
                    format!("it runs here, but belongs to {owner}, whose agent is not connected");
                let fix = if self.is_same_installation(owner, host) {
                    advice::renamed_host(vm, owner, host)
                } else {
                    advice::silent_owner(vm, owner, host)
                };
                (cause, fix)
            }
            None | Some(RunState::Dead | RunState::MovedOut) => (
                format!("it runs here, but belongs to {owner}, where it does not run"),
                advice::runs_here_alone(vm, owner, host),
            ),
            Some(_) => (
                format!("it runs here, but belongs to {owner}"),
                advice::two_copies(vm, owner, host),
            ),
        };
        Problem { vm: Some(vm.clone()), ..about(ProblemCode::Astray, host, cause, fix) }
    }

    /// Both names were used by one installation of the agent: the host was renamed, or one is a clone of the other.
    fn is_same_installation(&self, one: &HostName, other: &HostName) -> bool {
        let of =
            |host| self.store.hosts().get(host).and_then(|record| record.installation.as_ref());
        of(one).is_some() && of(one) == of(other)
    }

    /// What is wrong with a copy that a host lists and that no move takes care of.
    fn copy_problem(&self, host: &HostName, vm: &VmReport) -> Option<Problem> {
        // Nearly all, and this is asked of every VM of the site every few seconds.
        if matches!(vm.run_state, RunState::Running | RunState::Paused) {
            return None;
        }
        let in_a_move = self.store.index().attempts_of_vm(&vm.name);
        let mut in_a_move = in_a_move.filter_map(|id| self.store.migrations().get(&id));
        let takes_part = |one: &MigrationRecord| one.source == *host || one.target == *host;
        if in_a_move.any(|one| one.is_active() && takes_part(one)) {
            return None;
        }
        let owner = self.store.vms().get(&vm.name).map(|record| &record.owner);
        let (kind, cause, fix) = match vm.run_state {
            RunState::Running | RunState::Paused => return None,
            RunState::Unknown => (
                ProblemCode::QemuSilent,
                "its QEMU does not answer its agent".to_owned(),
                advice::silent_qemu(&vm.name, host),
            ),
            RunState::MovedOut if owner.is_some_and(|owner| self.died_at(owner, &vm.name)) => {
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
            // It has ended; that is no problem.
            RunState::Dead if vm.destroyed || owner == Some(host) && vm.powered_off => return None,
            RunState::Dead if owner == Some(host) => (
                ProblemCode::VmDown,
                "its QEMU is gone, and its guest did not power itself off: it died, or the host was rebooted"
                    .to_owned(),
                advice::start_again(&vm.name, host),
            ),
            RunState::Dead if owner.is_none() => (
                ProblemCode::Leftover,
                "it is dead, and the coordinator has no record of it, as after recover or restore".to_owned(),
                advice::start_again(&vm.name, host),
            ),
            state if owner == Some(host) => (
                ProblemCode::Halted,
                format!("its only copy {}, and no migration is running", what(state)),
                advice::only_copy(host),
            ),
            state => {
                let there = owner.map_or("no host owns the VM".to_owned(), |owner| {
                    format!("{owner} owns the VM")
                });
                let fix = if self.removal(host, vm).is_some() {
                    "rackferry doctor --repair".to_owned()
                } else {
                    advice::unneeded_copy(&vm.name, host, vm.migration.is_some())
                };
                let cause = format!("a leftover copy {}; {there}", what(state));
                (ProblemCode::Leftover, cause, fix)
            }
        };
        let repairable = kind == ProblemCode::Leftover && self.removal(host, vm).is_some();
        let vm = Some(vm.name.clone());
        Some(Problem { vm, repairable, ..about(kind, host, cause, fix) })
    }

    fn died_at(&self, owner: &HostName, vm: &VmName) -> bool {
        let listed = self.listed_vm(owner, vm);
        listed.is_some_and(|vm| vm.run_state == RunState::Dead && vm.may_have_run)
    }

    /// How a leftover is removed; not at all if it could be the only copy. The owner's own word is needed that it has
    /// the VM, not only the log's.
    fn removal(&self, host: &HostName, vm: &VmReport) -> Option<Order> {
        let record = self.store.vms().get(&vm.name)?;
        let owner_has_it = self
            .listed_vm(&record.owner, &vm.name)
            .is_some_and(|theirs| matches!(theirs.run_state, RunState::Running | RunState::Paused));
        let certain = record.owner != *host
            && !matches!(record.standing, Standing::Committed { .. })
            && owner_has_it
            && !self.ownership.astray().contains(&vm.name);
        let id = vm.migration.filter(|_| certain)?;
        if self.store.migrations().get(&id).is_some_and(MigrationRecord::is_active) {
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
    fn hosts_amiss(&self) -> Vec<Problem> {
        let mut found = Vec::new();
        for record in self.store.hosts().values() {
            let host = &record.name;
            if !self.ownership.agents().contains_key(host) && !record.declared_dead {
                let seconds = self.silent_for(host).unwrap_or_default() / 1_000_000_000;
                let vms: Vec<&VmName> = self.store.index().vms_of_host(host).collect();
                let named =
                    if vms.is_empty() { String::new() } else { format!(": {}", shorten(&vms)) };
                let returns = self.may_return(host);
                let cause = if returns {
                    "this coordinator has just taken over, and the agent has not connected to it yet".to_owned()
                } else {
                    format!(
                        "its agent has been disconnected for at least {seconds} s; it owns {} VMs{named}",
                        vms.len()
                    )
                };
                let fix = match self.check_not_expelled(host.as_str()) {
                    Ok(()) if returns => "wait 10 s, then: rackferry doctor".to_owned(),
                    Ok(()) => advice::find_agent(host),
                    Err(_) => advice::readmit(host),
                };
                found.push(about(ProblemCode::AgentAway, host, cause, fix));
            }
            match self.listed_as(record) {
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
        for (host, installation) in self.refused_installations() {
            let (cause, fix) = if self.is_declared_dead(host) {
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
        let listed = self.inventory().into_iter().flat_map(|known| &known.topology.racks);
        for (rack, hosts) in listed {
            for host in hosts.iter().filter(|host| !self.store.hosts().contains_key(*host)) {
                let cause = format!(
                    "the inventory has it in rack {rack}, but its agent has never connected"
                );
                let fix = advice::missing_host(host);
                found.push(about(ProblemCode::HostMissing, host, cause, fix));
            }
        }
        found
    }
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
