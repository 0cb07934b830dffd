//! Changes in a host's list beyond its migrations: new VMs, missing VMs, leftovers.

use crate::{
    Fleet, Generation, HostName, MigrationId, MigrationRecord, Order, RunState, Stage, Standing,
    VmName, VmRecord, VmReport, refusal::shorten,
};

/// A source reports within this that a VM whose migration was undone is its own again.
const UNMARKED_WITHIN_NS: u64 = 5_000_000_000;

impl Fleet {
    /// Sets right what no migration in flight takes care of.
    pub(crate) fn sweep(&mut self, host: &HostName, hello: bool) {
        let Some(agent) = self.ownership.agents.get(host) else { return };
        let listed = agent.vms.clone();
        let before = self.ownership.astray.take(host);
        self.ownership.unclear.take(host);
        self.ownership.namesakes.take(host);
        for vm in listed.values() {
            // What runs astray is no word that came late.
            let is_news = hello || before.contains(&vm.name);
            self.sweep_vm(host, vm, hello, is_news);
        }
        self.ownership.starting.end(host, &listed);
        self.report_strays(host, &before);
        self.forget_gone(host);
    }

    fn sweep_vm(&mut self, host: &HostName, vm: &VmReport, hello: bool, is_news: bool) {
        let moved_by = self.migration_of(host, vm);
        match vm.run_state {
            RunState::Running | RunState::Paused | RunState::Unknown
                if self.is_namesake(host, vm) =>
            {
                self.ownership.namesakes.insert(vm.name.clone(), host.clone());
            }
            RunState::Unknown => {
                let others = self.store.vms().get(&vm.name).is_some_and(|one| one.owner != *host);
                if others && vm.may_have_run {
                    self.ownership.unclear.insert(vm.name.clone(), host.clone());
                }
            }
            RunState::Dead if vm.destroyed && vm.migration.is_none() => {
                self.sweep_destroyed(host, vm);
            }
            RunState::Dead if vm.is_domain() && self.has_no_owner(host, vm) => {
                self.sweep_ownerless(host, vm, moved_by.as_ref());
            }
            RunState::Dead => match moved_by.filter(|_| vm.migration.is_some()) {
                Some(migration) => self.sweep_dead(host, vm, &migration),
                None => self.sweep_forgotten(host, vm),
            },
            RunState::Incoming | RunState::Loaded => match moved_by {
                Some(migration) => self.sweep_copy(host, &migration),
                None => self.sweep_forgotten(host, vm),
            },
            RunState::MovedOut => match moved_by {
                Some(migration) => self.sweep_moved_out(host, vm, &migration),
                None => self.sweep_forgotten(host, vm),
            },
            RunState::Running | RunState::Paused => {
                if hello {
                    self.cancel_what_is_over(host, vm, moved_by.as_ref());
                }
                self.sweep_running(host, vm, moved_by, is_news);
            }
        }
    }

    /// The migration by which a host came to have a copy in this state.
    fn migration_of(&self, host: &HostName, vm: &VmReport) -> Option<MigrationRecord> {
        if let Some(id) = vm.migration {
            let found = self.store.migrations().get(&id).filter(|found| found.vm == vm.name);
            return found.cloned();
        }
        let attempts = self.store.index().attempts_of_vm(&vm.name).rev();
        let mut attempts = attempts.filter_map(|id| self.store.migrations().get(&id));
        attempts.find(|one| one.source == *host || one.target == *host).cloned()
    }

    /// A copy that never ran. The log alone says whether it may.
    fn sweep_copy(&mut self, host: &HostName, migration: &MigrationRecord) {
        if migration.target != *host || migration.is_ordered() {
            return;
        }
        let owns = self.store.vms().get(&migration.vm).is_some_and(|vm| {
            vm.owner == *host
                && vm.generation == migration.generation
                && vm.standing == Standing::Stable
        });
        if owns {
            if self.alive_beside(&migration.vm, &[host]).is_none() {
                self.tell(host, Order::ResumeTarget(migration.id, migration.generation));
            }
        } else {
            if planted!(self, LeavesCopies) {
                return;
            }
            self.tell(host, Order::DiscardTarget(migration.id, "it is over".to_owned()));
        }
    }

    /// What is left of a copy that died in a move, or after it. As long as it is there its name is
    /// taken, so the VM could not come to this host.
    fn sweep_dead(&mut self, host: &HostName, vm: &VmReport, migration: &MigrationRecord) {
        if migration.is_ordered() {
            return;
        }
        let record = self.record_of(host, vm);
        let is_source = migration.source == *host;
        let keeps = match record {
            Some(record) => {
                record.owner == *host || migration.is_lost() && planted!(self, LostSourceKept)
            }
            None => !(is_source && migration.has_moved()),
        };
        if keeps {
            if vm.may_have_run && !migration.is_active() {
                let generation = record.map_or(migration.generation, |record| record.generation);
                self.keep_dead(host, vm, migration.id, generation);
            }
        } else if migration.target == *host {
            self.tell(host, Order::DiscardTarget(migration.id, "it is over".to_owned()));
        } else if is_source && self.is_superseded(migration, vm) {
            self.release(migration, host, false);
        }
    }

    /// A domain goes off record when it is shut off where it belongs; or its owner was lost.
    fn has_no_owner(&self, host: &HostName, vm: &VmReport) -> bool {
        self.record_of(host, vm).is_none_or(|record| self.is_given_up_for_lost(record))
    }

    /// What a migration has left of such a domain. Both ends may have a definition, and only one
    /// may start it; so neither gets a domain that was lost, unless an operator has started it
    /// there.
    fn sweep_ownerless(
        &mut self,
        host: &HostName,
        vm: &VmReport,
        moved_by: Option<&MigrationRecord>,
    ) {
        let Some(id) = vm.migration else { return };
        if moved_by.is_some_and(MigrationRecord::is_active) {
            return;
        }
        let runs_here = self.unmanaged_of(&vm.name).any(|(at, _)| at == host);
        let is_undone =
            |one: &MigrationRecord| one.target == *host && !one.has_moved() && !one.is_lost();
        if runs_here {
            self.keep_dead(host, vm, id, self.store.last_generation());
        } else if !vm.may_have_run || moved_by.is_some_and(is_undone) {
            self.tell(host, Order::DiscardTarget(id, "it is over".to_owned()));
        } else if let Some(migration) = moved_by.filter(|one| one.source == *host) {
            if self.is_superseded(migration, vm) {
                self.release(migration, host, false);
            } else if !migration.has_moved() && !migration.is_lost() {
                self.keep_dead(host, vm, id, migration.generation);
            }
        }
    }

    /// Gives a dead copy to its host. That may start a domain, so not beside another copy: the next
    /// list asks again.
    pub(super) fn keep_dead(
        &mut self,
        host: &HostName,
        vm: &VmReport,
        id: MigrationId,
        generation: Generation,
    ) {
        if !vm.is_domain() || self.alive_beside(&vm.name, &[host]).is_none() {
            self.tell(host, Order::KeepDead(id, generation));
        }
    }

    /// The host's operator has ended it, or has taken it away from Rackferry. A migration of it is
    /// settled by that first; then neither its record nor the host's word that it was there is
    /// needed any more.
    fn sweep_destroyed(&mut self, host: &HostName, vm: &VmReport) {
        if self.expected(host, &vm.name) || self.leaves(host, &vm.name) {
            return;
        }
        let record = self.store.vms().get(&vm.name);
        if record.is_some_and(|vm| vm.owner == *host && vm.standing == Standing::Stable) {
            self.store.remove_vm(&vm.name);
            self.look_at_vm(&vm.name);
            self.free_room(host);
            self.note(
                false,
                format!("VM {} was destroyed or detached on {host} by an operator", vm.name),
            );
        }
        self.tell(host, Order::ForgetVm(vm.name.clone()));
    }

    fn leaves(&self, host: &HostName, vm: &VmName) -> bool {
        let active = self.active_on(host).into_iter();
        let mut active = active.filter_map(|id| self.store.migrations().get(&id));
        active.any(|one| one.source == *host && one.vm == *vm)
    }

    /// A copy that cannot run by itself any more.
    fn sweep_moved_out(&mut self, host: &HostName, vm: &VmReport, migration: &MigrationRecord) {
        if migration.source != *host || migration.is_ordered() {
            return;
        }
        let resume = self.source_goes_on(migration);
        // Its memory is of no use any more once the VM was started again where it died.
        let may_go = migration.has_moved() || migration.is_lost();
        if resume || may_go && self.is_superseded(migration, vm) {
            self.release(migration, host, resume);
        }
    }

    pub(crate) fn runs_at_owner(&self, vm: &VmName) -> bool {
        let Some(record) = self.store.vms().get(vm) else { return false };
        let listed = self.listed_vm(&record.owner, vm);
        listed.is_some_and(|vm| matches!(vm.run_state, RunState::Running | RunState::Paused))
    }

    fn sweep_running(
        &mut self,
        host: &HostName,
        vm: &VmReport,
        moved_by: Option<MigrationRecord>,
        is_news: bool,
    ) {
        let Some(record) = self.store.vms().get(&vm.name).cloned() else {
            return self.adopt(host, vm);
        };
        if record.owner == *host {
            self.unmark(host, vm, &record, moved_by.as_ref());
        }
        // A word from before the switchover, late.
        let late = |one: &MigrationRecord| {
            vm.migration == Some(one.id) && one.target == record.owner && !is_news
        };
        if moved_by.as_ref().is_some_and(late) {
            return;
        }
        if record.owner == *host {
            // Its agent was restarted just as it was let run, and still takes it for one that
            // arrives.
            let arrived = |one: &&MigrationRecord| {
                // A new stream may have lost the last message, for which a settling migration
                // waits.
                let is_due = !one.is_active() || (is_news && !one.is_ordered());
                vm.migration == Some(one.id) && one.target == *host && is_due
            };
            if let Some(migration) = moved_by.as_ref().filter(arrived)
                && record.standing == Standing::Stable
            {
                self.tell(host, Order::ResumeTarget(migration.id, record.generation));
            }
            self.register_spec(vm);
            if vm.uuid.is_some() && record.uuid != vm.uuid {
                self.store.change_vm(&vm.name, |record| record.uuid.clone_from(&vm.uuid));
            }
            if record.memory_bytes != vm.memory_bytes {
                self.store.change_vm(&vm.name, |record| record.memory_bytes = vm.memory_bytes);
            }
            return;
        }
        let takes_part = self.active_on(host).into_iter().any(|id| self.moves(id, &vm.name));
        if !takes_part {
            self.running_elsewhere(host, &record);
        }
    }

    /// A VM lives on its owner and still counts to a migration that is long over: no session is
    /// left to change that. It was resumed or started by hand, or has not run since its agent was
    /// restarted.
    fn unmark(
        &mut self,
        host: &HostName,
        vm: &VmReport,
        record: &VmRecord,
        moved_by: Option<&MigrationRecord>,
    ) {
        let Some(id) = vm.migration.filter(|_| record.standing == Standing::Stable) else { return };
        // Of a migration that is forgotten this host may have been either end.
        let (left, arrived) = match moved_by.map(|one| (one, &one.stage)) {
            Some((one, Stage::Ended { at, .. })) if self.now.since(*at) > UNMARKED_WITHIN_NS => {
                (one.source == *host, one.target == *host)
            }
            None if record.found_in != Some(id) && vm.is_domain() => (true, true),
            _ => return,
        };
        if self.ownership.astray.contains(&vm.name) {
            return;
        }
        if left {
            self.tell(host, Order::KeepDead(id, record.generation));
        }
        // A domain gets its autostart back by this. One that is paused would be resumed.
        if arrived && vm.is_domain() && vm.run_state == RunState::Running {
            self.tell(host, Order::ResumeTarget(id, record.generation));
        }
    }

    /// A new stream's source that counts its VM to a migration which is over, or not known.
    fn cancel_what_is_over(
        &mut self,
        host: &HostName,
        vm: &VmReport,
        moved_by: Option<&MigrationRecord>,
    ) {
        // A log that began anew without its VM knows nothing of it, and its source must not go on
        // for ever.
        if let Some(id) = vm.migration
            && moved_by.is_none()
            && !self.store.vms().contains_key(&vm.name)
        {
            return self.tell(host, Order::Cancel(id, "no coordinator knows of it".to_owned()));
        }
        let ours = moved_by.filter(|one| vm.migration == Some(one.id) && one.source == *host);
        if let Some(migration) = ours.filter(|one| !one.is_active())
            && self.store.vms().contains_key(&vm.name)
        {
            self.tell(host, Order::Cancel(migration.id, "it is over".to_owned()));
        }
    }

    fn moves(&self, id: MigrationId, vm: &VmName) -> bool {
        self.store.migrations().get(&id).is_some_and(|migration| migration.vm == *vm)
    }

    /// VMs this host owns and lists no more have ended.
    fn forget_gone(&mut self, host: &HostName) {
        let Some(agent) = self.ownership.agents.get(host) else { return };
        let gone: Vec<VmName> = self
            .store
            .index()
            .vms_of_host(host)
            .filter_map(|vm| self.store.vms().get(vm))
            .filter(|vm| vm.standing == Standing::Stable)
            .filter(|vm| !agent.vms.contains_key(&vm.name))
            // Its disks may be somewhere: a person forgets it, or starts it again.
            .filter(|vm| !self.store.lost(host, vm.generation))
            .filter(|vm| !self.expected(host, &vm.name))
            .map(|vm| vm.name.clone())
            .collect();
        if gone.is_empty() {
            return;
        }
        for name in &gone {
            self.store.remove_vm(name);
            self.look_at_vm(name);
        }
        self.free_room(host);
        self.note(false, format!("gone from {host}: {}", shorten(&gone)));
    }

    /// It has just come to this host, whose list is older.
    fn expected(&self, host: &HostName, vm: &VmName) -> bool {
        self.active_on(host).into_iter().any(|id| {
            self.store
                .migrations()
                .get(&id)
                .is_some_and(|migration| migration.vm == *vm && migration.target == *host)
        })
    }
}
