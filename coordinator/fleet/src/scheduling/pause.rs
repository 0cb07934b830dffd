//! Paused evacuations: no new migrations start.

use rackferry_model::EvacuationId;

use super::Scheduling;
use crate::{refusal::Refusal, state::State};

impl Scheduling {
    /// Pauses an evacuation, or lets it go on: while it is paused no move of it starts, those under
    /// way finish. To say it again changes nothing.
    ///
    /// # Errors
    /// [`Refusal::UnknownEvacuation`]; [`Refusal::Ended`] if there is nothing left to pause.
    pub(crate) fn pause_evacuation(
        &mut self,
        state: &mut State,
        id: EvacuationId,
        paused: bool,
    ) -> Result<(), Refusal> {
        let record = state.store.evacuation(id).ok_or(Refusal::UnknownEvacuation(id))?;
        if record.ended.is_some() {
            return Err(Refusal::Ended(id));
        }
        let holds = record.held.is_some() || self.outages.contains_key(&id);
        if record.paused == paused && (paused || !holds) {
            return Ok(());
        }
        // Who resumes it says that it is worth another try.
        self.end_outage(state, id);
        state.store.change_evacuation(id, |record| {
            record.paused = paused;
            record.held = record.held.filter(|_| paused);
        });
        self.look_at_evacuation(state, id);
        Ok(())
    }
}

pub(crate) fn is_paused(state: &State, id: EvacuationId) -> bool {
    if planted!(state, PauseOverlooked) {
        return false;
    }
    state.store.evacuation(id).is_some_and(|record| record.paused)
}
