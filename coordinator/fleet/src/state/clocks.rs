//! The leader's clocks, held against the site's time.

use rackferry_model::Action;

use super::State;
use crate::records::{Clocks, MINUTE_NS, Mark, Moment, span};

/// The most that is lost of the time if a machine is started again.
const MARK_EVERY_NS: u64 = MINUTE_NS;
const HOUR_NS: u64 = 60 * MINUTE_NS;

/// Takes what the clocks of the leader's machine show at a moment: when it begins, and each
/// second. A wall clock that was set changes nothing but how moments are shown, and is
/// reported.
pub(crate) fn see_clocks(state: &mut State, now: Moment, clocks: &Clocks) {
    let calendar = state.store.calendar();
    let is_new_boot = state.store.mark().is_some_and(|mark| mark.boot != clocks.boot);
    let step = calendar.step(now, clocks, is_new_boot);
    let age = calendar.age(now);
    if let Some(step) = step {
        state.store.note_step(now, clocks);
        state.begin(now);
        report_step(state, step, age);
    }
    let stands = |mark: Mark| mark.boot == clocks.boot && now.since(mark.at) < MARK_EVERY_NS;
    if !state.store.mark().is_some_and(stands) {
        state.store.set_mark(Mark::new(now, clocks));
    }
}

fn report_step(state: &mut State, step: i64, since_last_ns: u64) {
    let way = if step > 0 { "ahead of" } else { "behind" };
    let text = format!(
        "the leader's wall clock is {} {way} the expected time: it was set, the leader has changed, or no \
         coordinator was running. Deadlines and pauses are not affected; check NTP on the coordinators",
        span(step.unsigned_abs())
    );
    let long = step.unsigned_abs() >= MINUTE_NS;
    // A clock that is set all the time must not fill the history.
    if long && since_last_ns >= HOUR_NS {
        state.happened(Action::ClockStep, "", &text);
    }
    state.note(long, text);
}
