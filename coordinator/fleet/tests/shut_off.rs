//! Evacuations and domains that are shut off. The steps of their moves are the coordinator's.

use crate::common::{Desk, SECOND, shut_off};
use rackferry_fleet::{
    Connection, DefinitionMove, DefinitionStage, EvacuationId, EvacuationState, Event, Reach, Said,
    Strangers,
};

const ID: EvacuationId = EvacuationId(1);

fn lists(desk: &mut Desk, host: Connection, off: Strangers) {
    desk.say(host, Said::Strangers(Strangers { moves_definitions: true, ..off }));
}

fn begun() -> (Desk, Connection) {
    let mut desk = Desk::new();
    let a = desk.connect("a1", "a", "boot-a", vec![]);
    let b = desk.connect("b1", "b", "boot-b", vec![]);
    desk.connect("b2", "b", "boot-of-an-earlier-version", vec![]);
    lists(&mut desk, a, shut_off("web", "1"));
    lists(&mut desk, b, Strangers::default());
    desk.evacuate("a", "b");
    assert_eq!(desk.fleet.definitions_due()[0].1.targets, [("b1".into(), Reach::At(b))]);
    (desk, a)
}

fn advance(desk: &mut Desk, stage: DefinitionStage) {
    let (which, task) = desk.fleet.definitions_due().remove(0);
    let next = DefinitionMove { stage, target: Some("b1".into()), ..task.of.clone() };
    let mut out = Vec::new();
    desk.fleet.advance_definition(which, &task.of.stage, next, desk.now, &mut out);
    desk.take(out);
}

fn state(desk: &Desk) -> EvacuationState {
    desk.fleet.evacuation(ID).expect("known").state
}

#[test]
fn an_evacuation_ends_when_its_source_reports_no_definition() {
    let (mut desk, a) = begun();
    advance(&mut desk, DefinitionStage::Moved);
    assert_eq!(state(&desk), EvacuationState::Running);
    // Its guest has powered itself off meanwhile.
    lists(&mut desk, a, shut_off("db", "2"));
    assert_eq!(desk.fleet.definitions_due()[0].1.of.vm, "db".into());
    advance(&mut desk, DefinitionStage::Moved);
    lists(&mut desk, a, Strangers::default());
    assert_eq!(state(&desk), EvacuationState::Done);
}

#[test]
fn a_move_that_has_begun_outlasts_its_evacuation_and_its_leader() {
    let (mut desk, a) = begun();
    let stage = DefinitionStage::Copying { autostart: true };
    advance(&mut desk, stage.clone());
    desk.handle(Event::Disconnected(a));
    desk.cancel(ID);
    assert_eq!(state(&desk), EvacuationState::Cancelling);
    desk.pass(121 * SECOND);
    assert_eq!(state(&desk), EvacuationState::Cancelled);
    desk.restart();
    let (_, task) = desk.fleet.definitions_due().remove(0);
    assert_eq!((task.of.stage, task.source), (stage, Reach::Away));
}

#[test]
fn a_move_that_has_not_begun_ends_with_its_evacuation() {
    let (mut desk, _) = begun();
    desk.cancel(ID);
    assert_eq!((state(&desk), desk.fleet.definitions_due()), (EvacuationState::Cancelled, vec![]));
}
