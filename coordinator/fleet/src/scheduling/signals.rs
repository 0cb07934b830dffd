//! What signals and the passing of time mean for migrations that wait.

use rackferry_model::{HostName, RunState, control::Order};

use super::{Scheduling, queue::Blocker};
use crate::{
    hosts::anti_affinity,
    state::{Signal, State},
};

impl Scheduling {
    pub(crate) fn hear(&mut self, state: &mut State, signal: &Signal) {
        match signal {
            Signal::RoomFreed(host) => self.free_room(host),
            Signal::RoomTaken(host) => self.tighten(state, host),
            Signal::VmChanged(vm) => {
                self.look_at_vm(state, vm);
                // A new owner closes one host to the VM's group, and opens another.
                for mate in anti_affinity::mates(state, vm) {
                    self.look_at_vm(state, mate);
                }
                self.watch_harm(state, vm);
            }
            Signal::Listed { host, hello } => self.host_listed(state, host, *hello),
            Signal::AgentLeft(host) => self.agent_left(state, host),
            Signal::HostDied(host) => {
                self.look_at_bound_for(state, host);
                self.look_at_leaving(state, host);
            }
            Signal::CopyDiscarded(host) => self.queue.release(&Blocker::Host(host.clone())),
            Signal::SourceMayStart(id) => self.start_source(state, *id),
            Signal::SourceStarted(_) | Signal::RackChanged(_) | Signal::VmReported(_) => {}
            Signal::ActivityChanged => self.rates_due = true,
            Signal::SlotAsked(source, id) => {
                if self.ask_slot(*id) {
                    state.tell(source, Order::SwitchoverGrant(*id));
                }
            }
            Signal::Switching(id) => {
                // Its request, or the slot it got, may have been lost with an earlier leader.
                if !self.slots.holds(*id) {
                    self.ask_slot(*id);
                }
            }
            Signal::Committed(id) => {
                self.slots.seize(*id);
                self.slots_due = true;
            }
            Signal::Settled(migration) => {
                self.slots.free(migration.id);
                self.free_ends(state, &migration.source, &migration.target);
            }
            Signal::Ended { migration, not_converged, setback, .. } => {
                self.slots.free(migration.id);
                self.queue.remove(migration.id);
                self.wait_limits.forget(migration.id);
                self.free_ends(state, &migration.source, &migration.target);
                self.watch_harm(state, &migration.vm);
                self.watch_success(state, migration);
                self.watch_outage(state, migration, *not_converged, *setback);
            }
        }
    }

    pub(crate) fn watch_time(&mut self, state: &mut State) {
        self.end_long_waits(state);
        self.watch_deadlines(state);
        self.watch_job_windows(state);
        self.dispatch_tick(state);
        self.review();
    }

    fn host_listed(&mut self, state: &State, host: &HostName, hello: bool) {
        self.queue.release(&Blocker::Host(host.clone()));
        for id in state.store.index().queued_from(host) {
            let vm = state.store.migration(id).and_then(|one| state.listed_vm(host, &one.vm));
            if vm.is_none_or(|vm| vm.run_state != RunState::Running) {
                self.look_again(id);
            }
        }
        // Moves of a source that was silent count again, and slots are given to those that are
        // heard.
        if hello {
            self.review();
        }
    }

    fn agent_left(&mut self, state: &State, host: &HostName) {
        // Its moves hold up no others while it is silent.
        for id in state.store.index().begun_from(host) {
            if let Some(migration) = state.store.migration(id) {
                self.free_ends(state, host, &migration.target);
            }
        }
        self.look_at_leaving(state, host);
        self.look_at_reaching(state, host);
        self.review();
    }

    fn look_at_leaving(&mut self, state: &State, host: &HostName) {
        state.store.index().queued_from(host).for_each(|id| self.look_again(id));
    }
}
