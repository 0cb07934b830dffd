//! How far a round is, over all its connections.

use std::sync::Arc;

use parking_lot::Mutex;
use rackferry_model::preparation::RoundFigures;

use crate::stats::{Counters, Totals};

#[derive(Debug, Default)]
pub struct Tally {
    figures: Mutex<RoundFigures>,
    connections: Mutex<Vec<Arc<Counters>>>,
}

impl Tally {
    /// The round has so many more bytes to read.
    pub fn expect(&self, bytes: u64) {
        self.figures.lock().total_bytes += bytes;
    }

    /// It has read so many more.
    pub fn read(&self, bytes: u64) {
        self.figures.lock().read_bytes += bytes;
    }

    pub(super) fn skip(&self, bytes: u64) {
        self.figures.lock().skipped_bytes += bytes;
    }

    /// The connection with these counters is one of the round's.
    pub fn count(&self, counters: Arc<Counters>) {
        self.connections.lock().push(counters);
    }

    pub(super) fn totals(&self) -> Totals {
        self.connections.lock().iter().map(|it| it.totals()).sum()
    }

    pub fn figures(&self) -> RoundFigures {
        let totals = self.totals();
        RoundFigures {
            changed_bytes: totals.raw_bytes + totals.supplied_bytes,
            wire_bytes: totals.wire_bytes,
            ..*self.figures.lock()
        }
    }
}
