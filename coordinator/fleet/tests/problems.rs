//! Problems of the site, and their repair.

use crate::common::{Desk, M1, domain, ended, moving, two_hosts, vm, web_committed};
use rackferry_fleet::{
    Event, MigrationId, Order, Outcome, Phase, Problem, ProblemCode, RunState, Said, Topology,
    VmReport,
};

const VERSION: &str = "0.1.0";

fn told(problems: &[Problem]) -> Vec<(ProblemCode, String)> {
    let about = |one: &Problem| match &one.vm {
        Some(vm) => format!("{vm} on {}", one.host),
        None => one.host.to_string(),
    };
    problems.iter().map(|one| (one.kind, about(one))).collect()
}

fn found(desk: &Desk) -> Vec<(ProblemCode, String)> {
    let problems = desk.fleet.problems(VERSION);
    assert!(problems.iter().all(|one| !one.cause.is_empty()));
    problems.iter().for_each(names_what_there_is);
    told(&problems)
}

fn repair(desk: &mut Desk) -> Vec<(ProblemCode, String)> {
    let repaired = desk.ask(|fleet, now, out| fleet.repair(now, out));
    told(&repaired)
}

/// A copy of a move that the fleet does not remember.
fn copy(name: &str, run_state: RunState) -> VmReport {
    moving(name, run_state, 77)
}

/// `web` runs on a1, and b1 lists a copy of it.
fn beside(copy: VmReport) -> Desk {
    let mut desk = Desk::new();
    desk.connect("a1", "a", "boot-a", vec![vm("web", RunState::Running)]);
    desk.connect("b1", "b", "boot-b", vec![copy]);
    desk.told();
    desk
}

/// The advice about the most urgent problem.
fn advice(desk: &Desk) -> String {
    desk.fleet.problems(VERSION)[0].fix.clone()
}

/// Every command that an advice may name.
const COMMANDS: [&str; 13] = [
    "rackferry-agent vm start",
    "rackferry-agent vm list",
    "rackferry-agent vm destroy",
    "rackferry-agent join",
    "rackferry doctor --repair",
    "rackferry vm spec",
    "rackferry vm forget",
    "rackferry inventory import FILE",
    "rackferry token create",
    "systemctl start rackferry-agent",
    "systemctl restart rackferry-agent",
    "systemctl restart rackferry-coordinator",
    "journalctl -u rackferry-agent",
];

/// An advice names a command or a file, and no command that is none.
fn names_what_there_is(one: &Problem) {
    let fix = &one.fix;
    let names_one = COMMANDS.iter().any(|command| fix.contains(command));
    assert!(names_one || one.kind == ProblemCode::QemuSilent && fix.contains("qemu.log"), "{fix}");
    for program in ["rackferry ", "rackferry-agent ", "systemctl ", "journalctl "] {
        for (at, _) in fix.match_indices(program) {
            let known = COMMANDS.iter().any(|command| fix[at..].starts_with(command));
            assert!(known, "{fix}");
        }
    }
}

#[test]
fn advice_names_commands_with_their_arguments() {
    let marked = beside(copy("web", RunState::Dead));
    assert!(
        advice(&marked).ends_with("on b1: rackferry-agent vm destroy web --force --unless-running")
    );
    let unmarked = beside(vm("web", RunState::Loaded));
    assert!(advice(&unmarked).ends_with("on b1: rackferry-agent vm destroy web --unless-running"));
    let twice = beside(vm("web", RunState::Running));
    let fix = advice(&twice);
    assert!(fix.contains("the copies on a1 and b1: rackferry-agent vm list"), "{fix}");
    assert!(fix.contains("rackferry-agent vm destroy web"), "{fix}");

    let (mut desk, a, _) = two_hosts(vec![vm("web", RunState::Running)]);
    desk.handle(Event::Disconnected(a));
    assert!(advice(&desk).starts_with("on a1: systemctl start rackferry-agent"));
}

#[test]
fn a_clean_fleet_has_no_problems() {
    let (mut desk, _, b) = two_hosts(vec![vm("web", RunState::Running)]);
    assert_eq!(found(&desk), []);
    desk.evacuate("a", "b");
    desk.report(b, vec![moving("web", RunState::Incoming, 1)]);
    assert_eq!(found(&desk), [], "a copy of a move that goes on is none");
    assert_eq!(repair(&mut desk), []);
}

#[test]
fn leftovers_of_a_vm_that_runs_elsewhere_are_removed() {
    for state in [RunState::Incoming, RunState::Loaded, RunState::MovedOut] {
        let mut desk = beside(copy("web", state));
        assert_eq!(found(&desk), [(ProblemCode::Leftover, "web on b1".to_owned())]);
        assert!(desk.fleet.problems(VERSION)[0].repairable);
        assert_eq!(repair(&mut desk).len(), 1);
        let orders: Vec<Order> = desk.told().into_iter().map(|(_, order)| order).collect();
        let id = MigrationId(77);
        let right = match (&orders[..], state) {
            ([Order::ReleaseSource { migration, resume: false, .. }], RunState::MovedOut) => {
                *migration == id
            }
            ([Order::DiscardTarget(migration, _)], _) => *migration == id,
            _ => false,
        };
        assert!(right, "{state:?}: {orders:?}");
    }
}

#[test]
fn what_could_be_the_only_copy_is_left_alone() {
    let only = |state| {
        let mut desk = Desk::new();
        desk.connect("b1", "b", "boot-b", vec![copy("web", state)]);
        desk.told();
        desk
    };
    for state in [RunState::Incoming, RunState::Loaded, RunState::MovedOut] {
        let mut desk = only(state);
        assert_eq!(found(&desk), [(ProblemCode::Leftover, "web on b1".to_owned())]);
        assert!(!desk.fleet.problems(VERSION)[0].repairable);
        assert_eq!((repair(&mut desk), desk.told_of_moves()), (vec![], vec![]));
    }
}

#[test]
fn the_owner_itself_must_say_that_it_has_the_vm() {
    for state in [RunState::Dead, RunState::Unknown, RunState::MovedOut] {
        let mut desk = beside(copy("web", RunState::Loaded));
        let a = desk.connect("a1", "a", "boot-a2", vec![vm("web", state)]);
        desk.told();
        assert_eq!((repair(&mut desk), desk.told_of_moves()), (vec![], vec![]), "{state:?}");
        desk.handle(Event::Disconnected(a));
        assert_eq!((repair(&mut desk), desk.told_of_moves()), (vec![], vec![]), "{state:?}");
    }
}

#[test]
fn a_copy_without_a_number_cannot_be_named_in_an_order() {
    let mut desk = beside(vm("web", RunState::Loaded));
    assert!(!desk.fleet.problems(VERSION)[0].repairable);
    assert_eq!((repair(&mut desk), desk.told_of_moves()), (vec![], vec![]));
}

#[test]
fn a_vm_that_runs_twice_is_the_first_thing_told() {
    let mut desk = Desk::new();
    desk.connect("a1", "a", "boot-a", vec![vm("web", RunState::Running)]);
    let b = desk.connect("b1", "b", "boot-b", vec![copy("db", RunState::Loaded)]);
    desk.report(b, vec![vm("web", RunState::Running), copy("db", RunState::Loaded)]);
    assert_eq!(
        found(&desk),
        [
            (ProblemCode::Astray, "web on b1".to_owned()),
            (ProblemCode::Leftover, "db on b1".to_owned()),
        ]
    );
    assert_eq!(repair(&mut desk), [], "neither of two running copies is stopped");
}

#[test]
fn an_owner_that_is_uncertain_and_a_vm_that_waits_are_told() {
    let (mut desk, a, b) = web_committed();
    desk.handle(Event::Disconnected(a));
    assert_eq!(desk.phase(1), Phase::OwnerUnknown);
    assert_eq!(found(&desk)[0], (ProblemCode::OwnerUncertain, "web on b1".to_owned()));
    let a = desk.connect("a1", "a", "boot-a", vec![moving("web", RunState::MovedOut, 1)]);
    desk.handle(Event::Disconnected(b));
    assert_eq!(desk.phase(1), Phase::PausedRecoverable);
    assert_eq!(found(&desk)[0], (ProblemCode::Halted, "web on b1".to_owned()));
    assert_eq!(repair(&mut desk), []);
    let _ = a;
}

#[test]
fn a_qemu_that_does_not_answer_is_told() {
    let mut desk = Desk::new();
    desk.connect("a1", "a", "boot-a", vec![vm("web", RunState::Unknown)]);
    assert_eq!(found(&desk), [(ProblemCode::QemuSilent, "web on a1".to_owned())]);
}

#[test]
fn hosts_that_are_not_as_they_should_be_are_told() {
    let (mut desk, a, _) = two_hosts(vec![]);
    desk.connect("c1", "c", "boot-c", vec![]);
    let rack =
        |name: &str, hosts: &[&str]| (name.into(), hosts.iter().map(|&host| host.into()).collect());
    let racks = [rack("a", &["a1", "a2"]), rack("b", &["c1"])].into_iter().collect();
    let topology = Topology { racks, ..Topology::default() };
    desk.import("x", topology);
    desk.handle(Event::Disconnected(a));
    assert_eq!(
        found(&desk),
        [
            (ProblemCode::AgentAway, "a1".to_owned()),
            (ProblemCode::HostMissing, "a2".to_owned()),
            (ProblemCode::HostUnlisted, "b1".to_owned()),
            (ProblemCode::HostElsewhere, "c1".to_owned()),
        ]
    );
    let newer = desk.fleet.problems("0.2.0");
    newer.iter().for_each(names_what_there_is);
    let newer = told(&newer);
    assert!(newer.contains(&(ProblemCode::AgentVersion, "b1".to_owned())), "{newer:?}");
    assert!(
        !newer.contains(&(ProblemCode::AgentVersion, "a1".to_owned())),
        "an agent that is away is not asked"
    );
}

#[test]
fn agents_that_can_harm_their_vms_are_named_before_their_upgrade() {
    let harms = |desk: &Desk| {
        let all = desk.fleet.problems("0.6.0").into_iter();
        let all = all.filter(|one| one.cause.contains("of release"));
        all.map(|one| format!("{}: {}", one.host, one.cause)).collect::<Vec<_>>()
    };
    let local = VmReport { copied_disk_bytes: 1 << 30, ..vm("web", RunState::Running) };
    let (mut desk, ..) = two_hosts(vec![local]);
    assert_eq!(harms(&desk), [""; 0], "nothing is copied yet");
    desk.evacuate("a", "b");
    let both = harms(&desk);
    assert!(both.len() == 2 && both.iter().all(|it| it.ends_with("copies: web")), "{both:?}");

    let mut desk = Desk::new();
    desk.dedup_domains = true;
    desk.connect("a1", "a", "boot-a", vec![domain("db", "1", RunState::Running)]);
    desk.connect("b1", "b", "boot-b", vec![vm("web", RunState::Running)]);
    let lost = "a1: its agent is of release 0.5, which can lose a domain that leaves by post-copy";
    assert_eq!(harms(&desk), [lost]);
}

#[test]
fn repairing_takes_no_old_list_for_news() {
    let (mut desk, a, b) = web_committed();
    desk.say(a, Said::SourceStopped(M1));
    desk.say(b, Said::TargetRunning(M1));
    // Both lists are from before the move: a1 still lists the VM, b1 does not.
    let before = desk.log.clone();
    assert_eq!(repair(&mut desk), []);
    assert_eq!(desk.log, before);
    assert_eq!(desk.vm("web").owner.as_str(), "b1");
}

/// The migration ended while its source was cut off; the source comes back and says that it runs,
/// too.
#[test]
fn a_source_that_runs_after_its_vm_has_settled_is_astray_until_it_does_not() {
    let (mut desk, a, b) = web_committed();
    desk.handle(Event::Disconnected(a));
    desk.say(b, Said::TargetRunning(M1));
    desk.report(b, vec![vm("web", RunState::Running)]);
    assert_eq!(desk.phase(1), Phase::Done);

    let marked = moving("web", RunState::Running, 1);
    let a = desk.connect("a1", "a", "boot-a", vec![marked.clone()]);
    let astray = [(ProblemCode::Astray, "web on a1".to_owned())];
    assert_eq!(found(&desk), astray);
    desk.report(a, vec![marked]);
    assert_eq!(found(&desk), astray, "it still runs");
    assert!(advice(&desk).starts_with("end the copy on a1"), "{}", advice(&desk));
    desk.report(a, vec![]);
    assert_eq!(found(&desk), []);
}

/// Its session says only after the end that it undid the switchover.
#[test]
fn a_source_that_runs_after_all_is_astray() {
    let (mut desk, a, b) = web_committed();
    desk.say(b, Said::TargetRunning(M1));
    desk.report(b, vec![vm("web", RunState::Running)]);
    desk.say(a, Said::Ended(M1, ended(Outcome::RolledBack)));
    let marked = moving("web", RunState::Running, 1);
    for _ in 0..2 {
        desk.report(a, vec![marked.clone()]);
        assert_eq!(found(&desk), [(ProblemCode::Astray, "web on a1".to_owned())]);
    }
}

/// A cluster that begins anew leaves the records of VMs behind, and a dead VM is not adopted.
#[test]
fn a_dead_vm_without_a_record_is_told() {
    let mut desk = Desk::new();
    let a = desk.connect("a1", "a", "boot-a", vec![vm("web", RunState::Dead)]);
    assert_eq!(found(&desk), [(ProblemCode::Leftover, "web on a1".to_owned())]);
    let fix = advice(&desk);
    assert!(fix.contains("rackferry-agent vm start STATE/vms/web/spec.toml"), "{fix}");
    assert_eq!(repair(&mut desk), [], "that is for a person");
    desk.report(a, vec![vm("web", RunState::Running)]);
    assert_eq!(found(&desk), []);
    desk.report(a, vec![VmReport { powered_off: true, ..vm("web", RunState::Dead) }]);
    assert_eq!(found(&desk), [], "it is on record, and has ended");
}

#[test]
fn vms_that_are_down_since_their_host_was_are_told() {
    let mut desk = Desk::new();
    let a = desk.connect("a1", "a", "boot-a", vec![vm("web", RunState::Running)]);
    desk.handle(Event::Disconnected(a));
    assert!(desk.fleet.problems(VERSION)[0].cause.ends_with("it owns 1 VM: web"));
    let a = desk.connect("a1", "a", "boot-a2", vec![vm("web", RunState::Dead)]);
    assert_eq!(found(&desk), [(ProblemCode::VmDown, "web on a1".to_owned())]);
    assert!(advice(&desk).contains("rackferry-agent vm start"), "{}", advice(&desk));

    desk.handle(Event::Disconnected(a));
    desk.declare_dead("a1").expect("it is away");
    assert_eq!(found(&desk), [(ProblemCode::VmDown, "web on a1".to_owned())]);
    assert!(advice(&desk).contains("rackferry vm spec web"), "{}", advice(&desk));
}

#[test]
fn problems_in_parts_are_the_same_ones() {
    let mut desk = beside(copy("web", RunState::MovedOut));
    for host in ["a2", "a3", "b2"] {
        desk.connect(
            host,
            "a",
            host,
            vec![vm(host, RunState::Unknown), copy("gone", RunState::Loaded)],
        );
    }
    let whole = desk.fleet.problems(VERSION);
    let (mut parts, mut last, mut turns) = (Vec::new(), None, 0);
    loop {
        let (some, next) = desk.fleet.problems_behind(last.as_ref(), 2, "another version");
        parts.extend(some);
        turns += 1;
        last = next;
        if last.is_none() {
            break;
        }
    }
    parts.retain(|one| one.kind != ProblemCode::AgentVersion);
    Problem::sort(&mut parts);
    assert!(turns > 2 && whole.len() > 5, "{turns} {whole:?}");
    assert_eq!(parts, whole);
}
