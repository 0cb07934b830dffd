//! What the evacuation of prepared racks or hosts would take if it began now.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use rackferry_fleet::{Moment, PreparationId, PreparationView};
use rackferry_forecast::PlanForecast;
use rackferry_model::preparation::PreparedState;
use tokio::sync::Mutex;
use tonic::Status;

use super::{Forecaster, PlanQueue, survey};
use crate::driver::Handle;

/// A forecast is made anew after this time, even if no round has ended.
const LASTS: Duration = Duration::from_secs(10);
/// Dashboards ask every second, so each preparation gets at most one part in so many of a core.
const REST: u32 = 20;

/// The latest forecast of each preparation.
#[derive(Clone, Debug, Default)]
pub(super) struct Outlooks {
    made: Arc<Mutex<BTreeMap<PreparationId, Made>>>,
    /// No evacuation waits for these plans.
    plans: PlanQueue,
}

#[derive(Debug)]
struct Made {
    at: Instant,
    took: Duration,
    /// A repeated `prepare` keeps the ID, but may have other VMs and targets.
    created: Moment,
    state: PreparedState,
    rounds: u64,
    forecast: Option<Arc<PlanForecast>>,
}

impl Made {
    fn holds_for(&self, view: &PreparationView) -> bool {
        let age = self.at.elapsed();
        let is_current = self.rounds == view.rounds && age < LASTS;
        let is_alike = self.created == view.created && self.state == view.state();
        is_alike && (is_current || age < self.took * REST)
    }
}

impl Forecaster {
    /// The forecast of each preparation; none if no running VM of it could leave now. Cancel safe.
    pub async fn outlooks(
        &self,
        handle: &Handle,
        views: &[PreparationView],
    ) -> Result<Vec<Option<Arc<PlanForecast>>>, Status> {
        let mut made = self.outlooks.made.lock().await;
        made.retain(|_, one| one.at.elapsed() < LASTS.max(one.took * REST));
        let mut all = Vec::new();
        for view in views {
            if !made.get(&view.id).is_some_and(|one| one.holds_for(view)) {
                let began = Instant::now();
                let forecast = self.outlook(handle, view).await?;
                let (at, took) = (Instant::now(), began.elapsed());
                let (created, state, rounds) = (view.created, view.state(), view.rounds);
                made.insert(view.id, Made { at, took, created, state, rounds, forecast });
            }
            all.push(made[&view.id].forecast.clone());
        }
        Ok(all)
    }

    /// A refusal is no error here: `plan` says why the VMs cannot leave.
    async fn outlook(
        &self,
        handle: &Handle,
        view: &PreparationView,
    ) -> Result<Option<Arc<PlanForecast>>, Status> {
        let request = view.evacuation();
        let dedup = request.options.dedup;
        let Ok(Some(survey)) = survey(handle, request).await? else { return Ok(None) };
        let this = self.clone();
        let turn = self.outlooks.plans.turn().await;
        let planned = turn.run(move || this.planning(dedup).plan(survey, false)).await?;
        let forecast = planned.ok().map(|(_, forecast)| forecast);
        Ok(forecast.filter(|forecast| !forecast.vms.is_empty()).map(Arc::new))
    }
}
