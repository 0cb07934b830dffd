//! The stream to the coordinator: messages, their timing, and the handling of contradictions.

use std::time::Duration;

use rackferry_agent_core::{
    Act, Core, Effect, Event, MigrationId, Moment, Outcome, SourceWord, What,
};
use rackferry_model::control::{Order, Progress, Said, SessionEnd};

use crate::common::{Agent, ID, leaves};

/// A word that the coordinator waits for comes of this.
fn told(agent: &mut Agent, migration: u64) -> Vec<Effect> {
    agent.takes(Event::NotSupported(MigrationId(migration), String::new()))
}

fn word(migration: u64) -> Said {
    Said::Ended(MigrationId(migration), SessionEnd::new(Outcome::RolledBack, ""))
}

fn down() -> Agent {
    Agent { core: Core::new(2), now: Moment(0) }
}

#[test]
fn words_wait_for_a_stream() {
    let mut agent = down();
    told(&mut agent, 1);
    agent.takes(Event::Dialling);
    assert_eq!(agent.says(), []);
    agent.takes(Event::Connected);
    assert_eq!(agent.says(), [word(1)]);
}

#[test]
fn a_lost_word_restarts_the_stream() {
    let mut agent = Agent::connected();
    assert_eq!(told(&mut agent, 1), []);
    assert_eq!(told(&mut agent, 2), []);
    assert_eq!(told(&mut agent, 3), [Effect::RestartStream]);
    assert_eq!(agent.says(), [], "the stream is over");
    assert_eq!(told(&mut agent, 4), [], "once");
}

#[test]
fn lost_progress_does_not() {
    let mut agent = Agent::connected();
    agent.obeys(Order::StartSource(leaves()));
    let progress = |round| Progress { round, ..Progress::default() };
    for round in 0..9 {
        let word = SourceWord::Progress(progress(round));
        assert_eq!(agent.takes(Event::SourceSaid(ID, word)), []);
    }
    assert_eq!(agent.says(), [0, 1].map(|round| Said::Progress(ID, progress(round))));
}

#[test]
fn what_is_lost_without_a_stream_is_in_the_next_first_message() {
    let mut agent = down();
    for migration in 0..9 {
        assert_eq!(told(&mut agent, migration), []);
    }
    agent.takes(Event::Dialling);
    assert_eq!(agent.takes(Event::Connected), []);
}

#[test]
fn what_is_lost_after_the_first_message_was_made_is_not() {
    let mut agent = down();
    agent.takes(Event::Dialling);
    for migration in 0..3 {
        assert_eq!(told(&mut agent, migration), []);
    }
    assert_eq!(agent.takes(Event::Connected), [Effect::RestartStream]);
    agent.takes(Event::Dialling);
    assert_eq!(agent.takes(Event::Connected), []);
}

#[test]
fn a_report_is_made_now_and_then_and_soon_after_a_change() {
    let at = |ms| Moment(0).after(Duration::from_millis(ms));
    let mut agent = Agent::connected();
    assert_eq!(agent.core.deadline(), Some(at(2000)));
    agent.now = at(1000);
    agent.takes(Event::Changed);
    assert_eq!(agent.core.deadline(), Some(at(1050)));
    agent.now = at(1040);
    agent.takes(Event::Changed);
    assert_eq!(agent.takes(Event::Tick), [], "not yet");
    agent.now = at(1050);
    assert_eq!(agent.takes(Event::Tick), [Effect::Report]);
    assert_eq!(agent.takes(Event::Tick), [], "one at a time");
    agent.takes(Event::Changed);
    agent.takes(Event::Reported);
    assert_eq!(agent.core.deadline(), Some(at(1100)), "it may have been too late for the list");
    agent.takes(Event::Disconnected);
    assert_eq!(agent.core.deadline(), None);
}

/// A list says how everything was when it was made: a word that comes before it must not be newer.
#[test]
fn words_wait_while_a_report_is_made() {
    let mut agent = Agent::connected();
    agent.now = Moment(0).after(Duration::from_secs(2));
    assert_eq!(agent.takes(Event::Tick), [Effect::Report]);
    told(&mut agent, 1);
    assert!(!agent.core.has_word());
    assert_eq!(agent.says(), []);
    agent.takes(Event::Reported);
    assert_eq!(agent.says(), [word(1)]);
}

#[test]
fn migrations_are_written_as_the_coordinator_names_them() {
    assert_eq!(ID.to_string().parse(), Ok(ID));
    for text in ["", "mig-", "mig-+1", "evac-1", "mig-1x", "mig-99999999999999999999"] {
        assert!(text.parse::<MigrationId>().is_err(), "{text}");
    }
}

fn arrived(agent: &mut Agent) -> Said {
    let migration = MigrationId(1);
    agent.takes(Event::Acted(Act { migration, what: What::Own(1) }, Ok(true)));
    Said::TargetRunning(migration)
}

#[test]
fn the_last_word_of_a_session_follows_a_list_that_was_begun_after_it() {
    let mut agent = Agent::connected();
    agent.now = Moment(0).after(Duration::from_secs(2));
    assert_eq!(agent.takes(Event::Tick), [Effect::Report]);
    let last = arrived(&mut agent);
    agent.takes(Event::Reported);
    assert_eq!(agent.core.next_word(), None, "that list may be older");
    assert_eq!(agent.takes(Event::Tick), [Effect::Report], "at once");
    agent.takes(Event::Reported);
    assert_eq!(agent.core.next_word(), Some(last));
}

#[test]
fn a_paused_vm_does_not_wait_for_the_list_of_another_session() {
    let mut agent = Agent::connected();
    agent.obeys(Order::StartSource(leaves()));
    let last = arrived(&mut agent);
    agent.takes(Event::SourceSaid(ID, SourceWord::AskCommit));
    assert_eq!(agent.takes(Event::Tick), []);
    assert_eq!(agent.says(), [last, Said::CommitRequest(ID, leaves().generation)]);
}

#[test]
fn words_that_let_a_stopped_vm_run_wait_for_no_list() {
    let discard = Act { migration: MigrationId(2), what: What::Discard };
    for (event, word) in [
        (Event::Acted(discard, Ok(true)), Said::TargetDiscarded(MigrationId(2))),
        (Event::SourceSaid(ID, SourceWord::Stopped), Said::SourceStopped(ID)),
    ] {
        let mut agent = Agent::connected();
        agent.obeys(Order::StartSource(leaves()));
        let last = arrived(&mut agent);
        agent.takes(event);
        let words: Vec<Said> = std::iter::from_fn(|| agent.core.next_word()).collect();
        assert_eq!(words, [last, word]);
    }
}
