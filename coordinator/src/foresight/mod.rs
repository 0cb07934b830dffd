//! Foresight: plans by memory content, and forecasts of evacuations. It runs beside the driver on
//! memory statistics of agents; nothing of it is persisted, and a plan that is out of date when it
//! starts is refused there.

mod common;
mod contents;
mod crossing;
mod learn;
mod outlook;
mod pauses;
mod problem;
mod queue;
mod rack;
mod sharing;
#[cfg(test)]
mod worlds;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use rackferry_fleet::{
    BatchId, Dedup, EvacuationId, Plan, Published, RackName, Refusal, Survey, VmName,
};
use rackferry_forecast::Calibration;
use rackferry_planner::{Problem, choose};
use serde::Deserialize;
use tonic::Status;

use crate::convert;

pub use common::common;
pub use contents::Contents;
pub use learn::learn;
pub use outlook::{Outlook, Thriftiest, VmOutlook};
use pauses::Pauses;
use queue::{PlanQueue, Turn};
pub use rack::RackSharing;
pub use sharing::Sharing;

/// Evacuations whose outlooks are kept.
const OUTLOOKS: usize = 64;
/// Batches of moves whose outlooks are kept.
const BATCH_OUTLOOKS: usize = 256;

/// What VMs are placed by.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Placement {
    /// By what their memories have in common, so that little crosses the core.
    #[default]
    Content,
    /// By free memory alone.
    Memory,
}

/// What is learned about separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    /// Single migrations.
    Migration(Dedup),
    /// Whole evacuations.
    Evacuation(Dedup),
}

/// Plans, forecasts, and learns from what became of them.
#[derive(Clone, Debug, Default)]
pub struct Foresight {
    placement: Placement,
    contents: Contents,
    kept: Arc<Mutex<Kept>>,
    plans: PlanQueue,
}

#[derive(Debug, Default)]
struct Kept {
    outlooks: BTreeMap<EvacuationId, Arc<Outlook>>,
    batches: BTreeMap<BatchId, Arc<Outlook>>,
    pauses: Pauses,
    calibration: Calibration<Class>,
}

impl Foresight {
    /// Places VMs by this.
    pub fn new(placement: Placement) -> Self {
        Self { placement, ..Self::default() }
    }

    /// The same, for work that must not hold up evacuations: it waits for its turn among itself.
    pub fn beside(&self) -> Self {
        Self { plans: PlanQueue::default(), ..self.clone() }
    }

    /// Waits for the turn to plan something else. Cancel safe.
    pub async fn turn(&self) -> Turn {
        self.plans.turn().await
    }

    /// What VMs and hosts hold.
    pub fn contents(&self) -> &Contents {
        &self.contents
    }

    /// Plans an evacuation, on a thread for long work. Cancel safe: the plan is thrown away.
    pub async fn plan(
        &self,
        survey: Survey,
        dedup: Dedup,
        prefer_bytes: bool,
    ) -> Result<(Plan, Outlook), Status> {
        let this = self.clone();
        let turn = self.plans.turn().await;
        let planned = turn.run(move || this.plan_now(survey, dedup, prefer_bytes)).await?;
        planned.map_err(|refusal| convert::refusal(&refusal))
    }

    fn plan_now(
        &self,
        survey: Survey,
        dedup: Dedup,
        prefer_bytes: bool,
    ) -> Result<(Plan, Outlook), Refusal> {
        let problem = Problem { prefer_bytes, ..problem::problem(&survey, &self.contents) };
        // Where contents are not looked for in the whole rack, it does not matter which VMs come to
        // it.
        let solutions = match (self.placement, dedup) {
            (Placement::Content, Dedup::Rack) => rackferry_planner::plans(&problem)?,
            _ => vec![rackferry_planner::plan_by_memory(&problem)?],
        };
        let calibration = self.kept().calibration.clone();
        let mut plans = Vec::new();
        for mut solution in solutions {
            survey.gather(&mut solution.hosts);
            let outlook = Outlook::new(&survey, &problem, &solution, dedup, &calibration);
            plans.push((solution, outlook));
        }
        let takes = |(_, Outlook { all, .. }): &(_, Outlook)| {
            (all.core_bytes.expected, all.seconds.expected)
        };
        let all: Vec<(f64, f64)> = plans.iter().map(takes).collect();
        let best = choose(&all, prefer_bytes);
        let ((bytes, seconds), (least, longer)) = (all[best], all[choose(&all, true)]);
        let thriftiest = Thriftiest { saved_bytes: bytes - least, more_seconds: longer - seconds };
        let (solution, mut outlook) = plans.swap_remove(best);
        outlook.thriftiest =
            Some(thriftiest).filter(|other| other.saved_bytes > 0.0 && other.more_seconds > 0.0);
        Ok((survey.plan(&solution.hosts, solution.order), outlook))
    }

    /// What moves will take that a client has planned; none if they are not possible any more.
    /// Cancel safe.
    pub async fn assess(&self, mut survey: Survey, plan: Plan, dedup: Dedup) -> Option<Outlook> {
        let this = self.clone();
        let turn = self.plans.turn().await;
        let assess = turn.run(move || {
            let moves = plan.moves.iter().map(|step| (&step.vm, &step.target));
            let targets: BTreeMap<_, _> = moves.collect();
            // The plan may leave VMs out that could move by now.
            survey.leaving.retain(|one| targets.contains_key(&one.demand.vm));
            let hosts = survey.leaving.iter().map(|one| targets.get(&one.demand.vm).copied());
            let hosts: Vec<_> = hosts.map(|host| host.cloned()).collect::<Option<_>>()?;
            let problem = problem::problem(&survey, &this.contents);
            let solution = rackferry_planner::assess(&problem, &hosts)?;
            let calibration = this.kept().calibration.clone();
            Some(Outlook::new(&survey, &problem, &solution, dedup, &calibration))
        });
        assess.await.ok()?
    }

    /// Keeps what was forecast for an evacuation that begins.
    pub fn keep(&self, id: EvacuationId, outlook: Outlook) {
        let mut kept = self.kept();
        kept.outlooks.insert(id, Arc::new(outlook));
        while kept.outlooks.len() > OUTLOOKS {
            kept.outlooks.pop_first();
        }
    }

    /// What VMs would put on links between racks if they went to each rack of a survey, bytes; as
    /// far as their contents are known. Cancel safe.
    pub async fn core_bytes(
        &self,
        survey: Survey,
        dedup: Dedup,
    ) -> Result<BTreeMap<VmName, BTreeMap<RackName, u64>>, Status> {
        let this = self.clone();
        let turn = self.plans.turn().await;
        turn.run(move || crossing::core_bytes(&survey, &this.contents, dedup)).await
    }

    /// Keeps what was forecast for a batch of moves that begins.
    pub fn keep_batch(&self, id: BatchId, outlook: Outlook) {
        let mut kept = self.kept();
        kept.batches.insert(id, Arc::new(outlook));
        while kept.batches.len() > BATCH_OUTLOOKS {
            kept.batches.pop_first();
        }
    }

    /// What was forecast for a batch of moves, if that is known.
    pub fn batch_outlook(&self, id: BatchId) -> Option<Arc<Outlook>> {
        self.kept().batches.get(&id).cloned()
    }

    /// How long an evacuation has been going on, milliseconds: times in which it was paused are not
    /// in it.
    pub fn elapsed_ms(&self, published: &Published, id: EvacuationId) -> u64 {
        let now = published.now();
        let created = published.evacuation_record(id).map_or(now, |record| record.created);
        let paused = self.kept().pauses.until(id, now);
        (now.since(created) / 1_000_000).saturating_sub(paused)
    }

    /// What was forecast for an evacuation, if that is known.
    pub fn outlook(&self, id: EvacuationId) -> Option<Arc<Outlook>> {
        self.kept().outlooks.get(&id).cloned()
    }

    fn kept(&self) -> MutexGuard<'_, Kept> {
        // Held for a few map operations, never across an await.
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
