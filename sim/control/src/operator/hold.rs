//! Clean-up by the operator, so that a world can come to rest.

use rackferry_fleet::{
    EvacuationState, Fleet, HostName, Phase, Problem, ProblemCode, VmName, WaitCode,
};

use super::{Request, vm_name, vm_number};
use crate::host::qemu::{Copy, Qemu};
use crate::host::{Host, clone_installation};
use crate::world::World;

impl World {
    /// Ends what holds back, at the end of trouble: a world that is paused, or has nowhere to go,
    /// does not come to rest. True if there was anything.
    pub fn lift_holds(&mut self) -> bool {
        let fleet = self.nodes.iter().find_map(|node| node.leader()?.fleet());
        let Some(fleet) = fleet else { return false };
        let paused = fleet.evacuations().filter(|view| view.state == EvacuationState::Paused);
        // Migrations that were created before an import kept their VMs apart.
        let apart = fleet.migrations().filter(|view| {
            view.wait.as_ref().is_some_and(|wait| wait.code == WaitCode::AntiAffinity)
        });
        let cordoned = fleet.hosts().into_iter().filter(|host| host.cordoned);
        let lift: Vec<Request> = paused
            .map(|view| Request::Pause(view.record.id, false))
            .chain(apart.map(|view| Request::CancelMigration(view.record.id)))
            .chain(cordoned.map(|host| Request::Cordon(host.name.to_string(), false)))
            .collect();
        let any = !lift.is_empty();
        for request in lift {
            self.call(request);
        }
        // Specs come last: one is refused while its VM's migration is uncertain.
        self.declare_lost_hosts()
            || self.remove_dead_sources()
            || self.resume_left_paused()
            || self.give_up_loaded_copies()
            || self.remove_dead_owners()
            || self.remove_dead_targets()
            || self.accept_specs()
            || any
    }

    /// A source has gone on after the commit, and has lost power before it could report that. Its
    /// autostart has booted the domain, so `doctor` says to remove the target's dead copy. The same
    /// holds for a source that `virsh migrate` has left. True if there was one.
    fn remove_dead_owners(&mut self) -> bool {
        self.remove_dead(ProblemCode::Astray, |world, problem, host, vm| {
            let record = problem.vm.as_ref().and_then(|name| world.fleet()?.vm(name));
            record.is_some_and(|it| it.owner == host.name)
                && host.copies[vm].as_ref().is_some_and(|copy| copy.standing.mark.is_some())
        })
    }

    /// A domain runs on its source again after the commit, as after a quick `virsh migrate` back. Removes
    /// the target's dead copy if `doctor` says so; true if there was one.
    fn remove_dead_targets(&mut self) -> bool {
        self.remove_dead(ProblemCode::OwnerUncertain, |world, problem, host, vm| {
            let name = vm_name(vm);
            let command = format!("rackferry-agent vm destroy --force {name} --unless-running");
            problem.fix.ends_with(&format!("on {}: {command}", host.name))
                && world.hosts.iter().any(|host| host.runs(vm))
        })
    }

    /// For each problem of this kind, removes the dead copy of its VM from the host that `is_meant`.
    fn remove_dead(
        &mut self,
        kind: ProblemCode,
        is_meant: impl Fn(&Self, &Problem, &Host, usize) -> bool,
    ) -> bool {
        let problems = self.fleet().map(|fleet| fleet.problems("")).unwrap_or_default();
        let dead = problems.iter().filter(|it| it.kind == kind).filter_map(|problem| {
            let vm = vm_number(problem.vm.as_ref()?)?;
            let host = self.hosts.iter().position(|host| {
                host.copies[vm].as_ref().is_some_and(|copy| copy.qemu == Qemu::Dead)
                    && is_meant(self, problem, host, vm)
            })?;
            Some((host, vm))
        });
        let dead = Vec::from_iter(dead);
        dead.iter().for_each(|&(host, vm)| self.destroy_by_force(host, vm));
        !dead.is_empty()
    }

    /// Where a source died and may have run on before, the copy that its target has loaded is not
    /// let run; true if there was one.
    fn give_up_loaded_copies(&mut self) -> bool {
        let fleet = self.nodes.iter().find_map(|node| node.leader()?.fleet());
        let Some(fleet) = fleet else { return false };
        let doubtful = fleet.migrations().filter(|view| view.phase == Phase::OwnerUnknown);
        let copies: Vec<(usize, usize)> = doubtful
            .filter_map(|view| {
                let at = |name: &HostName| self.hosts.iter().position(|host| host.name == *name);
                let source = at(&view.record.source)?;
                let target = at(&view.record.target)?;
                let mut vms = 0..self.plan.vms;
                let vm = vms.find(|&vm| vm_name(vm) == view.record.vm.as_str())?;
                let died = |copy: &Copy| copy.qemu == Qemu::Dead;
                let loaded = |copy: &Copy| copy.qemu == Qemu::Loaded;
                let doubtful = self.hosts[source].copies[vm].as_ref().is_some_and(died)
                    && self.hosts[target].copies[vm].as_ref().is_some_and(loaded);
                doubtful.then_some((target, vm))
            })
            .collect();
        for &(host, vm) in &copies {
            self.watch.killed(vm, Qemu::Loaded, false);
            self.destroy_by_force(host, vm);
        }
        !copies.is_empty()
    }

    /// Accepts whatever owners report in place of registered specs, mistaken or not; true if there
    /// was any.
    pub fn accept_specs(&mut self) -> bool {
        let fleet = self.nodes.iter().find_map(|node| node.leader()?.fleet());
        let Some(fleet) = fleet else { return false };
        let others = (0..self.plan.vms).filter_map(|vm| {
            let name = VmName::new(vm_name(vm));
            let specs = fleet.vm_specs(&name).ok()?;
            let reported = specs.reported?;
            let other = specs.registered.is_some_and(|spec| spec.as_str() != reported);
            other.then_some(Request::AcceptSpec(name, reported))
        });
        let others: Vec<Request> = others.collect();
        let any = !others.is_empty();
        for request in others {
            self.call(request);
        }
        any
    }

    /// Declares hosts dead that were lost with their disks; true if there was one.
    pub(super) fn declare_lost_hosts(&mut self) -> bool {
        let fleet = self.nodes.iter().find_map(|node| node.leader()?.fleet());
        let views = fleet.map(Fleet::hosts).unwrap_or_default();
        for view in &views {
            if view.connection.is_some() && view.installation == Some(clone_installation()) {
                self.switch_clone_off(&view.name);
            }
        }
        let lost = views.into_iter().filter(|view| {
            let host = self.hosts.iter().find(|host| host.name == view.name);
            let replaced = host.map(crate::host::Host::installation) != view.installation;
            replaced && view.connection.is_none() && !view.declared_dead
        });
        let lost: Vec<_> = lost.map(|view| (view.name, view.installation)).collect();
        for (host, installation) in &lost {
            self.call(Request::DeclareDead(host.clone(), installation.clone()));
        }
        !lost.is_empty()
    }
}
