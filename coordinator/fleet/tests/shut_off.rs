//! Evacuations and domains that are shut off. The steps of their moves are the coordinator's.

use crate::common::{
    Desk, SECOND, domain, moving, request, shut_off, two_hosts, vm, web_committed,
};
use rackferry_fleet::{
    Connection, DefinitionMove, DefinitionStage, EvacuationId, EvacuationState, Event, ProblemCode,
    Reach, Rival, RunState, Said, Strangers,
};
use rackferry_model::control::STRANGERS_NAMED;

const ID: EvacuationId = EvacuationId(1);

fn lists(desk: &mut Desk, host: Connection, off: Strangers) {
    desk.say(host, Said::Strangers(Strangers { moves_definitions: true, ..off }));
}

fn begun() -> (Desk, Connection) {
    let (mut desk, a, b) = two_hosts(vec![]);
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
    desk.ask(|fleet, now, out| fleet.advance_definition(which, &task.of.stage, next, now, out));
}

#[test]
fn an_evacuation_ends_when_its_source_reports_no_definition() {
    let (mut desk, a) = begun();
    advance(&mut desk, DefinitionStage::Moved);
    assert_eq!(desk.state(ID), EvacuationState::Running);
    // Its guest has powered itself off meanwhile.
    lists(&mut desk, a, shut_off("db", "2"));
    assert_eq!(desk.fleet.definitions_due()[0].1.of.vm, "db".into());
    advance(&mut desk, DefinitionStage::Moved);
    lists(&mut desk, a, Strangers::default());
    assert_eq!(desk.state(ID), EvacuationState::Done);
}

#[test]
fn a_move_that_has_begun_outlasts_its_evacuation_and_its_leader() {
    let (mut desk, a) = begun();
    let stage = DefinitionStage::Copying { autostart: true };
    advance(&mut desk, stage.clone());
    desk.handle(Event::Disconnected(a));
    desk.cancel(ID);
    assert_eq!(desk.state(ID), EvacuationState::Cancelling);
    desk.pass(121 * SECOND);
    assert_eq!(desk.state(ID), EvacuationState::Cancelled);
    desk.restart();
    let (_, task) = desk.fleet.definitions_due().remove(0);
    assert_eq!((task.of.stage, task.source), (stage, Reach::Away));
}

#[test]
fn a_move_that_has_not_begun_ends_with_its_evacuation() {
    let (mut desk, _) = begun();
    desk.cancel(ID);
    assert_eq!(
        (desk.state(ID), desk.fleet.definitions_due()),
        (EvacuationState::Cancelled, vec![])
    );
}

#[test]
fn a_cancel_undoes_a_move_that_is_not_committed() {
    let (mut desk, _) = begun();
    advance(&mut desk, DefinitionStage::Copying { autostart: true });
    desk.cancel(ID);
    advance(&mut desk, committed());
    let (_, task) = desk.fleet.definitions_due().remove(0);
    assert!(matches!(task.of.stage, DefinitionStage::Undoing { autostart: true, .. }), "{task:?}");
}

fn committed() -> DefinitionStage {
    DefinitionStage::Committed { autostart: true, digests: Default::default() }
}

fn stream_of(desk: &Desk, host: &str) -> Connection {
    let due = desk.fleet.definitions_due().remove(0).1;
    match due.targets.into_iter().find(|(name, _)| name.as_str() == host) {
        Some((_, Reach::At(connection))) => connection,
        other => panic!("{other:?}"),
    }
}

/// That its source has no definition does not prove that its target has the last one.
#[test]
fn a_definition_that_was_left_gets_no_autostart_while_its_domain_runs_elsewhere() {
    let undoing = DefinitionStage::Undoing {
        autostart: true,
        digests: Default::default(),
        why: "no answer".to_owned(),
    };
    for stage in [committed(), undoing] {
        let (mut desk, a) = begun();
        let b = stream_of(&desk, "b1");
        advance(&mut desk, stage);
        desk.handle(Event::Disconnected(b));
        desk.pass(121 * SECOND);
        assert_eq!(desk.state(ID), EvacuationState::Incomplete);

        // The host has to be emptied: its operator starts the domain, and it moves while it runs.
        let running = || vec![domain("web", "1", RunState::Running)];
        lists(&mut desk, a, Strangers::default());
        desk.report(a, running());
        let c = desk.connect("c1", "c", "boot-c", vec![]);
        let id = desk.migrate("web", "c1").expect("it can move");
        desk.complete(a, c, id.0);
        desk.report(c, running());
        desk.report(a, vec![]);
        assert_eq!(desk.vm("web").owner, "c1".into());

        let b = desk.connect("b1", "b", "next-boot-b", vec![]);
        lists(&mut desk, b, shut_off("web", "1"));
        assert_eq!(desk.fleet.definitions_due()[0].1.used_on, ["c1".into()].into());
    }
}

#[test]
fn an_evacuation_that_has_lost_a_definition_is_not_done() {
    let (mut desk, a) = begun();
    let b = stream_of(&desk, "b1");
    advance(&mut desk, committed());
    lists(&mut desk, a, Strangers::default());
    desk.handle(Event::Disconnected(b));
    advance(&mut desk, DefinitionStage::Stays { why: "neither host has it any more".to_owned() });
    assert_ne!(desk.state(ID), EvacuationState::Done);
}

#[test]
fn two_definitions_are_a_problem_once_their_move_is_over() {
    let (mut desk, _) = begun();
    let b = stream_of(&desk, "b1");
    let leftovers = |desk: &Desk| {
        let all = desk.fleet.problems("0.1.0").into_iter();
        Vec::from_iter(
            all.filter(|it| it.kind == ProblemCode::Leftover).map(|it| it.host.to_string()),
        )
    };
    advance(&mut desk, committed());
    lists(&mut desk, b, shut_off("web", "1"));
    assert_eq!(leftovers(&desk).len(), 0);
    advance(&mut desk, DefinitionStage::Stays { why: "it was used on both".to_owned() });
    assert_eq!(leftovers(&desk), ["a1", "b1"]);
    lists(&mut desk, b, Strangers::default());
    assert_eq!(leftovers(&desk).len(), 0);
}

/// Its source has removed it, and its target is gone before it has got autostart.
#[test]
fn an_evacuation_whose_definition_is_on_its_way_is_not_done() {
    let (mut desk, a) = begun();
    let b = stream_of(&desk, "b1");
    advance(&mut desk, committed());
    lists(&mut desk, a, Strangers::default());
    desk.handle(Event::Disconnected(b));
    desk.pass(121 * SECOND);
    assert_ne!(desk.state(ID), EvacuationState::Done);
}

#[test]
fn a_host_is_not_empty_while_a_definition_comes_to_it() {
    let (mut desk, _) = begun();
    desk.connect("c1", "c", "boot-c", vec![]);
    advance(&mut desk, DefinitionStage::Copying { autostart: true });
    let refused = desk.fleet.plan_evacuation(&request("b1", "c")).expect_err("it is not empty");
    assert!(refused.to_string().contains("its definition comes from a1"), "{refused}");
}

#[test]
fn a_restore_names_the_definitions_that_it_does_not_bring_back() {
    let (mut desk, a, b) = two_hosts(vec![]);
    lists(&mut desk, a, shut_off("web", "1"));
    lists(&mut desk, b, Strangers::default());
    desk.evacuate("a", "b");
    advance(&mut desk, DefinitionStage::Moved);
    lists(&mut desk, a, shut_off("db", "2"));
    advance(&mut desk, DefinitionStage::Moved);
    lists(&mut desk, a, Strangers::default());
    assert_eq!(desk.state(ID), EvacuationState::Done);

    // One of both has been started since.
    lists(&mut desk, b, shut_off("db", "2"));
    desk.report(b, vec![domain("web", "1", RunState::Running)]);
    let plan = desk.fleet.plan_restore(ID).expect("one goes back");
    let moves = plan.moves.iter().map(|one| &one.vm);
    let mut named = moves.chain(plan.staying.iter().map(|one| &one.vm));
    assert!(named.any(|vm| vm.as_str() == "web"), "{plan:?}");
}

#[test]
fn a_host_whose_libvirt_does_not_answer_is_not_empty() {
    let (mut desk, a) = begun();
    advance(&mut desk, DefinitionStage::Moved);
    lists(&mut desk, a, Strangers { domains_unknown: true, ..Strangers::default() });
    assert_eq!(desk.state(ID), EvacuationState::Running);
    desk.pass(120 * SECOND);
    assert_eq!(desk.state(ID), EvacuationState::Incomplete);
    let again = desk.fleet.plan_evacuation(&request("a", "b")).expect_err("nothing can move");
    assert!(again.to_string().contains("libvirt does not answer"), "{again}");
}

#[test]
fn a_plan_counts_on_a_target_whose_cordon_its_start_will_lift() {
    let (mut desk, a, b) = two_hosts(vec![]);
    lists(&mut desk, a, shut_off("web", "1"));
    lists(&mut desk, b, Strangers::default());
    desk.evacuate("b", "a");
    desk.pass(60 * SECOND);
    assert_eq!(desk.cordoned(), ["b1"]);
    let targets =
        |desk: &Desk| desk.fleet.plan_definitions(&request("a", "b")).unwrap()[0].targets.len();
    assert_eq!(targets(&desk), 1);
    desk.cordon("b", true);
    assert_eq!(targets(&desk), 0, "an operator's cordon stays");
}

#[test]
fn a_domain_is_alone_only_if_every_other_host_is_heard_and_lacks_it() {
    let mut desk = Desk::new();
    let (a, b) = (desk.connect("a1", "a", "a1", vec![]), desk.greet("b1", "b", "b1", vec![]));
    let rival = |desk: &Desk| desk.fleet.rival(&"web".into(), "1", &"a1".into());
    let (has, unheard) = (Some(Rival::Has("b1".into())), Some(Rival::Unheard("b1".into())));
    lists(&mut desk, a, shut_off("web", "1"));
    assert_eq!(rival(&desk), unheard, "it has not listed its domains yet");
    let running = |name: &str| Strangers {
        names: vec![name.into()],
        uuids: [(name.into(), "1".into())].into(),
        ..Strangers::default()
    };
    let many = Vec::from_iter((0..STRANGERS_NAMED).map(|number| number.to_string()));
    for (listed, expected) in [
        (shut_off("web", "1"), &has),
        (shut_off("web", "2"), &has),
        (shut_off("renamed", "1"), &has),
        (running("renamed"), &has),
        (Strangers { domains_unknown: true, ..Strangers::default() }, &unheard),
        (Strangers { off: many, ..Strangers::default() }, &unheard),
        (shut_off("db", "2"), &None),
    ] {
        lists(&mut desk, b, listed.clone());
        assert_eq!(&rival(&desk), expected, "{listed:?}");
    }
    desk.handle(Event::Disconnected(b));
    assert_eq!(rival(&desk), unheard);
}

#[test]
fn only_the_stopped_copy_that_a_migration_has_left_is_no_rival_of_its_owner() {
    let (mut desk, a, _) = web_committed();
    lists(&mut desk, a, Strangers::default());
    let has = Some(Rival::Has("a1".into()));
    for (copy, expected) in [
        (moving("web", RunState::MovedOut, 1), &None),
        (moving("web", RunState::Dead, 1), &None),
        (vm("web", RunState::Dead), &has),
        (moving("web", RunState::Running, 1), &has),
    ] {
        desk.report(a, vec![copy.clone()]);
        let rival = |host: &str| desk.fleet.rival(&"web".into(), "1", &host.into());
        assert_eq!(&rival("b1"), expected, "{copy:?}");
        assert_eq!(rival("c1"), has, "it does not own the VM");
    }
}
