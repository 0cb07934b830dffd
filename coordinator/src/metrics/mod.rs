//! Metrics of a coordinator. [`METRICS`] is the whole list; docs/monitor.md shows it to operators,
//! and tests compare the two.
//!
//! Figures of the fleet are 0 where the coordinator does not lead, so that the sum over all
//! coordinators is the site's. Each migration's end is counted by the coordinator that committed
//! it: the counters of all coordinators add up, also across changes of the leader. Labels are words
//! and names of links: none grows with the number of VMs or hosts.

mod prepared;
mod sample;
#[cfg(test)]
mod tests;

use std::{net::SocketAddr, time::Duration};

use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder};
use rackferry_fleet::End;
use rackferry_forecast::{Forecast, Measured};
use rackferry_metrics::{BUILD_INFO, CA_EXPIRY, CERTIFICATE_EXPIRY, REFUSED, describe};
use rackferry_model::{Metric, MoveVerdict, RejectionReason, Word};
use rackferry_proto::{convert::word, v1::MoveBatch};

use crate::VERSION;

pub use prepared::sample_preparations;
pub use sample::sample;

const TURN_SECONDS: &str = "rackferry_coordinator_turn_seconds";
const COMMIT_SECONDS: &str = "rackferry_coordinator_commit_seconds";
const QUEUE_DEPTH: &str = "rackferry_coordinator_queue_depth";
const LEADS: &str = "rackferry_coordinator_leads";
const TERM: &str = "rackferry_coordinator_term";
const LOG_LAG: &str = "rackferry_coordinator_log_lag_entries";
const MIGRATIONS: &str = "rackferry_coordinator_migrations";
const ENDED: &str = "rackferry_coordinator_migrations_ended_total";
const HOSTS: &str = "rackferry_coordinator_hosts";
const CORDONED: &str = "rackferry_coordinator_hosts_cordoned";
const VMS: &str = "rackferry_coordinator_vms";
const PROBLEMS: &str = "rackferry_coordinator_problems";
const LINK_MIGRATIONS: &str = "rackferry_coordinator_link_migrations";
const LINK_LIMIT: &str = "rackferry_coordinator_link_limit_bytes_per_second";
const LINK_ALLOWED: &str = "rackferry_coordinator_link_allowed_bytes_per_second";
const LINK_RESERVED: &str = "rackferry_coordinator_link_reserved_bytes_per_second";
const LINK_SENT: &str = "rackferry_coordinator_link_sent_bytes_per_second";

const PREPARED_VMS: &str = "rackferry_coordinator_prepared_vms";
const PREPARED_BYTES: &str = "rackferry_coordinator_prepared_bytes";
const PREPARED_AGE: &str = "rackferry_coordinator_prepared_age_seconds";
const PREPARED_LEAVE: &str = "rackferry_coordinator_prepared_evacuation_seconds";

const VERDICTS: &str = "rackferry_coordinator_move_verdicts_total";
const RULES_UNREAD: &str = "rackferry_coordinator_manager_rules_unread_total";
const UNSAVED: &str = "rackferry_coordinator_manager_unsaved_migrations_total";
const FORECAST_ERROR: &str = "rackferry_forecast_error_ratio";

/// Every metric.
const METRICS: [Metric; 29] = [
    Metric::histogram(TURN_SECONDS, "Duration of a leader's turn in seconds, including its commit"),
    Metric::histogram(COMMIT_SECONDS, "Time to commit and apply the changes of a turn, in seconds"),
    Metric::gauge(QUEUE_DEPTH, "Waiting entries by queue"),
    Metric::gauge(LEADS, "1 if this coordinator is the leader, else 0"),
    Metric::gauge(TERM, "Current term of the replicated log"),
    Metric::gauge(LOG_LAG, "Log entries that a coordinator is behind the leader, by its number"),
    Metric::gauge(MIGRATIONS, "Unfinished migrations by phase"),
    Metric::counter(ENDED, "Finished migrations by outcome, each counted by one coordinator"),
    Metric::gauge(HOSTS, "Hosts by state: connected, away or dead"),
    Metric::gauge(CORDONED, "Cordoned hosts"),
    Metric::gauge(VMS, "VMs that have an owner"),
    Metric::gauge(PROBLEMS, "Problems of the site, by code"),
    Metric::gauge(LINK_MIGRATIONS, "Running migrations over a link, by direction"),
    Metric::gauge(
        LINK_LIMIT,
        "Limit of a link for migrations in each direction, bytes per second; 0: no limit",
    ),
    Metric::gauge(
        LINK_ALLOWED,
        "Limit in force on a link, its own or that of evacuations, bytes per second; 0: no limit",
    ),
    Metric::gauge(
        LINK_RESERVED,
        "Sum of the rates assigned to migrations over a link, bytes per second",
    ),
    Metric::gauge(LINK_SENT, "Measured traffic of migrations over a link, bytes per second"),
    Metric::gauge(PREPARED_VMS, "VMs of preparations, by state"),
    Metric::gauge(PREPARED_BYTES, "Memory and storage that prepared content takes at the targets"),
    Metric::gauge(PREPARED_AGE, "Age of the oldest prepared content, in seconds"),
    Metric::gauge(
        PREPARED_LEAVE,
        "Upper end of the longest forecast for an evacuation of prepared sources, in seconds",
    ),
    Metric::counter(VERDICTS, "Moves requested by load balancers, by verdict"),
    Metric::counter(RULES_UNREAD, "Failed reads of the manager's placement rules"),
    Metric::counter(UNSAVED, "Migrations of the manager between racks that have saved nothing"),
    Metric::histogram(
        FORECAST_ERROR,
        "Measured divided by forecast value of migrations and evacuations",
    ),
    Metric::gauge(
        CERTIFICATE_EXPIRY,
        "Expiry of this coordinator's certificate, Unix time in seconds",
    ),
    Metric::gauge(
        CA_EXPIRY,
        "Expiry of the site's CA, Unix time in seconds; the earliest of several",
    ),
    Metric::counter(REFUSED, "Refused connections to the coordinator's port, by reason"),
    Metric::gauge(BUILD_INFO, "Always 1; the version is a label"),
];

/// Bounds of turns and commits: an fsync of a good disk up to what no quorum survives.
const BUCKETS: [f64; 11] = [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5];

/// Bounds of errors of forecasts: 1 is what was forecast.
const RATIOS: [f64; 11] = [0.25, 0.5, 0.7, 0.8, 0.9, 1.0, 1.1, 1.25, 1.5, 2.0, 4.0];

/// Serves `/metrics`.
pub fn serve(addr: SocketAddr) -> Result<(), BuildError> {
    builder()?.with_http_listener(addr).install()?;
    describe(&METRICS, VERSION);
    Ok(())
}

fn builder() -> Result<PrometheusBuilder, BuildError> {
    PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".into()), &BUCKETS)?
        .set_buckets_for_metric(Matcher::Full(FORECAST_ERROR.into()), &RATIOS)
}

/// A turn has taken so long.
pub fn turned(took: Duration) {
    ::metrics::histogram!(TURN_SECONDS).record(took);
}

/// A write has taken so long.
pub fn committed(took: Duration) {
    ::metrics::histogram!(COMMIT_SECONDS).record(took);
}

/// A migration or a whole evacuation has taken so much, and that was forecast.
pub fn forecast_error(of: &'static str, forecast: &Forecast, measured: &Measured) {
    let quantities = [
        ("core_bytes", forecast.core_bytes, measured.core_bytes),
        ("seconds", forecast.seconds, measured.seconds),
        ("stop", forecast.stop_ms, measured.stop_ms),
    ];
    for (quantity, forecast, measured) in quantities {
        if forecast.expected > 0.0 && measured > 0.0 {
            let ratio = measured / forecast.expected;
            ::metrics::histogram!(FORECAST_ERROR, "of" => of, "quantity" => quantity).record(ratio);
        }
    }
}

/// A batch of moves was answered, and not only weighed.
pub fn answered(batch: &MoveBatch) {
    for one in &batch.moves {
        let reason = one.rejection.as_ref().and_then(|why| word(why.reason));
        if let Some(verdict) = word(one.verdict) {
            verdicts(verdict, reason, 1);
        }
    }
}

fn verdicts(verdict: MoveVerdict, reason: Option<RejectionReason>, count: u64) {
    let reason = reason.map_or("", Word::as_str);
    ::metrics::counter!(VERDICTS, "verdict" => verdict.as_str(), "reason" => reason)
        .increment(count);
}

/// Every answer that a move can get.
fn no_verdicts() {
    for &verdict in MoveVerdict::ALL {
        match verdict {
            MoveVerdict::Rejected => {
                RejectionReason::ALL.iter().for_each(|&reason| verdicts(verdict, Some(reason), 0));
            }
            _ => verdicts(verdict, None, 0),
        }
    }
}

/// Placement rules of the manager could not be read.
pub fn rules_unread(count: u64) {
    ::metrics::counter!(RULES_UNREAD).increment(count);
}

/// Migrations of the manager have saved nothing.
pub fn unsaved(count: u64) {
    ::metrics::counter!(UNSAVED).increment(count);
}

/// Migrations have ended so, and that is committed.
pub fn migrations_ended(end: End, count: u64) {
    ::metrics::counter!(ENDED, "outcome" => end.to_string()).increment(count);
}
