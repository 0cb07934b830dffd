//! The bytes that one migration still has to read and send.

use rackferry_dedup_index::Estimate;
use rackferry_fleet::{MigrationView, Phase, Progress, WaitCode};

use crate::VmForecast;

/// Hosts pass over zeros so many times as fast as over other pages.
const ZEROS_FASTER: f64 = 8.0;

/// The state of a VM's migration, as far as it bears on the time left.
#[derive(Clone, Debug, PartialEq)]
pub enum Transfer {
    /// It starts when other migrations make room.
    Queued,
    /// It waits for something that no forecast covers: a job, an operator, an agent.
    Blocked,
    Sending(Progress),
    /// With the bytes that it has put on the wire.
    Over(u64),
}

impl From<&MigrationView<'_>> for Transfer {
    fn from(view: &MigrationView<'_>) -> Self {
        use WaitCode::*;
        let has_turn = view.wait.as_ref().is_none_or(|wait| {
            matches!(wait.code, FleetBusy | SourceBusy | TargetBusy | LinkFull | CardBusy)
                || matches!(wait.code, SwitchoverSlot | GroupSuspension)
        });
        match view.phase {
            phase if phase.is_over() => Self::Over(view.record.result.counters.wire),
            phase if phase.is_stuck() || !has_turn => Self::Blocked,
            Phase::Queued | Phase::Preparing => Self::Queued,
            _ => Self::Sending(view.progress),
        }
    }
}

/// How far a migration is, beside its forecast.
pub(super) struct Rest<'a> {
    pub planned: &'a VmForecast,
    pub transfer: &'a Transfer,
    /// Bytes on core links so far.
    pub sent: f64,
    /// Guest bytes that hosts still pass over, zeros at their lower cost.
    pub work: f64,
    /// The part of the first pass's non-zero pages that is still to come.
    unsent: f64,
    /// Bytes on core links of the pages that the guest has written again.
    dirty: f64,
}

impl<'a> Rest<'a> {
    pub fn new(planned: &'a VmForecast, transfer: &'a Transfer) -> Self {
        let on_core = f64::from(planned.before.core_bytes.expected > 0.0);
        let (wire, progress) = match transfer {
            Transfer::Queued | Transfer::Blocked => (0, Progress::none(0)),
            Transfer::Sending(progress) => (progress.counters.wire, *progress),
            Transfer::Over(wire) => (*wire, Progress { pass1_ratio: 1.0, ..Progress::none(0) }),
        };
        let Progress { counters, pass1_ratio, remaining_bytes, .. } = progress;
        let memory = (planned.job.guest_bytes - planned.disk_bytes) * (1.0 - pass1_ratio).max(0.0);
        let read = counters.logical.saturating_sub(counters.zero) as f64;
        let filled = (planned.filled_bytes - read).max(0.0).min(memory);
        // Disks are copied before the memory.
        let disks =
            if pass1_ratio > 0.0 { 0.0 } else { (planned.disk_bytes - wire as f64).max(0.0) };
        let bytes = planned.before.core_bytes.expected.max(1.0);
        let of_memory = (bytes - planned.disk_bytes).max(0.0) / planned.filled_bytes.max(1.0);
        let written = if pass1_ratio < 1.0 { 0.0 } else { remaining_bytes as f64 };
        Self {
            planned,
            transfer,
            sent: wire as f64 * on_core,
            work: disks + filled + (memory - filled) / ZEROS_FASTER,
            unsent: ((disks + filled * of_memory) / bytes).min(1.0),
            dirty: written * (wire as f64 / counters.raw.max(1) as f64).min(1.0) * on_core,
        }
    }

    pub fn is_sending(&self) -> bool {
        matches!(self.transfer, Transfer::Sending(_))
    }

    pub fn is_over(&self) -> bool {
        matches!(self.transfer, Transfer::Over(_))
    }

    /// The bytes that the forecast expects to be sent by now.
    pub fn due(&self) -> f64 {
        self.planned.before.core_bytes.expected * (1.0 - self.unsent)
    }

    /// Bytes still to cross, if the evacuation has so far sent `bias` times what was due.
    ///
    /// Either the forecast's total holds and the costly pages lie unevenly, or the remaining pages
    /// cost what the others did. The interval covers both.
    pub fn wire(&self, bias: f64) -> Estimate {
        let Estimate { expected, low, high } = self.planned.before.core_bytes;
        let by_pages = |total: f64| total * self.unsent + self.dirty;
        let by_total = |total: f64| (total - self.sent).max(self.dirty);
        let (low, high) = (low * bias.min(1.0), high * bias.max(1.0));
        Estimate {
            expected: by_pages(expected * bias),
            low: by_pages(low).min(by_total(low)),
            high: by_pages(high).max(by_total(high)),
        }
    }
}
