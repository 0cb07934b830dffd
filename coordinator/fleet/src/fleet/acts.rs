//! Requests together with their entries in the event log.

use super::Fleet;
use crate::{
    message::Effect,
    records::{Act, Moment},
    refusal::Refusal,
    state::{Done, Refused, audit},
};

impl Fleet {
    /// Does what a caller wants, and writes down in the same turn who wanted it and what came of
    /// it. What is refused is not written down here: see [`Fleet::refused`].
    ///
    /// # Errors
    /// If the turn is refused; then nothing happens.
    pub fn act<T>(
        &mut self,
        act: Act,
        now: Moment,
        out: &mut Vec<Effect>,
        turn: impl FnOnce(&mut Self, Moment, &mut Vec<Effect>) -> Result<Done<T>, Refusal>,
    ) -> Result<T, Refusal> {
        let is_alone = !self.in_batch;
        let begun = out.len();
        self.open_batch();
        let done = turn(self, now, out);
        if let Ok(done) = &done {
            self.state.begin(now);
            audit::accepted(&mut self.state, act, &done.detail);
        }
        if is_alone {
            self.close_batch(now, out);
            // What the turn has let out waits for its records, too.
            out[begun..].sort_by_key(|effect| !matches!(effect, Effect::Persist(_)));
        }
        done.map(|done| done.value)
    }

    /// Writes down that acts were refused, or counts them if there are too many. `others` were
    /// refused, too, and are only counted.
    pub fn refused(
        &mut self,
        refused: Vec<Refused>,
        others: u64,
        now: Moment,
        out: &mut Vec<Effect>,
    ) {
        self.state.begin(now);
        audit::count_refused(&mut self.state, refused, others);
        if !self.in_batch {
            self.finish(out);
        }
    }
}
