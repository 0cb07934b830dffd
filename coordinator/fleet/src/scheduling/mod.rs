//! Scheduling of migrations: the queue, capacity of hosts and links, switchover slots, retries and
//! pauses.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    BatchPriority, EvacuationId, HostName, MigrationId, MigrationRecord, Moment, RackName, Route,
    Stage, Standing, queue::Blocker, store::Store,
};
pub use jobs::{JOB_CALLS, JobCall, JobOrder, JobStage, JobState, job_window};
use {
    jobs::Jobs,
    outage::Outages,
    patience::Patience,
    queue::{Class, Queue},
    slots::Slots,
};

mod begin;
mod capacity;
mod cordon;
mod dispatch;
pub mod fair;
mod force;
mod jobs;
pub(crate) mod links;
mod outage;
mod patience;
mod pause;
pub(crate) mod queue;
mod retry;
pub mod shares;
pub(crate) mod slots;
mod switchover;

/// What waits, and what must be divided anew. Others say what has changed; only this room decides.
#[derive(Debug)]
pub(crate) struct Scheduling {
    /// What is queued, and what it waits for.
    queue: Queue,
    /// More may start than was looked at in this turn.
    more: bool,
    slots: Slots,
    /// A move may get a switchover slot.
    slots_due: bool,
    /// Something changed that may change what a source may send.
    rates_due: bool,
    /// What lies between racks, as far as it was asked for.
    routes: BTreeMap<(RackName, RackName), Route>,
    /// Running evacuations whose deadline has passed, as was told.
    overdue: BTreeSet<EvacuationId>,
    /// Evacuations of which every move fails.
    outages: Outages,
    /// Moves that wait for what Rackferry cannot bring about.
    patience: Patience,
    /// What the site's program is asked about jobs.
    jobs: Jobs,
}

/// The class of a migration among those that wait.
pub(crate) fn class(store: &Store, migration: &MigrationRecord) -> Class {
    let restores = |id| store.evacuations().get(&id).is_some_and(|one| one.restores.is_some());
    let balances = |id| {
        let batch = store.batches().get(&id);
        batch.is_some_and(|one| one.request.priority == BatchPriority::Balance)
    };
    match (migration.evacuation, migration.batch) {
        (Some(id), _) if restores(id) => Class::Restore,
        (Some(_), _) => Class::Evacuation,
        (None, Some(id)) if balances(id) => Class::Balance,
        (None, _) => Class::Operator,
    }
}

impl Scheduling {
    /// As records say.
    pub(crate) fn new(store: &Store, now: Moment) -> Self {
        let mut queue = Queue::default();
        let queued = store.migrations().values().filter(|one| one.stage == Stage::Queued);
        queued.for_each(|one| queue.enter(one.id, class(store, one)));
        let mut slots = Slots::default();
        // Committed, their VMs are paused, whichever leader granted that.
        for vm in store.vms().values() {
            if let Standing::Committed { migration, .. } = vm.standing {
                slots.seize(migration);
            }
        }
        Self {
            queue,
            more: false,
            slots,
            slots_due: true,
            rates_due: true,
            routes: BTreeMap::new(),
            overdue: BTreeSet::new(),
            outages: Outages::new(),
            patience: Patience::default(),
            jobs: Jobs::new(store, now),
        }
    }

    /// More may start than was looked at: another turn is worth while, whatever comes.
    pub(crate) const fn has_more(&self) -> bool {
        self.more
    }

    /// Slots and rates are divided anew at the end of the turn.
    pub(crate) const fn review(&mut self) {
        self.slots_due = true;
        self.rates_due = true;
    }

    /// Rates are divided anew at the end of the turn.
    pub(crate) const fn review_rates(&mut self) {
        self.rates_due = true;
    }

    /// A move is queued.
    pub(crate) fn enter(&mut self, id: MigrationId, class: Class) {
        self.queue.enter(id, class);
    }

    /// What waits for something is looked at.
    pub(crate) fn release(&mut self, blocker: &Blocker) {
        self.queue.release(blocker);
    }

    /// A move that waits is looked at again.
    pub(crate) fn look_again(&mut self, id: MigrationId) {
        self.queue.look_again(id);
    }

    /// What a host's agent or list was in the way of is looked at.
    pub(crate) fn release_host(&mut self, host: &HostName) {
        self.queue.release(&Blocker::Host(host.clone()));
    }

    /// Asks for a switchover slot. True if it is held already.
    pub(crate) fn ask_slot(&mut self, id: MigrationId) -> bool {
        self.review();
        self.slots.ask(id)
    }

    /// Takes a slot without asking: the VM is paused already.
    pub(crate) fn seize_slot(&mut self, id: MigrationId) {
        self.slots.seize(id);
        self.slots_due = true;
    }

    pub(crate) fn holds_slot(&self, id: MigrationId) -> bool {
        self.slots.holds(id)
    }

    /// Gives back a slot, or the place in the queue for one.
    pub(crate) fn free_slot(&mut self, id: MigrationId) {
        self.slots.free(id);
    }

    /// A move has ended.
    pub(crate) fn forget(&mut self, id: MigrationId) {
        self.slots.free(id);
        self.queue.remove(id);
        self.patience.forget(id);
    }

    /// An evacuation has ended.
    pub(crate) fn forget_evacuation(&mut self, id: EvacuationId) {
        self.outages.remove(&id);
    }
}
