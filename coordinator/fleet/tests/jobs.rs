//! Evacuations wait until the jobs of their VMs are idle, and have them resumed.

use std::collections::BTreeSet;

use crate::balance::{four_hosts, wanted, wish};
use crate::common::{Desk, SECOND, ended, request, vm};
use rackferry_fleet::{
    BatchPriority, BatchRequest, EvacuationId, EvacuationState, JOB_CALLS, JobCall, JobOrder,
    JobState, Limits, MigrationId, Outcome, Phase, RestoreRequest, RunState, Said, Topology,
    VmReport, WaitCode,
};

/// v1 and v2 work on the job "train", v3 on none; all are in rack a.
fn site() -> Desk {
    let mut desk = Desk::with(Limits {
        jobs: true,
        outgoing_per_host: 9,
        incoming_per_host: 9,
        ..Limits::default()
    });
    let vms = ["v1", "v2", "v3"].map(|name| vm(name, RunState::Running)).to_vec();
    desk.connect("a1", "a", "a1", vms);
    desk.connect("b1", "b", "b1", vec![]);
    let jobs = ["v1", "v2"].map(|vm| (vm.into(), "train".to_owned()));
    let topology = Topology { jobs: jobs.into(), ..Topology::default() };
    desk.import("jobs", topology);
    desk
}

fn evacuate(desk: &mut Desk, window_ms: u64) -> EvacuationId {
    let mut request = request("a", "b");
    request.evacuation_options.job_window_ms = window_ms;
    desk.try_evacuate(&request).expect("it is possible")
}

fn due_calls(desk: &mut Desk) -> Vec<JobCall> {
    desk.fleet.job_calls(desk.now)
}

/// The one call that is due, without its VMs.
fn due_call(desk: &mut Desk) -> Option<JobOrder> {
    let mut calls = due_calls(desk);
    assert!(calls.len() < 2, "{calls:?}");
    calls.pop().map(|call| call.order)
}

fn answer(desk: &mut Desk, order: JobOrder, answer: Result<JobState, &str>) {
    let answer = answer.map_err(str::to_owned);
    desk.ask(|fleet, now, out| fleet.job_answered("train", order, answer, now, out));
}

/// The phases of the three VMs' moves.
fn phases(desk: &Desk) -> [Phase; 3] {
    [1, 2, 3].map(|id| desk.phase(id))
}

fn wait_detail(desk: &Desk) -> String {
    let view = desk.migration(rackferry_fleet::MigrationId(1));
    let wait = view.wait.expect("it waits");
    assert_eq!(wait.code, WaitCode::JobBusy);
    wait.detail
}

fn busy(text: &str) -> Result<JobState, &str> {
    Ok(JobState::Busy(text.to_owned()))
}

const WAITING: [Phase; 3] = [Phase::Queued, Phase::Queued, Phase::Preparing];

#[test]
fn vms_of_a_job_move_once_it_is_idle_and_it_is_resumed_behind_the_last() {
    let mut desk = site();
    evacuate(&mut desk, 0);
    assert_eq!(phases(&desk), WAITING, "the VM without a job does not wait");
    assert_eq!(wait_detail(&desk), "train: no answer yet; the window closes within 24 h");
    let vms = ["v1", "v2"].map(Into::into).to_vec();
    let call = JobCall { job: "train".to_owned(), order: JobOrder::Drain, vms };
    assert_eq!(due_calls(&mut desk), [call]);
    assert_eq!(due_calls(&mut desk), [], "one call at a time");

    answer(&mut desk, JobOrder::Drain, busy("until 14:30"));
    assert_eq!(phases(&desk), WAITING);
    assert_eq!(wait_detail(&desk), "train: until 14:30; the window closes within 24 h");
    desk.pass(14 * SECOND);
    assert_eq!(due_call(&mut desk), None);
    desk.pass(SECOND);
    assert_eq!(due_call(&mut desk), Some(JobOrder::Drain), "it is asked again");
    answer(&mut desk, JobOrder::Drain, Ok(JobState::Idle));
    assert_eq!(phases(&desk), [Phase::Preparing; 3]);

    desk.complete(desk.agent("a1"), desk.agent("b1"), 1);
    desk.pass(100 * SECOND);
    assert_eq!(due_call(&mut desk), None, "a VM of it still moves");
    desk.complete(desk.agent("a1"), desk.agent("b1"), 2);
    assert_eq!(due_call(&mut desk), Some(JobOrder::Resume));
    answer(&mut desk, JobOrder::Resume, Err("the scheduler is away"));
    assert!(desk.notices.iter().any(|one| one.text == "job train: the scheduler is away"));
    desk.pass(30 * SECOND);
    assert_eq!(due_call(&mut desk), Some(JobOrder::Resume), "it is not forgotten");
    answer(&mut desk, JobOrder::Resume, Ok(JobState::Idle));
    desk.pass(3600 * SECOND);
    assert_eq!(due_call(&mut desk), None);
}

#[test]
fn a_job_that_never_ends_keeps_its_vms_and_is_resumed_when_the_window_closes() {
    let mut desk = site();
    let id = evacuate(&mut desk, 600_000);
    desk.complete(desk.agent("a1"), desk.agent("b1"), 3);
    assert_eq!(due_call(&mut desk), Some(JobOrder::Drain));
    answer(&mut desk, JobOrder::Drain, busy("until tomorrow"));
    desk.pass(599 * SECOND);
    assert_eq!(desk.phase(1), Phase::Queued);
    desk.pass(2 * SECOND);
    let view = desk.evacuation(id);
    assert!(view.record.ended.is_some(), "nothing of it waits any more");
    for one in view.migrations.iter().filter(|one| one.record.vm.as_str() != "v3") {
        assert_eq!(one.phase, Phase::RolledBack);
        assert_eq!(one.reason, "job train was not idle within 10 min: until tomorrow");
    }
    assert_eq!(due_call(&mut desk), Some(JobOrder::Resume));
}

#[test]
fn a_cancelled_evacuation_has_its_jobs_resumed() {
    let mut desk = site();
    let id = evacuate(&mut desk, 0);
    assert_eq!(due_call(&mut desk), Some(JobOrder::Drain));
    desk.cancel(id);
    assert_eq!(due_call(&mut desk), None, "the call to drain it has not ended");
    answer(&mut desk, JobOrder::Drain, Ok(JobState::Idle));
    assert_eq!(due_call(&mut desk), Some(JobOrder::Resume));
}

/// The call of the leader before may still say something to the job.
#[test]
fn a_new_leader_goes_on_once_no_earlier_call_can_be_under_way() {
    let mut desk = site();
    evacuate(&mut desk, 0);
    assert_eq!(due_call(&mut desk), Some(JobOrder::Drain));
    desk.restart();
    assert_eq!(due_call(&mut desk), None);
    desk.pass(35 * SECOND);
    assert_eq!(due_call(&mut desk), Some(JobOrder::Drain));
}

#[test]
fn a_job_that_two_evacuations_need_is_resumed_behind_both() {
    let mut desk = site();
    desk.report(desk.agent("a1"), vec![vm("v1", RunState::Running), vm("v3", RunState::Running)]);
    desk.connect("a2", "a", "a2", vec![vm("v4", RunState::Running)]);
    let jobs = ["v1", "v4"].map(|vm| (vm.into(), "train".to_owned()));
    let topology = Topology { jobs: jobs.into(), ..Topology::default() };
    desk.import("more", topology);
    let first = desk.evacuate("a1", "b");
    assert_eq!(due_call(&mut desk), Some(JobOrder::Drain));
    let second = {
        let mut request = request("a2", "b");
        request.request = "second".to_owned();
        desk.try_evacuate(&request).expect("it is possible")
    };
    // The program was asked about v1 alone.
    answer(&mut desk, JobOrder::Drain, Ok(JobState::Idle));
    assert!(
        desk.fleet.migrations().all(|one| one.record.job.is_none() || one.phase == Phase::Queued)
    );
    let calls = due_calls(&mut desk);
    assert_eq!(calls[0].vms, ["v1", "v4"].map(Into::into));
    answer(&mut desk, JobOrder::Drain, Ok(JobState::Idle));
    desk.cancel(first);
    assert_eq!(due_call(&mut desk), None, "the second moves its VM");
    desk.cancel(second);
}

#[test]
fn without_a_program_the_label_means_nothing() {
    let mut desk = site();
    let limits = Limits { jobs: false, ..desk.limits };
    desk.limits = limits;
    desk.restart();
    let vms = ["v1", "v2", "v3"].map(|name| vm(name, RunState::Running)).to_vec();
    desk.connect("a1", "a", "a1", vms);
    desk.connect("b1", "b", "b1", vec![]);
    evacuate(&mut desk, 0);
    assert!(phases(&desk).into_iter().filter(|phase| *phase == Phase::Preparing).count() > 1);
    assert_eq!(due_calls(&mut desk), []);
}

/// An operator's batch may move VMs of jobs. What an evacuation tries again is its own move.
#[test]
fn a_move_that_an_evacuation_took_over_waits_for_the_job_when_it_is_tried_again() {
    let limits = Limits { outgoing_per_host: 9, incoming_per_host: 9, ..Limits::default() };
    let mut desk = four_hosts(Limits { jobs: true, ..limits });
    let topology =
        Topology { jobs: [("one".into(), "train".to_owned())].into(), ..Topology::default() };
    desk.import("jobs", topology);
    let batch = wanted("anna", vec![wish("one", &["b1"])]);
    desk.submit(BatchRequest { priority: BatchPriority::Operator, ..batch });
    desk.evacuate("a1", "b");
    desk.fail_move("one");
    desk.pass(5 * SECOND);
    let (again, ..) = desk.latest("one");
    assert_eq!(desk.phase(again), Phase::Queued, "nobody has asked whether the job is idle");
    let calls = desk.fleet.job_calls(desk.now);
    assert_eq!((calls[0].order, &calls[0].vms), (JobOrder::Drain, &vec!["one".into()]));
    let idle = Ok(JobState::Idle);
    desk.ask(|fleet, now, out| fleet.job_answered("train", JobOrder::Drain, idle, now, out));
    assert_eq!(desk.phase(again), Phase::Preparing);
}

/// A scheduler is not asked for hundreds of jobs at once.
#[test]
fn jobs_are_called_for_in_turn() {
    let mut desk = Desk::with(Limits { jobs: true, ..Limits::default() });
    let names: Vec<String> = (0..40).map(|number| format!("v{number}")).collect();
    let vms = names.iter().map(|name| VmReport { memory_bytes: 1, ..vm(name, RunState::Running) });
    desk.connect("a1", "a", "a", vms.collect());
    desk.connect("b1", "b", "b", vec![]);
    let jobs = names.iter().map(|name| (name.as_str().into(), format!("job of {name}"))).collect();
    let topology = Topology { jobs, ..Topology::default() };
    desk.import("jobs", topology);
    desk.evacuate("a", "b");
    let mut called = BTreeSet::new();
    while called.len() < names.len() {
        let calls = desk.fleet.job_calls(desk.now);
        assert!((1..=JOB_CALLS).contains(&calls.len()), "{called:?}");
        assert_eq!(desk.fleet.job_calls(desk.now), [], "all places are taken, or all jobs");
        for JobCall { job, order, .. } in calls {
            let busy = Ok(JobState::Busy("until 14:30".to_owned()));
            desk.ask(|fleet, now, out| fleet.job_answered(&job, order, busy, now, out));
            assert!(called.insert(job), "others have not been called for yet");
        }
    }
}

#[test]
fn a_vm_that_moves_no_more_keeps_no_other_waiting_and_is_resumed_with_them() {
    let mut desk = site();
    desk.connect("c1", "c", "c1", vec![vm("v4", RunState::Running)]);
    let jobs = ["v1", "v4"].map(|vm| (vm.into(), "train".to_owned()));
    let topology = Topology { jobs: jobs.into(), ..Topology::default() };
    desk.import("more", topology);
    let first = evacuate(&mut desk, 0);
    let mut second = request("c", "b");
    second.request = "second".to_owned();
    let second = desk.try_evacuate(&second).unwrap();
    assert_eq!(due_calls(&mut desk)[0].vms, ["v1", "v4"].map(Into::into));
    answer(&mut desk, JobOrder::Drain, busy("on v1"));

    desk.cancel(first);
    desk.pass(15 * SECOND);
    let call = |order, vms: &[&str]| {
        let vms = vms.iter().map(|&vm| vm.into()).collect();
        [JobCall { job: "train".to_owned(), order, vms }]
    };
    assert_eq!(due_calls(&mut desk), call(JobOrder::Drain, &["v4"]));
    answer(&mut desk, JobOrder::Drain, busy("on v4"));
    desk.cancel(second);
    assert_eq!(due_calls(&mut desk), call(JobOrder::Resume, &["v1", "v4"]));
}

#[test]
fn migrate_moves_a_waiting_vm_at_once_and_its_evacuation_counts_it() {
    let mut desk = site();
    let c = desk.connect("c1", "c", "c1", vec![]);
    let id = evacuate(&mut desk, 0);
    assert_eq!(due_call(&mut desk), Some(JobOrder::Drain));
    answer(&mut desk, JobOrder::Drain, busy("for days"));
    for _ in 0..2 {
        assert_eq!(desk.migrate("v1", "c1"), Ok(MigrationId(1)));
    }
    assert_eq!(phases(&desk), [Phase::Preparing, Phase::Queued, Phase::Preparing]);
    desk.complete(desk.agent("a1"), c, 1);
    assert_eq!(desk.vm("v1").owner.as_str(), "c1");
    assert_eq!(desk.migrate("v2", "b1"), Ok(MigrationId(2)));
    assert_eq!(due_call(&mut desk), None, "the job stays drained while a VM of it moves");
    desk.complete(desk.agent("a1"), desk.agent("b1"), 2);
    desk.complete(desk.agent("a1"), desk.agent("b1"), 3);
    assert_eq!(due_call(&mut desk), Some(JobOrder::Resume));
    assert_eq!(desk.state(id), EvacuationState::Done);
}

#[test]
fn a_switchover_cannot_be_forced_while_the_job_is_busy() {
    let mut desk = site();
    evacuate(&mut desk, 0);
    let forced = desk.fleet.force_switchover(MigrationId(1), desk.now, &mut Vec::new());
    let why = forced.unwrap_err().to_string();
    assert!(why.contains("rackferry migrate v1 --to b1"), "{why}");
}

#[test]
fn the_reason_says_when_the_window_closes_also_after_a_restart() {
    let mut desk = site();
    evacuate(&mut desk, 600_000);
    desk.pass(60 * SECOND);
    assert_eq!(wait_detail(&desk), "train: no answer yet; the window closes within 9 min");
    desk.restart();
    desk.pass(SECOND);
    assert_eq!(wait_detail(&desk), "train: no answer yet; the window closes within 9 min");
}

#[test]
fn migrate_does_not_take_the_home_from_a_vm_of_a_restore() {
    let mut desk = site();
    desk.connect("c1", "c", "c1", vec![]);
    let evacuation = evacuate(&mut desk, 0);
    assert_eq!(due_call(&mut desk), Some(JobOrder::Drain));
    answer(&mut desk, JobOrder::Drain, Ok(JobState::Idle));
    (1..=3).for_each(|id| desk.complete(desk.agent("a1"), desk.agent("b1"), id));
    desk.report(desk.agent("a1"), vec![]);
    desk.report(
        desk.agent("b1"),
        ["v1", "v2", "v3"].map(|name| vm(name, RunState::Running)).to_vec(),
    );
    let back = RestoreRequest::of(String::new(), evacuation);
    desk.fleet.restore_evacuation(&back, desk.now, &mut Vec::new()).unwrap();
    let why = desk.migrate("v1", "c1").unwrap_err().to_string();
    assert!(why.contains("rackferry cancel mig-4"), "{why}");
    assert_eq!(desk.migrate("v1", "a1"), Ok(MigrationId(4)));
}

#[test]
fn the_attempt_after_a_failed_migrate_has_the_options_of_its_evacuation() {
    let mut desk = site();
    let mut request = request("a", "b");
    request.options.verify = true;
    request.options.max_downtime_ms = Some(20);
    desk.fleet.create_evacuation(&request, desk.now, &mut Vec::new()).unwrap();
    let id = desk.migrate("v1", "b1").unwrap();
    desk.say(desk.agent("b1"), Said::Ended(id, ended(Outcome::RolledBack)));
    let options = |id| desk.migration(MigrationId(id)).record.options;
    assert_eq!(options(4), options(2));
}
