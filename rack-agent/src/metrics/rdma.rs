//! Metrics of the arena and of RDMA.

use rackferry_migrator::rack::ArenaUse;

pub(super) const ARENA_SLOTS: &str = "rackferry_arena_slots";
pub(super) const ARENA_DAMAGED: &str = "rackferry_arena_damaged_total";
pub(super) const RDMA_READS: &str = "rackferry_rdma_reads_total";
pub(super) const RDMA_FALLBACKS: &str = "rackferry_rdma_fallbacks_total";
pub(super) const RDMA_CORE_BYTES: &str = "rackferry_rdma_core_bytes_total";
pub(super) const RDMA_CORE_FALLBACKS: &str = "rackferry_rdma_core_fallbacks_total";
pub(super) const RDMA_ERRORS: &str = "rackferry_rdma_errors_total";
pub(super) const RDMA_QUEUE_PAIRS: &str = "rackferry_rdma_queue_pairs";
pub(super) const RDMA_REGISTERED: &str = "rackferry_rdma_registered_bytes";

/// How full the arena is.
pub(super) fn arena(now: ArenaUse) {
    let ArenaUse { slots, filled, leased } = now;
    for (state, count) in
        [("empty", slots - filled), ("filled", filled - leased), ("leased", leased)]
    {
        ::metrics::gauge!(ARENA_SLOTS, "state" => state).set(f64::from(count));
    }
}

/// Contents of the arena were dropped, because a neighbour read something else.
pub fn arena_damaged(contents: usize) {
    ::metrics::counter!(ARENA_DAMAGED).increment(contents as u64);
}

/// Pages were read.
pub fn rdma_reads(matching: usize, mismatching: usize) {
    ::metrics::counter!(RDMA_READS, "outcome" => "read").increment(matching as u64);
    ::metrics::counter!(RDMA_READS, "outcome" => "mismatch").increment(mismatching as u64);
}

/// A request goes over TCP.
pub fn rdma_fallback(reason: &'static str) {
    ::metrics::counter!(RDMA_FALLBACKS, "reason" => reason).increment(1);
}

/// Data of a batch was read from its source.
pub fn rdma_core_read(bytes: usize) {
    ::metrics::counter!(RDMA_CORE_BYTES).increment(bytes as u64);
}

/// A session uses TCP from its start, or from now on.
pub fn rdma_core_fallback(reason: &'static str) {
    ::metrics::counter!(RDMA_CORE_FALLBACKS, "reason" => reason).increment(1);
}

/// A batch of READs has ended with this status; `success` is none that is counted.
pub fn rdma_ended(status: &'static str) {
    if status != "success" {
        ::metrics::counter!(RDMA_ERRORS, "status" => status).increment(1);
    }
}

/// Bytes registered for the arena and for landing, queue pairs that serve and that fetch.
pub fn rdma_sizes([arena, landing]: [u64; 2], [serving, fetching]: [u64; 2]) {
    for (used_for, bytes) in [("arena", arena), ("landing", landing)] {
        ::metrics::gauge!(RDMA_REGISTERED, "use" => used_for).set(bytes as f64);
    }
    for (side, count) in [("serving", serving), ("fetching", fetching)] {
        ::metrics::gauge!(RDMA_QUEUE_PAIRS, "side" => side).set(count as f64);
    }
}
