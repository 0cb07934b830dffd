//! Samples QEMU's state and the session's counters, for progress reports and the forecast of the
//! pause.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rackferry_dedup_index::PAGE_SIZE;
use rackferry_migrator_protocol::session::predict::{self, Sample};
use rackferry_migrator_protocol::session::source::Event;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::Input;
use crate::pace::Pace;
use crate::sender::flow::{Flow, Steering};
use crate::stats::{Counters, Totals};
use crate::vm::{LeavingVm, Pages, Sent};

/// Time between two looks: short beside a pass, long beside a query.
const INTERVAL: Duration = Duration::from_millis(60);

/// The time between two looks while the end of the first pass is far: queries cost QEMU and libvirt
/// CPU time.
const LONG_INTERVAL: Duration = Duration::from_millis(250);

/// Rates are taken over about this time.
const SMOOTHING: f64 = 0.3;

/// Seconds over which the rate of rewritten pages is taken: about as long as a pause.
const MEASURED_OVER: f64 = 0.25;

/// Pages that keep more of their bytes outrun the link only by an error of measurement.
const SHRUNK: f64 = 0.8;

/// What QEMU's socket holds while QEMU has more to send: Linux's default send buffer.
const SOCKET_BYTES: u64 = 208 << 10;

/// What this host gets through before anything was measured, guest bytes per second.
const LOCAL_RATE_START: f64 = 300e6;

/// How far a copy is. Everything in bytes and bytes per second.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Progress {
    /// Part of the first full pass, 0..1; only rises.
    pub pass1_ratio: f64,
    /// Number of the pass, from 1.
    pub round: u32,
    /// Dirty memory QEMU has still to send.
    pub remaining_bytes: u64,
    /// Rate at which the guest dirties memory.
    pub dirty_rate: u64,
    /// Rate at which bytes go over the core link.
    pub send_rate: u64,
    /// How long the VM would be stopped now, milliseconds.
    pub predicted_stop_ms: u32,
    /// Guest bytes per second at which the last pass would go; 0 if that is not known.
    pub last_pass_rate: u64,
    /// Guest bytes per second at which rewritten pages have crossed lately.
    pub measured_rate: u64,
    /// How long it takes to deliver what QEMU has sent already, milliseconds.
    pub queue_ms: u32,
    /// How long it may be stopped, milliseconds; `u32::MAX`: as long as it takes.
    pub limit_ms: u32,
    /// The first full pass is over.
    pub first_pass_done: bool,
    /// The switchover has begun: the session holds a slot, or QEMU did not wait for one.
    pub switching: bool,
    /// Counters so far.
    pub totals: Totals,
}

pub(super) struct Sampler {
    /// The flows of the main stream, then of the pipelines.
    pub flows: Vec<Arc<Flow>>,
    pub counters: Vec<Arc<Counters>>,
    pub pace: Arc<Pace>,
    pub limit_ms: u32,
}

/// Rates between two looks.
#[derive(Debug, Clone, Copy)]
struct Trend {
    at: Instant,
    totals: Totals,
    wire_rate: f64,
    peak_wire_rate: f64,
    wire_ratio: f64,
    local_rate: f64,
    /// Without references, as the last pass has none.
    measured_rate: f64,
    queue_ms: f64,
    pass1_ratio: f64,
}

impl Sampler {
    /// Runs until the session ends or QEMU leaves its active state.
    pub async fn run(self, vm: Arc<dyn LeavingVm>, inputs: mpsc::Sender<Input>) {
        let mut trend = Trend::new(self.totals());
        let began = Instant::now();
        let mut interval = INTERVAL;
        loop {
            sleep(INTERVAL).await;
            // Zeros end the first pass sooner than expected, and the stop waits for the next look.
            let flow = &self.flows[self.flows.len() - 1];
            let _ = timeout(interval - INTERVAL, flow.first_pass_read()).await;
            let pages = match vm.sent().await {
                Some(Sent::Pages(pages)) => pages,
                Some(Sent::Failed(why)) => {
                    let _ = inputs.send(Input::Event(Event::QemuFailed(why))).await;
                    return;
                }
                Some(Sent::All) => return,
                Some(Sent::Unknown) | None => continue,
            };
            let progress = self.look(&pages, &mut trend);
            let left = if progress.first_pass_done { 0 } else { pages.left_bytes };
            let soonest_end = Duration::from_secs_f64(left as f64 / trend.local_rate);
            // Zeros go faster, so a short migration is sampled often throughout.
            interval = soonest_end.min(began.elapsed() / 4).clamp(INTERVAL, LONG_INTERVAL);
            if inputs.send(Input::Progress(Box::new(progress))).await.is_err() {
                return;
            }
        }
    }

    fn totals(&self) -> Totals {
        self.counters.iter().map(|counters| counters.totals()).sum()
    }

    fn look(&self, pages: &Pages, trend: &mut Trend) -> Progress {
        let totals = self.totals();
        trend.follow(totals);
        let links = self.flows.iter().map(|flow| flow.link());
        let fastest = links.clone().map(|(.., rate)| rate).fold(trend.peak_wire_rate, f64::max);
        let (in_flight, link_rate) =
            links.fold((0, 0.0), |sum, (bytes, _, rate)| (sum.0 + bytes, sum.1 + rate));
        // Pipelines that take turns each measure the whole link.
        let link_rate = self.pace.held(fastest.min(link_rate));
        let rate = link_rate.max(trend.measured_rate);
        let main = &self.flows[0];
        let queue_bytes =
            predict::queue_bytes(pages.left_bytes, rate, self.limit_ms, main.round_trip());
        let outruns_link = rate > link_rate && trend.wire_ratio < SHRUNK;
        let steering = Steering { queue_bytes, outruns_link };
        self.flows.iter().for_each(|flow| flow.steer(steering));
        let queued: u64 = self.flows[1..].iter().map(|flow| flow.queued()).sum();
        if link_rate > 0.0 {
            let unread = pages.left_bytes.min(SOCKET_BYTES);
            let unsent = ((queued + main.queued()) * PAGE_SIZE as u64 + unread) as f64;
            trend.queue_ms =
                trend.queue_ms.midpoint((unsent / rate + in_flight as f64 / link_rate) * 1e3);
        }
        let first_pass_done = pages.pass > 1;
        let sent = pages.sent_bytes as f64 / pages.total_bytes.max(1) as f64;
        let ratio = if first_pass_done { 1.0 } else { sent };
        trend.pass1_ratio = trend.pass1_ratio.max(ratio.min(1.0));
        // The first pass may read far ahead, and a slow link may need seconds for that.
        let backlog = (main.queued() * PAGE_SIZE as u64).saturating_sub(queue_bytes);
        let sample = Sample {
            remaining_bytes: pages.left_bytes + backlog + queued * PAGE_SIZE as u64,
            in_flight_bytes: in_flight as u64,
            wire_ratio: trend.wire_ratio,
            link_rate,
            local_rate: trend.local_rate,
        };
        Progress {
            pass1_ratio: trend.pass1_ratio,
            round: pages.pass,
            remaining_bytes: pages.left_bytes,
            dirty_rate: pages.dirty_rate,
            send_rate: trend.wire_rate as u64,
            predicted_stop_ms: predict::stop_ms(&sample.with_measured(trend.measured_rate)),
            measured_rate: trend.measured_rate as u64,
            queue_ms: trend.queue_ms as u32,
            last_pass_rate: predict::last_pass_rate(&sample),
            first_pass_done,
            // These two are the session's to say.
            limit_ms: 0,
            switching: false,
            totals,
        }
    }
}

impl Trend {
    fn new(totals: Totals) -> Self {
        Self {
            at: Instant::now(),
            totals,
            wire_rate: 0.0,
            peak_wire_rate: 0.0,
            wire_ratio: 1.0,
            local_rate: LOCAL_RATE_START,
            measured_rate: 0.0,
            queue_ms: 0.0,
            pass1_ratio: 0.0,
        }
    }

    fn follow(&mut self, totals: Totals) {
        let seconds = self.at.elapsed().as_secs_f64().max(1e-3);
        let wire = (totals.wire_bytes - self.totals.wire_bytes) as f64;
        let content = |t: &Totals| t.raw_bytes + t.duplicate_bytes;
        let guest = (content(&totals) - content(&self.totals)) as f64;
        self.wire_rate += (wire / seconds - self.wire_rate) * SMOOTHING;
        self.peak_wire_rate = self.peak_wire_rate.max(self.wire_rate);
        if guest > 0.0 {
            self.wire_ratio += ((wire / guest).min(1.0) - self.wire_ratio) * SMOOTHING;
            self.local_rate = self.local_rate.max(guest / seconds);
        }
        if totals.repeated_contents > 0 {
            let again = |t: &Totals| t.repeated_contents + t.supplied_bytes;
            let rate = (again(&totals) - again(&self.totals)) as f64 / seconds;
            self.measured_rate += (rate - self.measured_rate) * (seconds / MEASURED_OVER).min(1.0);
        }
        self.totals = totals;
        self.at = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use rackferry_migrator_protocol::frame::Ack;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_forecast_counts_the_backlog_although_qemu_has_nothing_left() {
        let flow = Arc::<Flow>::default();
        let flows = vec![flow.clone()];
        let sampler = Sampler { flows, counters: Vec::new(), pace: Arc::default(), limit_ms: 300 };
        let pages = Pages { pass: 2, ..Pages::default() };
        let forecast = || sampler.look(&pages, &mut Trend::new(sampler.totals())).predicted_stop_ms;
        flow.take(1000, 0);
        let mut forecasts = Vec::new();
        // A page takes 4 ms.
        for seq in 0..100 {
            flow.sent(seq, 10 * PAGE_SIZE, (10, 0), None);
            tokio::time::advance(Duration::from_millis(40)).await;
            flow.acked(&Ack { received: seq + 1, resolved: vec![seq], waited: None });
            forecasts.push(forecast());
        }
        // The usual queue of 192 kB is deducted from QEMU's share instead.
        assert_eq!([0, 49, 96].map(|at| forecasts[at] / 100), [37, 18, 0]);
    }
}
