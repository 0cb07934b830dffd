//! Each verdict and each reason of a rejection.

use std::collections::BTreeMap;

use rackferry_fleet::{
    BalanceLimits, BatchAdmission, BatchId, BatchPriority, BatchRequest, Checked, Limits, Moment,
    Refusal, RejectionReason as Reason, RunState, Topology, Verdict, Wish,
};

use super::{behind, four_hosts, site, wanted, wish};
use crate::common::{Desk, MIB, SECOND, vm};

const MINUTE: u64 = 60 * SECOND;

fn of(wishes: Vec<Wish>) -> BatchRequest {
    wanted("balancer", wishes)
}

fn one(vm: &str, target: &str) -> BatchRequest {
    of(vec![wish(vm, &[target])])
}

fn target(verdict: &Verdict) -> &str {
    match verdict {
        Verdict::Accepted(way) => way.target.as_str(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_cheapest_of_several_targets_is_taken() {
    let mut desk = site();
    let to = |targets: &[&str]| of(vec![wish("one", targets)]);
    let verdicts = |desk: &Desk, targets: &[&str]| desk.checked(&to(targets)).unwrap().0;
    assert_eq!(target(&verdicts(&desk, &["b1", "a2", "b2"])[0]), "a2", "it crosses no link");
    // The rest of a rack is as good, and the emptier host is better.
    desk.say(
        desk.agent("b1"),
        rackferry_fleet::Said::Report {
            memory_free_bytes: 500 * MIB,
            vms: vec![vm("four", RunState::Running)],
        },
    );
    assert_eq!(target(&verdicts(&desk, &["b"])[0]), "b2");
    assert_eq!(verdicts(&desk, &["a"])[0], Verdict::AlreadyThere("a1".into()));
}

#[test]
fn names_that_are_none_are_told() {
    let desk = site();
    assert_eq!(desk.why(&one("nine", "b1")), Reason::UnknownVm);
    assert_eq!(desk.why(&one("one", "c1")), Reason::UnknownPlace);
}

#[test]
fn a_vm_that_moves_there_is_merged_and_one_that_moves_elsewhere_is_busy() {
    let mut desk = site();
    let first = desk.submit(one("one", "b1"));
    let (id, ..) = desk.latest("one");
    let (verdicts, _) = desk.checked(&one("one", "b")).unwrap();
    assert_eq!(verdicts[0], Verdict::Merged(rackferry_fleet::MigrationId(id), "b1".into()));
    let busy = desk.rejected(&one("one", "b2"));
    assert_eq!((busy.reason, busy.blocked_by), (Reason::VmBusy, Some(format!("mig-{id}"))));
    let other = desk.rejected(&wanted("other", vec![wish("one", &["b2"])]));
    assert_eq!((other.reason, other.blocked_by), (Reason::OtherBalancer, Some(first.to_string())));
}

#[test]
fn a_vm_that_does_not_run_stays() {
    let mut desk = site();
    desk.report(desk.agent("a1"), vec![vm("one", RunState::Paused), vm("two", RunState::Running)]);
    assert_eq!(desk.why(&one("one", "b1")), Reason::VmNotMovable);
}

#[test]
fn what_agents_find_is_told_and_another_target_taken() {
    let desk = site();
    let request = of(vec![wish("one", &["a2", "b1"])]);
    let mut checked = Checked::default();
    checked.blocked.insert(("one".into(), "a2".into()), "no such disk".to_owned());
    let verdicts = desk.fleet.admit_batch(&request, &checked).unwrap();
    assert_eq!(target(&verdicts[0]), "b1");
    checked.blocked.insert(("one".into(), "b1".into()), "no such bridge".to_owned());
    let verdicts = desk.fleet.admit_batch(&request, &checked).unwrap();
    let Verdict::Rejected(why) = &verdicts[0] else { panic!("{verdicts:?}") };
    assert_eq!(why.reason, Reason::VmNotMovable);
    assert!(why.detail.contains("no such") && why.detail.contains("1 other targets"), "{why:?}");
    checked.stuck.insert("one".into(), "it has a passed-through device".to_owned());
    let verdicts = desk.fleet.admit_batch(&of(vec![wish("one", &["b2"])]), &checked).unwrap();
    assert!(matches!(&verdicts[0], Verdict::Rejected(why) if why.reason == Reason::VmNotMovable));
}

#[test]
fn a_vm_cools_down_for_its_own_balancer_and_for_others() {
    let mut desk = site();
    desk.submit(one("one", "b1"));
    desk.complete_move("one");
    assert_eq!(desk.owner("one"), "b1");
    let cooling = desk.rejected(&one("one", "b2"));
    assert_eq!(cooling.reason, Reason::VmCooling);
    assert_eq!(cooling.until, Some(Moment(desk.now.0 + 15 * MINUTE)));
    assert_eq!(desk.why(&wanted("other", vec![wish("one", &["b2"])])), Reason::OtherBalancer);
    // An operator is not held back.
    let operator = BatchRequest { priority: BatchPriority::Operator, ..one("one", "a1") };
    assert!(matches!(desk.checked(&operator).unwrap().0[0], Verdict::Accepted(_)));

    desk.restart();
    for (host, rack) in [("a1", "a"), ("a2", "a"), ("b2", "b")] {
        desk.connect(host, rack, "again", vec![]);
    }
    desk.connect("b1", "b", "again", vec![vm("one", RunState::Running)]);
    assert_eq!(desk.why(&one("one", "b2")), Reason::VmCooling, "the next leader knows it");
    desk.pass(15 * MINUTE);
    assert!(matches!(desk.checked(&one("one", "b2")).unwrap().0[0], Verdict::Accepted(_)));
    let back = desk.rejected(&one("one", "a1"));
    assert_eq!(back.reason, Reason::PingPong);
    desk.pass(24 * 60 * MINUTE);
    assert!(matches!(desk.checked(&one("one", "a1")).unwrap().0[0], Verdict::Accepted(_)));
    let left = desk.log.keys().any(|key| matches!(key, rackferry_fleet::Key::Recent(_)));
    assert!(!left, "it is forgotten");
}

fn limited(change: impl FnOnce(&mut BalanceLimits)) -> Desk {
    let mut limits = Limits::default();
    change(&mut limits.balance);
    four_hosts(limits)
}

fn reasons(desk: &Desk, request: &BatchRequest) -> Vec<Option<Reason>> {
    let (verdicts, _) = desk.checked(request).unwrap();
    let why = |one: &Verdict| match one {
        Verdict::Rejected(why) => Some(why.reason),
        _ => None,
    };
    verdicts.iter().map(why).collect()
}

#[test]
fn balancers_have_a_share_and_no_more() {
    let two = of(vec![wish("one", &["b1"]), wish("two", &["b2"])]);
    let desk = limited(|limits| limits.moves_per_origin = 1);
    assert_eq!(reasons(&desk, &two), [None, Some(Reason::OriginBusy)]);
    let mut desk = limited(|limits| limits.moves_per_host_hour = 1);
    assert_eq!(reasons(&desk, &two), [None, Some(Reason::HostRate)], "both leave a1");
    desk.submit(one("one", "b1"));
    desk.complete_move("one");
    let full = desk.rejected(&one("two", "b2"));
    assert_eq!(full.reason, Reason::HostRate);
    assert_eq!(full.until, Some(Moment(desk.now.0 + 60 * MINUTE)));
    desk.pass(60 * MINUTE);
    assert_eq!(reasons(&desk, &one("two", "b2")), [None]);
    let desk = limited(|limits| limits.core_bytes_per_hour = 150 * MIB);
    assert_eq!(reasons(&desk, &two), [None, Some(Reason::CoreBudget)]);
    let beside = of(vec![wish("one", &["b1"]), wish("two", &["a2"])]);
    assert_eq!(reasons(&desk, &beside), [None, None], "within a rack it costs nothing");
}

#[test]
fn hosts_that_take_no_vm_are_told_apart() {
    let mut desk = site();
    desk.cordon("b2", true);
    assert_eq!(desk.why(&one("one", "b2")), Reason::HostCordoned);
    desk.evacuate("b1", "a2");
    let emptied = desk.rejected(&one("one", "b1"));
    assert_eq!(emptied.reason, Reason::HostEvacuating);
    assert_eq!(emptied.blocked_by.as_deref(), Some("evac-1"));
    desk.handle(rackferry_fleet::Event::Disconnected(desk.agent("a2")));
    assert_eq!(desk.why(&one("one", "a2")), Reason::HostDisconnected);
    desk.handle(rackferry_fleet::Event::Disconnected(desk.agent("a1")));
    assert_eq!(desk.why(&one("one", "a2")), Reason::HostDisconnected);
}

/// b2 has room for one VM more.
fn with_little_room() -> Desk {
    let mut desk = site();
    let vms = vec![];
    desk.say(desk.agent("b2"), rackferry_fleet::Said::Report { memory_free_bytes: 150 * MIB, vms });
    desk
}

#[test]
fn the_batch_itself_takes_room_and_other_batches_too() {
    let mut desk = with_little_room();
    let two = of(vec![wish("one", &["b2"]), wish("two", &["b2"])]);
    assert_eq!(reasons(&desk, &two), [None, Some(Reason::DoesNotFit)]);
    desk.submit(one("one", "b2"));
    assert_eq!(desk.why(&one("two", "b2")), Reason::DoesNotFit);
}

#[test]
fn room_that_an_earlier_move_frees_counts_for_those_behind_it() {
    let mut desk = with_little_room();
    desk.submit(one("one", "b2"));
    desk.complete_move("one");
    desk.say(
        desk.agent("b2"),
        rackferry_fleet::Said::Report {
            memory_free_bytes: 50 * MIB,
            vms: vec![vm("one", RunState::Running)],
        },
    );
    desk.pass(16 * MINUTE);
    let away = wish("one", &["b1"]);
    let two = of(vec![away.clone(), wish("two", &["b2"])]);
    assert_eq!(reasons(&desk, &two), [None, Some(Reason::DoesNotFit)]);
    let two = of(vec![away.clone(), behind("one", wish("two", &["b2"]))]);
    assert_eq!(reasons(&desk, &two), [None, None]);
    let three =
        of(vec![away, behind("one", wish("two", &["b2"])), behind("one", wish("three", &["b2"]))]);
    assert_eq!(reasons(&desk, &three), [None, None, Some(Reason::DoesNotFit)], "it is there once");
}

#[test]
fn vms_of_a_group_are_kept_apart() {
    let mut desk = site();
    let group = |vm: &str| (vm.into(), "db".to_owned());
    let groups = BTreeMap::from([group("one"), group("two"), group("four")]);
    let topology = Topology { groups, ..Topology::default() };
    desk.import("groups", topology);
    let apart = desk.rejected(&one("one", "b1"));
    assert_eq!((apart.reason, apart.blocked_by.as_deref()), (Reason::KeptApart, Some("four")));
    let two = of(vec![wish("one", &["b2"]), wish("two", &["b2"])]);
    assert_eq!(reasons(&desk, &two), [None, Some(Reason::KeptApart)]);
    let swap = of(vec![wish("four", &["a2"]), behind("four", wish("one", &["b1"]))]);
    assert_eq!(reasons(&desk, &swap), [None, None]);
}

#[test]
fn circles_are_named_and_may_be_broken_by_a_detour() {
    let desk = site();
    let circle = of(vec![
        behind("four", wish("one", &["b1"])),
        behind("one", wish("four", &["a1"])),
        behind("one", wish("two", &["b1"])),
    ]);
    let (cycle, after) = (Some(Reason::Cycle), Some(Reason::Predecessor));
    assert_eq!(reasons(&desk, &circle), [cycle, cycle, after]);
    let detour = BatchRequest { allow_detour: true, ..circle };
    let (verdicts, _) = desk.checked(&detour).unwrap();
    let via = |one: &Verdict| match one {
        Verdict::Accepted(way) => way.via.as_ref().map(ToString::to_string),
        other => panic!("{other:?}"),
    };
    let via: Vec<_> = verdicts.iter().map(via).collect();
    assert_eq!(via, [Some("a2".to_owned()), None, None], "one waits in its own rack");
}

#[test]
fn what_is_behind_a_rejected_move_is_rejected() {
    let desk = site();
    let batch = of(vec![
        behind("two", wish("one", &["b1"])),
        behind("nine", wish("two", &["b1"])),
        wish("nine", &["b1"]),
        wish("three", &["b1"]),
    ]);
    let after = Some(Reason::Predecessor);
    assert_eq!(reasons(&desk, &batch), [after, after, Some(Reason::UnknownVm), None]);
    let whole = BatchRequest { admission: BatchAdmission::AllOrNone, ..batch };
    let refused = Some(Reason::BatchRefused);
    assert_eq!(reasons(&desk, &whole), [after, after, Some(Reason::UnknownVm), refused]);
}

#[test]
fn a_request_gives_one_batch() {
    let mut desk = site();
    let request = BatchRequest { request: "7".to_owned(), ..one("one", "b1") };
    let id = desk.submit(request.clone());
    assert_eq!(desk.fleet.known_batch(&request), Ok(Some(id)));
    let mut out = Vec::new();
    let again = desk.fleet.submit_moves(&request, &Checked::default(), desk.now, &mut out);
    assert_eq!((again, out.len()), (Ok(BatchId(1)), 0));
    let other = BatchRequest { request: "7".to_owned(), ..one("two", "b1") };
    assert_eq!(desk.try_submit(other), Err(Refusal::RequestReused("7".to_owned())));
}

#[test]
fn what_was_not_checked_does_not_start() {
    let mut desk = site();
    let request = BatchRequest { request: "7".to_owned(), ..one("one", "b1") };
    let mut out = Vec::new();
    let refused = desk.fleet.submit_moves(&request, &Checked::default(), desk.now, &mut out);
    assert!(matches!(refused, Err(Refusal::PlanChanged(_))), "{refused:?}");
    assert_eq!(desk.fleet.migrations().count(), 0);
}

/// Hosts report their free memory every few seconds, and it is never the same.
#[test]
fn a_host_that_was_looked_at_stays_the_target_while_it_takes_the_vm() {
    let mut desk = site();
    let request = BatchRequest { request: "7".to_owned(), ..one("one", "b") };
    let (verdicts, checked) = desk.checked(&request).unwrap();
    assert_eq!(target(&verdicts[0]), "b2");
    let free = |desk: &mut Desk, free: u64| {
        let report = rackferry_fleet::Said::Report { memory_free_bytes: free * MIB, vms: vec![] };
        desk.say(desk.agent("b2"), report);
    };
    free(&mut desk, 600);
    let mut out = Vec::new();
    let started = desk.fleet.submit_moves(&request, &checked, desk.now, &mut out);
    assert_eq!(started, Ok(BatchId(1)));
    desk.take(out);
    assert_eq!(desk.latest("one").2, "b2");
    free(&mut desk, 50);
    let (verdicts, _) = desk.checked(&one("two", "b")).unwrap();
    assert_eq!(target(&verdicts[0]), "b1", "one that is full does not");
}

#[test]
fn a_basis_counts_as_far_as_the_batch_is_concerned() {
    let mut desk = site();
    let read = desk.fleet.published().revision();
    let based = |request| BatchRequest { basis: Some(read), ..request };
    desk.submit(one("three", "b2"));
    desk.fleet.published();
    assert!(desk.checked(&based(one("one", "b1"))).is_ok(), "it is about others");
    let changed = desk.checked(&based(one("three", "b1"))).unwrap_err();
    assert!(changed.to_string().contains("VM three has changed"), "{changed}");
    desk.complete_move("three");
    // Not published yet, and seen all the same.
    let changed = desk.checked(&based(one("one", "b2"))).unwrap_err();
    assert!(changed.to_string().contains("it is running on b2"), "{changed}");
    desk.fleet.set_term(9);
    let other = desk.checked(&based(one("one", "b1"))).unwrap_err();
    assert!(other.to_string().contains("an earlier leader"), "{other}");
}

#[test]
fn the_manual_has_every_reason_and_says_what_to_do() {
    use rackferry_model::Word;
    let manual = include_str!("../../../../docs/api/balancer.md");
    let (_, table) =
        manual.split_once("| reason | meaning | what to do |\n|---|---|---|\n").unwrap();
    let (table, _) = table.split_once("\n\n").unwrap();
    let row = |line: &str| line.rsplit_once(" | ").unwrap().0.to_owned();
    let rows: Vec<String> = table.lines().map(row).collect();
    let wanted =
        Reason::ALL.iter().map(|one| format!("| `{one}` | {}", one.about().trim_end_matches('.')));
    assert_eq!(rows, wanted.collect::<Vec<_>>());
}

#[test]
fn balancers_choose_their_request_ids_by_themselves() {
    let mut desk = site();
    let of = |origin, vm| BatchRequest {
        request: "1".to_owned(),
        ..wanted(origin, vec![wish(vm, &["b1"])])
    };
    let first = desk.submit(of("balancer", "one"));
    let second = desk.submit(of("other", "two"));
    assert_ne!(first, second);
    assert_eq!(desk.submit(of("balancer", "one")), first);
    assert_eq!(desk.fleet.known_batch(&of("other", "two")), Ok(Some(second)));
}

#[test]
fn a_long_circle_is_told_shortly() {
    let desk = site();
    let name = |n: usize| format!("vm-{n:04}");
    let next = |n: usize| behind(&name((n + 1) % 1000), wish(&name(n), &["b1"]));
    let (verdicts, _) = desk.checked(&of((0..1000).map(next).collect())).unwrap();
    for verdict in verdicts {
        let Verdict::Rejected(why) = verdict else { panic!("{verdict:?}") };
        assert_eq!(why.reason, Reason::Cycle);
        assert!(why.detail.len() < 500, "{} bytes", why.detail.len());
    }
}
