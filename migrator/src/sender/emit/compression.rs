//! Which batches of a connection are compressed, and what it has cost that others were not.

use std::time::{Duration, Instant};

use rackferry_dedup_index::PAGE_SIZE;
use rackferry_migrator_protocol::session::ladder::Rung;
use rackferry_migrator_protocol::session::shortage::{Effort, Shortage};
use rackferry_model::Compress;

use super::deltas::SLOW_LINK;
use crate::compress::Compressibility;
use crate::reading::Reading;
use crate::sender::batch::{Batch, Packing};
use crate::sender::flow::Flow;

/// Part of the latest batch in the expected ratio.
const SMOOTHING: f64 = 0.1;
/// Above so many bytes per second, the last pages of a paused VM arrive sooner as they are.
const FAST_LINK: f64 = 500e6;

pub(super) struct Compression {
    mode: Compress,
    pub known: Compressibility,
    shortage: Shortage,
    /// Until when credit was earned.
    earned: Instant,
    /// Part of their bytes that the last compressed batches have saved.
    saving: f64,
}

impl Compression {
    pub fn new(mode: Compress) -> Self {
        let (known, shortage) = Default::default();
        Self { mode, known, shortage, earned: Instant::now(), saving: 0.0 }
    }

    pub fn is_on(&self) -> bool {
        self.mode != Compress::Off
    }

    /// For the next batch, beside so many free `cores`.
    pub fn rung(&mut self, cores: usize, flow: &Flow, reading: &Reading) -> Rung {
        match self.effort(cores, flow, reading) {
            None => Rung::Raw,
            Some(Effort::Fast) => Rung::Lz4,
            Some(Effort::Normal) if self.mode != Compress::Always => Rung::Zstd1,
            Some(Effort::Normal | Effort::High) => Rung::Zstd3,
            Some(Effort::Highest) => Rung::Zstd9,
        }
    }

    fn effort(&mut self, cores: usize, flow: &Flow, reading: &Reading) -> Option<Effort> {
        let passed = std::mem::replace(&mut self.earned, Instant::now()).elapsed();
        // Later passes must outrun the guest.
        if flow.is_first_pass() {
            self.shortage.earn(passed, cores);
        }
        let is_forced = self.mode == Compress::Always || reading.has_time();
        let is_relied_on = flow.steering().is_some_and(|steering| steering.outruns_link);
        let is_optional = !is_forced && !is_relied_on;
        // Deltas keep a target busy, but whole pages would take longer still.
        let target_waits = flow.target_waits().filter(|_| !is_relied_on);
        match self.shortage.effort(cores, target_waits) {
            _ if !self.is_on() || reading.is_bypassed() => None,
            _ if is_optional && reading.is_straight() && flow.bulk_rate() > FAST_LINK => None,
            None | Some(Effort::Fast) if is_forced => Some(Effort::Normal),
            None | Some(Effort::Fast) if is_relied_on && reading.is_straight() => {
                Some(Effort::Normal)
            }
            Some(Effort::High | Effort::Highest) if reading.is_straight() => Some(Effort::Normal),
            effort => effort,
        }
    }

    pub fn packing(&mut self, batch: &Batch, rung: Rung) -> Packing {
        match rung {
            // Deltas leave the link no time for more.
            _ if batch.deltas > 0 => Packing::Always(rung.clamp(Rung::Lz4, Rung::Zstd1)),
            // What differs in similar pages is mostly zeros, and not sent otherwise.
            _ if batch.similar() > 0 => Packing::Always(rung.max(Rung::Lz4)),
            Rung::Raw => Packing::Off,
            _ if batch.sent() > 0 && self.known.is_tried() => Packing::Worthwhile(rung),
            _ => Packing::Off,
        }
    }

    /// Returns the bytes that compression would probably have saved, if it was left out for time.
    pub fn packed(&mut self, batch: &Batch, packing: Packing) -> usize {
        let whole = (batch.sent() * PAGE_SIZE) as f64;
        let Some((rung, (took, cpu))) = packing.rung().zip(batch.packing()) else {
            return if self.known.is_likely() { (whole * self.saving) as usize } else { 0 };
        };
        self.shortage.packed(batch.sent(), took.div_f64(rung.cost()));
        self.shortage.spend(cpu);
        self.shortage.ran(cpu, took);
        self.saving += (1.0 - batch.content_bytes() as f64 / whole - self.saving) * SMOOTHING;
        if packing == Packing::Worthwhile(rung) {
            self.known.note(batch.has_shrunk());
        }
        0
    }

    pub fn sent(&mut self, bytes: usize, mut waited: Duration, flow: &Flow) {
        // On a slow link a bounded backlog fits into the socket, so no write waits.
        let rate = flow.bulk_rate();
        if flow.is_bounded() && (1.0..SLOW_LINK).contains(&rate) {
            waited = waited.max(Duration::from_secs_f64(bytes as f64 / rate));
        }
        self.shortage.sent(bytes, waited);
    }
}

#[cfg(test)]
mod tests {
    use rackferry_migrator_protocol::frame::Ack;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_bounded_first_pass_notices_a_slow_link_although_no_write_waits() {
        for (batch_ms, effort) in [(30, Some(Effort::High)), (1, None)] {
            let (flow, mut compression) = (Flow::default(), Compression::new(Compress::Zstd));
            flow.bound_first_pass(300, false);
            for seq in 0..100 {
                flow.sent(seq, 8 * PAGE_SIZE, (8, 0), None);
                compression.sent(8 * PAGE_SIZE, Duration::ZERO, &flow);
                tokio::time::advance(Duration::from_millis(batch_ms)).await;
                flow.acked(&Ack { received: seq + 1, resolved: vec![seq], waited: None });
            }
            flow.end_first_pass();
            compression.shortage.spend(Duration::from_secs(60));
            assert_eq!(compression.effort(1, &flow, &Reading::default()), effort);
        }
    }
}
