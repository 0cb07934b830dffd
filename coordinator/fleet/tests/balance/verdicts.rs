//! Each verdict and each reason of a rejection.

use std::collections::BTreeMap;

use rackferry_fleet::{
    BalanceLimits, BatchAdmission, BatchId, BatchPriority, BatchRequest, Checked, Limits, Moment,
    Refusal, RejectionReason as Reason, RunState, Topology, Verdict, Wish,
};

use super::{Site, behind, wanted, wish};
use crate::common::{MIB, SECOND, vm};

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
    let mut site = Site::new();
    let to = |targets: &[&str]| of(vec![wish("one", targets)]);
    let verdicts = |site: &Site, targets: &[&str]| site.checked(&to(targets)).unwrap().0;
    assert_eq!(target(&verdicts(&site, &["b1", "a2", "b2"])[0]), "a2", "it crosses no link");
    // The rest of a rack is as good, and the emptier host is better.
    site.desk.say(
        site.b1,
        rackferry_fleet::Said::Report {
            memory_free_bytes: 500 * MIB,
            vms: vec![vm("four", RunState::Running)],
        },
    );
    assert_eq!(target(&verdicts(&site, &["b"])[0]), "b2");
    assert_eq!(verdicts(&site, &["a"])[0], Verdict::AlreadyThere("a1".into()));
}

#[test]
fn names_that_are_none_are_told() {
    let site = Site::new();
    assert_eq!(site.why(&one("nine", "b1")), Reason::UnknownVm);
    assert_eq!(site.why(&one("one", "c1")), Reason::UnknownPlace);
}

#[test]
fn a_vm_that_moves_there_is_merged_and_one_that_moves_elsewhere_is_busy() {
    let mut site = Site::new();
    let first = site.submit(one("one", "b1"));
    let (id, ..) = site.latest("one");
    let (verdicts, _) = site.checked(&one("one", "b")).unwrap();
    assert_eq!(verdicts[0], Verdict::Merged(rackferry_fleet::MigrationId(id), "b1".into()));
    let busy = site.rejected(&one("one", "b2"));
    assert_eq!((busy.reason, busy.blocked_by), (Reason::VmBusy, Some(format!("mig-{id}"))));
    let other = site.rejected(&wanted("other", vec![wish("one", &["b2"])]));
    assert_eq!((other.reason, other.blocked_by), (Reason::OtherBalancer, Some(first.to_string())));
}

#[test]
fn a_vm_that_does_not_run_stays() {
    let mut site = Site::new();
    site.desk.report(site.a1, vec![vm("one", RunState::Paused), vm("two", RunState::Running)]);
    assert_eq!(site.why(&one("one", "b1")), Reason::VmNotMovable);
}

#[test]
fn what_agents_find_is_told_and_another_target_taken() {
    let site = Site::new();
    let request = of(vec![wish("one", &["a2", "b1"])]);
    let mut checked = Checked::default();
    checked.blocked.insert(("one".into(), "a2".into()), "no such disk".to_owned());
    let verdicts = site.desk.fleet.admit_batch(&request, &checked).unwrap();
    assert_eq!(target(&verdicts[0]), "b1");
    checked.blocked.insert(("one".into(), "b1".into()), "no such bridge".to_owned());
    let verdicts = site.desk.fleet.admit_batch(&request, &checked).unwrap();
    let Verdict::Rejected(why) = &verdicts[0] else { panic!("{verdicts:?}") };
    assert_eq!(why.reason, Reason::VmNotMovable);
    assert!(why.detail.contains("no such") && why.detail.contains("1 other targets"), "{why:?}");
    checked.stuck.insert("one".into(), "it has a passed-through device".to_owned());
    let verdicts = site.desk.fleet.admit_batch(&of(vec![wish("one", &["b2"])]), &checked).unwrap();
    assert!(matches!(&verdicts[0], Verdict::Rejected(why) if why.reason == Reason::VmNotMovable));
}

#[test]
fn a_vm_cools_down_for_its_own_balancer_and_for_others() {
    let mut site = Site::new();
    site.submit(one("one", "b1"));
    site.complete("one");
    assert_eq!(site.owner("one"), "b1");
    let cooling = site.rejected(&one("one", "b2"));
    assert_eq!(cooling.reason, Reason::VmCooling);
    assert_eq!(cooling.until, Some(Moment(site.desk.now.0 + 15 * MINUTE)));
    assert_eq!(site.why(&wanted("other", vec![wish("one", &["b2"])])), Reason::OtherBalancer);
    // An operator is not held back.
    let operator = BatchRequest { priority: BatchPriority::Operator, ..one("one", "a1") };
    assert!(matches!(site.checked(&operator).unwrap().0[0], Verdict::Accepted(_)));

    site.desk.restart();
    for (host, rack) in [("a1", "a"), ("a2", "a"), ("b2", "b")] {
        site.desk.connect(host, rack, "again", vec![]);
    }
    site.desk.connect("b1", "b", "again", vec![vm("one", RunState::Running)]);
    assert_eq!(site.why(&one("one", "b2")), Reason::VmCooling, "the next leader knows it");
    site.desk.pass(15 * MINUTE);
    assert!(matches!(site.checked(&one("one", "b2")).unwrap().0[0], Verdict::Accepted(_)));
    let back = site.rejected(&one("one", "a1"));
    assert_eq!(back.reason, Reason::PingPong);
    site.desk.pass(24 * 60 * MINUTE);
    assert!(matches!(site.checked(&one("one", "a1")).unwrap().0[0], Verdict::Accepted(_)));
    let left = site.desk.log.keys().any(|key| matches!(key, rackferry_fleet::Key::Recent(_)));
    assert!(!left, "it is forgotten");
}

fn limited(change: impl FnOnce(&mut BalanceLimits)) -> Site {
    let mut limits = Limits::default();
    change(&mut limits.balance);
    Site::with(limits)
}

fn reasons(site: &Site, request: &BatchRequest) -> Vec<Option<Reason>> {
    let (verdicts, _) = site.checked(request).unwrap();
    let why = |one: &Verdict| match one {
        Verdict::Rejected(why) => Some(why.reason),
        _ => None,
    };
    verdicts.iter().map(why).collect()
}

#[test]
fn balancers_have_a_share_and_no_more() {
    let two = of(vec![wish("one", &["b1"]), wish("two", &["b2"])]);
    let site = limited(|limits| limits.moves_per_origin = 1);
    assert_eq!(reasons(&site, &two), [None, Some(Reason::OriginBusy)]);
    let mut site = limited(|limits| limits.moves_per_host_hour = 1);
    assert_eq!(reasons(&site, &two), [None, Some(Reason::HostRate)], "both leave a1");
    site.submit(one("one", "b1"));
    site.complete("one");
    let full = site.rejected(&one("two", "b2"));
    assert_eq!(full.reason, Reason::HostRate);
    assert_eq!(full.until, Some(Moment(site.desk.now.0 + 60 * MINUTE)));
    site.desk.pass(60 * MINUTE);
    assert_eq!(reasons(&site, &one("two", "b2")), [None]);
    let site = limited(|limits| limits.core_bytes_per_hour = 150 * MIB);
    assert_eq!(reasons(&site, &two), [None, Some(Reason::CoreBudget)]);
    let beside = of(vec![wish("one", &["b1"]), wish("two", &["a2"])]);
    assert_eq!(reasons(&site, &beside), [None, None], "within a rack it costs nothing");
}

#[test]
fn hosts_that_take_no_vm_are_told_apart() {
    let mut site = Site::new();
    site.desk.cordon("b2", true);
    assert_eq!(site.why(&one("one", "b2")), Reason::HostCordoned);
    site.desk.evacuate("b1", "a2");
    let emptied = site.rejected(&one("one", "b1"));
    assert_eq!(emptied.reason, Reason::HostEvacuating);
    assert_eq!(emptied.blocked_by.as_deref(), Some("evac-1"));
    site.desk.handle(rackferry_fleet::Event::Disconnected(site.a2));
    assert_eq!(site.why(&one("one", "a2")), Reason::HostDisconnected);
    site.desk.handle(rackferry_fleet::Event::Disconnected(site.a1));
    assert_eq!(site.why(&one("one", "a2")), Reason::HostDisconnected);
}

/// b2 has room for one VM more.
fn with_little_room() -> Site {
    let mut site = Site::new();
    let vms = vec![];
    site.desk.say(site.b2, rackferry_fleet::Said::Report { memory_free_bytes: 150 * MIB, vms });
    site
}

#[test]
fn the_batch_itself_takes_room_and_other_batches_too() {
    let mut site = with_little_room();
    let two = of(vec![wish("one", &["b2"]), wish("two", &["b2"])]);
    assert_eq!(reasons(&site, &two), [None, Some(Reason::DoesNotFit)]);
    site.submit(one("one", "b2"));
    assert_eq!(site.why(&one("two", "b2")), Reason::DoesNotFit);
}

#[test]
fn room_that_an_earlier_move_frees_counts_for_those_behind_it() {
    let mut site = with_little_room();
    site.submit(one("one", "b2"));
    site.complete("one");
    site.desk.say(
        site.b2,
        rackferry_fleet::Said::Report {
            memory_free_bytes: 50 * MIB,
            vms: vec![vm("one", RunState::Running)],
        },
    );
    site.desk.pass(16 * MINUTE);
    let away = wish("one", &["b1"]);
    let two = of(vec![away.clone(), wish("two", &["b2"])]);
    assert_eq!(reasons(&site, &two), [None, Some(Reason::DoesNotFit)]);
    let two = of(vec![away.clone(), behind("one", wish("two", &["b2"]))]);
    assert_eq!(reasons(&site, &two), [None, None]);
    let three =
        of(vec![away, behind("one", wish("two", &["b2"])), behind("one", wish("three", &["b2"]))]);
    assert_eq!(reasons(&site, &three), [None, None, Some(Reason::DoesNotFit)], "it is there once");
}

#[test]
fn vms_of_a_group_are_kept_apart() {
    let mut site = Site::new();
    let group = |vm: &str| (vm.into(), "db".to_owned());
    let groups = BTreeMap::from([group("one"), group("two"), group("four")]);
    let topology = Topology { groups, ..Topology::default() };
    let mut out = Vec::new();
    site.desk.fleet.import_inventory("groups".to_owned(), topology, site.desk.now, &mut out);
    site.desk.take(out);
    let apart = site.rejected(&one("one", "b1"));
    assert_eq!((apart.reason, apart.blocked_by.as_deref()), (Reason::KeptApart, Some("four")));
    let two = of(vec![wish("one", &["b2"]), wish("two", &["b2"])]);
    assert_eq!(reasons(&site, &two), [None, Some(Reason::KeptApart)]);
    let swap = of(vec![wish("four", &["a2"]), behind("four", wish("one", &["b1"]))]);
    assert_eq!(reasons(&site, &swap), [None, None]);
}

#[test]
fn circles_are_named_and_may_be_broken_by_a_detour() {
    let site = Site::new();
    let circle = of(vec![
        behind("four", wish("one", &["b1"])),
        behind("one", wish("four", &["a1"])),
        behind("one", wish("two", &["b1"])),
    ]);
    let (cycle, after) = (Some(Reason::Cycle), Some(Reason::Predecessor));
    assert_eq!(reasons(&site, &circle), [cycle, cycle, after]);
    let detour = BatchRequest { allow_detour: true, ..circle };
    let (verdicts, _) = site.checked(&detour).unwrap();
    let via = |one: &Verdict| match one {
        Verdict::Accepted(way) => way.via.as_ref().map(ToString::to_string),
        other => panic!("{other:?}"),
    };
    let via: Vec<_> = verdicts.iter().map(via).collect();
    assert_eq!(via, [Some("a2".to_owned()), None, None], "one waits in its own rack");
}

#[test]
fn what_is_behind_a_rejected_move_is_rejected() {
    let site = Site::new();
    let batch = of(vec![
        behind("two", wish("one", &["b1"])),
        behind("nine", wish("two", &["b1"])),
        wish("nine", &["b1"]),
        wish("three", &["b1"]),
    ]);
    let after = Some(Reason::Predecessor);
    assert_eq!(reasons(&site, &batch), [after, after, Some(Reason::UnknownVm), None]);
    let whole = BatchRequest { admission: BatchAdmission::AllOrNone, ..batch };
    let refused = Some(Reason::BatchRefused);
    assert_eq!(reasons(&site, &whole), [after, after, Some(Reason::UnknownVm), refused]);
}

#[test]
fn a_request_gives_one_batch() {
    let mut site = Site::new();
    let request = BatchRequest { request: "7".to_owned(), ..one("one", "b1") };
    let id = site.submit(request.clone());
    assert_eq!(site.desk.fleet.known_batch(&request), Ok(Some(id)));
    let mut out = Vec::new();
    let again =
        site.desk.fleet.submit_moves(&request, &Checked::default(), site.desk.now, &mut out);
    assert_eq!((again, out.len()), (Ok(BatchId(1)), 0));
    let other = BatchRequest { request: "7".to_owned(), ..one("two", "b1") };
    assert_eq!(site.try_submit(other), Err(Refusal::RequestReused("7".to_owned())));
}

#[test]
fn what_was_not_checked_does_not_start() {
    let mut site = Site::new();
    let request = BatchRequest { request: "7".to_owned(), ..one("one", "b1") };
    let mut out = Vec::new();
    let refused =
        site.desk.fleet.submit_moves(&request, &Checked::default(), site.desk.now, &mut out);
    assert!(matches!(refused, Err(Refusal::PlanChanged(_))), "{refused:?}");
    assert_eq!(site.desk.fleet.migrations().count(), 0);
}

/// Hosts report their free memory every few seconds, and it is never the same.
#[test]
fn a_host_that_was_looked_at_stays_the_target_while_it_takes_the_vm() {
    let mut site = Site::new();
    let request = BatchRequest { request: "7".to_owned(), ..one("one", "b") };
    let (verdicts, checked) = site.checked(&request).unwrap();
    assert_eq!(target(&verdicts[0]), "b2");
    let free = |site: &mut Site, free: u64| {
        let report = rackferry_fleet::Said::Report { memory_free_bytes: free * MIB, vms: vec![] };
        site.desk.say(site.b2, report);
    };
    free(&mut site, 600);
    let mut out = Vec::new();
    let started = site.desk.fleet.submit_moves(&request, &checked, site.desk.now, &mut out);
    assert_eq!(started, Ok(BatchId(1)));
    site.desk.take(out);
    assert_eq!(site.latest("one").2, "b2");
    free(&mut site, 50);
    let (verdicts, _) = site.checked(&one("two", "b")).unwrap();
    assert_eq!(target(&verdicts[0]), "b1", "one that is full does not");
}

#[test]
fn a_basis_counts_as_far_as_the_batch_is_concerned() {
    let mut site = Site::new();
    let read = site.desk.fleet.published().revision();
    let based = |request| BatchRequest { basis: Some(read), ..request };
    site.submit(one("three", "b2"));
    site.desk.fleet.published();
    assert!(site.checked(&based(one("one", "b1"))).is_ok(), "it is about others");
    let changed = site.checked(&based(one("three", "b1"))).unwrap_err();
    assert!(changed.to_string().contains("VM three has changed"), "{changed}");
    site.complete("three");
    // Not published yet, and seen all the same.
    let changed = site.checked(&based(one("one", "b2"))).unwrap_err();
    assert!(changed.to_string().contains("it is running on b2"), "{changed}");
    site.desk.fleet.set_term(9);
    let other = site.checked(&based(one("one", "b1"))).unwrap_err();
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
    let mut site = Site::new();
    let of = |origin, vm| BatchRequest {
        request: "1".to_owned(),
        ..wanted(origin, vec![wish(vm, &["b1"])])
    };
    let first = site.submit(of("balancer", "one"));
    let second = site.submit(of("other", "two"));
    assert_ne!(first, second);
    assert_eq!(site.submit(of("balancer", "one")), first);
    assert_eq!(site.desk.fleet.known_batch(&of("other", "two")), Ok(Some(second)));
}

#[test]
fn a_long_circle_is_told_shortly() {
    let site = Site::new();
    let name = |n: usize| format!("vm-{n:04}");
    let next = |n: usize| behind(&name((n + 1) % 1000), wish(&name(n), &["b1"]));
    let (verdicts, _) = site.checked(&of((0..1000).map(next).collect())).unwrap();
    for verdict in verdicts {
        let Verdict::Rejected(why) = verdict else { panic!("{verdict:?}") };
        assert_eq!(why.reason, Reason::Cycle);
        assert!(why.detail.len() < 500, "{} bytes", why.detail.len());
    }
}
