//! Metrics of preparations.

use metrics::gauge;
use rackferry_fleet::{Moment, PreparationView};
use rackferry_model::{
    Word,
    preparation::{HeldFigures, PreparedKind, PreparedState},
};
use tonic::Status;

use super::{PREPARED_AGE, PREPARED_BYTES, PREPARED_LEAVE, PREPARED_VMS, sample::EVERY};
use crate::{driver::Handle, forecaster::Forecaster};

/// Looks at the preparations now and then until the program ends. A forecast can take seconds, for
/// which the other metrics do not wait.
pub async fn sample_preparations(forecaster: Forecaster, handle: Handle) {
    loop {
        // A coordinator that does not lead knows no preparation.
        look(&forecaster, &handle).await.unwrap_or_default().show();
        tokio::time::sleep(EVERY).await;
    }
}

async fn look(forecaster: &Forecaster, handle: &Handle) -> Result<Prepared, Status> {
    let (views, now) = handle.ask(|fleet, now| (fleet.preparations(), now)).await?;
    let forecasts = forecaster.outlooks(handle, &views).await?;
    let runs =
        |view: &PreparationView| view.vms.iter().any(|vm| vm.step.kind != PreparedKind::ShutOff);
    // Forecasts leave out shut-off domains, so a preparation of only those needs none.
    let due = views.iter().zip(&forecasts).filter(|(view, one)| one.is_some() || runs(view));
    let longest_seconds = longest(due.map(|(_, one)| one.as_ref().map(|it| it.all.seconds.high)));
    Ok(Prepared { views, now, longest_seconds })
}

/// 0 if one is missing: the sources of that preparation may be unable to leave.
fn longest(forecasts: impl IntoIterator<Item = Option<f64>>) -> f64 {
    forecasts.into_iter().try_fold(0.0, |most, one| Some(one?.max(most))).unwrap_or(0.0)
}

#[derive(Default)]
pub(super) struct Prepared {
    views: Vec<PreparationView>,
    now: Moment,
    /// The upper end of the forecast that is longest.
    longest_seconds: f64,
}

impl Prepared {
    pub(super) fn show(&self) {
        let vms = || self.views.iter().flat_map(|view| &view.vms);
        for &state in PreparedState::ALL {
            let count = vms().filter(|vm| vm.state == state).count();
            gauge!(PREPARED_VMS, "state" => state.as_str()).set(count as f64);
        }
        let taken = |bytes: fn(&HeldFigures) -> u64| {
            vms().map(|vm| bytes(&vm.held)).fold(0, u64::saturating_add) as f64
        };
        gauge!(PREPARED_BYTES, "in" => "memory").set(taken(|held| held.taken_memory_bytes));
        gauge!(PREPARED_BYTES, "in" => "storage").set(taken(|held| held.taken_storage_bytes));
        let oldest = vms().filter_map(|vm| vm.fresh).min();
        gauge!(PREPARED_AGE).set(oldest.map_or(0.0, |at| self.now.since(at) as f64 / 1e9));
        gauge!(PREPARED_LEAVE).set(self.longest_seconds);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_forecast_of_one_preparation_does_not_hide_that_another_has_none() {
        assert_eq!(longest([Some(40.0), Some(70.0)]) as u64, 70);
        assert_eq!(longest([Some(40.0), None]) as u64, 0);
    }
}
