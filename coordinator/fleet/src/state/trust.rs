//! How a manager has done with the migrations of an evacuation or a batch.

use std::collections::BTreeSet;

use rackferry_model::{BatchId, EvacuationId, VmName};

use crate::records::{MigrationRecord, Moment, Store};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Work {
    Evacuation(EvacuationId),
    Batch(BatchId),
}

impl Work {
    /// None for a single migration, and for one that no manager makes.
    pub(crate) fn of(migration: &MigrationRecord) -> Option<Self> {
        migration.managed.as_ref()?;
        migration.evacuation.map(Self::Evacuation).or(migration.batch.map(Self::Batch))
    }

    pub(crate) fn is_running(self, store: &Store) -> bool {
        match self {
            Self::Evacuation(id) => store.evacuation(id).is_some_and(|it| it.ended.is_none()),
            Self::Batch(id) => store.batch(id).is_some_and(|it| it.ended.is_none()),
        }
    }
}

/// What this leader has seen. The next one starts slowly again.
#[derive(Debug, Default)]
pub(crate) struct Trust {
    pub(crate) harmed: BTreeSet<VmName>,
    /// When it saw the last of those.
    pub(crate) since: Option<Moment>,
    /// Migrations that have begun since then, and succeeded.
    pub(crate) moved: u32,
}
