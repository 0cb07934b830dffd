//! Outages: if every migration of an evacuation fails, a link or the targets are to blame. The
//! evacuation then tries one migration at a time instead of using up the attempts of all VMs. The
//! first success ends that; a new leader forgets it.

use std::collections::BTreeMap;

use rackferry_model::{End, EvacuationId, Generation, MigrationId, WaitCode};

use super::{Scheduling, harm, retry::PAUSE_MAX_NS};
use crate::{
    hosts::capacity,
    limits::WAIT_LIMIT_NS,
    records::{MigrationRecord, Moment, Stage},
    state::{Setback, State, Wait},
};

/// The attempt of a VM whose failure makes the evacuation hold, if no other VM has moved meanwhile.
const ATTEMPT: u32 = 3;
/// The first hold, in pauses before a VM's second attempt.
const FIRST: u64 = 60;
/// How much longer each further hold is.
const LONGER: u64 = 4;

/// Evacuations of which no move has succeeded since one has failed.
pub(crate) type Outages = BTreeMap<EvacuationId, Outage>;

/// What failed of an evacuation since its last success.
#[derive(Debug, Default)]
pub(crate) struct Outage {
    /// When it began to hold.
    since: Moment,
    holds: u32,
    /// Moves that began with generations up to this one tell nothing new.
    known: Generation,
    /// No move begins before.
    until: Moment,
    /// Why the last one failed.
    reason: String,
}

impl Scheduling {
    /// A move of an evacuation has ended.
    pub(super) fn watch_outage(
        &mut self,
        state: &mut State,
        ended: &MigrationRecord,
        not_converged: bool,
        setback: Setback,
    ) {
        let (Some(id), Stage::Ended { end, reason, .. }) = (ended.evacuation, &ended.stage) else {
            return;
        };
        match end {
            End::Moved => self.end_outage(state, id),
            // A VM that writes too fast has shown that its link and its target work.
            End::RolledBack if not_converged => self.end_outage(state, id),
            // A VM that is vetoed fails by itself, and one that never began tells nothing.
            End::RolledBack if ended.started.is_some() && setback == Setback::Failure => {
                let outage = self.outages.entry(id).or_default();
                let is_news = ended.generation > outage.known;
                if is_news && (outage.holds > 0 || ended.attempt >= ATTEMPT) {
                    self.hold(state, id, reason.clone());
                    state.note(
                        true,
                        format!("{id} is on hold because all its migrations fail: {reason}"),
                    );
                }
            }
            _ => {}
        }
    }

    /// Begins to hold, or holds for longer.
    fn hold(&mut self, state: &State, id: EvacuationId, reason: String) {
        let first = state.limits.retry_pause_ns.saturating_mul(FIRST);
        let outage = self.outages.entry(id).or_default();
        if outage.holds == 0 {
            outage.since = state.now;
        }
        outage.reason = reason;
        let pause = first.saturating_mul(LONGER.saturating_pow(outage.holds));
        outage.until = Moment(state.now.0.saturating_add(pause.min(PAUSE_MAX_NS.max(first))));
        outage.holds += 1;
        outage.known = state.store.last_generation();
        self.look_at_evacuation(state, id);
    }

    /// A move has reached its target, or an operator wants the evacuation to go on.
    pub(super) fn end_outage(&mut self, state: &State, id: EvacuationId) {
        if self.outages.remove(&id).is_some_and(|outage| outage.holds > 0) {
            self.look_at_evacuation(state, id);
        }
    }

    /// A move begins: during an outage the others wait for what becomes of it, but not for long.
    pub(super) fn begin_in_outage(&mut self, state: &State, evacuation: Option<EvacuationId>) {
        let first = state.limits.retry_pause_ns.saturating_mul(FIRST);
        let outage = evacuation.and_then(|id| self.outages.get_mut(&id));
        if let Some(outage) = outage.filter(|outage| outage.holds > 0) {
            outage.until = state.now.after(first);
        }
    }

    /// Why a move of an evacuation must not begin yet, and until when.
    pub(super) fn holds_in_outage(
        &self,
        state: &State,
        id: EvacuationId,
    ) -> Option<(Wait, Moment)> {
        harm::awaits_resume(state, id).or_else(|| {
            let outage = self.outages.get(&id).filter(|it| state.now < it.until)?;
            let detail = format!("{id} is on hold: {}", outage.reason);
            Some((Wait::new(WaitCode::EvacuationOnHold, detail), outage.until))
        })
    }

    /// No move of an evacuation has succeeded for so long that its other VMs are not tried any
    /// more. Large VMs take hours: as long as one is under way, not every move has failed.
    pub(super) fn is_hopeless(&self, state: &State, id: EvacuationId) -> Option<String> {
        let (since, why) = if let Some((since, why)) = harm::hold(state, id) {
            (since, format!("{id} was not resumed for an hour: {why}"))
        } else {
            let Outage { since, reason, .. } = self.outages.get(&id).filter(|it| it.holds > 0)?;
            (*since, format!("all migrations of {id} have failed for an hour: {reason}"))
        };
        let is_of_it = |one: &MigrationId| {
            state.store.migrations().get(one).is_some_and(|one| one.evacuation == Some(id))
        };
        let goes_on = || {
            state.store.index().begun().any(|one| is_of_it(&one) && capacity::counts(state, one))
        };
        (state.now.since(since) > WAIT_LIMIT_NS && !goes_on()).then_some(why)
    }

    /// Queued moves of an evacuation are looked at again.
    pub(super) fn look_at_evacuation(&mut self, state: &State, id: EvacuationId) {
        self.queue.look_again_at(state.store.index().moves_of_evacuation(id));
    }
}
