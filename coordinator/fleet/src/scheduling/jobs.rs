//! Jobs that run in several VMs. An evacuation moves them while the job is idle: the site's program
//! is asked to drain it, again until it is idle, and to resume it once no evacuation needs it,
//! whatever became of the moves.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{EvacuationId, VmName, WaitCode};

use super::{Scheduling, queue::Blocker};
use crate::{
    records::{EvacuationRecord, JobStage, MINUTE_NS, MigrationRecord, Moment, Stage, Store, span},
    state::{State, Wait},
};

/// How long an evacuation waits for jobs unless its user says it.
const WINDOW_MS: u64 = 24 * 3600 * 1000;
/// Calls of the program at a time.
pub const JOB_CALLS: usize = 16;
/// Pause between two questions whether a busy job is idle.
const BUSY_NS: u64 = 15_000_000_000;
/// Pause after a call that has failed.
const FAILED_NS: u64 = 30_000_000_000;
/// A call that an earlier leader has made has ended by then: what it says to the job must not come
/// after a later word. No window closes before as much time has passed again, so that each leader
/// has asked.
const HANDOVER_NS: u64 = 35_000_000_000;

/// What the site's program is to do with a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobOrder {
    /// Let it take no new work, and say whether it is idle.
    Drain,
    /// Let it work again.
    Resume,
}

/// A call of the site's program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobCall {
    pub job: String,
    /// What to do.
    pub order: JobOrder,
    /// To drain it, its VMs that have yet to move; to resume it, all that were drained.
    pub vms: Vec<VmName>,
}

/// What the program says of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobState {
    /// Nothing runs, and nothing will before it is resumed.
    Idle,
    /// Something runs; in the program's words.
    Busy(String),
}

/// Calls of the program. A new leader begins anew.
#[derive(Debug, Default)]
pub(crate) struct Jobs {
    /// No call is made before.
    not_before: Moment,
    asked: BTreeMap<String, Asked>,
}

#[derive(Debug, Default)]
struct Asked {
    under_way: Option<JobOrder>,
    /// A VM has joined since the call was made: its answer says nothing of that one.
    outdated: bool,
    /// The last call, and when to repeat it.
    last: Option<JobOrder>,
    next: Moment,
    /// The last answer, for people.
    said: String,
}

impl Jobs {
    /// The calls of a leader that begins now.
    pub(crate) fn new(store: &Store, now: Moment) -> Self {
        let open = store.evacuations().values().any(EvacuationRecord::holds_jobs);
        let not_before = Moment(if open { now.0.saturating_add(HANDOVER_NS) } else { 0 });
        Self { not_before, asked: BTreeMap::new() }
    }
}

/// The window that options name; 0 stands for the default there.
const fn window(ms: u64) -> u64 {
    if ms == 0 { WINDOW_MS } else { ms }
}

/// The window that options name, for people.
pub fn job_window(ms: u64) -> String {
    span(window(ms).saturating_mul(1_000_000))
}

impl Scheduling {
    /// Until when an evacuation waits for jobs.
    fn job_window_end(&self, record: &EvacuationRecord) -> Moment {
        let end = record.created.after_ms(window(record.evacuation_options.job_window_ms));
        match self.jobs.not_before {
            Moment(0) => end,
            Moment(begun) => end.max(Moment(begun.saturating_add(HANDOVER_NS))),
        }
    }

    /// Jobs that no evacuation needs any more, and why they could not be resumed.
    pub(crate) fn jobs_left_drained(&self) -> Vec<(String, String)> {
        let asked = self.jobs.asked.iter();
        let failed =
            asked.filter(|(_, one)| one.last == Some(JobOrder::Resume) && !one.said.is_empty());
        failed.map(|(job, one)| (job.clone(), one.said.clone())).collect()
    }

    /// An evacuation will move a VM of a job.
    pub(crate) fn drain_job(&mut self, state: &mut State, evacuation: EvacuationId, job: &str) {
        if let Some(asked) = self.jobs.asked.get_mut(job) {
            asked.outdated = asked.under_way.is_some();
            asked.next = state.now;
        }
        let record = state.store.evacuation(evacuation);
        if record.is_some_and(|record| record.jobs.get(job) != Some(&JobStage::Draining)) {
            set_job_stage(state, evacuation, job, JobStage::Draining);
        }
    }

    /// Why a move must not begin yet: its VM's job is not idle.
    pub(super) fn awaits_job(
        &self,
        state: &State,
        migration: &MigrationRecord,
    ) -> Option<(Wait, Blocker)> {
        let job = busy_job(state, migration)?;
        let end = self.job_window_end(state.store.evacuation(migration.evacuation?)?);
        let left = end.since(state.now).div_ceil(MINUTE_NS).max(1).saturating_mul(MINUTE_NS);
        let said = match self.job_said(job) {
            "" => "no answer yet",
            said => said,
        };
        let detail = format!("{job}: {said}; the window closes within {}", span(left));
        let wait = Wait::new(WaitCode::JobBusy, detail);
        // The migration is looked at again when a minute less is left, so that the reason stays
        // true.
        Some((wait, Blocker::Until(Moment(end.0.saturating_sub(left - MINUTE_NS)))))
    }

    fn job_said<'a>(&'a self, job: &str) -> &'a str {
        self.jobs.asked.get(job).map_or("", |asked| &asked.said)
    }

    /// Why a move does not wait for its VM's job any longer.
    pub(super) fn job_window_closed(
        &self,
        state: &State,
        migration: &MigrationRecord,
    ) -> Option<String> {
        let job = busy_job(state, migration)?;
        let id = migration.evacuation?;
        let record = state.store.evacuation(id)?;
        if state.now < self.job_window_end(record) {
            return None;
        }
        let window = job_window(record.evacuation_options.job_window_ms);
        let why = format!("job {job} was not idle within {window}");
        Some(match self.job_said(job) {
            "" => why,
            said => format!("{why}: {said}"),
        })
    }

    /// A window that closes ends moves whatever else these wait for.
    pub(super) fn watch_job_windows(&mut self, state: &State) {
        let records = state.store.evacuations().values().filter(|record| record.holds_jobs());
        let late = records.filter(|record| self.job_window_end(record) <= state.now);
        let jobs = late.flat_map(|record| &record.jobs);
        let busy = jobs.filter(|(_, stage)| **stage == JobStage::Draining);
        for job in busy.map(|(job, _)| job.clone()).collect::<BTreeSet<_>>() {
            self.look_at_job(state, &job);
        }
    }

    /// The calls of the site's program that are due. Each must be answered by
    /// `job_answered`; of one job there is never more than one under way.
    pub(crate) fn job_calls(&mut self, state: &mut State, now: Moment) -> Vec<JobCall> {
        state.begin(now);
        if state.now < self.jobs.not_before {
            return Vec::new();
        }
        let records = state.store.evacuations().values().filter(|record| record.holds_jobs());
        let jobs = records.flat_map(|record| record.jobs.keys().filter(|job| record.holds(job)));
        let jobs: BTreeSet<String> = jobs.cloned().collect();
        let now = state.now;
        let asked = &self.jobs.asked;
        let mut free = JOB_CALLS - asked.values().filter(|one| one.under_way.is_some()).count();
        let mut due = BTreeMap::new();
        for job in jobs {
            let Some(order) = order_for(state, &job) else { continue };
            let asked = self.jobs.asked.entry(job.clone()).or_default();
            let is_due = asked.last != Some(order) || asked.next <= now;
            if asked.under_way.is_none() && is_due && free > 0 {
                free -= 1;
                if asked.last != Some(order) {
                    asked.said.clear();
                }
                (asked.under_way, asked.last) = (Some(order), Some(order));
                due.insert(job, (order, BTreeSet::new()));
            }
        }
        name_vms(state, &mut due);
        let call = |(job, (order, vms)): (_, (_, BTreeSet<_>))| {
            let vms = vms.into_iter().cloned().collect();
            JobCall { job, order, vms }
        };
        due.into_iter().map(call).collect()
    }

    /// Takes what the site's program has answered, or why it did not.
    pub(crate) fn job_answered(
        &mut self,
        state: &mut State,
        job: &str,
        order: JobOrder,
        answer: Result<JobState, String>,
    ) {
        let asked = self.jobs.asked.get_mut(job);
        let Some(asked) = asked.filter(|asked| asked.under_way == Some(order)) else { return };
        asked.under_way = None;
        let outdated = std::mem::take(&mut asked.outdated);
        match (answer, order) {
            (Ok(_), _) if outdated => {}
            (Ok(JobState::Busy(said)), JobOrder::Drain) => {
                self.ask_later(state, job, said, BUSY_NS)
            }
            (Ok(_), _) => self.has_obeyed(state, job, order),
            (Err(why), _) => {
                if self.job_said(job) != why {
                    state.note(true, format!("job {job}: {why}"));
                }
                self.ask_later(state, job, why, FAILED_NS);
            }
        }
    }

    fn ask_later(&mut self, state: &State, job: &str, said: String, pause: u64) {
        let next = state.now.after(pause);
        let Some(asked) = self.jobs.asked.get_mut(job) else { return };
        asked.next = next;
        if asked.said != said {
            asked.said = said;
            self.look_at_job(state, job);
        }
    }

    /// A job is idle, or works again.
    fn has_obeyed(&mut self, state: &mut State, job: &str, order: JobOrder) {
        self.jobs.asked.remove(job);
        let stage = match order {
            JobOrder::Drain => JobStage::Idle,
            JobOrder::Resume => JobStage::Resumed,
        };
        let holding = state.store.evacuations().values().filter(|record| record.holds(job));
        for id in holding.map(|record| record.id).collect::<Vec<_>>() {
            set_job_stage(state, id, job, stage);
        }
        self.look_at_job(state, job);
    }

    /// Moves that wait for a job are looked at again.
    fn look_at_job(&mut self, state: &State, job: &str) {
        self.queue.look_again_at(state.store.index().moves_of_job(job));
    }
}

/// The job of a VM, if evacuations wait for jobs at this site.
pub(crate) fn job_of<'a>(state: &'a State, vm: &VmName) -> Option<&'a String> {
    state.topology().filter(|_| state.limits.jobs)?.jobs.get(vm)
}

fn set_job_stage(state: &mut State, evacuation: EvacuationId, job: &str, stage: JobStage) {
    state.store.change_evacuation(evacuation, |record| {
        record.jobs.insert(job.to_owned(), stage);
    });
}

/// The job that must become idle before a move begins.
pub(crate) fn busy_job<'a>(state: &State, migration: &'a MigrationRecord) -> Option<&'a String> {
    let waits = migration.stage == Stage::Queued && migration.request.is_none();
    let job = migration.job.as_ref().filter(|_| waits)?;
    let record = state.store.evacuation(migration.evacuation?)?;
    let is_idle = record.jobs.get(job) == Some(&JobStage::Idle);
    (!is_idle && !planted!(state, JobOverlooked)).then_some(job)
}

/// The order for a job that evacuations hold; none while its VMs move, or are suspended with
/// their group.
fn order_for(state: &State, job: &str) -> Option<JobOrder> {
    let moves = state.store.index().moves_of_job(job);
    let moves = moves.filter_map(|id| state.store.migration(id)?.evacuation);
    let needed = moves.filter_map(|id| state.store.evacuation(id));
    let stages = needed.filter(|record| record.holds(job)).map(|record| record.jobs.get(job));
    let stages: Vec<_> = stages.collect();
    if stages.contains(&Some(&JobStage::Draining)) {
        return Some(JobOrder::Drain);
    }
    let mut suspended = state.store.suspensions().values().flat_map(|record| &record.members);
    let is_needed =
        !stages.is_empty() || suspended.any(|vm| job_of(state, vm).is_some_and(|of| of == job));
    (!is_needed && !planted!(state, JobForgotten)).then_some(JobOrder::Resume)
}

/// Adds the VMs of [`JobCall`]. One that moves no more must not keep others waiting. All jobs
/// at once: an evacuation may have thousands of VMs.
fn name_vms<'a>(state: &'a State, due: &mut BTreeMap<String, (JobOrder, BTreeSet<&'a VmName>)>) {
    if due.is_empty() {
        return;
    }
    for (job, (_, vms)) in due.iter_mut().filter(|(_, (order, _))| *order == JobOrder::Drain) {
        let moves = state.store.index().moves_of_job(job);
        vms.extend(moves.filter_map(|id| Some(&state.store.migration(id)?.vm)));
    }
    let holding = state.store.evacuations().values().filter(|record| record.holds_jobs());
    for record in holding {
        for (vm, attempts) in &record.vms {
            let moves = attempts.iter().filter_map(|id| state.store.migrations().get(id));
            for job in moves.filter_map(|one| one.job.as_ref()) {
                if let Some((JobOrder::Resume, vms)) = due.get_mut(job)
                    && record.holds(job)
                {
                    vms.insert(vm);
                }
            }
        }
    }
}
