//! Compares forecasts with results, to correct later forecasts.

use std::{collections::BTreeSet, time::Duration};

use rackferry_fleet::{End, EvacuationId, MigrationView, Published, Revision, Stage};
use rackferry_forecast::{Class, Estimate, Forecast, Measured};

use super::Forecaster;
use crate::{driver::Handle, metrics};

/// How often ends are looked for.
const EVERY: Duration = Duration::from_secs(2);

/// Learns for as long as the program runs. Cancel safe.
pub async fn learn(forecaster: Forecaster, handle: Handle) {
    let mut shown = handle.changes();
    let mut known = None;
    let mut learned = BTreeSet::new();
    while shown.changed().await.is_ok() {
        let published = shown.borrow_and_update().clone();
        if let Some(published) = published {
            known = forecaster.learn_from(&published, known, &mut learned);
        }
        tokio::time::sleep(EVERY).await;
    }
}

impl Forecaster {
    /// Learns from what has ended since a state; returns the state that it has seen.
    fn learn_from(
        &self,
        published: &Published,
        known: Option<Revision>,
        learned: &mut BTreeSet<EvacuationId>,
    ) -> Option<Revision> {
        // What ended before this coordinator led was not its forecast.
        let revision = published.revision();
        let Some(known) = known.filter(|&known| published.follows(known)) else {
            return Some(revision);
        };
        for view in published.migrations_since(known) {
            self.learn_migration(&view);
        }
        learned.retain(|id| self.forecast(*id).is_some());
        let ended = published.evacuation_records().filter(|record| record.ended.is_some());
        for record in ended.filter(|record| !record.cancelled) {
            let Some(forecast) = self.forecast(record.id).filter(|_| learned.insert(record.id))
            else {
                continue;
            };
            let Some(view) = published.evacuation(record.id) else { continue };
            if view.migrations.iter().any(|one| one.record.result.unsaved.is_some()) {
                continue;
            }
            let ended = record.ended.unwrap_or(record.created);
            let stops = view.migrations.iter().map(|one| one.record.result.figures.blackout_ms);
            let measured = Measured {
                core_bytes: view.totals.counters.wire as f64,
                seconds: ended.since(record.created) as f64 / 1e9,
                stop_ms: f64::from(stops.max().unwrap_or(0)),
            };
            let has_unread = forecast.vms.values().any(|vm| vm.has_unread_disks)
                || record.definitions.iter().any(|one| one.has_disks);
            self.note(
                Class::Evacuation(record.options.dedup, forecast.bottleneck, forecast.rung),
                &learnable(forecast.before, has_unread),
                &forecast.all,
                &measured,
            );
        }
        Some(revision)
    }

    fn learn_migration(&self, view: &MigrationView<'_>) {
        let record = view.record;
        let Stage::Ended { end: End::Moved, at, .. } = &record.stage else { return };
        // What has saved nothing says nothing about the error of forecasts of savings.
        if record.result.unsaved.is_some() {
            return;
        }
        let forecast = match (record.evacuation, record.batch) {
            (Some(id), _) => self.forecast(id),
            (None, Some(id)) => self.batch_forecast(id),
            (None, None) => None,
        };
        let Some(forecast) = forecast else { return };
        let Some(vm) = forecast.vms.get(&record.vm) else { return };
        let measured = Measured {
            core_bytes: record.result.counters.wire as f64,
            seconds: record.started.map_or(0.0, |started| at.since(started) as f64 / 1e9),
            stop_ms: f64::from(record.result.figures.blackout_ms),
        };
        let class = Class::Migration(record.options.dedup, forecast.bottleneck, forecast.rung);
        self.note(class, &learnable(vm.before, vm.has_unread_disks), &vm.forecast, &measured);
    }

    fn note(&self, class: Class, before: &Forecast, shown: &Forecast, measured: &Measured) {
        self.kept.lock().calibration.observe(class, before, measured);
        let of = match class {
            Class::Migration(..) => "migration",
            Class::Evacuation(..) => "evacuation",
        };
        metrics::forecast_error(of, shown, measured);
    }
}

/// The bytes and the time of unread disks are upper bounds, whose errors say nothing of other
/// forecasts. The calibration skips figures that are zero.
fn learnable(mut before: Forecast, has_unread_disks: bool) -> Forecast {
    if has_unread_disks {
        before.core_bytes = Estimate::default();
        before.seconds = Estimate::default();
    }
    before
}
