//! Copies of VMs whose migration is not on record: forgotten, or known only to the log of an
//! earlier cluster.

use crate::{Fleet, HostName, MigrationId, Order, RunState, Standing, VmRecord, VmReport};

impl Fleet {
    /// The record of its VM alone says what becomes of a copy.
    pub(super) fn sweep_forgotten(&mut self, host: &HostName, vm: &VmReport) {
        let Some(id) = vm.migration else { return };
        let Some(record) = self.record_of(host, vm) else {
            // Of a VM that has ended, too. What has arrived whole is left to a person.
            if vm.run_state == RunState::Incoming {
                self.tell(host, Order::DiscardTarget(id, "it is over".to_owned()));
            }
            return;
        };
        if self.is_undecided(record, id, vm.run_state) {
            return;
        }
        let (owns, generation) = (record.owner == *host, record.generation);
        let stable = record.standing == Standing::Stable;
        // It never ran, or died, and the VM is another host's. On which side of its move it was is
        // not known any more.
        let useless =
            matches!(vm.run_state, RunState::Incoming | RunState::Loaded | RunState::Dead);
        if !owns && useless {
            self.tell(host, Order::DiscardTarget(id, "it is over".to_owned()));
        }
        // Stopped memory is of no use any more once the VM runs where it belongs.
        let outrun = stable && vm.run_state == RunState::MovedOut && self.runs_at_owner(&vm.name);
        // Until then a dead domain may have the only definition.
        let is_dead = vm.run_state == RunState::Dead;
        if !owns && (outrun || is_dead && (!vm.is_domain() || self.runs_at_owner(&vm.name))) {
            self.tell(host, Order::ReleaseSource { migration: id, generation, resume: false });
        }
        if !owns || !stable {
            return;
        }
        match vm.run_state {
            RunState::MovedOut => {
                if planted!(self, OnlyCopyStranded)
                    || self.alive_beside(&vm.name, &[host]).is_some()
                {
                    return;
                }
                let order = Order::ReleaseSource { migration: id, generation, resume: true };
                self.tell(host, order);
            }
            RunState::Dead if vm.may_have_run => self.keep_dead(host, vm, id, generation),
            _ => {}
        }
    }

    /// Another log has decided which copy goes on after this move, and perhaps its target runs
    /// already, at a host that is not heard yet. Whole copies wait for a person, unless their VM
    /// has run at its owner for longer than a switchover takes.
    fn is_undecided(&self, record: &VmRecord, id: MigrationId, state: RunState) -> bool {
        let whole = matches!(state, RunState::Loaded | RunState::MovedOut);
        whole && record.found_in == Some(id) && !self.has_run_on(record)
    }

    fn has_run_on(&self, record: &VmRecord) -> bool {
        let owner = self.ownership.agents.get(&record.owner);
        self.runs_at_owner(&record.name)
            && owner.is_some_and(|agent| {
                let runs_for = self.now.since(agent.state_since(&record.name));
                runs_for > self.limits.host_silence_timeout_ns
            })
    }
}
