//! Evacuations wait until the jobs of their VMs are idle, and have them resumed.

use std::collections::BTreeSet;

use crate::balance::{Site as Batches, wanted, wish};
use crate::common::{Desk, SECOND, ended, request, vm};
use rackferry_fleet::{
    BatchPriority, BatchRequest, Connection, EvacuationId, EvacuationState, JOB_CALLS, JobCall,
    JobOrder, JobState, Limits, MigrationId, Outcome, Phase, RestoreRequest, RunState, Said,
    Topology, VmReport, WaitCode,
};

struct Site {
    desk: Desk,
    a: Connection,
    b: Connection,
}

/// v1 and v2 work on the job "train", v3 on none; all are in rack a.
fn site() -> Site {
    let mut desk = Desk::with(Limits {
        jobs: true,
        outgoing_per_host: 9,
        incoming_per_host: 9,
        ..Limits::default()
    });
    let vms = ["v1", "v2", "v3"].map(|name| vm(name, RunState::Running)).to_vec();
    let a = desk.connect("a1", "a", "a1", vms);
    let b = desk.connect("b1", "b", "b1", vec![]);
    let jobs = ["v1", "v2"].map(|vm| (vm.into(), "train".to_owned()));
    let topology = Topology { jobs: jobs.into(), ..Topology::default() };
    let mut out = Vec::new();
    desk.fleet.import_inventory("jobs".to_owned(), topology, desk.now, &mut out);
    desk.take(out);
    Site { desk, a, b }
}

impl Site {
    fn evacuate(&mut self, window_ms: u64) -> EvacuationId {
        let mut request = request("a", "b");
        request.evacuation_options.job_window_ms = window_ms;
        let mut out = Vec::new();
        let id = self.desk.fleet.create_evacuation(&request, self.desk.now, &mut out);
        self.desk.take(out);
        id.expect("it is possible")
    }

    fn calls(&mut self) -> Vec<JobCall> {
        self.desk.fleet.job_calls(self.desk.now)
    }

    /// The one call that is due, without its VMs.
    fn call(&mut self) -> Option<JobOrder> {
        let mut calls = self.calls();
        assert!(calls.len() < 2, "{calls:?}");
        calls.pop().map(|call| call.order)
    }

    fn answer(&mut self, order: JobOrder, answer: Result<JobState, &str>) {
        let answer = answer.map_err(str::to_owned);
        let mut out = Vec::new();
        self.desk.fleet.job_answered("train", order, answer, self.desk.now, &mut out);
        self.desk.take(out);
    }

    /// The phases of the three VMs' moves.
    fn phases(&self) -> [Phase; 3] {
        [1, 2, 3].map(|id| self.desk.phase(id))
    }

    fn wait(&self) -> String {
        let view = self.desk.fleet.migration(rackferry_fleet::MigrationId(1)).expect("known");
        let wait = view.wait.expect("it waits");
        assert_eq!(wait.code, WaitCode::JobBusy);
        wait.detail
    }
}

fn busy(text: &str) -> Result<JobState, &str> {
    Ok(JobState::Busy(text.to_owned()))
}

const WAITING: [Phase; 3] = [Phase::Queued, Phase::Queued, Phase::Preparing];

#[test]
fn vms_of_a_job_move_once_it_is_idle_and_it_is_resumed_behind_the_last() {
    let mut site = site();
    site.evacuate(0);
    assert_eq!(site.phases(), WAITING, "the VM without a job does not wait");
    assert_eq!(site.wait(), "train: no answer yet; the window closes within 24 h");
    let vms = ["v1", "v2"].map(Into::into).to_vec();
    let call = JobCall { job: "train".to_owned(), order: JobOrder::Drain, vms };
    assert_eq!(site.calls(), [call]);
    assert_eq!(site.calls(), [], "one call at a time");

    site.answer(JobOrder::Drain, busy("until 14:30"));
    assert_eq!(site.phases(), WAITING);
    assert_eq!(site.wait(), "train: until 14:30; the window closes within 24 h");
    site.desk.pass(14 * SECOND);
    assert_eq!(site.call(), None);
    site.desk.pass(SECOND);
    assert_eq!(site.call(), Some(JobOrder::Drain), "it is asked again");
    site.answer(JobOrder::Drain, Ok(JobState::Idle));
    assert_eq!(site.phases(), [Phase::Preparing; 3]);

    site.desk.complete(site.a, site.b, 1);
    site.desk.pass(100 * SECOND);
    assert_eq!(site.call(), None, "a VM of it still moves");
    site.desk.complete(site.a, site.b, 2);
    assert_eq!(site.call(), Some(JobOrder::Resume));
    site.answer(JobOrder::Resume, Err("the scheduler is away"));
    assert!(site.desk.notices.iter().any(|one| one.text == "job train: the scheduler is away"));
    site.desk.pass(30 * SECOND);
    assert_eq!(site.call(), Some(JobOrder::Resume), "it is not forgotten");
    site.answer(JobOrder::Resume, Ok(JobState::Idle));
    site.desk.pass(3600 * SECOND);
    assert_eq!(site.call(), None);
}

#[test]
fn a_job_that_never_ends_keeps_its_vms_and_is_resumed_when_the_window_closes() {
    let mut site = site();
    let id = site.evacuate(600_000);
    site.desk.complete(site.a, site.b, 3);
    assert_eq!(site.call(), Some(JobOrder::Drain));
    site.answer(JobOrder::Drain, busy("until tomorrow"));
    site.desk.pass(599 * SECOND);
    assert_eq!(site.desk.phase(1), Phase::Queued);
    site.desk.pass(2 * SECOND);
    let view = site.desk.fleet.evacuation(id).expect("known");
    assert!(view.record.ended.is_some(), "nothing of it waits any more");
    for one in view.migrations.iter().filter(|one| one.record.vm.as_str() != "v3") {
        assert_eq!(one.phase, Phase::RolledBack);
        assert_eq!(one.reason, "job train was not idle within 10 min: until tomorrow");
    }
    assert_eq!(site.call(), Some(JobOrder::Resume));
}

#[test]
fn a_cancelled_evacuation_has_its_jobs_resumed() {
    let mut site = site();
    let id = site.evacuate(0);
    assert_eq!(site.call(), Some(JobOrder::Drain));
    site.desk.cancel(id);
    assert_eq!(site.call(), None, "the call to drain it has not ended");
    site.answer(JobOrder::Drain, Ok(JobState::Idle));
    assert_eq!(site.call(), Some(JobOrder::Resume));
}

/// The call of the leader before may still say something to the job.
#[test]
fn a_new_leader_goes_on_once_no_earlier_call_can_be_under_way() {
    let mut site = site();
    site.evacuate(0);
    assert_eq!(site.call(), Some(JobOrder::Drain));
    site.desk.restart();
    assert_eq!(site.call(), None);
    site.desk.pass(35 * SECOND);
    assert_eq!(site.call(), Some(JobOrder::Drain));
}

#[test]
fn a_job_that_two_evacuations_need_is_resumed_behind_both() {
    let mut site = site();
    site.desk.report(site.a, vec![vm("v1", RunState::Running), vm("v3", RunState::Running)]);
    site.desk.connect("a2", "a", "a2", vec![vm("v4", RunState::Running)]);
    let jobs = ["v1", "v4"].map(|vm| (vm.into(), "train".to_owned()));
    let topology = Topology { jobs: jobs.into(), ..Topology::default() };
    let mut out = Vec::new();
    site.desk.fleet.import_inventory("more".to_owned(), topology, site.desk.now, &mut out);
    site.desk.take(out);
    let first = site.desk.evacuate("a1", "b");
    assert_eq!(site.call(), Some(JobOrder::Drain));
    let second = {
        let mut request = request("a2", "b");
        request.request = "second".to_owned();
        let mut out = Vec::new();
        let id = site.desk.fleet.create_evacuation(&request, site.desk.now, &mut out);
        site.desk.take(out);
        id.expect("it is possible")
    };
    // The program was asked about v1 alone.
    site.answer(JobOrder::Drain, Ok(JobState::Idle));
    assert!(
        site.desk
            .fleet
            .migrations()
            .all(|one| one.record.job.is_none() || one.phase == Phase::Queued)
    );
    let calls = site.calls();
    assert_eq!(calls[0].vms, ["v1", "v4"].map(Into::into));
    site.answer(JobOrder::Drain, Ok(JobState::Idle));
    site.desk.cancel(first);
    assert_eq!(site.call(), None, "the second moves its VM");
    site.desk.cancel(second);
}

#[test]
fn without_a_program_the_label_means_nothing() {
    let mut site = site();
    let limits = Limits { jobs: false, ..site.desk.limits };
    site.desk.limits = limits;
    site.desk.restart();
    let vms = ["v1", "v2", "v3"].map(|name| vm(name, RunState::Running)).to_vec();
    site.a = site.desk.connect("a1", "a", "a1", vms);
    site.b = site.desk.connect("b1", "b", "b1", vec![]);
    site.evacuate(0);
    assert!(site.phases().into_iter().filter(|phase| *phase == Phase::Preparing).count() > 1);
    assert_eq!(site.calls(), []);
}

/// An operator's batch may move VMs of jobs. What an evacuation tries again is its own move.
#[test]
fn a_move_that_an_evacuation_took_over_waits_for_the_job_when_it_is_tried_again() {
    let limits = Limits { outgoing_per_host: 9, incoming_per_host: 9, ..Limits::default() };
    let mut site = Batches::with(Limits { jobs: true, ..limits });
    let topology =
        Topology { jobs: [("one".into(), "train".to_owned())].into(), ..Topology::default() };
    let mut out = Vec::new();
    site.desk.fleet.import_inventory("jobs".to_owned(), topology, site.desk.now, &mut out);
    site.desk.take(out);
    let batch = wanted("anna", vec![wish("one", &["b1"])]);
    site.submit(BatchRequest { priority: BatchPriority::Operator, ..batch });
    site.desk.evacuate("a1", "b");
    site.fail("one");
    site.desk.pass(5 * SECOND);
    let (again, ..) = site.latest("one");
    assert_eq!(site.desk.phase(again), Phase::Queued, "nobody has asked whether the job is idle");
    let calls = site.desk.fleet.job_calls(site.desk.now);
    assert_eq!((calls[0].order, &calls[0].vms), (JobOrder::Drain, &vec!["one".into()]));
    let mut out = Vec::new();
    let idle = Ok(JobState::Idle);
    site.desk.fleet.job_answered("train", JobOrder::Drain, idle, site.desk.now, &mut out);
    site.desk.take(out);
    assert_eq!(site.desk.phase(again), Phase::Preparing);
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
    let (topology, mut out) = (Topology { jobs, ..Topology::default() }, Vec::new());
    desk.fleet.import_inventory("jobs".to_owned(), topology, desk.now, &mut out);
    desk.take(out);
    desk.evacuate("a", "b");
    let mut called = BTreeSet::new();
    while called.len() < names.len() {
        let calls = desk.fleet.job_calls(desk.now);
        assert!((1..=JOB_CALLS).contains(&calls.len()), "{called:?}");
        assert_eq!(desk.fleet.job_calls(desk.now), [], "all places are taken, or all jobs");
        for JobCall { job, order, .. } in calls {
            let (busy, mut out) = (Ok(JobState::Busy("until 14:30".to_owned())), Vec::new());
            desk.fleet.job_answered(&job, order, busy, desk.now, &mut out);
            desk.take(out);
            assert!(called.insert(job), "others have not been called for yet");
        }
    }
}

#[test]
fn a_vm_that_moves_no_more_keeps_no_other_waiting_and_is_resumed_with_them() {
    let mut site = site();
    site.desk.connect("c1", "c", "c1", vec![vm("v4", RunState::Running)]);
    let jobs = ["v1", "v4"].map(|vm| (vm.into(), "train".to_owned()));
    let (topology, mut out) = (Topology { jobs: jobs.into(), ..Topology::default() }, Vec::new());
    site.desk.fleet.import_inventory("more".to_owned(), topology, site.desk.now, &mut out);
    site.desk.take(out);
    let first = site.evacuate(0);
    let (mut second, mut out) = (request("c", "b"), Vec::new());
    second.request = "second".to_owned();
    let second = site.desk.fleet.create_evacuation(&second, site.desk.now, &mut out).unwrap();
    site.desk.take(out);
    assert_eq!(site.calls()[0].vms, ["v1", "v4"].map(Into::into));
    site.answer(JobOrder::Drain, busy("on v1"));

    site.desk.cancel(first);
    site.desk.pass(15 * SECOND);
    let call = |order, vms: &[&str]| {
        let vms = vms.iter().map(|&vm| vm.into()).collect();
        [JobCall { job: "train".to_owned(), order, vms }]
    };
    assert_eq!(site.calls(), call(JobOrder::Drain, &["v4"]));
    site.answer(JobOrder::Drain, busy("on v4"));
    site.desk.cancel(second);
    assert_eq!(site.calls(), call(JobOrder::Resume, &["v1", "v4"]));
}

#[test]
fn migrate_moves_a_waiting_vm_at_once_and_its_evacuation_counts_it() {
    let mut site = site();
    let c = site.desk.connect("c1", "c", "c1", vec![]);
    let id = site.evacuate(0);
    assert_eq!(site.call(), Some(JobOrder::Drain));
    site.answer(JobOrder::Drain, busy("for days"));
    for _ in 0..2 {
        assert_eq!(site.desk.migrate("v1", "c1"), Ok(MigrationId(1)));
    }
    assert_eq!(site.phases(), [Phase::Preparing, Phase::Queued, Phase::Preparing]);
    site.desk.complete(site.a, c, 1);
    assert_eq!(site.desk.vm("v1").owner.as_str(), "c1");
    assert_eq!(site.desk.migrate("v2", "b1"), Ok(MigrationId(2)));
    assert_eq!(site.call(), None, "the job stays drained while a VM of it moves");
    site.desk.complete(site.a, site.b, 2);
    site.desk.complete(site.a, site.b, 3);
    assert_eq!(site.call(), Some(JobOrder::Resume));
    assert_eq!(site.desk.fleet.evacuation(id).unwrap().state, EvacuationState::Done);
}

#[test]
fn a_switchover_cannot_be_forced_while_the_job_is_busy() {
    let mut site = site();
    site.evacuate(0);
    let forced = site.desk.fleet.force_switchover(MigrationId(1), site.desk.now, &mut Vec::new());
    let why = forced.unwrap_err().to_string();
    assert!(why.contains("rackferry migrate v1 --to b1"), "{why}");
}

#[test]
fn the_reason_says_when_the_window_closes_also_after_a_restart() {
    let mut site = site();
    site.evacuate(600_000);
    site.desk.pass(60 * SECOND);
    assert_eq!(site.wait(), "train: no answer yet; the window closes within 9 min");
    site.desk.restart();
    site.desk.pass(SECOND);
    assert_eq!(site.wait(), "train: no answer yet; the window closes within 9 min");
}

#[test]
fn migrate_does_not_take_the_home_from_a_vm_of_a_restore() {
    let mut site = site();
    site.desk.connect("c1", "c", "c1", vec![]);
    let evacuation = site.evacuate(0);
    assert_eq!(site.call(), Some(JobOrder::Drain));
    site.answer(JobOrder::Drain, Ok(JobState::Idle));
    (1..=3).for_each(|id| site.desk.complete(site.a, site.b, id));
    site.desk.report(site.a, vec![]);
    site.desk.report(site.b, ["v1", "v2", "v3"].map(|name| vm(name, RunState::Running)).to_vec());
    let back = RestoreRequest { request: String::new(), evacuation, options: Default::default() };
    site.desk.fleet.restore_evacuation(&back, site.desk.now, &mut Vec::new()).unwrap();
    let why = site.desk.migrate("v1", "c1").unwrap_err().to_string();
    assert!(why.contains("rackferry cancel mig-4"), "{why}");
    assert_eq!(site.desk.migrate("v1", "a1"), Ok(MigrationId(4)));
}

#[test]
fn the_attempt_after_a_failed_migrate_has_the_options_of_its_evacuation() {
    let mut site = site();
    let mut request = request("a", "b");
    request.options.verify = true;
    request.options.max_downtime_ms = Some(20);
    site.desk.fleet.create_evacuation(&request, site.desk.now, &mut Vec::new()).unwrap();
    let id = site.desk.migrate("v1", "b1").unwrap();
    site.desk.say(site.b, Said::Ended(id, ended(Outcome::RolledBack)));
    let options = |id| site.desk.fleet.migration(MigrationId(id)).unwrap().record.options;
    assert_eq!(options(4), options(2));
}
