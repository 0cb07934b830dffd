//! Departing VMs: state x event -> effects and messages.

use std::slice::from_ref;

use rackferry_agent_core::{
    Act, Core, Effect, Event, Moment, Outcome, SourceCommand, SourceWord, What,
};
use rackferry_model::control::{Order, Said, SessionEnd, StartSource};
use rackferry_model::{Generation, MigrationId};

use crate::common::{Agent, GENERATION, ID, leaves};

fn start() -> Order {
    Order::StartSource(leaves())
}

fn leave() -> Act {
    Act { migration: ID, what: What::Leave { vm: "a".to_owned(), generation: GENERATION } }
}

fn act(what: What) -> Act {
    Act { migration: ID, what }
}

/// One whose source session runs.
fn sending() -> Agent {
    let mut agent = Agent::connected();
    assert_eq!(agent.obeys(start()), [Effect::Act(leave())]);
    let begun = agent.takes(Event::Acted(leave(), Ok(true)));
    assert_eq!(begun, [Effect::Send(leaves())]);
    agent
}

/// The end of a session, with what it has found out.
fn end(outcome: Outcome, reason: &str) -> SessionEnd {
    SessionEnd { not_converged: true, ..SessionEnd::new(outcome, reason) }
}

fn not_begun(why: &str) -> Said {
    Said::Ended(ID, SessionEnd::new(Outcome::RolledBack, why))
}

#[test]
fn an_order_that_comes_twice_begins_one_session() {
    let mut agent = Agent::connected();
    assert_eq!(agent.obeys(start()), [Effect::Act(leave())]);
    assert_eq!(agent.obeys(start()), []);
    agent.takes(Event::Acted(leave(), Ok(true)));
    assert_eq!(agent.obeys(start()), []);
    assert_eq!(agent.says(), []);
}

#[test]
fn a_vm_with_a_session_begins_no_second_one() {
    let mut agent = sending();
    let migration = MigrationId(ID.0 + 1);
    assert_eq!(agent.obeys(Order::StartSource(StartSource { migration, ..leaves() })), []);
    let why = format!("its {ID} has not ended on this host yet");
    assert_eq!(agent.says(), [Said::Ended(migration, SessionEnd::new(Outcome::RolledBack, why))]);
    assert_eq!(Vec::from_iter(agent.core.sources()), [ID]);
}

#[test]
fn before_the_welcome_no_move_begins() {
    let mut agent = Agent { core: Core::new(2), now: Moment(0) };
    agent.takes(Event::Dialling);
    agent.takes(Event::Connected);
    assert_eq!(agent.obeys(start()), []);
    let why = "this agent has no connection to a coordinator yet";
    assert_eq!(agent.says(), [not_begun(why)]);
    assert_eq!(agent.core.sources().count(), 0);
}

#[test]
fn a_vm_that_is_not_here_cannot_leave() {
    for (result, why) in [(Ok(false), "no VM a on this host"), (Err("disk".to_owned()), "disk")] {
        let mut agent = Agent::connected();
        agent.obeys(start());
        assert_eq!(agent.takes(Event::Acted(leave(), result)), []);
        assert_eq!(agent.says(), [not_begun(why)]);
        assert_eq!(agent.obeys(start()), [Effect::Act(leave())], "another order tries again");
    }
}

/// By a later coordinator. If the VM leaves already, nothing may be said of its end.
#[test]
fn a_vm_cannot_leave_in_a_way_that_is_not_known() {
    let order = || Event::NotSupported(ID, "why".to_owned());
    let mut agent = Agent::connected();
    assert_eq!(agent.takes(order()), []);
    assert_eq!(agent.says(), [not_begun("why")]);
    let mut agent = sending();
    agent.takes(order());
    assert_eq!(agent.says(), []);
}

#[test]
fn what_is_ordered_before_a_session_begins_is_kept_for_it() {
    let mut agent = Agent::connected();
    agent.obeys(start());
    assert_eq!(agent.obeys(Order::SetRate(ID, Some(5))), []);
    assert_eq!(agent.obeys(Order::ForceSwitchover(ID)), []);
    assert_eq!(agent.obeys(Order::Cancel(ID, "no".to_owned())), []);
    let begun = agent.takes(Event::Acted(leave(), Ok(true)));
    let expected = [
        Effect::Send(StartSource { rate: Some(5), ..leaves() }),
        Effect::TellSource(ID, SourceCommand::Cancel("no".to_owned())),
        Effect::TellSource(ID, SourceCommand::ForceSwitchover),
    ];
    assert_eq!(begun, expected);
    assert_eq!(agent.obeys(Order::SetRate(ID, None)), [Effect::SetRate(ID, None)]);
}

#[test]
fn orders_for_no_session_are_of_no_interest() {
    let mut agent = Agent::connected();
    assert_eq!(agent.obeys(Order::SetRate(ID, Some(5))), []);
    assert_eq!(agent.obeys(Order::ForceSwitchover(ID)), []);
    assert_eq!(agent.obeys(Order::Cancel(ID, "no".to_owned())), []);
    assert_eq!(agent.obeys(Order::SwitchoverGrant(ID)), []);
    assert_eq!(agent.takes(Event::SourceSaid(ID, SourceWord::AskCommit)), []);
    assert_eq!(agent.takes(Event::SourceOver(ID, end(Outcome::Moved, ""))), []);
    assert_eq!(agent.says(), []);
}

#[test]
fn a_question_is_open_until_it_is_answered() {
    let slot = Said::SwitchoverRequest(ID);
    let mut agent = sending();
    agent.takes(Event::SourceSaid(ID, SourceWord::AskSlot));
    assert_eq!(agent.says(), from_ref(&slot));
    for event in [Event::Disconnected, Event::Dialling, Event::Connected] {
        agent.takes(event);
    }
    assert_eq!(agent.says(), [slot], "asked again on a new stream");
    let granted = agent.obeys(Order::SwitchoverGrant(ID));
    assert_eq!(granted, [Effect::TellSource(ID, SourceCommand::SlotGranted)]);
    agent.takes(Event::SourceSaid(ID, SourceWord::AskCommit));
    let generation = Generation(GENERATION);
    let commit = Said::CommitRequest(ID, generation);
    assert_eq!(agent.says(), from_ref(&commit));
    assert_eq!(agent.core.questions().get(&ID), Some(&commit));
    let told = agent.obeys(Order::CommitDecision { migration: ID, generation, refusal: None });
    let decision = SourceCommand::Decision { granted: true, reason: String::new() };
    assert_eq!(told, [Effect::TellSource(ID, decision)]);
    assert!(agent.core.questions().is_empty());
}

#[test]
fn the_end_is_said_when_what_is_left_to_do_is_done() {
    let cases =
        [(end(Outcome::Moved, ""), What::Release), (end(Outcome::RolledBack, "why"), What::Stay)];
    for (end, what) in cases {
        let mut agent = sending();
        agent.takes(Event::SourceSaid(ID, SourceWord::AskCommit));
        assert_eq!(agent.says().len(), 1);
        let over = agent.takes(Event::SourceOver(ID, end.clone()));
        assert_eq!(over, [Effect::Act(act(what.clone()))]);
        assert_eq!(agent.says(), []);
        assert_eq!(agent.takes(Event::Acted(act(what), Err("disk".to_owned()))), []);
        assert_eq!(agent.says(), [Said::Ended(ID, end)]);
        assert_eq!(agent.core.sources().count(), 0);
        assert!(agent.core.questions().is_empty(), "nothing waits for the answer");
    }
}

#[test]
fn a_vm_that_stays_stopped_is_left_to_the_log() {
    // Nor is what is left of one that died: the VM may have no other trace.
    let over = |outcome| {
        let (mut agent, end) = (sending(), end(outcome, "why"));
        assert_eq!(agent.takes(Event::SourceOver(ID, end.clone())), []);
        assert_eq!(agent.says(), [Said::Ended(ID, end)]);
        agent
    };
    over(Outcome::VmLost);
    let mut agent = over(Outcome::Stopped);
    let generation = Generation(5);
    let release = |resume| Order::ReleaseSource { migration: ID, generation, resume };
    assert_eq!(agent.obeys(release(true)), [Effect::Act(act(What::TakeBack(5)))]);
    assert_eq!(agent.obeys(release(true)), [], "the same is not begun twice");
    assert_eq!(agent.obeys(release(false)), [Effect::Act(act(What::Release))]);
}

/// A report waits for each QEMU, and libvirt does not answer for one that it is ending.
#[test]
fn a_paused_vm_waits_for_no_report() {
    let asks = || Event::SourceSaid(ID, SourceWord::AskCommit);
    let request = [Said::CommitRequest(ID, Generation(GENERATION))];
    let mut agent = sending();
    agent.now = agent.core.deadline().expect("a report is planned");
    assert_eq!(agent.takes(asks()), []);
    assert_eq!(agent.takes(Event::Tick), [], "a report that is due gives way");
    assert_eq!(agent.says(), request);

    agent.now = agent.core.deadline().expect("it is still planned");
    assert_eq!(agent.takes(Event::Tick), [Effect::Report]);
    assert_eq!(agent.takes(asks()), [Effect::DropReport]);
    agent.takes(Event::Reported);
    assert_eq!(agent.says(), request);
    let soon = agent.now.after(std::time::Duration::from_millis(50));
    assert_eq!(agent.core.deadline(), Some(soon), "it is made again");
}
