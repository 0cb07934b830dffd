//! Preparations: their rounds, their ends, and the plans that use them.

use crate::common::{Desk, MIB, SECOND, domain, moving, request, running, shut_off, vm};
use proptest::prelude::*;
use rackferry_fleet::{
    Event, Key, Link, LinkLimit, MigrationId, Move, Order, Plan, PreparationId, PreparationRequest,
    PreparedVmView, Refusal, RunState, Said, Strangers, Topology, VmReport, log_version,
};
use rackferry_model::preparation::{
    HeldFigures, HeldReport, PreparationReport, Preparations, PreparedKind,
    PreparedState::{self, Failed, Ready, Sending, Waiting},
    Round, RoundFigures, RoundReport,
};

const HOSTS: [&str; 4] = ["a1", "a2", "b1", "b2"];

/// a1 runs web, and a2 runs db. All agents know preparations.
fn site() -> Desk {
    let mut desk = Desk::new();
    desk.pass(100 * SECOND);
    connect_all(&mut desk);
    desk
}

fn connect_all(desk: &mut Desk) {
    for (host, vms) in HOSTS.into_iter().zip([&["web"][..], &["db"], &[], &[]]) {
        let agent = desk.connect(host, &host[..1], host, running(vms));
        desk.say(agent, Said::Prepared(PreparationReport::default()));
    }
}

fn asked() -> PreparationRequest {
    PreparationRequest { sources: vec!["a".to_owned()], ..PreparationRequest::default() }
}

/// Each move is a VM, its source and its target.
fn try_prepare(
    desk: &mut Desk,
    request: &PreparationRequest,
    moves: &[[&str; 3]],
) -> Result<PreparationId, Refusal> {
    let moves = moves.iter().map(|&[vm, source, target]| Move {
        vm: vm.into(),
        memory_bytes: 100 * MIB,
        source: source.into(),
        target: target.into(),
    });
    let plan = Plan { moves: moves.collect(), left_out: Vec::new() };
    desk.ask(|fleet, now, out| fleet.prepare(request, plan, now, out))
}

fn prepare_web(desk: &mut Desk, request: &PreparationRequest) -> PreparationId {
    try_prepare(desk, request, &[["web", "a1", "b2"]]).unwrap()
}

/// What a host was told last.
fn lists(desk: &Desk, host: &str) -> Option<Preparations> {
    desk.orders.iter().rev().find_map(|(to, order)| match order {
        Order::Preparations(lists) if *to == desk.agent(host) => Some(lists.clone()),
        _ => None,
    })
}

fn offered(desk: &Desk, target: &str) -> Option<MigrationId> {
    lists(desk, target)?.holds.first()?.session
}

fn round(desk: &Desk, source: &str) -> Option<Round> {
    lists(desk, source)?.sends.first()?.round.clone()
}

/// A target answers its first order.
fn holds(desk: &mut Desk, target: &str, age_ms: Option<u64>, refusal: &str) {
    let order = lists(desk, target).unwrap().holds.remove(0);
    let figures = HeldFigures { memory_bytes: age_ms.map_or(0, |_| MIB), ..Default::default() };
    let (vm, session, refusal) = (order.vm.name, order.session, refusal.to_owned());
    let held = vec![HeldReport { vm, session, refusal, age_ms, figures }];
    desk.say(desk.agent(target), Said::Prepared(PreparationReport { held, rounds: vec![] }));
}

/// This host says that the round of web has ended.
fn ends(desk: &mut Desk, host: &str, end: Result<(), String>) {
    let session = round(desk, "a1").unwrap().session;
    let figures = RoundFigures { wire_bytes: 7, skipped_bytes: MIB, ..Default::default() };
    let rounds = vec![RoundReport { vm: "web".into(), session, end: Some(end), figures }];
    desk.say(desk.agent(host), Said::Prepared(PreparationReport { held: vec![], rounds }));
}

fn send_web(desk: &mut Desk) {
    holds(desk, "b2", None, "");
    ends(desk, "a1", Ok(()));
    holds(desk, "b2", Some(0), "");
}

/// web is ready on b2.
fn ready(request: &PreparationRequest) -> Desk {
    let mut desk = site();
    prepare_web(&mut desk, request);
    send_web(&mut desk);
    desk
}

fn web(desk: &Desk) -> PreparedVmView {
    let mut vms = desk.fleet.preparations().into_iter().flat_map(|it| it.vms);
    vms.find(|it| it.vm.as_str() == "web").unwrap()
}

fn standing(desk: &Desk) -> (PreparedState, String) {
    let web = web(desk);
    (web.state, web.reason.unwrap_or_default())
}

fn planned_target(desk: &Desk) -> String {
    desk.fleet.new_plan(&request("a1", "b")).unwrap().moves[0].target.to_string()
}

/// Whether a host's last rack view has a round's crossing open, and b2 as a receiver.
fn rack_view(desk: &Desk, host: &str, round: &Round) -> (bool, bool) {
    let view = desk.orders.iter().rev().find_map(|(to, order)| match order {
        Order::RackView { open, members, .. } if *to == desk.agent(host) => {
            Some((open.contains(&round.crossing), members.iter().any(|it| it.receives)))
        }
        _ => None,
    });
    view.unwrap()
}

#[test]
fn a_round_runs_from_the_targets_word_to_its_report_and_changes_no_vm() {
    let mut desk = site();
    let before = desk.vm("web");
    prepare_web(&mut desk, &asked());
    assert_eq!(round(&desk, "a1"), None, "the target has not accepted it yet");
    holds(&mut desk, "b2", None, "");
    let first = round(&desk, "a1").unwrap();
    assert_eq!((Some(first.session), first.target.host.as_str()), (offered(&desk, "b2"), "b2"));
    assert!(rack_view(&desk, "a2", &first).0 && rack_view(&desk, "b1", &first).1);
    ends(&mut desk, "a1", Ok(()));
    assert_eq!(web(&desk).state, Sending, "the target has not reported the content yet");
    holds(&mut desk, "b2", Some(0), "");
    let view = desk.fleet.preparations().remove(0);
    assert_eq!((view.state(), view.rounds, view.wire_bytes), (Ready, 1, 7));
    assert_eq!((round(&desk, "a1"), offered(&desk, "b2")), (None, None));
    assert!(!rack_view(&desk, "a2", &first).0 && !rack_view(&desk, "b1", &first).1);
    assert_eq!((desk.vm("web"), desk.cordoned()), (before, vec![]));
    assert_eq!(view.left_out[0].vm.as_str(), "db");
}

#[test]
fn only_the_source_is_believed_about_a_round() {
    let mut desk = site();
    prepare_web(&mut desk, &asked());
    holds(&mut desk, "b2", None, "");
    ends(&mut desk, "a2", Err("a lie".to_owned()));
    assert_eq!(web(&desk).state, Sending);
}

#[test]
fn an_older_agent_gets_no_order_and_is_named() {
    let mut desk = site();
    desk.connect("b2", "b", "older", vec![]);
    prepare_web(&mut desk, &asked());
    desk.pass(11 * SECOND);
    assert_eq!((lists(&desk, "b2"), round(&desk, "a1")), (None, None));
    let why = "the agent of b2 is too old for preparations; upgrade it";
    assert_eq!(standing(&desk), (Failed, why.to_owned()));
}

#[test]
fn the_first_preparation_needs_every_coordinator() {
    let mut desk = site();
    desk.fleet.set_log_version(log_version::PREPARATIONS - 1);
    let refused = try_prepare(&mut desk, &asked(), &[["web", "a1", "b2"]]);
    assert_eq!(refused, Err(Refusal::OlderCoordinator));
    desk.fleet.set_log_version(log_version::PREPARATIONS);
    prepare_web(&mut desk, &asked());
    desk.fleet.set_log_version(0);
    assert_eq!(prepare_web(&mut desk, &asked()), PreparationId(1));
}

#[test]
fn a_repeated_request_keeps_the_id_and_is_counted_anew() {
    let mut desk = ready(&asked());
    desk.pass(SECOND);
    assert_eq!(prepare_web(&mut desk, &asked()), PreparationId(1));
    assert_eq!(desk.fleet.preparations()[0].wire_bytes, 0);
    let part = PreparationRequest { sources: vec!["a2".to_owned()], ..asked() };
    assert_eq!(try_prepare(&mut desk, &part, &[["db", "a2", "b1"]]), Ok(PreparationId(2)));
}

#[test]
fn a_request_id_begins_one_preparation() {
    let mut desk = site();
    let request = PreparationRequest { request: "7".to_owned(), ..asked() };
    assert_eq!(prepare_web(&mut desk, &request), prepare_web(&mut desk, &request));
    let other = PreparationRequest { every_ms: Some(1), ..request };
    assert_eq!(try_prepare(&mut desk, &other, &[]), Err(Refusal::RequestReused("7".to_owned())));
}

#[test]
fn a_migration_on_the_same_links_stops_a_round_until_it_has_ended() {
    let mut desk = site();
    prepare_web(&mut desk, &asked());
    holds(&mut desk, "b2", None, "");
    let first = round(&desk, "a1").unwrap();
    let migration = desk.migrate("db", "b1").unwrap();
    assert_ne!(migration, first.session);
    assert_eq!((round(&desk, "a1"), offered(&desk, "b2")), (None, None));
    assert_eq!(standing(&desk), (Waiting, "a migration comes first".to_owned()));
    desk.complete(desk.agent("a2"), desk.agent("b1"), migration.0);
    desk.pass(SECOND);
    assert!(offered(&desk, "b2").is_some_and(|next| next > migration));
}

#[test]
fn a_migration_within_a_rack_stops_no_round_of_other_hosts() {
    let mut desk = site();
    desk.connect("a3", "a", "a3", vec![]);
    prepare_web(&mut desk, &asked());
    desk.migrate("db", "a3").unwrap();
    assert_eq!(web(&desk).state, Sending);
}

#[test]
fn a_migration_between_other_racks_stops_a_round_only_on_a_link_that_both_cross() {
    for (source, target, state) in [("c", "d", Waiting), ("d", "c", Sending)] {
        let mut desk = site();
        desk.connect(&format!("{source}1"), source, "from", running(&["mail"]));
        desk.connect(&format!("{target}1"), target, "to", vec![]);
        let link = |[a, b]: [&str; 2]| {
            let name = format!("{a}-{b}").as_str().into();
            Link { name, a: a.to_owned(), b: b.to_owned(), rate: 1 << 30, cost: 1 }
        };
        let links = [["a", "east"], ["c", "east"], ["east", "west"], ["west", "b"], ["west", "d"]];
        desk.import("halls", Topology { links: links.map(link).into(), ..Topology::default() });
        prepare_web(&mut desk, &asked());
        desk.migrate("mail", &format!("{target}1")).unwrap();
        assert_eq!(web(&desk).state, state, "from {source}");
        desk.pass(SECOND);
        assert_eq!(web(&desk).state, state, "from {source}");
    }
}

#[test]
fn rounds_share_the_limit_of_their_preparation_and_that_of_the_link() {
    let mut desk = site();
    let (a, b) = ("a".to_owned(), "b".to_owned());
    let links = vec![Link { name: "core0".into(), a, b, rate: 1000, cost: 1 }];
    let racks = [("a", ["a1", "a2"]), ("b", ["b1", "b2"])];
    let racks = racks.map(|(rack, hosts)| (rack.into(), hosts.map(Into::into).into()));
    desk.import("core0", Topology { racks: racks.into(), links, ..Topology::default() });
    let link_limits = [("core0".into(), LinkLimit::Percent(40))].into();
    let request = PreparationRequest { link_limits, ..asked() };
    try_prepare(&mut desk, &request, &[["web", "a1", "b2"], ["db", "a2", "b1"]]).unwrap();
    holds(&mut desk, "b1", None, "");
    holds(&mut desk, "b2", None, "");
    let rounds = |desk: &Desk| ["a1", "a2"].map(|host| round(desk, host).unwrap());
    let [one, other] = rounds(&desk);
    assert_eq!((one.rate, other.rate, one.crossing), (Some(200), Some(200), other.crossing));
    let limits = [("core0".into(), Some(LinkLimit::Rate(100)))];
    desk.ask(|fleet, now, out| fleet.set_limits(&limits, now, out)).unwrap();
    assert_eq!(rounds(&desk).map(|it| it.rate), [Some(50); 2]);
}

#[test]
fn content_is_refreshed_at_its_age_and_only_if_that_was_asked_for() {
    let mut once = ready(&asked());
    once.pass(3600 * SECOND);
    assert_eq!(offered(&once, "b2"), None);
    let mut desk = ready(&PreparationRequest { every_ms: Some(60_000), ..asked() });
    desk.pass(59 * SECOND);
    assert_eq!(offered(&desk, "b2"), None);
    desk.pass(SECOND);
    assert!(offered(&desk, "b2").is_some());
}

#[test]
fn a_second_request_refreshes_and_keeps_the_content() {
    let mut desk = ready(&asked());
    desk.pass(5 * SECOND);
    desk.told();
    let id = prepare_web(&mut desk, &asked());
    assert!(offered(&desk, "b2").is_some());
    assert_eq!((web(&desk).state, web(&desk).held.memory_bytes), (Sending, MIB));
    assert_eq!(desk.fleet.preparations().iter().map(|it| it.id).collect::<Vec<_>>(), [id]);
}

#[test]
fn a_second_request_does_not_take_the_content_from_a_vm_that_migrates() {
    for (exclude, held) in [(None, 1), (Some("web".into()), 0)] {
        let mut desk = ready(&asked());
        desk.migrate("web", "b2").unwrap();
        let targets = vec!["b1".to_owned()];
        let again =
            PreparationRequest { targets, exclude: exclude.into_iter().collect(), ..asked() };
        let plan = desk.fleet.new_plan(&again.evacuation()).unwrap();
        desk.ask(|fleet, now, out| fleet.prepare(&again, plan, now, out)).unwrap();
        assert_eq!(lists(&desk, "b2").unwrap().holds.len(), held);
        assert_eq!(desk.fleet.preparations()[0].left_out.len(), 1 - held);
    }
}

#[test]
fn the_evacuation_can_be_forecast_when_an_excluded_vm_has_left() {
    let mut desk = ready(&PreparationRequest { exclude: ["db".into()].into(), ..asked() });
    let leaving = |desk: &Desk| {
        let survey = desk.fleet.new_survey(&desk.fleet.preparations()[0].evacuation());
        survey.map(|survey| survey.unwrap().leaving.len())
    };
    assert_eq!(leaving(&desk), Ok(1));
    let id = desk.migrate("db", "b1").unwrap();
    desk.complete(desk.agent("a2"), desk.agent("b1"), id.0);
    assert_eq!(leaving(&desk), Ok(1));
}

#[test]
fn a_vm_whose_disks_were_not_sent_ahead_is_forecast_as_unprepared_and_keeps_its_target() {
    let mut desk = ready(&asked());
    let age = |desk: &Desk| {
        let survey = desk.fleet.new_survey(&request("a1", "b")).unwrap().unwrap();
        survey.prepared.values().next().unwrap().age_ms
    };
    assert_eq!(age(&desk), Some(0));
    let with_disk = VmReport { copied_disk_bytes: 500 << 30, ..vm("web", RunState::Running) };
    desk.report(desk.agent("a1"), vec![with_disk]);
    assert_eq!((age(&desk), planned_target(&desk).as_str()), (None, "b2"));

    let figures = HeldFigures { disk_bytes: MIB, ..Default::default() };
    let (vm, refusal) = ("web".into(), String::new());
    let held = vec![HeldReport { vm, session: None, refusal, age_ms: Some(0), figures }];
    desk.say(desk.agent("b2"), Said::Prepared(PreparationReport { held, rounds: vec![] }));
    assert_eq!(age(&desk), Some(0));
}

#[test]
fn plans_know_what_the_last_whole_round_has_skipped_while_the_next_one_runs() {
    let mut desk = ready(&asked());
    desk.pass(SECOND);
    prepare_web(&mut desk, &asked());
    assert_eq!((web(&desk).state, web(&desk).round.skipped_bytes), (Sending, 0));
    let survey = desk.fleet.new_survey(&request("a1", "b")).unwrap().unwrap();
    assert_eq!(survey.prepared.values().next().unwrap().skipped_bytes, MIB);
}

#[test]
fn a_failed_round_is_tried_again_after_ever_longer_pauses() {
    let mut desk = site();
    prepare_web(&mut desk, &asked());
    for (pause, state) in [(2, Waiting), (4, Failed), (8, Failed)] {
        holds(&mut desk, "b2", None, "no room");
        assert_eq!(standing(&desk), (state, "b2: no room".to_owned()));
        desk.pass((pause - 1) * SECOND);
        assert_eq!(offered(&desk, "b2"), None);
        desk.pass(SECOND);
    }
    assert_eq!(planned_target(&desk), "b1", "b2 has nothing to offer");
    send_web(&mut desk);
    assert_eq!(standing(&desk), (Ready, String::new()));
}

#[test]
fn a_silent_source_does_not_keep_its_turn() {
    let mut desk = site();
    prepare_web(&mut desk, &asked());
    holds(&mut desk, "b2", None, "");
    desk.pass(61 * SECOND);
    assert_eq!(standing(&desk), (Waiting, "the agent of a1 says nothing of the round".to_owned()));
}

#[test]
fn lost_content_is_sent_again_at_once_unless_its_room_was_needed() {
    let mut desk = ready(&asked());
    holds(&mut desk, "b2", None, "");
    assert!(offered(&desk, "b2").is_some());
    send_web(&mut desk);
    holds(&mut desk, "b2", None, "a VM needed the memory");
    desk.pass(599 * SECOND);
    assert_eq!((offered(&desk, "b2"), web(&desk).state), (None, Failed));
    assert!(standing(&desk).1.ends_with("memory; it is sent again after 10 min, or by `prepare`"));
    desk.pass(SECOND);
    assert!(offered(&desk, "b2").is_some());
}

#[test]
fn a_new_leader_keeps_the_content_and_sends_nothing_again() {
    let mut desk = ready(&asked());
    desk.restart();
    desk.pass(30 * SECOND);
    desk.connect("b2", "b", "b2", vec![]);
    let (vm, figures) = ("web".into(), HeldFigures::default());
    let held = vec![HeldReport {
        vm,
        session: None,
        refusal: String::new(),
        age_ms: Some(30_000),
        figures,
    }];
    desk.say(desk.agent("b2"), Said::Prepared(PreparationReport { held, rounds: vec![] }));
    assert_eq!(lists(&desk, "b2").unwrap().holds.len(), 1);
    let source = desk.connect("a1", "a", "a1", running(&["web"]));
    desk.say(source, Said::Prepared(PreparationReport::default()));
    assert_eq!((web(&desk).state, offered(&desk, "b2")), (Ready, None));
}

#[test]
fn a_round_ends_with_the_stream_of_either_agent() {
    for host in ["a1", "b2"] {
        let mut desk = site();
        prepare_web(&mut desk, &asked());
        desk.handle(Event::Disconnected(desk.agent(host)));
        desk.pass(SECOND);
        assert_eq!(standing(&desk), (Waiting, format!("the agent of {host} is not connected")));
    }
}

#[test]
fn content_at_a_target_that_stays_silent_does_not_count() {
    for (host, counts) in [("a1", true), ("b2", false)] {
        let mut desk = ready(&asked());
        desk.handle(Event::Disconnected(desk.agent(host)));
        desk.pass(SECOND);
        assert!(web(&desk).fresh.is_some(), "{host}");
        desk.pass(20 * SECOND);
        let PreparedVmView { state, fresh, held, .. } = web(&desk);
        assert_eq!((state, fresh.is_some(), held.memory_bytes > 0), (Failed, counts, counts));
    }
}

#[track_caller]
fn assert_nothing_is_left(desk: &Desk) {
    assert!(!desk.log.keys().any(|key| matches!(key, Key::Preparation(_))));
    for host in HOSTS {
        assert_eq!(lists(desk, host), Some(Preparations::default()), "{host}");
    }
}

#[test]
fn unprepare_takes_a_rack_a_host_or_an_id() {
    for name in ["a", "a1", "prep-1"] {
        let mut desk = ready(&asked());
        let mut unprepare =
            |name: &str| desk.ask(|fleet, now, out| fleet.unprepare(&[name.to_owned()], now, out));
        assert_eq!(unprepare("x"), Err(Refusal::UnknownPlace("x".to_owned())));
        assert_eq!(unprepare("prep-2"), Err(Refusal::UnknownPreparation(PreparationId(2))));
        assert_eq!(unprepare("a2"), Ok(vec![]));
        assert_eq!(unprepare(name), Ok(vec!["web".into()]));
        assert_eq!(unprepare(name), Ok(vec![]));
        assert_nothing_is_left(&desk);
    }
}

#[test]
fn the_preparation_of_a_rack_names_the_vms_of_a_host_that_it_has_lost() {
    let mut desk = site();
    let db = ["db", "a2", "b1"];
    try_prepare(&mut desk, &asked(), &[["web", "a1", "b2"], db]).unwrap();
    let why = |desk: &Desk| desk.fleet.preparations().remove(0).left_out.pop().map(|it| it.why);
    assert_eq!(why(&desk), None);
    let host = PreparationRequest { sources: vec!["a2".to_owned()], ..asked() };
    try_prepare(&mut desk, &host, &[db]).unwrap();
    assert_eq!(why(&desk).unwrap(), "it is part of prep-2");
    desk.ask(|fleet, now, out| fleet.unprepare(&host.sources, now, out)).unwrap();
    assert_eq!(why(&desk).unwrap(), "a2 is not prepared; prepare again to add it");
}

#[test]
fn a_vm_whose_migration_is_ending_has_not_failed() {
    let mut desk = ready(&asked());
    let id = desk.migrate("web", "b2").unwrap();
    let (from, to) = (desk.agent("a1"), desk.agent("b2"));
    desk.say(to, Said::TargetReady(id));
    desk.request_commit(from, id);
    desk.say(from, Said::SourceStopped(id));
    desk.say(to, Said::TargetRunning(id));
    desk.report(from, vec![]);
    assert_eq!(web(&desk).state, Ready);
}

#[test]
fn a_preparation_expires_and_its_target_knows_when() {
    let mut desk = site();
    prepare_web(&mut desk, &PreparationRequest { for_ms: Some(50_000), ..asked() });
    desk.pass(20 * SECOND);
    send_web(&mut desk);
    assert_eq!(lists(&desk, "b2").unwrap().holds[0].lasts_ms, Some(30_000));
    desk.told();
    desk.pass(29 * SECOND);
    assert_eq!(lists(&desk, "b2"), None, "time alone changes no order");
    desk.pass(SECOND);
    assert_eq!((lists(&desk, "b2"), desk.fleet.preparations()), (Some(Default::default()), vec![]));
}

#[test]
fn the_content_stays_while_its_vm_migrates_and_goes_when_it_has_moved() {
    let mut desk = ready(&asked());
    let id = desk.migrate("web", "b2").unwrap();
    desk.pass(SECOND);
    assert_eq!(lists(&desk, "b2").unwrap().holds.len(), 1);
    assert_eq!(lists(&desk, "a1").unwrap().sends.len(), 1);
    desk.complete(desk.agent("a1"), desk.agent("b2"), id.0);
    desk.report(desk.agent("b2"), vec![moving("web", RunState::Running, id.0)]);
    desk.report(desk.agent("a1"), vec![]);
    desk.pass(SECOND);
    assert_nothing_is_left(&desk);
}

#[test]
fn a_plan_keeps_the_prepared_target_while_that_takes_the_vm() {
    assert_eq!(planned_target(&site()), "b1");
    let mut desk = ready(&asked());
    assert_eq!(planned_target(&desk), "b2");
    desk.say(desk.agent("b2"), Said::Report { memory_free_bytes: 99 * MIB, vms: vec![] });
    assert_eq!(planned_target(&desk), "b1");
    desk.report(desk.agent("b2"), vec![]);
    desk.cordon("b2", true);
    assert_eq!((planned_target(&desk).as_str(), web(&desk).state), ("b1", Failed));
}

#[test]
fn a_preparation_never_makes_an_evacuation_impossible() {
    let mut desk = ready(&asked());
    let mut large = vm("large", RunState::Running);
    large.memory_bytes = 950 * MIB;
    desk.report(desk.agent("a1"), vec![vm("web", RunState::Running), large]);
    desk.say(desk.agent("b1"), Said::Report { memory_free_bytes: 200 * MIB, vms: vec![] });
    let moves = desk.fleet.new_plan(&request("a1", "b")).unwrap().moves;
    let mut targets = Vec::from_iter(moves.iter().map(|it| (it.vm.as_str(), it.target.as_str())));
    targets.sort_unstable();
    assert_eq!(targets, [("large", "b2"), ("web", "b1")]);
}

#[test]
fn a_shut_off_domain_is_prepared_until_it_is_gone_and_may_be_started() {
    let mut desk = site();
    let with = |off| Said::Strangers(Strangers { moves_definitions: true, ..off });
    for host in HOSTS {
        let off = if host == "a1" { shut_off("old", "1") } else { Strangers::default() };
        desk.say(desk.agent(host), with(off));
    }
    try_prepare(&mut desk, &asked(), &[["old", "a1", "b2"]]).unwrap();
    let kind = |desk: &Desk| lists(desk, "b2").unwrap().holds.first().map(|it| it.vm.kind);
    assert_eq!(kind(&desk), Some(PreparedKind::ShutOff));
    let tasks = desk.fleet.plan_definitions(&request("a1", "b")).unwrap();
    assert_eq!(tasks[0].targets[0].0.as_str(), "b2");

    desk.say(desk.agent("a1"), with(Strangers::default()));
    desk.pass(SECOND);
    let started = domain("old", "1", RunState::Running);
    desk.report(desk.agent("a1"), vec![vm("web", RunState::Running), started]);
    desk.pass(SECOND);
    assert_eq!(kind(&desk), Some(PreparedKind::Live));

    desk.report(desk.agent("a1"), running(&["web"]));
    (0..7).for_each(|_| desk.pass(SECOND));
    assert_nothing_is_left(&desk);
}

#[test]
fn another_dedup_domain_reaches_both_hosts_at_once() {
    let mut desk = ready(&asked());
    let dedup_domains = [("web".into(), "red".to_owned())].into();
    desk.import("red", Topology { dedup_domains, ..Topology::default() });
    let held = lists(&desk, "b2").unwrap().holds.remove(0).vm;
    assert_eq!(held.domain.as_ref().map(|it| it.as_str()), Some("label:red"));
    assert_eq!(lists(&desk, "a1").unwrap().sends[0].vm, held);
}

/// One thing that may happen to the preparation of web.
fn act(desk: &mut Desk, what: u8) {
    let is_held = lists(desk, "b2").is_some_and(|lists| !lists.holds.is_empty());
    let is_sent = round(desk, "a1").is_some();
    match what {
        0 => _ = prepare_web(desk, &PreparationRequest { every_ms: Some(5000), ..asked() }),
        1 => _ = try_prepare(desk, &asked(), &[["web", "a1", "b1"]]).unwrap(),
        2 => _ = desk.ask(|fleet, now, out| fleet.unprepare(&["a".to_owned()], now, out)).unwrap(),
        3 | 4 if is_held => holds(desk, "b2", None, ""),
        5 if is_held => holds(desk, "b2", Some(0), ""),
        6 if is_held => holds(desk, "b2", None, "no room"),
        7 if is_sent => ends(desk, "a1", Ok(())),
        8 if is_sent => ends(desk, "a1", Err("it broke".to_owned())),
        9 => {
            let agent = desk.connect("b2", "b", "b2", vec![]);
            desk.say(agent, Said::Prepared(PreparationReport::default()));
        }
        10 => {
            desk.restart();
            connect_all(desk);
        }
        _ => desk.pass(3 * SECOND),
    }
}

proptest! {
    #[test]
    fn whatever_has_happened_a_preparation_becomes_ready_and_leaves_nothing(
        acts in prop::collection::vec(0..13_u8, 0..60),
    ) {
        let mut desk = site();
        for what in acts {
            act(&mut desk, what);
            if let Some(round) = round(&desk, "a1") {
                prop_assert_eq!(offered(&desk, round.target.host.as_str()), Some(round.session));
            }
            let holds = |host: &&str| !lists(&desk, host).unwrap().holds.is_empty();
            prop_assert_eq!(HOSTS.into_iter().filter(holds).count(), desk.fleet.preparations().len());
        }
        act(&mut desk, 2);
        assert_nothing_is_left(&desk);
        prepare_web(&mut desk, &asked());
        send_web(&mut desk);
        prop_assert_eq!(web(&desk).state, Ready);
    }
}
