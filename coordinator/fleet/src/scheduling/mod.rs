//! Scheduling of migrations: the queue, limits of hosts and links, switchover slots, retries and
//! pauses.

pub(crate) mod batch_order;
pub(crate) mod begin;
mod cordon;
mod dispatch;
pub mod fair;
pub(crate) mod force;
pub(crate) mod harm;
pub(crate) mod jobs;
pub(crate) mod links;
pub(crate) mod managed;
mod outage;
pub(crate) mod pause;
pub(crate) mod queue;
pub(crate) mod retry;
pub mod shares;
mod signals;
mod slots;
mod switchover;
mod wait_limits;

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{BatchPriority, Connection, EvacuationId, MigrationId, RackName};

use self::{
    jobs::Jobs,
    outage::Outages,
    queue::{Blocker, Class, Queue},
    slots::Slots,
    wait_limits::WaitLimits,
};
use crate::{
    records::{MigrationRecord, Moment, OwnerState, Record, Route, Stage, Store},
    state::{Live, State},
};

/// What waits, and what must be divided anew. Others say what has changed; only this decides.
#[derive(Debug, Default)]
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
    /// The rate that each primary was sent, and over which connection.
    pair_rates: BTreeMap<MigrationId, (Connection, Option<u64>)>,
    /// What each copy of the disks of a shut-off domain may send. Its next poll tells the source.
    copy_rates: BTreeMap<MigrationId, Option<u64>>,
    /// What lies between racks, as far as it was asked for.
    routes: BTreeMap<(RackName, RackName), Route>,
    /// Running evacuations whose deadline has passed, as was told.
    overdue: BTreeSet<EvacuationId>,
    /// Evacuations of which every move fails.
    outages: Outages,
    /// Moves that wait for what Rackferry cannot bring about.
    wait_limits: WaitLimits,
    /// What the site's program is asked about jobs.
    jobs: Jobs,
}

/// The class of a migration among those that wait.
pub(crate) fn class(store: &Store, migration: &MigrationRecord) -> Class {
    let restores = |id| store.evacuation(id).is_some_and(|one| one.restores.is_some());
    let balances = |id| {
        let batch = store.batch(id);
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
            if let OwnerState::Committed { migration, .. } = vm.standing {
                slots.seize(migration);
            }
        }
        let jobs = Jobs::new(store, now);
        Self { queue, slots, slots_due: true, rates_due: true, jobs, ..Self::default() }
    }

    /// More may start than was looked at: another turn is worth while, whatever comes.
    pub(crate) const fn has_more(&self) -> bool {
        self.more
    }

    /// Slots and rates are divided anew at the end of the turn.
    const fn review(&mut self) {
        self.slots_due = true;
        self.rates_due = true;
    }

    /// Records a new migration, and queues it.
    pub(crate) fn enter(&mut self, state: &mut State, migration: MigrationRecord) {
        let target = migration.target.clone();
        self.queue.enter(migration.id, class(&state.store, &migration));
        state.live.insert(migration.id, Live::default());
        state.store.put(Record::Migration(Box::new(migration)));
        self.tighten(state, &target);
    }

    /// What waits for something is looked at.
    pub(crate) fn release(&mut self, blocker: &Blocker) {
        self.queue.release(blocker);
    }

    /// A move that waits is looked at again.
    pub(crate) fn look_again(&mut self, id: MigrationId) {
        self.queue.look_again(id);
    }

    /// Asks for a switchover slot. True if it is held already.
    fn ask_slot(&mut self, id: MigrationId) -> bool {
        self.review();
        self.slots.ask(id)
    }

    /// An evacuation has ended.
    pub(crate) fn forget_evacuation(&mut self, id: EvacuationId) {
        self.outages.remove(&id);
    }
}
