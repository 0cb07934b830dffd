//! A group is suspended while its VMs move, and always works again.

use std::collections::BTreeMap;

use rackferry_fleet::{
    Connection, Event, Hold, JobCall, JobOrder, JobState, Key, Limits, MigrationId, Order, Outcome,
    Phase, RunState, Said, StartSource, Topology, WaitCode, log_version,
};
use rackferry_model::control::{GuestOrder, GuestReport, Step, StepState};

use crate::common::{Desk, SECOND, domain, ended, moving, unmanaged, vm};

/// v1 and v2 are on a1 and move to b1; v3 is on c1 and stays. All are one group.
struct Group {
    desk: Desk,
    a: Connection,
    b: Connection,
    c: Connection,
    /// The last order of each guest, and its agent.
    orders: BTreeMap<String, (Connection, GuestOrder)>,
    others: Vec<Order>,
}

const ALL: [&str; 3] = ["v1", "v2", "v3"];

fn done(address: &str) -> StepState {
    StepState::Done { address: address.to_owned() }
}

fn failed() -> StepState {
    StepState::Failed { why: "no".to_owned() }
}

impl Group {
    /// Both sources have started.
    fn new() -> Self {
        Self::with_job(false)
    }

    /// With `is_job`, the VMs of the group are also a job, which is idle.
    fn with_job(is_job: bool) -> Self {
        let mut desk = Desk::with(Limits { attempts: 1, jobs: is_job, ..Limits::default() });
        let running = |name| vm(name, RunState::Running);
        let a = desk.connect("a1", "a", "a1", vec![running("v1"), running("v2")]);
        let b = desk.connect("b1", "b", "b1", vec![]);
        let c = desk.connect("c1", "c", "c1", vec![running("v3")]);
        let labels = || ALL.map(|vm| (vm.into(), "mpi".to_owned())).into();
        let topology = Topology { suspend_groups: labels(), jobs: labels(), ..Topology::default() };
        desk.import("groups", topology);
        desk.evacuate("a", "b");
        for JobCall { job, order, .. } in desk.fleet.job_calls(desk.now) {
            desk.ask(|fleet, now, out| {
                fleet.job_answered(&job, order, Ok(JobState::Idle), now, out)
            });
        }
        for id in [1, 2] {
            desk.say(b, Said::TargetReady(MigrationId(id)));
        }
        Self { desk, a, b, c, orders: BTreeMap::new(), others: Vec::new() }
    }

    /// All guests have done these steps, and both targets are seeded.
    fn after(steps: &[Step]) -> Self {
        let mut group = Self::new();
        group.seeded(1);
        group.seeded(2);
        steps.iter().for_each(|step| group.all_do(*step));
        group
    }

    fn order(&mut self, vm: &str) -> (Connection, GuestOrder) {
        for (connection, order) in self.desk.told_of_moves() {
            match order {
                Order::Guest(order) => {
                    drop(self.orders.insert(order.vm.to_string(), (connection, order)))
                }
                other => self.others.push(other),
            }
        }
        self.orders[vm].clone()
    }

    fn steps(&mut self) -> [Step; 3] {
        ALL.map(|vm| self.order(vm).1.step)
    }

    fn answer(&mut self, vm: &str, state: StepState) {
        let (agent, GuestOrder { vm, suspension, step, .. }) = self.order(vm);
        self.desk.say(agent, Said::Guest(vm, GuestReport { suspension, step, state }));
    }

    fn all_do(&mut self, step: Step) {
        assert_eq!(self.steps(), [step; 3]);
        ALL.into_iter().for_each(|vm| self.answer(vm, done(&format!("at {vm}"))));
    }

    fn seeded(&mut self, id: u64) {
        self.desk.say(self.a, Said::AwaitsGroup(MigrationId(id)));
    }

    fn count(&mut self, is_it: fn(&Order) -> bool) -> usize {
        self.order("v1");
        self.others.iter().filter(|order| is_it(order)).count()
    }

    fn released(&mut self) -> usize {
        self.count(|order| matches!(order, Order::GroupSuspended(_)))
    }

    fn reasons(&mut self) -> Vec<String> {
        self.order("v1");
        let why = |order: &Order| match order {
            Order::Cancel(_, why) => Some(why.clone()),
            _ => None,
        };
        self.others.iter().filter_map(why).collect()
    }

    fn move_both(&mut self) {
        for id in [1, 2] {
            self.desk.complete(self.a, self.b, id);
        }
    }

    fn is_quiet(&mut self) -> bool {
        self.order("v1");
        self.desk.pass(SECOND);
        !self.desk.told().iter().any(|(_, order)| matches!(order, Order::Guest(_)))
    }
}

#[test]
fn a_group_is_suspended_only_when_its_targets_are_seeded_and_resumed_with_new_addresses() {
    let mut group = Group::new();
    let held = |order: &Order| {
        matches!(order, Order::StartSource(StartSource { hold: Some(Hold { seed: true }), .. }))
    };
    assert_eq!(group.count(held), 2);
    group.seeded(1);
    group.all_do(Step::Prepare);
    let wait = group.desk.migration(MigrationId(1)).wait.unwrap();
    assert_eq!((wait.code, group.steps()), (WaitCode::GroupSuspension, [Step::Prepare; 3]));
    group.seeded(2);
    group.all_do(Step::Suspend);
    group.answer("v1", done(""));
    group.answer("v2", done(""));
    group.seeded(1);
    assert_eq!(group.released(), 0, "v3 has not closed its devices");
    group.answer("v3", done(""));
    assert_eq!(group.released(), 2);
    group.desk.complete(group.a, group.b, 1);
    group.desk.pass(SECOND);
    assert_eq!(group.steps(), [Step::Close; 3], "leases are renewed while v2 moves");
    group.desk.complete(group.a, group.b, 2);
    assert_eq!(ALL.map(|vm| group.order(vm).0), [group.b, group.b, group.c]);
    group.all_do(Step::Reopen);
    let table = group.order("v3").1.table;
    assert_eq!(table.values().collect::<Vec<_>>(), ["at v1", "at v2", "at v3"]);
    group.all_do(Step::Resume);
    assert!(group.is_quiet() && group.desk.fleet.vms_apart().is_empty());
}

#[test]
fn a_guest_that_refuses_keeps_all_vms_where_they_are_and_disturbs_none() {
    let mut group = Group::after(&[]);
    group.answer("v3", failed());
    assert_eq!(group.reasons(), ["suspension of group mpi: in v3, prepare failed: no"; 2]);
    assert_eq!((group.steps(), group.released()), ([Step::Prepare; 3], 0));
    assert!(group.is_quiet());
}

#[test]
fn a_guest_that_has_fallen_silent_during_the_seeding_is_waited_for() {
    let mut group = Group::new();
    group.all_do(Step::Prepare);
    group.desk.pass(20 * SECOND);
    group.seeded(1);
    group.seeded(2);
    assert_eq!(group.steps(), [Step::Prepare; 3]);
    group.all_do(Step::Prepare);
    assert_eq!(group.steps(), [Step::Suspend; 3]);
}

#[test]
fn all_keep_their_connections_if_one_does_not_suspend_in_time() {
    let mut group = Group::after(&[Step::Prepare]);
    group.answer("v1", done(""));
    group.answer("v2", done(""));
    group.answer("v3", StepState::Busy);
    group.desk.pass(10 * SECOND);
    assert!(group.reasons()[0].contains("in v3, suspend was not done within"));
    group.all_do(Step::Cancel);
    assert!(group.is_quiet() && group.released() == 0);
}

#[test]
fn moves_that_take_too_long_are_cancelled() {
    let mut group = Group::after(&[Step::Prepare, Step::Suspend, Step::Close]);
    group.desk.pass(600 * SECOND);
    assert_eq!((group.steps(), group.desk.phase(1)), ([Step::Reopen; 3], Phase::Cancelling));
    group.seeded(1);
    assert_eq!(group.released(), 2, "none is let go again");
}

#[test]
fn a_guest_that_was_left_out_is_fetched_back_when_it_answers() {
    let mut group = Group::after(&[Step::Prepare, Step::Suspend, Step::Close]);
    group.desk.handle(Event::Disconnected(group.c));
    group.move_both();
    group.answer("v1", done("one"));
    group.answer("v2", done("two"));
    group.desk.pass(31 * SECOND);
    assert_eq!(group.order("v1").1.table.len(), 2);
    group.answer("v1", done(""));
    group.answer("v2", done(""));
    let apart = group.desk.fleet.vms_apart();
    assert!(matches!(&apart[..], [(vm, _, why)] if vm.as_str() == "v3" && why.contains("c1")));
    group.desk.pass(600 * SECOND);
    assert!(group.is_quiet(), "the others are not disturbed meanwhile");

    group.desk.connect("c1", "c", "again", vec![vm("v3", RunState::Running)]);
    group.desk.pass(SECOND);
    for step in [Step::Prepare, Step::Suspend, Step::Close, Step::Reopen, Step::Resume] {
        group.all_do(step);
    }
    assert!(group.is_quiet() && group.desk.fleet.vms_apart().is_empty());
}

#[test]
fn the_next_leader_continues_with_the_same_table() {
    let mut group = Group::after(&[Step::Prepare, Step::Suspend, Step::Close]);
    group.move_both();
    group.all_do(Step::Reopen);
    let before = group.order("v3").1;
    group.desk.restart();
    group.orders.clear();
    group.desk.connect("c1", "c", "c1", vec![vm("v3", RunState::Running)]);
    group.desk.pass(SECOND);
    assert_eq!(group.order("v3").1, before);
}

#[test]
fn only_its_owner_answers_for_a_guest() {
    let mut group = Group::after(&[Step::Prepare]);
    group.desk.report(
        group.b,
        vec![moving("v1", RunState::Incoming, 1), moving("v2", RunState::Incoming, 2)],
    );
    let GuestOrder { vm, suspension, step, .. } = group.order("v3").1;
    group.desk.say(group.b, Said::Guest(vm, GuestReport { suspension, step, state: failed() }));
    assert_eq!((group.steps(), group.reasons()), ([Step::Suspend; 3], vec![]));
}

impl Group {
    /// Both VMs have moved, and v3 has failed to reopen.
    fn without_v3() -> Self {
        let mut group = Self::after(&[Step::Prepare, Step::Suspend, Step::Close]);
        group.move_both();
        group.answer("v1", done("one"));
        group.answer("v2", done("two"));
        group.answer("v3", failed());
        ["v1", "v2"].into_iter().for_each(|vm| group.answer(vm, done("")));
        assert_eq!(group.desk.fleet.vms_apart().len(), 1);
        group
    }

    /// A second passes, and guests answer what they are ordered in it. Gives those orders.
    fn second(&mut self, mut answer: impl FnMut(&GuestOrder) -> StepState) -> Vec<GuestOrder> {
        self.desk.pass(SECOND);
        let mut all = Vec::new();
        loop {
            let told = self.desk.told();
            if told.is_empty() {
                return all;
            }
            for (agent, order) in told {
                let Order::Guest(order) = order else {
                    self.others.push(order);
                    continue;
                };
                let (suspension, step, state) = (order.suspension, order.step, answer(&order));
                let report = GuestReport { suspension, step, state };
                self.desk.say(agent, Said::Guest(order.vm.clone(), report));
                all.push(order);
            }
        }
    }

    /// Imports an inventory in which these VMs have these groups.
    fn label(&mut self, groups: impl IntoIterator<Item = (String, String)>) {
        let suspend_groups = groups.into_iter().map(|(vm, of)| (vm.as_str().into(), of)).collect();
        let topology = Topology { suspend_groups, ..Topology::default() };
        self.desk.import("other", topology);
    }
}

#[test]
fn a_guest_that_takes_five_seconds_to_prepare_is_fetched_back() {
    let mut group = Group::without_v3();
    let mut asked = BTreeMap::new();
    for now in 0..3600 {
        group.second(|order| {
            let is_slow = order.vm.as_str() == "v3" && order.step == Step::Prepare;
            let since = *asked.entry(order.suspension).or_insert(now);
            if is_slow && now - since < 5 { StepState::Busy } else { done("here") }
        });
    }
    assert_eq!(group.desk.fleet.vms_apart(), []);
}

#[test]
fn a_guest_that_never_reopens_stops_the_others_ever_more_rarely() {
    let mut group = Group::without_v3();
    let mut stopped = 0;
    for now in 0..9 * 3600 {
        let orders = group.second(|order| match (order.vm.as_str(), order.step) {
            ("v3", Step::Reopen) => StepState::Busy,
            _ => done("here"),
        });
        let waits = orders.iter().any(|order| order.step == Step::Reopen);
        stopped += u32::from(waits && now >= 3 * 3600);
    }
    assert_eq!(stopped, 0, "seconds after the third hour in which v1 and v2 did not work");
}

#[test]
fn a_vm_that_joins_during_a_long_seeding_is_asked_before_it_is_late() {
    let mut group = Group::new();
    group.desk.connect("d1", "d", "d1", vec![vm("v4", RunState::Running)]);
    (0..60).for_each(|_| drop(group.second(|_| done(""))));
    group.label(["v1", "v2", "v3", "v4"].map(|vm| (vm.to_owned(), "mpi".to_owned())));
    group.second(|_| done(""));
    let cancels: Vec<_> =
        group.others.iter().filter(|one| matches!(one, Order::Cancel(..))).collect();
    assert!(cancels.is_empty(), "{cancels:?}");
}

#[test]
fn a_guest_that_fails_to_cancel_is_not_said_to_work_again() {
    let mut group = Group::after(&[Step::Prepare]);
    group.answer("v3", failed());
    assert_eq!(group.steps(), [Step::Cancel; 3]);
    group.answer("v1", done(""));
    group.answer("v2", done(""));
    group.answer("v3", failed());
    assert_eq!(group.desk.fleet.vms_apart().len(), 1);
}

#[test]
fn a_vm_does_not_leave_its_devices_when_its_guest_has_resumed_by_itself() {
    let mut group = Group::after(&[Step::Prepare, Step::Suspend, Step::Close]);
    // The coordinator was away for longer than a lease, and its last orders were lost.
    ALL.into_iter().for_each(|vm| group.answer(vm, failed()));
    group.seeded(1);
    assert_eq!(group.released(), 2, "the applications have opened their devices again");
}

#[test]
fn a_suspended_guest_is_not_ordered_by_the_group_that_it_gets_meanwhile() {
    let mut group = Group::after(&[Step::Prepare, Step::Suspend, Step::Close]);
    group.order("v1");
    group.label(ALL.map(|vm| (vm.to_owned(), "renamed".to_owned())));
    let mut steps = Vec::new();
    for _ in 0..40 {
        steps.extend(group.second(|_| done("")).into_iter().map(|order| order.step));
    }
    let cancels: Vec<_> =
        group.others.iter().filter(|one| matches!(one, Order::Cancel(..))).collect();
    assert!(cancels.is_empty() && !steps.contains(&Step::Prepare), "{cancels:?}");
}

#[test]
fn the_table_is_not_repeated_for_guests_that_have_resumed() {
    let mut group = Group::after(&[Step::Prepare, Step::Suspend, Step::Close]);
    group.move_both();
    group.all_do(Step::Reopen);
    group.answer("v1", done(""));
    let orders = group.second(|order| match order.vm.as_str() {
        "v1" => done(""),
        _ => StepState::Busy,
    });
    assert!(!orders.iter().any(|order| order.vm.as_str() == "v1" && !order.table.is_empty()));
}

#[test]
fn a_group_that_is_whole_leaves_no_record() {
    let mut group = Group::after(&[Step::Prepare, Step::Suspend, Step::Close]);
    group.move_both();
    group.all_do(Step::Reopen);
    group.all_do(Step::Resume);
    assert!(!group.desk.log.keys().any(|key| matches!(key, Key::Suspension(_))));
}

#[test]
fn a_job_is_resumed_only_when_its_group_works_again() {
    let mut group = Group::with_job(true);
    group.seeded(1);
    group.seeded(2);
    [Step::Prepare, Step::Suspend, Step::Close].into_iter().for_each(|step| group.all_do(step));
    assert_eq!(group.desk.fleet.group_stage(&"v3".into()).as_deref(), Some("move"));
    group.move_both();
    for step in [Step::Reopen, Step::Resume] {
        assert_eq!(group.desk.fleet.job_calls(group.desk.now), []);
        group.all_do(step);
    }
    assert_eq!(group.desk.fleet.job_calls(group.desk.now)[0].order, JobOrder::Resume);
    assert_eq!(group.desk.fleet.group_stage(&"v3".into()), None);
}

#[test]
fn a_cluster_that_begins_anew_fetches_back_the_guests_of_a_suspension() {
    let mut group = Group::after(&[Step::Prepare, Step::Suspend, Step::Close]);
    let is_lost = |key: &Key| matches!(key, Key::Vm(_) | Key::Migration(_) | Key::Evacuation(_));
    group.desk.log.retain(|key, _| !is_lost(key));
    group.desk.restart();
    (0..5).for_each(|_| group.desk.pass(SECOND));
    let running = |name| vm(name, RunState::Running);
    group.desk.connect("a1", "a", "a1", vec![running("v1"), running("v2")]);
    group.desk.connect("c1", "c", "c1", vec![running("v3")]);
    // Their leases have ended, so they work without their peers.
    let orders: Vec<_> = (0..10).flat_map(|_| group.second(|_| done("here"))).collect();
    assert_eq!(orders.iter().filter(|order| order.table.len() == 3).count(), 3);
    assert!(!group.desk.log.keys().any(|key| matches!(key, Key::Suspension(_))));
}

#[test]
fn the_first_group_waits_until_all_coordinators_know_groups() {
    let suspend_groups = [("v1".into(), "mpi".to_owned())].into();
    let topology = Topology { suspend_groups, ..Topology::default() };
    let (mut first, mut later) = (Desk::new().fleet, Group::new().desk.fleet);
    first.set_log_version(log_version::GROUPS - 1);
    later.set_log_version(log_version::GROUPS - 1);
    assert!(first.may_import(&topology).is_err() && first.may_import(&Topology::default()).is_ok());
    assert!(later.may_import(&topology).is_ok(), "a coordinator is merely away");
}

#[test]
fn guests_keep_their_connections_if_the_moves_end_before_they_close() {
    let mut group = Group::after(&[Step::Prepare]);
    for id in [1, 2] {
        group.desk.say(group.a, Said::Ended(MigrationId(id), ended(Outcome::RolledBack)));
    }
    group.all_do(Step::Cancel);
    assert!(group.is_quiet());
}

#[test]
fn operators_see_which_guest_is_waited_for() {
    let mut group = Group::after(&[Step::Prepare]);
    group.answer("v1", done(""));
    group.seeded(1);
    let wait = group.desk.migration(MigrationId(1)).wait.unwrap();
    assert_eq!(wait.detail, "mpi: suspend in v2 and 1 more");
    group.answer("v2", done(""));
    group.answer("v3", done(""));
    group.all_do(Step::Close);
    group.move_both();
    group.answer("v1", done("one"));
    group.answer("v3", done("three"));
    group.desk.pass(11 * SECOND);
    let apart = group.desk.fleet.vms_apart();
    assert!(
        matches!(&apart[..], [(_, host, why)] if host.as_str() == "b1" && why.contains("VM v2"))
    );
}

#[test]
fn a_paused_member_is_named_at_once() {
    let mut group = Group::after(&[]);
    group.desk.report(group.c, vec![vm("v3", RunState::Paused)]);
    let obstacle = group.desk.fleet.candidate(&"v1".into()).unwrap().group_obstacle;
    assert_eq!(obstacle.unwrap(), "its group mpi cannot be suspended: v3 is paused");
    group.desk.pass(SECOND);
    assert!(group.reasons()[0].ends_with("in v3, prepare failed: the VM is paused"));
}

/// v3 is a domain, and vanishes from c1 while the moves of v1 and v2 get ready.
fn without_v3(before: impl FnOnce(&mut Group)) -> Group {
    let mut group = Group::new();
    group.desk.report(group.c, vec![]);
    group.desk.report(group.c, vec![domain("v3", "3", RunState::Running)]);
    before(&mut group);
    group.desk.report(group.c, vec![]);
    group.seeded(1);
    group.seeded(2);
    group
}

impl Group {
    /// For some seconds v1 and v2 are prepared and the agents list their VMs. Returns v1's step.
    fn after_seconds(&mut self, seconds: u32) -> Step {
        for _ in 0..seconds {
            if self.order("v1").1.step == Step::Prepare {
                ["v1", "v2"].into_iter().for_each(|vm| self.answer(vm, done("")));
            }
            self.desk.pass(SECOND);
            let sources = ["v1", "v2"].into_iter().zip(1..);
            let sources = sources.map(|(vm, id)| moving(vm, RunState::Running, id));
            self.desk.report(self.a, sources.collect());
            let targets = ["v1", "v2"].into_iter().zip(1..);
            let targets = targets.map(|(vm, id)| moving(vm, RunState::Incoming, id));
            self.desk.report(self.b, targets.collect());
            self.desk.report(self.c, vec![]);
        }
        self.order("v1").1.step
    }
}

#[test]
fn a_domain_that_vanishes_has_ended_only_when_no_host_lists_it() {
    let mut group = without_v3(|_| {});
    assert_eq!(group.after_seconds(1), Step::Prepare);
    assert_eq!(group.after_seconds(3), Step::Suspend);
}

#[test]
fn a_domain_that_somebody_else_moves_is_suspended_on_its_new_host() {
    let mut group = without_v3(|group| {
        group.desk.connect("d1", "d", "d1", vec![]);
    });
    assert_eq!(group.after_seconds(3), Step::Prepare);
    let d = group.desk.agent("d1");
    group.desk.report(d, vec![domain("v3", "3", RunState::Running)]);
    assert_eq!(group.after_seconds(1), Step::Prepare);
    group.all_do(Step::Prepare);
    assert_eq!((group.steps(), group.order("v3").0), ([Step::Suspend; 3], d));
}

#[test]
fn no_group_is_suspended_beside_a_member_that_runs_unmanaged_or_may_run_on_a_silent_host() {
    for (is_silent, why) in [(false, "runs on d1"), (true, "may have been moved to d1")] {
        let mut group = without_v3(|group| {
            let d = group.desk.connect("d1", "d", "d1", vec![]);
            group.desk.say(d, Said::Strangers(unmanaged("v3", "3")));
            if is_silent {
                group.desk.handle(Event::Disconnected(d));
            }
        });
        assert_eq!(group.after_seconds(10), Step::Prepare);
        assert!(group.reasons()[0].contains(why), "{:?}", group.reasons());
    }
}

#[test]
fn a_cordoned_host_that_is_switched_off_holds_up_no_group() {
    let mut group = without_v3(|group| {
        let d = group.desk.connect("d1", "d", "d1", vec![]);
        group.desk.cordon("d1", true);
        group.desk.handle(Event::Disconnected(d));
    });
    assert_eq!(group.after_seconds(4), Step::Suspend);
}
