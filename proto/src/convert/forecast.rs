//! Conversion of forecasts to the model's views.

use rackferry_model::view;

use crate::v1;

impl From<v1::EvacuationForecast> for view::EvacuationForecast {
    fn from(one: v1::EvacuationForecast) -> Self {
        Self {
            core_bytes: one.core_bytes.unwrap_or_default().into(),
            seconds: one.seconds.map(Into::into),
            longest_stop_ms: one.longest_stop_ms.unwrap_or_default().into(),
            bound_bytes: one.bound_bytes,
            saved_bytes: one.saved_bytes,
            busiest_link: one.busiest_link.map(Into::into),
            fewer_bytes: one.fewer_bytes.map(Into::into),
            busy_jobs: one.busy_jobs,
            vms_waiting: one.vms_waiting,
            stock_bytes: one.stock_bytes,
            disk_bytes: one.disk_bytes,
            vms_unknown: one.vms_unknown,
            vms_diverging: one.vms_diverging,
            prepared: one.prepared.map(Into::into),
        }
    }
}

impl From<v1::PreparedForecast> for view::PreparedForecast {
    fn from(one: v1::PreparedForecast) -> Self {
        Self {
            vms: one.vms,
            age_ms: one.age_ms,
            unprepared_core_bytes: one.unprepared_core_bytes.unwrap_or_default().into(),
            unprepared_seconds: one.unprepared_seconds.unwrap_or_default().into(),
        }
    }
}

impl From<v1::MigrationForecast> for view::MigrationForecast {
    fn from(one: v1::MigrationForecast) -> Self {
        let contents = one.known.then(|| view::ContentForecast {
            new_bytes: one.new_bytes,
            shared_bytes: one.shared_bytes,
            served_bytes: one.served_bytes,
            next_best_rack: Some(one.next_best_rack).filter(|rack| !rack.is_empty()),
            next_best_extra_bytes: one.next_best_extra_bytes,
        });
        Self {
            core_bytes: one.core_bytes.unwrap_or_default().into(),
            seconds: one.seconds.unwrap_or_default().into(),
            stop_ms: one.stop_ms.unwrap_or_default().into(),
            diverges: one.diverges,
            contents,
        }
    }
}

impl From<v1::PlannedFigures> for view::PlannedFigures {
    fn from(one: v1::PlannedFigures) -> Self {
        let [core_bytes, seconds, longest_stop_ms] =
            [one.core_bytes, one.seconds, one.longest_stop_ms]
                .map(|it| it.unwrap_or_default().into());
        Self { core_bytes, seconds, longest_stop_ms }
    }
}
