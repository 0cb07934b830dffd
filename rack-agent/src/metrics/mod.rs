//! Metrics of the agent. [`METRICS`] is the whole list; docs/monitor.md shows it to operators, and
//! a test compares the two.
//!
//! Sessions are metered while they last, so that a rate is true at any moment. Where no
//! `metrics_listen` is set nothing here costs anything.

mod fallback;
mod rdma;

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rackferry_agent_core::Side;
use rackferry_dedup_index::PAGE_SIZE;
use rackferry_metrics::{
    BUILD_INFO, CA_EXPIRY, CERTIFICATE_EXPIRY, REFUSED, certificates, refused,
};
use rackferry_migrator::rack::Rack;
use rackferry_migrator::rack::images::ImageFigures;
use rackferry_migrator::stats::Totals;
use rackferry_model::Metric;
use rackferry_tls::{Admission, Tls};

use fallback::FALLBACKS;
pub use fallback::{Fallback, count_earlier_fallbacks};
use rdma::{
    ARENA_DAMAGED, ARENA_SLOTS, RDMA_CORE_BYTES, RDMA_CORE_FALLBACKS, RDMA_ERRORS, RDMA_FALLBACKS,
    RDMA_QUEUE_PAIRS, RDMA_READS, RDMA_REGISTERED,
};
pub use rdma::{
    arena_damaged, rdma_core_fallback, rdma_core_read, rdma_ended, rdma_fallback, rdma_reads,
    rdma_sizes,
};

/// Time between two looks at sizes.
pub(crate) const SAMPLE_EVERY: Duration = Duration::from_secs(5);

const BYTES: &str = "rackferry_bytes_total";
const STAGE_SECONDS: &str = "rackferry_stage_seconds_total";
const MIGRATIONS: &str = "rackferry_migrations_total";
const VERIFY_FAILURES: &str = "rackferry_page_verify_failures_total";
const ACTIVE_STREAMS: &str = "rackferry_active_streams";
const INDEX_ENTRIES: &str = "rackferry_dedup_index_entries";
const INDEX_BYTES: &str = "rackferry_dedup_index_bytes";
const CONTENT_ENTRIES: &str = "rackferry_dedup_content_entries";
const SCANNED_BYTES: &str = "rackferry_scanned_bytes_total";
const SCANNED_CONTENTS: &str = "rackferry_scanned_contents";
const PRESENT_CONTENTS: &str = "rackferry_present_contents";
const UNSCANNED_VMS: &str = "rackferry_unscanned_vms";
const LEFT_BYTES: &str = "rackferry_left_bytes";
const IMAGES: &str = "rackferry_indexed_images";
const IMAGE_BYTES: &str = "rackferry_image_bytes_total";
const HOOK_FAILURES: &str = "rackferry_hook_failures_total";
const CHECKPOINTS: &str = "rackferry_checkpoints_total";
const CHECKPOINT_BYTES: &str = "rackferry_checkpoint_bytes_total";
const CHECKPOINT_AGE: &str = "rackferry_checkpoint_age_seconds";
const CONNECTED: &str = "rackferry_coordinator_connected";

/// Every metric.
pub const METRICS: [Metric; 34] = [
    Metric::counter(BYTES, "Bytes of guest memory and of the core link, by kind"),
    Metric::counter(STAGE_SECONDS, "CPU time of sessions in whole seconds, by side and stage"),
    Metric::counter(MIGRATIONS, "Finished migration sessions by side and outcome"),
    Metric::counter(VERIFY_FAILURES, "Pages from rack neighbours that did not match their digest"),
    Metric::gauge(ACTIVE_STREAMS, "Running migration sessions by side"),
    Metric::gauge(INDEX_ENTRIES, "Entries of this host's shard of the content index"),
    Metric::gauge(INDEX_BYTES, "Memory used by this host's shard of the content index, bytes"),
    Metric::gauge(CONTENT_ENTRIES, "Pages of this host's guests that neighbours may fetch"),
    Metric::gauge(ARENA_SLOTS, "Pages of the arena, by state"),
    Metric::counter(ARENA_DAMAGED, "Damaged pages found in the arena and dropped"),
    Metric::counter(RDMA_READS, "Pages read from rack neighbours by RDMA, by outcome"),
    Metric::counter(RDMA_FALLBACKS, "Requests that went over TCP instead of RDMA, by reason"),
    Metric::counter(RDMA_CORE_BYTES, "Bytes read from sources of migrations by RDMA"),
    Metric::counter(RDMA_CORE_FALLBACKS, "Migrations that used TCP instead of RDMA, by reason"),
    Metric::counter(RDMA_ERRORS, "Failed batches of RDMA READs by status"),
    Metric::gauge(RDMA_QUEUE_PAIRS, "RDMA queue pairs by side"),
    Metric::gauge(RDMA_REGISTERED, "Memory registered with the RDMA device by use, bytes"),
    Metric::counter(SCANNED_BYTES, "Guest memory scanned for shared pages, bytes"),
    Metric::gauge(SCANNED_CONTENTS, "Pages that scans found in this host's guests"),
    Metric::gauge(PRESENT_CONTENTS, "Pages known to be present in the rack, in this host's shard"),
    Metric::gauge(UNSCANNED_VMS, "Running VMs that cannot be scanned"),
    Metric::gauge(LEFT_BYTES, "Memory kept of departed VMs, bytes"),
    Metric::gauge(IMAGES, "Disk images whose blocks serve arriving VMs"),
    Metric::counter(IMAGE_BYTES, "Bytes of those images, by use"),
    Metric::counter(HOOK_FAILURES, "Hooks that failed after a VM had moved or stayed"),
    Metric::counter(FALLBACKS, "Steps of migrations that took a second-best way, by kind"),
    Metric::counter(CHECKPOINTS, "Checkpoints of this host's protected VMs"),
    Metric::counter(CHECKPOINT_BYTES, "Bytes sent to their backups"),
    Metric::gauge(CHECKPOINT_AGE, "Age of the oldest backup on this host, seconds"),
    Metric::gauge(CONNECTED, "1 while connected to the leading coordinator, else 0"),
    Metric::gauge(CERTIFICATE_EXPIRY, "Expiry of this host's certificate, Unix time in seconds"),
    Metric::gauge(
        CA_EXPIRY,
        "Expiry of the site's CA, Unix time in seconds; the earliest of several",
    ),
    Metric::counter(REFUSED, "Refused connections to the page server, by reason"),
    Metric::gauge(BUILD_INFO, "Always 1; the version is a label"),
];

/// How sessions end, as [`migration_ended`] is told, by side.
const ENDS: [(Side, [&str; 5]); 2] = [
    (Side::Source, ["moved", "rolled_back", "vm_lost", "stopped", "not_begun"]),
    (Side::Target, ["running", "discarded", "left_loaded", "stuck", "not_begun"]),
];

/// Tells the recorder what the metrics mean, and shows what sessions count: a rate needs a value
/// from before the first step.
pub fn describe() {
    rackferry_metrics::describe(&METRICS, crate::VERSION);
    for (side, ends) in ENDS {
        Meter::new(side).read(&Totals::default());
        ends.into_iter().for_each(|outcome| migrations_ended(side, outcome, 0));
    }
    ::metrics::counter!(HOOK_FAILURES).increment(0);
    checkpointed(0, 0);
    checkpoint_age(Duration::ZERO);
}

pub(crate) fn checkpointed(count: u64, wire_bytes: u64) {
    ::metrics::counter!(CHECKPOINTS).increment(count);
    ::metrics::counter!(CHECKPOINT_BYTES).increment(wire_bytes);
}

pub(crate) fn checkpoint_age(oldest: Duration) {
    ::metrics::gauge!(CHECKPOINT_AGE).set(oldest);
}

/// A hook has failed when nothing could be refused any more.
pub fn hook_failed() {
    ::metrics::counter!(HOOK_FAILURES).increment(1);
}

/// Notes the state of the agent's connections and certificates.
pub(crate) fn sample_connections(is_connected: bool, tls: Option<&Tls>, admission: &Admission) {
    ::metrics::gauge!(CONNECTED).set(if is_connected { 1.0 } else { 0.0 });
    if let Some(tls) = tls {
        certificates(tls.expires(), tls.ca_expires());
    }
    refused(admission.refusals().map(|(why, count)| (why.as_str(), count)));
}

/// Notes the sizes of this host's part of its rack.
pub(crate) fn sample_rack(rack: &Rack, left_bytes: u64) {
    sizes(rack.shard.len(), rack.shard.bytes(), rack.store.len());
    rdma::arena(rack.store.arena_use());
    contents(rack.store.scanned(), rack.present.len(), left_bytes);
    images(rack.store.images.count(), rack.store.images.figures());
}

fn images(count: usize, ImageFigures { read, stale, skipped }: ImageFigures) {
    ::metrics::gauge!(IMAGES).set(count as f64);
    for (kind, blocks) in [("read", read), ("stale", stale), ("skipped", skipped)] {
        ::metrics::counter!(IMAGE_BYTES, "kind" => kind).absolute(blocks * PAGE_SIZE as u64);
    }
}

pub(crate) fn image_scanned(bytes: u64) {
    ::metrics::counter!(IMAGE_BYTES, "kind" => "scanned").increment(bytes);
}

fn sizes(index_entries: usize, index_bytes: usize, content_entries: usize) {
    ::metrics::gauge!(INDEX_ENTRIES).set(index_entries as f64);
    ::metrics::gauge!(INDEX_BYTES).set(index_bytes as f64);
    ::metrics::gauge!(CONTENT_ENTRIES).set(content_entries as f64);
}

fn contents(scanned: usize, present: usize, left_bytes: u64) {
    ::metrics::gauge!(SCANNED_CONTENTS).set(scanned as f64);
    ::metrics::gauge!(PRESENT_CONTENTS).set(present as f64);
    ::metrics::gauge!(LEFT_BYTES).set(left_bytes as f64);
}

/// Counts guest memory that was scanned for contents.
pub fn scanned(bytes: usize) {
    ::metrics::counter!(SCANNED_BYTES).increment(bytes as u64);
}

/// Notes how many VMs cannot be scanned.
pub fn unscanned(vms: usize) {
    ::metrics::gauge!(UNSCANNED_VMS).set(vms as f64);
}

/// Counts a migration that ended on this side.
pub fn migration_ended(side: Side, outcome: &'static str) {
    debug_assert!(
        ENDS.iter().any(|(of, ends)| *of == side && ends.contains(&outcome)),
        "{outcome}"
    );
    migrations_ended(side, outcome, 1);
}

fn migrations_ended(side: Side, outcome: &'static str, count: u64) {
    ::metrics::counter!(MIGRATIONS, "side" => word(side), "outcome" => outcome).increment(count);
}

fn word(side: Side) -> &'static str {
    match side {
        Side::Source => "source",
        Side::Target => "target",
    }
}

/// CPU time of all sessions, in nanoseconds, by side and stage: what is less than a second is kept
/// for later.
static STAGES: LazyLock<[Vec<AtomicU64>; 2]> = LazyLock::new(|| {
    [(); 2].map(|()| Totals::default().stages().iter().map(|_| AtomicU64::new(0)).collect())
});

/// Adds CPU time to a stage; the stage's whole seconds since the agent began.
fn stage_seconds(side: Side, stage: usize, nanoseconds: u64) -> u64 {
    let sum = &STAGES[side as usize][stage];
    let before = sum.fetch_add(nanoseconds, Ordering::Relaxed);
    Duration::from_nanos(before + nanoseconds).as_secs()
}

/// Feeds the figures of one session to the metrics; counts as an active stream until it is dropped.
#[derive(Debug)]
pub struct Meter {
    side: Side,
    seen: Totals,
}

impl Meter {
    /// Makes the meter of a session that begins.
    #[must_use]
    pub fn new(side: Side) -> Self {
        ::metrics::gauge!(ACTIVE_STREAMS, "side" => word(side)).increment(1.0);
        Self { side, seen: Totals::default() }
    }

    /// Takes a reading of the session's counters: what is new since the last one is added.
    pub fn read(&mut self, now: &Totals) {
        let was = std::mem::replace(&mut self.seen, *now);
        for ((kind, now), (_, was)) in now.bytes().into_iter().zip(was.bytes()) {
            ::metrics::counter!(BYTES, "kind" => kind).increment(now.saturating_sub(was));
        }
        let stages = now.stages().into_iter().zip(was.stages());
        for (at, ((stage, now), (_, was))) in stages.enumerate() {
            let labels = [("side", word(self.side)), ("stage", stage)];
            let seconds = stage_seconds(self.side, at, now.saturating_sub(was));
            ::metrics::counter!(STAGE_SECONDS, &labels).absolute(seconds);
        }
        let failures = now.verify_failures.saturating_sub(was.verify_failures);
        ::metrics::counter!(VERIFY_FAILURES).increment(failures);
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        ::metrics::gauge!(ACTIVE_STREAMS, "side" => word(self.side)).decrement(1.0);
    }
}

#[cfg(test)]
mod tests {
    use metrics_exporter_prometheus::PrometheusBuilder;
    use rackferry_metrics::testing;
    use rackferry_migrator::rack::ArenaUse;

    use super::*;

    /// What `/metrics` shows after `act`.
    fn shown(act: impl FnOnce()) -> String {
        let recorder = PrometheusBuilder::new().build_recorder();
        let handle = recorder.handle();
        ::metrics::with_local_recorder(&recorder, act);
        handle.render()
    }

    #[test]
    fn every_metric_is_in_the_manual_and_no_other() {
        testing::is_in_the_manual(&METRICS, include_str!("../../../docs/monitor.md"), "Metrics");
    }

    #[test]
    fn every_stage_and_every_kind_is_in_the_manual() {
        let manual = include_str!("../../../docs/monitor.md");
        let begins = format!("| `{STAGE_SECONDS}`");
        let row = manual.lines().find(|line| line.starts_with(&begins)).unwrap();
        let totals = Totals::default();
        let stages: Vec<_> =
            totals.stages().iter().map(|(stage, _)| format!("`{stage}`")).collect();
        assert!(row.contains(&stages.join(" ")), "{row}");
        for (kind, _) in totals.bytes() {
            assert!(manual.contains(&format!("\n| `{kind}` | ")), "{kind}");
        }
    }

    #[test]
    fn alerts_see_the_first_step() {
        let page = shown(|| {
            describe();
            refused(Admission::default().refusals().map(|(why, count)| (why.as_str(), count)));
        });
        let rules = include_str!("../../../docs/alerts/rackferry.rules.yaml");
        testing::counts_from_the_start(&METRICS, &page, rules);
        let manual = include_str!("../../../docs/monitor.md");
        for (side, ends) in ENDS {
            let side = word(side);
            let listed = ends.map(|end| format!("`{end}`")).join(" ");
            assert!(manual.contains(&format!("{side}: {listed}")), "{listed}");
            for end in ends {
                let line = format!("{MIGRATIONS}{{side=\"{side}\",outcome=\"{end}\"}} 0\n");
                assert!(page.contains(&line), "{line}{page}");
            }
        }
    }

    /// What an agent shows when there is something of everything.
    fn all() -> String {
        shown(|| {
            describe();
            ::metrics::gauge!(CONNECTED).set(1.0);
            sizes(1, 2, 3);
            rdma::arena(ArenaUse::default());
            Fallback::Confirm.report("web", "refused");
            arena_damaged(1);
            rdma_reads(2, 1);
            rdma_fallback("busy");
            rdma_core_read(1);
            rdma_core_fallback("failed");
            rdma_ended("flushed");
            rdma_sizes([1, 2], [3, 4]);
            contents(1, 2, 3);
            images(1, ImageFigures::default());
            scanned(4);
            unscanned(5);
            certificates(4, 5);
            refused([("address", 6)]);
            let mut meter = Meter::new(Side::Source);
            meter.read(&Totals { verify_failures: 1, ..Totals::default() });
            migration_ended(Side::Source, "moved");
        })
    }

    #[test]
    fn every_metric_is_shown_with_its_type() {
        testing::is_shown(&METRICS, &all());
    }

    #[test]
    fn promtool_has_no_objections() {
        testing::promtool_accepts(&all());
    }

    #[test]
    fn readings_add_up_and_a_stream_ends_with_its_meter() {
        let text = shown(|| {
            let mut meter = Meter::new(Side::Target);
            for n in 1..=3 {
                meter.read(&Totals {
                    wire_bytes: n * 10,
                    hash_ns: n * 500_000_000,
                    ..Totals::default()
                });
            }
        });
        assert!(text.contains("rackferry_bytes_total{kind=\"wire\"} 30\n"), "{text}");
        assert!(text.contains("rackferry_active_streams{side=\"target\"} 0\n"), "{text}");
        // Half a second is kept for later; whichever session it is then.
        assert!(text.contains("side=\"target\",stage=\"hash\"} 1\n"), "{text}");
        let text = shown(|| {
            Meter::new(Side::Target).read(&Totals { hash_ns: 500_000_000, ..Totals::default() });
        });
        assert!(text.contains("side=\"target\",stage=\"hash\"} 2\n"), "{text}");
    }
}
