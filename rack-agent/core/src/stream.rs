//! Messages to the coordinator, and their timing.
//!
//! Words wait in a bounded outbox while there is no stream. The coordinator waits for some of them,
//! so if one does not fit the stream starts anew: its first message says how everything is.
//! Progress may be lost. What a session has asked stays open until it is answered, and is asked
//! again on every new stream. A report is made now and then, and soon after a change; words wait
//! while one is made, so that a list is never older than a word that came before it. A report can
//! wait long for a QEMU, so one that would hold up a paused VM is dropped, and made again.
//!
//! A session's last word that says that a VM has moved waits for a list that shows it: the
//! coordinator plans by lists. A paused VM or a failed move ends that wait.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use rackferry_model::control::Said;

use crate::{MigrationId, Moment, Outcome};

/// Words that wait for a stream.
pub const OUTBOX: usize = 1024;
/// A report at least this often.
const REPORT_EVERY: Duration = Duration::from_secs(2);
/// Changes are collected for so long before they are reported.
const REPORT_PAUSE: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Down,
    /// Its first message is under way; true: a word was lost after it was made.
    Dialling(bool),
    Up,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Report {
    At(Moment),
    /// The report is being made; true: the list has changed meanwhile.
    UnderWay(bool),
}

#[derive(Debug)]
struct Queued {
    word: Said,
    /// The number of the report that goes before it; 0: none.
    after_report: u64,
}

/// Whether a word tells of a VM that has moved.
fn follows_list(word: &Said) -> bool {
    match word {
        Said::TargetRunning(_) => true,
        Said::Ended(_, end) => end.outcome == Outcome::Moved,
        _ => false,
    }
}

/// Whether a word must not wait for a list, not even behind another: a stopped VM may run only
/// after it, or lists would end its migration before the cause is known.
fn is_urgent(word: &Said) -> bool {
    match word {
        Said::SourceStopped(_) | Said::TargetDiscarded(_) => true,
        Said::Ended(_, end) => end.outcome != Outcome::Moved,
        _ => false,
    }
}

/// The agent's end of the stream.
#[derive(Debug)]
pub(crate) struct Stream {
    state: State,
    report: Report,
    /// Questions that a new stream begins with.
    again: VecDeque<Said>,
    outbox: VecDeque<Queued>,
    /// Numbers of the last report that was begun, and of the last one that is over.
    begun: u64,
    over: u64,
    outbox_bound: usize,
    questions: BTreeMap<MigrationId, Said>,
}

impl Stream {
    pub(crate) fn new(outbox_bound: usize) -> Self {
        Self {
            state: State::Down,
            report: Report::At(Moment(0)),
            again: VecDeque::new(),
            outbox: VecDeque::new(),
            begun: 0,
            over: 0,
            outbox_bound,
            questions: BTreeMap::new(),
        }
    }

    /// Tells the coordinator something. False: it was lost, and the stream must start anew.
    #[must_use]
    pub(crate) fn tell(&mut self, word: Said) -> bool {
        if self.outbox.len() < self.outbox_bound {
            if is_urgent(&word) {
                self.await_no_report();
            }
            // A report that is under way may be older than the change.
            let after_report = if follows_list(&word) { self.begun + 1 } else { 0 };
            self.outbox.push_back(Queued { word, after_report });
            return true;
        }
        if matches!(word, Said::Progress(..)) || planted!(LossUnnoticed) {
            return true;
        }
        match &mut self.state {
            // The next first message says it.
            State::Down => true,
            State::Dialling(lost) => {
                *lost = true;
                true
            }
            State::Up => false,
        }
    }

    /// Asks something that a session waits for.
    #[must_use]
    pub(crate) fn ask(&mut self, migration: MigrationId, question: Said) -> bool {
        self.questions.insert(migration, question.clone());
        self.tell(question)
    }

    /// The question of a session is answered, or of no interest any more.
    pub(crate) fn answered(&mut self, migration: MigrationId) {
        self.questions.remove(&migration);
    }

    pub(crate) fn questions(&self) -> &BTreeMap<MigrationId, Said> {
        &self.questions
    }

    pub(crate) fn dialling(&mut self) {
        self.state = State::Dialling(false);
    }

    /// The stream is up. False: a word was lost since its first message was made, so it must start
    /// anew.
    #[must_use]
    pub(crate) fn connected(&mut self, now: Moment) -> bool {
        let lost = self.state == State::Dialling(true);
        self.state = State::Up;
        self.report = Report::At(now);
        self.again.clear();
        self.again.extend(self.questions.values().cloned());
        !lost
    }

    pub(crate) fn disconnected(&mut self) {
        self.state = State::Down;
    }

    pub(crate) fn changed(&mut self, now: Moment) {
        self.report = match self.report {
            Report::At(at) => Report::At(at.min(now.after(REPORT_PAUSE))),
            Report::UnderWay(_) => Report::UnderWay(true),
        };
    }

    /// A paused VM waits for the next word: no report begins before it. True if one is under way,
    /// which is to be dropped.
    #[must_use]
    pub(crate) fn make_way(&mut self, now: Moment) -> bool {
        self.await_no_report();
        self.report = match self.report {
            Report::At(at) => Report::At(at.max(now.after(REPORT_PAUSE))),
            Report::UnderWay(_) => Report::UnderWay(true),
        };
        self.state == State::Up && self.report == Report::UnderWay(true)
    }

    /// Begins a report, if it is time.
    pub(crate) fn begins_report(&mut self, now: Moment) -> bool {
        let due = self.report_at().is_some_and(|at| at <= now);
        if due {
            self.begun += 1;
            self.report = Report::UnderWay(false);
        }
        due
    }

    pub(crate) fn reported(&mut self, now: Moment) {
        if let Report::UnderWay(changed) = self.report {
            self.over = self.begun;
            let pause = if changed { REPORT_PAUSE } else { REPORT_EVERY };
            self.report = Report::At(now.after(pause));
        }
    }

    /// When the next report is due.
    pub(crate) fn report_at(&self) -> Option<Moment> {
        match self.report {
            Report::At(at) if self.state == State::Up => {
                Some(if self.awaits_report() { Moment(0) } else { at })
            }
            _ => None,
        }
    }

    fn await_no_report(&mut self) {
        self.outbox.iter_mut().for_each(|queued| queued.after_report = 0);
    }

    /// The next word waits for a report.
    fn awaits_report(&self) -> bool {
        self.again.is_empty()
            && self.outbox.front().is_some_and(|next| next.after_report > self.over)
    }

    /// May a word be sent now?
    pub(crate) fn has_word(&self) -> bool {
        let free = self.state == State::Up && !matches!(self.report, Report::UnderWay(_));
        free && !self.awaits_report() && !(self.again.is_empty() && self.outbox.is_empty())
    }

    /// The next word to send.
    pub(crate) fn next_word(&mut self) -> Option<Said> {
        if !self.has_word() {
            return None;
        }
        self.again.pop_front().or_else(|| Some(self.outbox.pop_front()?.word))
    }
}
