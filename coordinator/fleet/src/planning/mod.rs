//! Planning: requests for evacuations and single moves, their checks, start and end.

pub(crate) mod candidate;
mod closing;
pub(crate) mod definitions;
pub(crate) mod evacuate;
mod gather;
mod homes;
pub(crate) mod left_out;
pub(crate) mod movable;
mod obligations;
pub(crate) mod planned;
pub(crate) mod policy;
pub(crate) mod prepared;
pub(crate) mod prune;
pub(crate) mod remains;
pub(crate) mod repair;
pub(crate) mod restore;
pub(crate) mod roll_call;
pub(crate) mod ruling;
pub(crate) mod selection;
pub(crate) mod survey;
pub(crate) mod way_back;
pub(crate) mod yielding;

use std::collections::BTreeSet;

use rackferry_model::EvacuationId;

use crate::records::Store;

/// State of evacuations that is not persisted.
pub(crate) struct Planning {
    /// Evacuations whose last move may have ended.
    closing: BTreeSet<EvacuationId>,
}

impl Planning {
    /// As records say.
    pub(crate) fn new(store: &Store) -> Self {
        let closing = store.index().running().collect();
        Self { closing }
    }
}
