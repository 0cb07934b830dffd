//! VMs that a policy of the inventory protects.

use rackferry_fleet::{
    Connection, Event, Key, Order, PairStage, ProblemCode, ProtectPolicy, ProtectRequest, Record,
    Refusal, RunState, Said, Topology, log_version,
};
use rackferry_model::protection::{
    ProtectionMode::{self, Full, Standby},
    ReplicaState::{Died, Failed, Ready},
};

use crate::common::{Desk, SECOND, running, unmanaged, vm};
use crate::protection::{db, duties, hand_over, join, pair, refused, say, unprotect};

fn topology(mode: ProtectionMode, vms: &[impl AsRef<str>]) -> Topology {
    let policy = ProtectPolicy { name: "vital".into(), mode, budget_percent: None };
    let protected = vms.iter().map(|vm| (vm.as_ref().into(), policy.clone())).collect();
    Topology { protected, ..Topology::default() }
}

fn label(desk: &mut Desk, mode: Option<ProtectionMode>) {
    desk.import(&format!("{mode:?}"), mode.map(|it| topology(it, &["db"])).unwrap_or_default());
    desk.pass(SECOND);
}

fn protect(
    desk: &mut Desk,
    mode: Option<ProtectionMode>,
    budget_percent: Option<u32>,
) -> Result<bool, Refusal> {
    let request = ProtectRequest { vm: "db".into(), places: vec![], mode, budget_percent };
    desk.ask(|fleet, now, out| fleet.protect(request, now, out))
}

/// `db` runs on a1, beside an empty host.
fn site(other: &str) -> (Desk, Connection, Connection) {
    let mut desk = Desk::new();
    let a1 = join(&mut desk, "a1", db(RunState::Running));
    let other = join(&mut desk, other, vec![]);
    (desk, a1, other)
}

fn protected_by(other: &str) -> (Desk, Connection, Connection) {
    let (mut desk, a1, other) = site(other);
    label(&mut desk, Some(Standby));
    run(&mut desk, 1);
    assert_eq!(causes(&desk), "");
    (desk, a1, other)
}

/// Both hosts report checkpoints for so many seconds, or until their pair ends.
fn run(desk: &mut Desk, seconds: u32) {
    let first = pair(desk).expect("it has a backup");
    let agents = [&first.primary, &first.backup].map(|host| desk.agent(host.as_str()));
    for _ in 0..seconds {
        if pair(desk).is_some_and(|it| it.session == first.session) {
            agents.into_iter().for_each(|agent| say(desk, agent, Ready, 0));
            desk.pass(SECOND);
        }
    }
}

fn backup(desk: &Desk) -> String {
    pair(desk).map(|it| it.backup.to_string()).unwrap_or_default()
}

fn causes(desk: &Desk) -> String {
    let all = desk.fleet.problems("0.1.0").into_iter();
    all.filter(|it| it.kind == ProblemCode::Unprotected).map(|it| it.cause).collect()
}

#[track_caller]
fn assert_cause(desk: &Desk, words: &str) {
    assert!(causes(desk).contains(words), "{}", causes(desk));
}

fn is_migrating(desk: &Desk) -> bool {
    desk.orders.iter().any(|(_, order)| matches!(order, Order::PrepareTarget(_)))
}

#[test]
fn a_vm_is_protected_whenever_it_runs_and_by_any_leader() {
    let (mut desk, a1, _) = protected_by("b1");
    say(&mut desk, a1, Failed, 0);
    desk.report(a1, vec![]);
    desk.pass(SECOND);
    assert!(!desk.log.contains_key(&Key::Protection("db".into())));
    desk.restart();
    join(&mut desk, "a1", running(&["db", "web"]));
    (0..2).for_each(|_| desk.pass(SECOND));
    assert_cause(&desk, "b1 is not connected, or too old (policy vital)");
    join(&mut desk, "b1", vec![]);
    desk.pass(SECOND);
    assert_eq!(backup(&desk), "b1");
    assert_eq!(desk.fleet.protections(None).len(), 1);
}

#[test]
fn a_vm_is_protected_again_after_its_evacuation() {
    let (mut desk, a1, b1) = protected_by("b1");
    join(&mut desk, "b2", vec![]);
    join(&mut desk, "c1", vec![]);
    desk.evacuate("a", "b");
    hand_over(&mut desk, a1, b1);
    desk.pass(SECOND);
    assert_eq!(backup(&desk), "c1");
    assert!(!is_migrating(&desk));
}

#[test]
fn no_change_of_the_policy_costs_a_backup_that_may_be_the_only_copy() {
    for (mode, is_dead) in [(None, false), (None, true), (Some(Full), false), (Some(Full), true)] {
        let (mut desk, a1, b1) = protected_by("b1");
        let before = pair(&desk);
        desk.pass(20 * SECOND);
        say(&mut desk, b1, Ready, 20_000);
        if is_dead {
            say(&mut desk, a1, Died, 20_000);
        }
        label(&mut desk, mode);
        assert_eq!(pair(&desk), before);
        run(&mut desk, 1);
        assert_ne!(pair(&desk), before);
        assert_eq!(duties(&desk, b1).unwrap().first().map(|it| it.mode), mode);
    }
}

#[test]
fn a_kept_copy_outlasts_the_label_while_the_vms_host_is_silent() {
    let (mut desk, _, b1) = protected_by("b1");
    desk.pass(4 * SECOND);
    say(&mut desk, b1, Failed, 0);
    label(&mut desk, None);
    assert_cause(&desk, "the copy of its disks on b1");
}

#[test]
fn unprotect_suspends_the_policy_until_protect() {
    let (mut desk, ..) = protected_by("b1");
    refused(protect(&mut desk, Some(Full), None), "from policy vital");
    refused(protect(&mut desk, None, Some(9)), "from policy vital");
    unprotect(&mut desk, false).unwrap();
    desk.restart();
    join(&mut desk, "a1", db(RunState::Running));
    join(&mut desk, "b1", vec![]);
    desk.pass(600 * SECOND);
    assert_eq!(pair(&desk), None);
    assert_cause(&desk, "unprotected by hand");
    protect(&mut desk, None, None).unwrap();
    run(&mut desk, 1);
    label(&mut desk, None);
    assert!(!desk.log.contains_key(&Key::Protection("db".into())));
}

#[test]
fn protection_by_hand_outlasts_a_policy() {
    let (mut desk, ..) = site("b1");
    protect(&mut desk, None, None).unwrap();
    run(&mut desk, 1);
    let before = pair(&desk);
    label(&mut desk, Some(Standby));
    label(&mut desk, None);
    run(&mut desk, 2);
    assert_eq!(pair(&desk), before);
}

#[test]
fn only_a_policy_moves_a_backup_to_another_rack() {
    let (mut desk, ..) = site("a2");
    protect(&mut desk, None, None).unwrap();
    let b1 = join(&mut desk, "b1", vec![]);
    run(&mut desk, 100);
    assert_eq!(causes(&desk), "");
    desk.handle(Event::Disconnected(b1));
    label(&mut desk, Some(Standby));
    assert_cause(&desk, "a2 is in its own rack: no host takes its backup");
    join(&mut desk, "b1", vec![]);
    run(&mut desk, 1);
    assert_eq!(backup(&desk), "b1");
}

#[test]
fn a_backup_returns_at_once_from_racks_that_refuse_it_and_tries_ever_more_rarely() {
    let (mut desk, ..) = protected_by("a2");
    for number in 0..12 {
        join(&mut desk, &format!("b{number}"), vec![]);
    }
    for (minutes, refusals) in [(1, 3), (8, 1), (16, 1)] {
        run(&mut desk, minutes * 60 - 5);
        assert_eq!(backup(&desk), "a2");
        run(&mut desk, 10);
        for _ in 0..refusals {
            assert!(backup(&desk).starts_with('b'));
            let agent = desk.agent(&backup(&desk));
            say(&mut desk, agent, Failed, 0);
        }
        assert_eq!(backup(&desk), "a2");
    }
}

#[test]
fn a_refused_vm_backs_off_and_migrates_once_its_agent_has_cleaned_up() {
    for is_seeding in [false, true] {
        let (mut desk, a1, b1) = site("b1");
        label(&mut desk, Some(Full));
        for pause in [2, 4, 8] {
            say(&mut desk, a1, Failed, 0);
            desk.pass((pause - 1) * SECOND);
            assert_eq!(pair(&desk), None);
            assert!(desk.fleet.protections(None)[0].reason.starts_with("on a1"));
            desk.pass(SECOND);
        }
        if is_seeding {
            desk.evacuate("a", "b");
            say(&mut desk, a1, Failed, 0);
        } else {
            say(&mut desk, a1, Failed, 0);
            desk.evacuate("a", "b");
        }
        desk.pass(20 * SECOND);
        assert!(!is_migrating(&desk) && pair(&desk).is_none());
        desk.say(a1, Said::Replicas(vec![]));
        desk.pass(SECOND);
        assert!(is_migrating(&desk) && duties(&desk, b1).unwrap().is_empty());
    }
}

#[test]
fn a_migration_fails_if_an_agent_never_ends_the_last_pair() {
    let (mut desk, a1, _) = protected_by("b1");
    for _ in 0..2 {
        say(&mut desk, a1, Failed, 0);
        desk.pass(2 * SECOND);
    }
    let id = desk.migrate("db", "b1").unwrap();
    (0..400).for_each(|_| desk.pass(SECOND));
    assert_eq!(desk.phase(id.0), rackferry_fleet::Phase::RolledBack);
}

#[test]
fn a_migration_to_the_host_of_a_kept_copy_fences_nobody() {
    let (mut desk, a1, b1) = protected_by("b1");
    for _ in 0..2 {
        say(&mut desk, a1, Failed, 0);
        desk.pass(2 * SECOND);
    }
    [a1, b1].into_iter().for_each(|agent| desk.say(agent, Said::Replicas(vec![])));
    let id = desk.migrate("db", "b1").unwrap();
    desk.complete(a1, b1, id.0);
    desk.pass(SECOND);
    assert_eq!(desk.vm("db").owner.as_str(), "b1");
    assert!(duties(&desk, a1).unwrap().is_empty());
}

#[test]
fn hundreds_of_vms_are_seeded_a_few_at_a_time_and_all_in_another_rack() {
    for (far_hosts, expected) in [(3, 6), (20, 16)] {
        let mut desk = Desk::new();
        let names: Vec<_> = (0..300).map(|number| format!("v{number}")).collect();
        for (number, names) in names.chunks(5).enumerate() {
            let vms = names.iter().map(|name| vm(name, RunState::Running)).collect();
            join(&mut desk, &format!("a{number}"), vms);
        }
        for number in 0..far_hosts {
            join(&mut desk, &format!("b{number}"), vec![]);
        }
        desk.import("all", topology(Standby, &names));
        (0..10).for_each(|_| desk.pass(SECOND));
        let pairs = Vec::from_iter(desk.log.values().filter_map(|record| match record {
            Record::Protection(record) => record.pair.as_ref(),
            _ => None,
        }));
        assert_eq!(pairs.len(), expected);
        for one in &pairs {
            assert!(one.stage == PairStage::Seeding && one.backup.as_str().starts_with('b'));
            assert!(pairs.iter().filter(|it| it.primary == one.primary).count() <= 2);
        }
        assert_eq!(causes(&desk).matches("waits for its turn").count(), 300 - expected);
    }
}

#[test]
fn vms_that_fit_nowhere_keep_no_other_waiting() {
    let (mut desk, ..) = site("b1");
    let mut names: Vec<_> = (0..20).map(|number| format!("big{number}")).collect();
    let mut vms: Vec<_> = names.iter().map(|name| vm(name, RunState::Running)).collect();
    vms.iter_mut().for_each(|vm| vm.memory_bytes *= 20);
    join(&mut desk, "a2", vms);
    names.push("db".into());
    desk.import("all", topology(Standby, &names));
    desk.pass(SECOND);
    assert_eq!(causes(&desk).matches("no host takes").count(), 8);
    (0..2).for_each(|_| desk.pass(SECOND));
    assert_eq!(backup(&desk), "b1");
}

#[test]
fn a_domain_that_no_agent_manages_is_a_problem() {
    let mut desk = Desk::new();
    let a1 = join(&mut desk, "a1", vec![]);
    label(&mut desk, Some(Full));
    assert_eq!(causes(&desk), "");
    desk.say(a1, Said::Strangers(unmanaged("db", "uuid")));
    assert_cause(&desk, "no agent manages it");
}

#[test]
fn an_import_is_refused_beyond_the_limit_and_beside_an_older_coordinator() {
    let (mut desk, ..) = site("b1");
    let most = topology(Full, &Vec::from_iter((0..4096).map(|number| format!("v{number}"))));
    assert_eq!(desk.fleet.may_import(&most), Ok(()));
    protect(&mut desk, None, None).unwrap();
    refused(desk.fleet.may_import(&most), "the limit is 4096");
    desk.fleet.set_log_version(log_version::PROTECT_POLICIES - 1);
    assert_eq!(desk.fleet.may_import(&most), Err(Refusal::OlderCoordinator));
    assert_eq!(desk.fleet.may_import(&Topology::default()), Ok(()));
}

#[test]
fn the_budget_follows_the_mode_unless_it_was_chosen() {
    let (mut desk, a1, _) = site("b1");
    for (mode, budget, expected) in [
        (Some(Full), None, 50),
        (None, None, 50),
        (Some(Standby), None, 5),
        (None, Some(5), 5),
        (Some(Full), None, 5),
    ] {
        protect(&mut desk, mode, budget).unwrap();
        assert_eq!(duties(&desk, a1).unwrap()[0].budget_percent, expected);
    }
    label(&mut desk, Some(Full));
    assert_eq!(duties(&desk, a1).unwrap()[0].budget_percent, 50);
}

#[test]
#[ignore = "measures; run it with --release and --no-capture"]
fn ticks_of_a_large_site() {
    let mut desk = Desk::new();
    let names: Vec<_> = (0..20_000).map(|number| format!("v{number}")).collect();
    for (number, names) in names.chunks(50).enumerate() {
        let vms = names.iter().map(|name| vm(name, RunState::Running)).collect();
        join(&mut desk, &format!("{}{number}", char::from(b'a' + (number % 20) as u8)), vms);
    }
    // All hosts are full, so that every tick searches.
    for labelled in [0, 400, 4096] {
        desk.import(&labelled.to_string(), topology(Standby, &names[..labelled]));
        let ticks = (0..20).map(|_| {
            let began = std::time::Instant::now();
            desk.pass(SECOND);
            began.elapsed()
        });
        println!("{labelled} labelled VMs: fastest tick {:?}", ticks.min().unwrap());
    }
    assert_eq!(causes(&desk).matches("no host takes").count(), 2 * 20 * 8);
}
