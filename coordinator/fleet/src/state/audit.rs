//! The event log: a request and its event are one write; excess refusals are only counted.

use std::collections::BTreeMap;

use rackferry_model::{Action, EventOutcome, HostName};

use super::State;
use crate::{
    records::{Act, Caller, DETAIL_LIMIT, EventRecord, Moment, Record, Same, cut, log_version},
    refusal::Refusal,
};

/// How long a refusal that is repeated is the same event.
const REPEATED_MS: u64 = 600_000;
/// Minor events that are written at once before the rest is only counted.
const BURST: u32 = 60;
/// Kinds of minor events that are counted while none is written, in all and of one caller; further
/// ones are counted together.
const KINDS: usize = 64;
/// See [`KINDS`].
const KINDS_OF_ONE: usize = 8;

/// An act that was done: its value for the caller, and what came of it, for the event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Done<T> {
    /// For the caller.
    pub value: T,
    /// For the event: `as evac-3`. Empty if there is nothing to say.
    pub detail: String,
}

impl<T> Done<T> {
    /// An act that was done, and what came of it.
    pub fn new(value: T, detail: impl Into<String>) -> Self {
        Self { value, detail: detail.into() }
    }
}

/// An act that was refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    pub act: Act,
    /// The reason, as programs read it.
    pub reason: String,
    /// The reason for people.
    pub detail: String,
    /// How often.
    pub count: u64,
}

/// Minor events that wait for their write. They are lost with their leader.
#[derive(Debug, Default)]
pub(crate) struct Audit {
    /// How much of [`BURST`] is used up.
    spent: u32,
    /// The last time that the budget rose.
    raised: Moment,
    counted: BTreeMap<Same, Counted>,
    /// The sum for all kinds that `counted` has no room for.
    others: u64,
    /// No event was ever written, and the first one may be.
    begins: bool,
}

#[derive(Clone, Copy, Debug)]
struct Counted {
    first: Moment,
    last: Moment,
    count: u64,
}

impl Audit {
    /// There is room for one more kind; one caller does not take all of it.
    fn takes(&self, same: &Same) -> bool {
        let of_one = self.counted.keys().filter(|known| known.act.by == same.act.by);
        self.counted.len() < KINDS && of_one.count() < KINDS_OF_ONE
    }
}

impl State {
    /// Something has happened that operators ask about, without a request.
    pub(crate) fn happened(&mut self, action: Action, subject: impl Into<String>, detail: &str) {
        let act = Act::new(Caller::coordinator(), action, subject);
        note_event(self, Same::new(act, EventOutcome::Happened, "", detail));
    }
}

pub(crate) fn accepted(state: &mut State, act: Act, detail: &str) {
    note_event(state, Same::new(act, EventOutcome::Accepted, "", detail));
}

pub(crate) fn count_refused(state: &mut State, refused: Vec<Refused>, others: u64) {
    for Refused { act, reason, detail, count } in refused {
        let same = Same::new(act, EventOutcome::Refused, &reason, &detail);
        write_or_count(state, same, Counted { first: state.now, last: state.now, count });
    }
    state.audit.others += others;
}

/// Has the next tick write the first event, if every coordinator reads it.
pub(crate) fn begin_when_readable(state: &mut State) {
    state.audit.begins =
        state.log_version >= log_version::EVENTS && state.store.events().is_empty();
}

/// An agent was refused: what it says is not believed, but its certificate is.
pub(crate) fn refused_agent(state: &mut State, host: &HostName, refusal: &Refusal) {
    let act = Act::new(Caller::new("agent", host.as_str()), Action::Connect, "");
    let reason = rackferry_model::Reason::InstallationRefused.as_str();
    let same = Same::new(act, EventOutcome::Refused, reason, &refusal.to_string());
    write_or_count(state, same, Counted { first: state.now, last: state.now, count: 1 });
}

fn note_event(state: &mut State, same: Same) {
    let once = Counted { first: state.now, last: state.now, count: 1 };
    let event = event(state, same, once);
    if event.is_minor() {
        // An agent's renewal, say: as it likes.
        return write_or_count(state, event.same(), once);
    }
    put_event(state, event);
}

fn event(state: &State, same: Same, counted: Counted) -> EventRecord {
    let Same { act, outcome, reason, detail } = same;
    let Counted { first, last, count } = counted;
    let id = state.store.events().next();
    EventRecord { id, act, outcome, reason, detail, first, last, count }
}

/// Writes a minor event, or counts it until one may be written again.
fn write_or_count(state: &mut State, same: Same, counted: Counted) {
    if let Some(known) = state.audit.counted.get_mut(&same) {
        known.last = counted.last;
        known.count += counted.count;
    } else if state.audit.spent < BURST {
        state.audit.spent += 1;
        put_event(state, event(state, same, counted));
    } else if state.audit.takes(&same) {
        state.audit.counted.insert(same, counted);
    } else {
        state.audit.others += counted.count;
    }
}

/// Writes an event. If it repeats an earlier one, it replaces that as the latest.
fn put_event(state: &mut State, mut event: EventRecord) {
    if state.log_version < log_version::EVENTS && state.store.events().is_empty() {
        let Act { by: Caller { name, role, .. }, action, subject } = &event.act;
        let text = format!(
            "not recorded until all coordinators have this version: {role} {name}: {action} {subject}"
        );
        return state.note(false, text);
    }
    let before = state.store.events().repeated(&event.same());
    let before = before.filter(|before| event.last.since(before.last) <= REPEATED_MS * MS_NS);
    if let Some(EventRecord { id, first, count, .. }) = before.cloned() {
        (event.first, event.count) = (first, count.saturating_add(event.count));
        state.store.remove_event(id);
    }
    state.store.put(Record::Event(Box::new(event)));
    forget_events(state);
    state.outbox.publish = true;
}

fn forget_events(state: &mut State) {
    let before = Moment(state.now.0.saturating_sub(state.limits.events_age_ns));
    for id in state.store.events().stale(state.limits.events, before) {
        state.store.remove_event(id);
    }
}

/// A second has passed: one more minor event may be written, and events may have become too
/// old.
pub(crate) fn tick(state: &mut State) {
    forget_events(state);
    if std::mem::take(&mut state.audit.begins) {
        state.happened(Action::RecordBegins, "", "the event log begins here");
    }
    if state.now.since(state.audit.raised) < SECOND_NS {
        return;
    }
    state.audit.raised = state.now;
    if let Some((same, counted)) = state.audit.counted.pop_first() {
        return put_event(state, event(state, same, counted));
    }
    match std::mem::take(&mut state.audit.others) {
        0 => state.audit.spent = state.audit.spent.saturating_sub(1),
        others => {
            let text = format!("{others} more requests were refused; their kinds were not counted");
            state.happened(Action::Refusals, "", &cut(text, DETAIL_LIMIT));
        }
    }
}

const MS_NS: u64 = 1_000_000;
const SECOND_NS: u64 = 1000 * MS_NS;
