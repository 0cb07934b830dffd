//! VMs that run on hosts that do not own them. Listing a VM does not make a host its owner: only a
//! person can decide which copy is right, by ending the other one or by declaring its host dead.

use std::collections::{BTreeMap, BTreeSet};

use crate::{Fleet, HostName, Notice, Order, RunState, Standing, VmName, VmRecord, VmReport};

/// Names of VMs, each with hosts that have something of that name without owning it.
#[derive(Debug, Default)]
pub(crate) struct Astray(BTreeMap<VmName, BTreeSet<HostName>>);

impl Astray {
    pub(crate) fn contains(&self, vm: &VmName) -> bool {
        self.0.contains_key(vm)
    }

    pub(crate) fn is_at(&self, vm: &VmName, host: &HostName) -> bool {
        self.0.get(vm).is_some_and(|hosts| hosts.contains(host))
    }

    /// The hosts of one.
    pub(crate) fn hosts_of(&self, vm: &VmName) -> impl Iterator<Item = &HostName> {
        self.0.get(vm).into_iter().flatten()
    }

    /// Each with the host that it runs on.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&VmName, &HostName)> {
        self.0.iter().flat_map(|(vm, hosts)| hosts.iter().map(move |host| (vm, host)))
    }

    pub(super) fn insert(&mut self, vm: VmName, host: HostName) {
        self.0.entry(vm).or_default().insert(host);
    }

    /// Forgets those of a host, and returns them.
    pub(super) fn take(&mut self, host: &HostName) -> BTreeSet<VmName> {
        let mut taken = BTreeSet::new();
        self.0.retain(|vm, hosts| {
            if hosts.remove(host) {
                taken.insert(vm.clone());
            }
            !hosts.is_empty()
        });
        taken
    }
}

impl Fleet {
    /// A host runs a VM that another one owns, and no migration explains it.
    pub(super) fn running_elsewhere(&mut self, host: &HostName, record: &VmRecord) {
        let restarted = self.was_let_start(host, record);
        let given_up = restarted || self.is_given_up_for_lost(record);
        #[cfg(feature = "planted-bugs")]
        let given_up = given_up || self.inherits(record);
        let given_up = given_up && record.standing == Standing::Stable;
        if !given_up || self.alive_beside(&record.name, &[host]).is_some() {
            return self.ownership.astray.insert(record.name.clone(), host.clone());
        }
        let generation = self.store.next();
        self.note(false, format!("VM {} is now on {host}", record.name));
        self.store.change_vm(&record.name, |vm| {
            vm.owner = host.clone();
            vm.generation = generation;
        });
        if restarted {
            self.tell(&record.owner, Order::ForgetVm(record.name.clone()));
        }
        self.look_at_vm(&record.name);
        self.free_room(&record.owner);
    }

    /// The owner of a VM was declared dead, and no new installation there has started the VM again.
    pub(super) fn is_given_up_for_lost(&self, record: &VmRecord) -> bool {
        self.is_lost_with_its_host(record) && self.listed_vm(&record.owner, &record.name).is_none()
    }

    /// Reports the strays of a host that were not known before.
    pub(super) fn report_strays(&mut self, host: &HostName, before: &BTreeSet<VmName>) {
        let here =
            self.ownership.astray.iter().filter(|(vm, at)| *at == host && !before.contains(vm));
        let notices = here.map(|(vm, _)| Notice {
            urgent: true,
            text: format!("VM {vm} runs on {host}, which does not own it; see rackferry doctor"),
        });
        let notices: Vec<Notice> = notices.collect();
        self.outbox.notices.extend(notices);
    }

    /// A host, other than these, that has a copy of a VM which runs or may run, managed or not: no
    /// other copy is resumed beside it.
    pub(crate) fn alive_beside<'a>(
        &'a self,
        vm: &'a VmName,
        others: &[&HostName],
    ) -> Option<&'a HostName> {
        let unmanaged = || self.unmanaged_copies(vm).find(|host| !others.contains(host));
        self.copy_beside(vm, others, |_| true).or_else(unmanaged)
    }

    /// The same, of those copies that agents list and that count.
    pub(crate) fn copy_beside(
        &self,
        vm: &VmName,
        others: &[&HostName],
        counts: impl Fn(&VmReport) -> bool,
    ) -> Option<&HostName> {
        let blind = planted!(self, ResumesBeside);
        let alive = |copy: &VmReport| match copy.run_state {
            _ if blind => false,
            RunState::Running | RunState::Paused => true,
            RunState::Unknown => copy.may_have_run,
            RunState::Incoming | RunState::Loaded | RunState::MovedOut | RunState::Dead => false,
        };
        let mut agents = self.ownership.agents.iter().filter(|(host, _)| !others.contains(host));
        let found = agents.find(|(host, agent)| {
            let copy = agent.vms.get(vm);
            copy.is_some_and(|copy| alive(copy) && counts(copy) && !self.is_namesake(host, copy))
        });
        found.map(|(host, _)| host)
    }
}
