//! Arriving VMs: prepared, expected, received, discarded.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::control::PrepareTarget;

use crate::{HostName, MigrationId};

/// So many migrations whose sources have called are remembered. A late order is seconds late, not a
/// thousand migrations.
const CALLED_MAX: usize = 1024;

/// A VM whose QEMU is being made.
#[derive(Debug)]
struct Preparing {
    order: PrepareTarget,
    /// The copy is to be removed as soon as it is made.
    unwanted: bool,
    /// Its source has called meanwhile: the order was a repetition.
    obsolete: bool,
}

/// What became of a preparation.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Prepared {
    /// Its result is reported.
    Wanted,
    /// The copy is to be removed.
    Unwanted,
    /// Its result is dropped.
    Obsolete,
}

impl Preparing {
    fn end(&self) -> Prepared {
        match (self.unwanted, self.obsolete) {
            (true, _) => Prepared::Unwanted,
            (false, true) => Prepared::Obsolete,
            (false, false) => Prepared::Wanted,
        }
    }
}

/// All of them.
#[derive(Debug, Default)]
pub(crate) struct Targets {
    preparing: BTreeMap<MigrationId, Preparing>,
    expected: BTreeMap<MigrationId, PrepareTarget>,
    /// Generations of those that are received.
    sessions: BTreeMap<MigrationId, u64>,
    /// Those whose sources have called since the stream to the coordinator was dialled. A slow
    /// stream may still deliver a repeated order to prepare them. It would expect a source for
    /// ever, or find the name taken and report a VM that runs here as gone.
    called: BTreeSet<MigrationId>,
}

impl Targets {
    /// A new stream has no late orders, and a cluster that has begun anew uses the same numbers
    /// again.
    pub(crate) fn dialling(&mut self) {
        self.called.clear();
    }

    /// A VM is to be prepared. False if its source has called, or if it is being prepared already:
    /// one result answers both orders.
    pub(crate) fn prepare(&mut self, order: &PrepareTarget) -> bool {
        let id = order.migration;
        let is_late = self.receives(id) || self.called.contains(&id);
        let fresh = !self.preparing.contains_key(&id) && (!is_late || planted!(ExpectsTheCalled));
        if fresh {
            let preparing = Preparing { order: order.clone(), unwanted: false, obsolete: false };
            self.preparing.insert(id, preparing);
        }
        fresh
    }

    /// The VM is ready. Its source is expected, unless it has called already: it will not call
    /// again.
    pub(crate) fn prepared(&mut self, migration: MigrationId) -> Option<Prepared> {
        let preparing = self.preparing.remove(&migration)?;
        let end = preparing.end();
        if end == Prepared::Wanted {
            self.expected.insert(migration, preparing.order);
        }
        Some(end)
    }

    /// The copy could not be prepared.
    pub(crate) fn not_prepared(&mut self, migration: MigrationId) -> Option<Prepared> {
        self.preparing.remove(&migration).map(|preparing| preparing.end())
    }

    /// If it is being prepared, removes it as soon as it is there.
    pub(crate) fn unwanted(&mut self, migration: MigrationId) -> bool {
        let preparing = self.preparing.get_mut(&migration);
        preparing.map(|preparing| preparing.unwanted = true).is_some()
    }

    /// A source calls: a session begins if it is the one that is expected. Each is answered once. A
    /// certificate of another host is a stranger's, whatever it knows of the migration: it could
    /// bring a state of its own.
    pub(crate) fn called(
        &mut self,
        migration: MigrationId,
        generation: u64,
        caller: Option<&HostName>,
    ) -> Option<PrepareTarget> {
        let expected = self.expected.get(&migration)?;
        let stranger = expected.source.as_ref().zip(caller).is_some_and(|(ours, it)| ours != it);
        if expected.generation.0 != generation || stranger {
            return None;
        }
        self.sessions.insert(migration, generation);
        if self.called.len() >= CALLED_MAX {
            self.called.pop_first();
        }
        self.called.insert(migration);
        if let Some(preparing) = self.preparing.get_mut(&migration) {
            preparing.obsolete = true;
        }
        self.expected.remove(&migration)
    }

    /// No source is expected for this migration any more.
    pub(crate) fn forget(&mut self, migration: MigrationId) {
        self.expected.remove(&migration);
    }

    /// A session is over; returns its generation.
    pub(crate) fn over(&mut self, migration: MigrationId) -> Option<u64> {
        self.sessions.remove(&migration)
    }

    pub(crate) fn receives(&self, migration: MigrationId) -> bool {
        self.sessions.contains_key(&migration)
    }

    pub(crate) fn expected(&self) -> impl Iterator<Item = MigrationId> {
        self.expected.keys().copied()
    }

    pub(crate) fn sessions(&self) -> impl Iterator<Item = MigrationId> {
        self.sessions.keys().copied()
    }
}
