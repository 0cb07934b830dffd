//! The bytes that one migration still has to read and send.

use rackferry_dedup_index::Estimate;
use rackferry_fleet::{MigrationView, Phase, Progress, WaitCode};

use crate::VmForecast;

/// Hosts pass over zeros so many times as fast as over other pages.
const ZEROS_FASTER: f64 = 8.0;
/// A scan is out of date once so many times its non-zero pages were read.
const SCAN_OFF: f64 = 1.25;
/// QEMU counts pages as sent that still wait in buffers: up to so many bytes.
const BUFFERED: f64 = 32e6;

/// The state of a VM's migration, as far as it bears on the time left.
#[derive(Clone, Debug, PartialEq)]
pub enum Transfer {
    /// The migration starts when other migrations make room.
    Queued,
    /// Its target is being started.
    Preparing,
    /// The migration waits for something that no forecast covers: a job, an operator, an agent.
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
            Phase::Queued => Self::Queued,
            Phase::Preparing => Self::Preparing,
            _ => Self::Sending(view.progress),
        }
    }
}

/// How far a migration is, beside its forecast.
pub(super) struct Rest<'a> {
    pub planned: &'a VmForecast,
    pub transfer: &'a Transfer,
    /// Seconds for which its target has been prepared.
    pub prepared: f64,
    /// Bytes on core links so far.
    pub sent: f64,
    /// Guest bytes that hosts still pass over, zeros at their lower cost.
    pub work: f64,
    /// The part of the first pass's non-zero pages that is still to come.
    unsent: f64,
    /// Bytes on core links of the pages that the guest has written again.
    dirty: f64,
    /// The rest of the first pass on core links. Expected: at the cost of this VM's pages so far;
    /// high: if nothing shrinks.
    measured: Estimate,
    /// The weight of `measured` beside the forecast, 0 to 1.
    evidence: f64,
}

impl<'a> Rest<'a> {
    pub fn new(planned: &'a VmForecast, transfer: &'a Transfer) -> Self {
        let on_core = f64::from(planned.before.core_bytes.expected > 0.0);
        let (wire, progress) = match transfer {
            Transfer::Queued | Transfer::Preparing | Transfer::Blocked => (0, Progress::none(0)),
            Transfer::Sending(progress) => (progress.counters.wire, *progress),
            Transfer::Over(wire) => (*wire, Progress { pass1_ratio: 1.0, ..Progress::none(0) }),
        };
        let Progress { counters, pass1_ratio, remaining_bytes, .. } = progress;
        let total = planned.job.guest_bytes - planned.disk_bytes;
        let in_qemu = if planned.disk_bytes > 0.0 && pass1_ratio < 1.0 {
            // The ratio includes disks, beside which the memory may be a rounding error.
            (total - counters.logical as f64).max(0.0)
        } else {
            total * (1.0 - pass1_ratio).max(0.0)
        };
        let buffered = if matches!(transfer, Transfer::Over(_)) { 0.0 } else { BUFFERED };
        let memory = (total - counters.logical as f64).max(in_qemu).min(in_qemu + buffered);
        let read = counters.logical.saturating_sub(counters.zero) as f64;
        // A guest may have filled its memory since it was scanned.
        let is_scanned = planned.cost.is_some() && read <= planned.filled_bytes * SCAN_OFF;
        let filled = match counters.logical {
            logical @ 1.. if !is_scanned => memory * read / logical as f64,
            _ => (planned.filled_bytes - read).max(0.0).min(memory),
        };
        let disks = disks_left(planned, &progress);
        let copied = planned.disk_bytes - disks;
        let of_disks = planned.disk_wire_bytes / planned.disk_bytes.max(1.0);
        let disk_cost = match counters.saving.disk_stock_bytes {
            0 => of_disks.min(1.0),
            stock => (counters.saving.disk_wire_bytes as f64 / stock as f64).min(1.0),
        };
        let bytes = planned.before.core_bytes.expected.max(1.0);
        let of_memory = (bytes - planned.disk_wire_bytes).max(0.0) / planned.filled_bytes.max(1.0);
        let memory_wire = wire.saturating_sub(counters.saving.disk_wire_bytes) as f64;
        let only_disks = copied > 0.0 && read == 0.0;
        let page_cost = if only_disks { of_memory } else { memory_wire / read.max(1.0) }.min(1.0);
        let done = (copied + read) / (planned.disk_bytes + read + filled).max(1.0);
        let written = if pass1_ratio < 1.0 { 0.0 } else { remaining_bytes as f64 };
        Self {
            planned,
            transfer,
            prepared: 0.0,
            sent: wire as f64 * on_core,
            work: disks + filled + (memory - filled) / ZEROS_FASTER,
            measured: Estimate {
                low: disks * disk_cost / 2.0
                    + if is_scanned { filled * page_cost / 2.0 } else { 0.0 },
                expected: disks * disk_cost + filled * page_cost,
                high: disks + if is_scanned { filled } else { memory },
            } * on_core,
            evidence: if wire as f64 > bytes { 1.0 } else { done },
            unsent: ((disks * of_disks + filled * of_memory) / bytes).min(1.0),
            dirty: written * (memory_wire / counters.raw.max(1) as f64).min(1.0) * on_core,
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
    /// cost what the others did. The interval covers both. The VM's own measurements replace the
    /// forecast as its first pass proceeds.
    pub fn wire(&self, bias: f64) -> Estimate {
        let Estimate { expected, low, high } = self.planned.before.core_bytes;
        let Self { unsent, sent, measured, evidence, dirty, .. } = *self;
        let blend = |forecast: f64, own: f64| {
            forecast.min(measured.high) * (1.0 - evidence) + own * evidence
        };
        let low = low * bias.min(1.0);
        let high = high * bias.max(1.0);
        let expected = blend(expected * bias * unsent, measured.expected);
        let low = blend((low * unsent).min(low - sent).max(0.0), measured.low);
        // A guest that rewrites more than this hardly converges.
        let most = measured.high + self.planned.filled_bytes / 2.0;
        let high = if sent > self.planned.before.core_bytes.high {
            most
        } else {
            (high * unsent).max(high - sent).min(most)
        };
        Estimate {
            expected: expected + dirty,
            low: low.min(expected) + dirty,
            high: high.max(expected) + dirty,
        }
    }
}

/// Bytes of disks that QEMU has yet to copy. They precede the memory.
fn disks_left(planned: &VmForecast, progress: &Progress) -> f64 {
    let copied = match progress.counters.saving.disk_stock_bytes {
        _ if progress.counters.logical > 0 => planned.disk_bytes,
        // Earlier agents report only the ratio.
        0 => progress.pass1_ratio * planned.job.guest_bytes,
        copied => copied as f64,
    };
    (planned.disk_bytes - copied).max(0.0)
}

#[cfg(test)]
mod tests {
    use rackferry_fleet::{Counters, Manner};

    use super::*;
    use crate::{Ending, Forecast, Job};

    fn planned(bytes: f64, disk_bytes: f64) -> VmForecast {
        let core_bytes = Estimate::exact(bytes);
        let before = Forecast {
            core_bytes,
            seconds: core_bytes,
            stop_ms: core_bytes,
            ending: Ending::Converges,
        };
        VmForecast {
            forecast: before,
            before,
            cost: None,
            manner: Manner { policies: vec![], priority: 0, options: Default::default() },
            job: Job {
                source: 0,
                target: 1,
                lanes: vec![],
                core_bytes: bytes,
                guest_bytes: 8e6 + disk_bytes,
                cpu: vec![],
                rate: 1e9,
                fixed_seconds: 0.0,
            },
            disk_bytes,
            disk_wire_bytes: disk_bytes,
            has_unread_disks: false,
            filled_bytes: 8e6,
        }
    }

    /// Sketches of small VMs have no samples, and writes counted during a boot are far too many.
    #[test]
    fn measurements_overrule_a_forecast_that_is_far_off() {
        // In the last case QEMU has written all its pages to buffers.
        for (bytes, pass1_ratio) in [(4e4, 0.25), (4e10, 0.25), (8e6, 1.0)] {
            let planned = planned(bytes, 0.0);
            let counters = Counters { logical: 2_000_000, wire: 2_000_000, ..Counters::default() };
            let quarter =
                Transfer::Sending(Progress { pass1_ratio, counters, ..Progress::none(0) });
            let left = Rest::new(&planned, &quarter).wire(1.0);
            assert!(left.expected == 6e6 && left.high <= 1e7, "{left:?}");
        }
    }

    #[test]
    fn a_rest_of_unscanned_vms_is_a_guess_unless_one_is_blocked() {
        let small = planned(1e6, 0.0);
        let large = planned(1e8, 0.0);
        let scanned = |vm: &VmForecast| VmForecast { cost: Some(Default::default()), ..vm.clone() };
        let is_guessed = |vms: [&VmForecast; 2], transfer: Transfer| {
            let [one, other] = vms.map(|vm| Rest::new(vm, &transfer));
            crate::countdown::is_guessed(&[&one, &other])
        };
        assert!(is_guessed([&large, &scanned(&small)], Transfer::Queued));
        assert!(!is_guessed([&small, &scanned(&large)], Transfer::Queued));
        assert!(!is_guessed([&small, &large], Transfer::Blocked));
    }

    #[test]
    fn disks_advance_by_copied_bytes_and_cost_what_they_have_so_far() {
        let planned = planned(108e6, 100e6);
        let mut counters = Counters { wire: 5_000_000, ..Counters::default() };
        counters.saving.disk_wire_bytes = 5_000_000;
        counters.saving.disk_stock_bytes = 40_000_000;
        let left = |pass1_ratio, counters| {
            let sending =
                Transfer::Sending(Progress { pass1_ratio, counters, ..Progress::none(0) });
            let rest = Rest::new(&planned, &sending);
            (rest.work, rest.measured.expected)
        };
        assert_eq!(left(0.37, counters), (68e6, 7.5e6 + 8e6));
        assert_eq!(left(0.5, Counters::default()), (54e6, 54e6), "an earlier agent");
        let memory = Counters { logical: 2_000_000, wire: 6_000_000, ..counters };
        assert_eq!(left(0.94, memory), (6e6, 3e6));
    }
}
