//! Batches of moves from load balancers.
//!
//! A batch is weighed as a whole: each move is accepted, or told why not. Accepted moves are
//! migrations like any other and wait in the same queue, behind all other work. What is here
//! decides which of them begin at all, and what follows when they have ended:
//!
//! * [`weigh`], [`target`] and [`ends`]: verdicts; [`usage`]: what balancers have used; [`basis`]:
//!   what they had read.
//! * [`recent`]: cool-downs. They are records, and outlive a coordinator.
//! * [`submit`]: batches start and are cancelled; [`course`]: what follows when a migration has
//!   ended.
//! * [`yielding`]: evacuations take over.
//! * [`site`] and [`even`]: moves that would even out loads, for those that have no balancer.

mod basis;
mod course;
mod ends;
mod even;
mod order;
mod recent;
mod request;
mod shown;
mod site;
mod submit;
mod target;
mod usage;
mod weigh;
mod yielding;

use std::collections::BTreeSet;

use crate::{BatchId, Moment, store::Store};

pub use even::{Bounds, LoadedHost, LoadedSite, LoadedVm, Step};
pub use recent::{BalanceLimits, RecentMove, RecentRecord};
pub use request::{
    Aside, BatchMove, BatchRecord, BatchRequest, Checked, Rejected, Verdict, Way, Wish,
};
pub(crate) use shown::view;
pub use shown::{BatchMoveView, BatchView};
pub use site::SiteRequest;
pub use submit::unchecked;

/// State of batches that is not persisted.
#[derive(Debug, Default)]
pub(crate) struct Balance {
    /// Batches of which a migration may have ended.
    closing: BTreeSet<BatchId>,
    /// Every coordinator reads records of batches.
    keeps: bool,
    /// When it was last looked for what is old.
    tidied: Moment,
}

impl Balance {
    /// As records say.
    pub(crate) fn new(store: &Store) -> Self {
        let closing = store.index().running_batches().collect();
        Self { closing, keeps: true, tidied: Moment(0) }
    }

    /// A migration has ended that a batch counts on.
    pub(crate) fn may_close(&mut self, batch: BatchId) {
        self.closing.insert(batch);
    }

    fn take_closing(&mut self) -> BTreeSet<BatchId> {
        std::mem::take(&mut self.closing)
    }

    /// So much time has passed since this was true.
    fn is_due(&mut self, now: Moment, every_ns: u64) -> bool {
        let due = now.since(self.tidied) >= every_ns;
        if due {
            self.tidied = now;
        }
        due
    }
}

impl crate::Fleet {
    /// Says whether every coordinator reads records of batches; none starts before. Once there is
    /// one, a coordinator that does not read it cannot come back anyway.
    pub fn keep_batches(&mut self, all_read: bool) {
        self.balance.keeps = all_read || !self.store.batches().is_empty();
    }
}
