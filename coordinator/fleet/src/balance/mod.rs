//! Batches of moves from load balancers.
//!
//! A batch is checked as a whole: each move is accepted, or told why not. Accepted moves are
//! migrations like any other and wait in the same queue, behind all other work. What is here
//! decides which of them begin at all, and what follows when they have ended:
//!
//! * [`admit`], [`target`] and [`ends`]: verdicts; [`usage`]: what balancers have used; [`basis`]:
//!   what they had read.
//! * [`submit`]: batches start and are cancelled; [`lifecycle`]: what follows when a migration has
//!   ended.
//! * [`site`] and [`rebalance`]: moves that would even out loads, for those that have no balancer.

pub(crate) mod admit;
mod basis;
mod ends;
mod lifecycle;
mod order;
pub(crate) mod rebalance;
pub(crate) mod site;
pub(crate) mod submit;
mod target;
mod usage;

use std::collections::BTreeSet;

use rackferry_model::BatchId;

use crate::records::{Moment, Store};

/// State of batches that is not persisted.
#[derive(Debug, Default)]
pub(crate) struct Balance {
    /// Batches of which a migration may have ended.
    closing: BTreeSet<BatchId>,
    /// When it was last looked for what is old.
    tidied: Moment,
}

impl Balance {
    /// As records say.
    pub(crate) fn new(store: &Store) -> Self {
        let closing = store.index().running_batches().collect();
        Self { closing, tidied: Moment(0) }
    }
}
