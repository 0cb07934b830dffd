//! A manager that breaks or loses VMs.

use rackferry_fleet::{Checked, Connection, EvacuationState, Said, Strangers, log_version};
use rackferry_model::manager::{ManagedHost, ManagedMigrationState as Its, ManagedVmState as Vm};

use super::{Cloud, WORKS};
use crate::balance::{wanted, wish};
use crate::common::unmanaged;

const BREAKS_ON_TARGET: Option<(Its, Vm, bool)> = Some((Its::Failed, Vm::Blocked, true));
const BREAKS_BEFORE_START: Option<(Its, Vm, bool)> = Some((Its::Vetoed, Vm::Blocked, false));

impl Cloud {
    fn of_six_sources(result: (Its, Vm)) -> Self {
        let mut cloud = Self::new(18, result);
        let name = |n: usize| format!("a{}", 1 + n % 6);
        for host in (1..6).map(name) {
            cloud.hosts.push(ManagedHost { name: host.as_str().into(), ..cloud.hosts[0].clone() });
        }
        for (n, vm) in cloud.vms.iter_mut().enumerate() {
            vm.host = name(n).as_str().into();
        }
        cloud.restart();
        cloud.pass(11);
        cloud
    }

    fn restart(&mut self) {
        self.desk.restart();
        self.desk.fleet.set_log_version(log_version::MANAGERS);
        for host in self.hosts.iter().map(|it| it.name.as_str()) {
            self.desk.connect(host, &host[..1], "boot", vec![]);
        }
    }

    /// A VM that migrates arrives in this state.
    fn end_one(&mut self, state: Vm) {
        let vm = self.vms.iter_mut().find(|vm| vm.state == Vm::Busy).unwrap();
        let ours = self.desk.fleet.migrations().find(|it| it.record.vm == vm.name).unwrap();
        (vm.host, vm.state) = (ours.record.target.clone(), state);
        self.migrations.get_mut(&vm.uuid).unwrap()[0].state = Its::Completed;
    }
}

#[test]
fn a_broken_link_does_not_put_every_server_in_error() {
    let mut cloud = Cloud::new(20, (Its::Failed, Vm::Blocked));
    cloud.evacuate(400);
    assert!(cloud.starts < 10, "{} of 20 are in ERROR", cloud.starts);
}

#[test]
fn what_remains_has_the_managers_advice_only_while_the_vm_needs_it() {
    for is_mended in [false, true] {
        let mishap: fn(usize) -> Option<(Its, Vm, bool)> =
            |start| (start == 1).then_some((Its::Failed, Vm::Blocked, false));
        let mut cloud = Cloud { mishap, ..Cloud::new(2, (Its::Running, Vm::Busy)) };
        let id = cloud.evacuate(90);
        if is_mended {
            cloud.vms.iter_mut().find(|vm| vm.state == Vm::Blocked).unwrap().state = Vm::Running;
        }
        cloud.end_one(Vm::Running);
        cloud.pass(120);
        assert!(cloud.desk.reason(1).ends_with("mend it"), "{}", cloud.desk.reason(1));
        let why = &cloud.desk.evacuation(id).record.remains.vms[0].why;
        let said = [why.contains("mend it"), why.contains("evacuate again")];
        assert_eq!(said, [!is_mended, is_mended], "{why}");
    }
}

#[test]
fn vms_that_break_on_their_targets_have_not_moved_and_hold_the_rest_until_it_is_resumed() {
    let mut cloud = Cloud { mishap: |_| BREAKS_ON_TARGET, ..Cloud::new(6, WORKS) };
    let id = cloud.evacuate(1800);
    assert_eq!((cloud.starts, cloud.outcome(id)), (2, (EvacuationState::Running, [0, 0, 2])));
    assert!(cloud.desk.reason(1).contains("mend it"), "{}", cloud.desk.reason(1));

    cloud.restart();
    cloud.pass(900);
    assert_eq!(cloud.starts, 2, "a new leader holds, too");

    cloud.mishap = |_| None;
    cloud.desk.pause(id, false).unwrap();
    cloud.pass(120);
    assert_eq!(cloud.outcome(id), (EvacuationState::Incomplete, [4, 0, 2]));
}

#[test]
fn a_hold_that_nobody_resumes_ends_the_evacuation() {
    let mut cloud = Cloud { mishap: |_| BREAKS_ON_TARGET, ..Cloud::new(6, WORKS) };
    let id = cloud.evacuate(2 * 3600);
    assert_eq!((cloud.starts, cloud.outcome(id)), (2, (EvacuationState::Incomplete, [0, 4, 2])));
}

#[test]
fn successes_in_between_do_not_excuse_harm() {
    let mut cloud = Cloud::new(10, WORKS);
    cloud.mishap = |start| BREAKS_ON_TARGET.filter(|_| start % 2 == 1);
    cloud.evacuate(600);
    assert_eq!(cloud.starts, 3);
}

#[test]
fn vms_that_break_before_their_start_are_no_vetoes() {
    let mut cloud = Cloud { mishap: |_| BREAKS_BEFORE_START, ..Cloud::new(6, WORKS) };
    let id = cloud.evacuate(100);
    assert_eq!(cloud.starts, 2);
    assert!(
        cloud.desk.reason(1).contains("failed before the migration began"),
        "{}",
        cloud.desk.reason(1)
    );
    cloud.mishap = |_| None;
    cloud.desk.pause(id, false).unwrap();
    cloud.pass(120);
    assert_eq!(cloud.outcome(id), (EvacuationState::Incomplete, [4, 2, 0]));
}

#[test]
fn many_sources_a_long_hold_and_new_leaders_harm_no_third_vm() {
    let mishaps: [fn(usize) -> _; 2] = [|_| BREAKS_BEFORE_START, |_| BREAKS_ON_TARGET];
    for (mishap, seconds) in mishaps.into_iter().flat_map(|it| (0..8).map(move |n| (it, n))) {
        let mut cloud = Cloud { mishap, ..Cloud::of_six_sources(WORKS) };
        let id = cloud.evacuate(seconds);
        cloud.restart();
        cloud.pass(30);
        // Resetting them does not remove the cause.
        cloud.vms.iter_mut().for_each(|vm| vm.state = Vm::Running);
        cloud.restart();
        cloud.pass(if seconds == 0 { 1300 } else { 30 });
        assert_eq!(cloud.starts, 2, "a new leader after {seconds} s");
        cloud.desk.pause(id, false).unwrap();
        cloud.pass(30);
        assert_eq!(cloud.starts, 3, "a resume risks one VM");
    }
}

#[test]
fn a_new_leader_knows_that_a_hold_was_resumed() {
    let mut cloud = Cloud { mishap: |_| BREAKS_ON_TARGET, ..Cloud::new(6, WORKS) };
    let id = cloud.evacuate(30);
    cloud.mishap = |_| None;
    cloud.desk.pause(id, false).unwrap();
    cloud.restart();
    cloud.pass(120);
    assert_eq!(cloud.outcome(id), (EvacuationState::Incomplete, [4, 0, 2]));
}

#[test]
fn successes_allow_more_requests_unless_they_began_before_a_harm() {
    let mut cloud = Cloud::of_six_sources((Its::Running, Vm::Busy));
    cloud.evacuate(10);
    assert_eq!(cloud.starts, 2);
    let (well, broken) = (Vm::Running, Vm::Blocked);
    let steps = [
        (well, 4),
        (well, 6),
        (broken, 6),
        (well, 6),
        (well, 6),
        (well, 7),
        (well, 9),
        (broken, 9),
        (well, 9),
    ];
    for (step, (state, starts)) in steps.into_iter().enumerate() {
        cloud.end_one(state);
        cloud.pass(10);
        assert_eq!(cloud.starts, starts, "step {step}");
    }
}

#[test]
fn migrations_that_have_their_turn_are_not_asked_for_after_a_harm() {
    let mut cloud = Cloud::of_six_sources((Its::Running, Vm::Busy));
    cloud.evacuate(10);
    for _ in 0..2 {
        cloud.end_one(Vm::Running);
        cloud.pass(10);
    }
    cloud.end_one(Vm::Running);
    cloud.pass(1);
    cloud.end_one(Vm::Blocked);
    cloud.end_one(Vm::Blocked);
    cloud.pass(60);
    assert_eq!(cloud.starts, 6);
}

#[test]
fn a_vm_that_breaks_before_its_evacuation_ends_has_not_moved() {
    for (state, outcome) in [
        (Vm::Blocked, (EvacuationState::Incomplete, [1, 0, 1])),
        // Its user may do this.
        (Vm::Off, (EvacuationState::Done, [2, 0, 0])),
        (Vm::Pinned, (EvacuationState::Done, [2, 0, 0])),
    ] {
        let mut cloud = Cloud::new(2, WORKS);
        let id = cloud.evacuate(0);
        while cloud.starts < 2 {
            cloud.pass(1);
        }
        cloud.vms[0].state = state;
        cloud.pass(30);
        assert_eq!(cloud.outcome(id), outcome, "{state:?}");
    }
}

#[test]
fn a_vm_that_leaves_after_its_attempt_was_given_up_and_breaks_is_lost() {
    let mut cloud = Cloud::new(1, (Its::Running, Vm::Running));
    let id = cloud.evacuate(10);
    cloud.desk.pause(id, true).unwrap();
    cloud.pass(150);
    assert!(cloud.desk.reason(1).contains("abandoned"), "{}", cloud.desk.reason(1));
    (cloud.vms[0].host, cloud.vms[0].state) = ("b1".into(), Vm::Blocked);
    cloud.pass(11);
    if !cloud.has_ended(id) {
        cloud.desk.pause(id, false).unwrap();
    }
    cloud.pass(60);
    assert_eq!((cloud.starts, cloud.outcome(id)), (1, (EvacuationState::Incomplete, [0, 0, 1])));
}

#[test]
fn a_vm_whose_qemu_does_not_arrive_is_lost_whatever_its_manager_reports() {
    for (arrives, totals) in [(true, [1, 0, 0]), (false, [0, 0, 1])] {
        let mut cloud = Cloud { accepted: "b1", ..Cloud::new(1, WORKS) };
        let qemu = || Said::Strangers(unmanaged("instance-1", "u0"));
        cloud.desk.say(Connection(1), qemu());
        let id = cloud.desk.evacuate("a", "b1");
        cloud.pass(10);
        cloud.desk.say(Connection(1), Said::Strangers(Strangers::default()));
        cloud.desk.say(
            Connection(2),
            if arrives { qemu() } else { Said::Strangers(Strangers::default()) },
        );
        cloud.pass(60);
        assert_eq!(cloud.outcome(id).1, totals);
        assert_eq!(format!("{:?}", cloud.desk.fleet.problems("")).contains("no QEMU"), !arrives);
    }
}

#[test]
fn a_vm_that_is_deleted_on_its_way_has_not_moved() {
    let mut cloud = Cloud::new(1, (Its::Running, Vm::Busy));
    let id = cloud.evacuate(10);
    cloud.vms.clear();
    cloud.pass(10);
    assert_eq!(cloud.outcome(id), (EvacuationState::Done, [0, 0, 0]));
}

#[test]
fn a_batch_stops_when_its_manager_harms_vms() {
    let mut cloud = Cloud { mishap: |_| BREAKS_BEFORE_START, ..Cloud::of_six_sources(WORKS) };
    let request = wanted("balancer", (0..6).map(|n| wish(&format!("v{n}"), &["b1"])).collect());
    let passed = cloud.vms.iter().map(|vm| (vm.name.clone(), "b1".into())).collect();
    let checked = Checked { passed, ..Checked::default() };
    cloud.desk.ask(|fleet, now, out| fleet.submit_moves(&request, &checked, now, out)).unwrap();
    cloud.pass(600);
    assert_eq!(cloud.starts, 2);
}
