//! Runs plans and forecasts beside the driver, on the memory statistics of agents. Nothing here is
//! persisted; the driver refuses a plan that is out of date when it starts.

mod contents;
mod learn;
mod outlook;
mod queue;
mod storage;
mod survey;
mod time_left;

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use parking_lot::Mutex;
use rackferry_fleet::{
    BatchId, Dedup, EvacuationId, EvacuationRequest, Plan, RackName, Survey, VmName,
};
use rackferry_forecast::{Calibration, Class, PlanForecast, Planning, TimeLeft, core_bytes};
use serde::Deserialize;
use tonic::Status;

use crate::convert;

pub use contents::Contents;
pub use learn::learn;
use outlook::Outlooks;
use queue::{PlanQueue, Turn};
pub use storage::{advice_for_moves, advice_for_site};
pub use survey::survey;
pub use time_left::count_down;

/// Evacuations whose forecasts are kept.
const FORECASTS: usize = 64;
/// Batches of moves whose forecasts are kept.
const BATCH_FORECASTS: usize = 256;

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

/// Plans, forecasts, and learns from what became of them.
#[derive(Clone, Debug, Default)]
pub struct Forecaster {
    placement: Placement,
    contents: Contents,
    kept: Arc<Mutex<Kept>>,
    plans: PlanQueue,
    outlooks: Outlooks,
}

#[derive(Debug, Default)]
struct Kept {
    forecasts: BTreeMap<EvacuationId, Arc<PlanForecast>>,
    batches: BTreeMap<BatchId, Arc<PlanForecast>>,
    /// The time left of running evacuations, where it is known, with the time of the estimate.
    left: BTreeMap<EvacuationId, (Instant, Arc<TimeLeft>)>,
    calibration: Calibration<Class>,
}

impl Forecaster {
    /// Places VMs by this.
    pub fn new(placement: Placement) -> Self {
        Self { placement, ..Self::default() }
    }

    /// A forecaster for work that must not hold up evacuations: its plans have a queue of their
    /// own.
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
        request: &EvacuationRequest,
    ) -> Result<(Plan, PlanForecast), Status> {
        let dedup = request.options.dedup;
        let prefer_bytes = request.evacuation_options.prefer_bytes;
        let this = self.clone();
        let turn = self.plans.turn().await;
        let planned = turn.run(move || this.planning(dedup).plan(survey, prefer_bytes)).await?;
        planned.map_err(|refusal| convert::refusal(&refusal))
    }

    fn planning(&self, dedup: Dedup) -> Planning<'_, Contents> {
        let by_content = self.placement == Placement::Content;
        let calibration = self.kept.lock().calibration.clone();
        Planning { memories: &self.contents, by_content, dedup, calibration }
    }

    /// What moves will take that a client has planned; none if they are not possible any more.
    /// Cancel safe.
    pub async fn assess(&self, survey: Survey, plan: Plan, dedup: Dedup) -> Option<PlanForecast> {
        let this = self.clone();
        let turn = self.plans.turn().await;
        let assess = turn.run(move || this.planning(dedup).assess(survey, &plan));
        assess.await.ok()?
    }

    /// Keeps what was forecast for an evacuation that begins.
    pub fn keep(&self, id: EvacuationId, forecast: PlanForecast) {
        let mut kept = self.kept.lock();
        let left = TimeLeft { all: forecast.all.seconds, vms: BTreeMap::new() };
        kept.left.insert(id, (Instant::now(), Arc::new(left)));
        kept.forecasts.insert(id, Arc::new(forecast));
        while kept.forecasts.len() > FORECASTS {
            kept.forecasts.pop_first();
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
        turn.run(move || core_bytes(&survey, &this.contents, dedup)).await
    }

    /// Keeps what was forecast for a batch of moves that begins.
    pub fn keep_batch(&self, id: BatchId, forecast: PlanForecast) {
        let mut kept = self.kept.lock();
        kept.batches.insert(id, Arc::new(forecast));
        while kept.batches.len() > BATCH_FORECASTS {
            kept.batches.pop_first();
        }
    }

    /// What was forecast for a batch of moves, if that is known.
    pub fn batch_forecast(&self, id: BatchId) -> Option<Arc<PlanForecast>> {
        self.kept.lock().batches.get(&id).cloned()
    }

    /// The time left of an evacuation, from now on.
    pub fn time_left(&self, id: EvacuationId) -> Option<TimeLeft> {
        let (estimated, left) = self.kept.lock().left.get(&id).cloned()?;
        let age = estimated.elapsed().as_secs_f64();
        (age < left.all.high).then(|| left.after(age))
    }

    /// What was forecast for an evacuation, if that is known.
    pub fn forecast(&self, id: EvacuationId) -> Option<Arc<PlanForecast>> {
        self.kept.lock().forecasts.get(&id).cloned()
    }
}
