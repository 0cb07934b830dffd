//! The rung for each batch of a connection: the ladder's, within the bounds that the mode and the
//! phase of the migration set (decision 171).

use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rackferry_dedup_index::PAGE_SIZE;
use rackferry_migrator_protocol::frame::Kind;
use rackferry_migrator_protocol::session::ladder::{Rung, Spent};
use rackferry_model::Compress;

use super::deltas::SLOW_LINK;
use crate::compress::Compressibility;
use crate::ladders::SharedLadder;
use crate::limits::WORTH_A_CORE;
use crate::reading::Reading;
use crate::sender::batch::{Batch, Packing};
use crate::sender::flow::Flow;
use crate::stats::{Counters, add};

/// Part of the latest batch in the expected ratio.
const SMOOTHING: f64 = 0.1;
/// Below so many bytes per second, pages arrive sooner with zstd than with lz4.
const MODEST_LINK: f64 = 40e6;
/// Above so many bytes per second, the last pages of a paused VM arrive sooner as they are.
const FAST_LINK: f64 = 500e6;

/// Whether a trial wants a random rung for every batch. Only debug builds ask.
static IS_RANDOM: LazyLock<bool> = LazyLock::new(|| {
    cfg!(debug_assertions) && std::env::var_os("RACKFERRY_RANDOM_RUNGS").is_some()
});

pub(super) struct Compression {
    mode: Compress,
    pub known: Compressibility,
    pub ladder: Arc<SharedLadder>,
    /// This host has sent content ahead to the target.
    is_prepared: bool,
    /// The part of their bytes that [`Rung::Zstd1`] would have left of the last compressed batches.
    ratio: Option<f64>,
    /// The pages that were sent as contents, and those that were sent as references.
    pages: (usize, usize),
}

impl Compression {
    pub fn new(mode: Compress, is_prepared: bool) -> Self {
        let (known, ladder, ratio, pages) = Default::default();
        Self { mode, known, ladder, is_prepared, ratio, pages }
    }

    pub fn is_on(&self) -> bool {
        self.mode != Compress::Off
    }

    /// The rung that most batches get at present.
    pub fn rung(&self, flow: &Flow, reading: &Reading) -> Rung {
        self.bounded(self.ladder.rung(), flow, reading)
    }

    /// The rung for the next batch.
    pub fn pick(&self, flow: &Flow, reading: &Reading) -> Rung {
        self.bounded(self.ladder.pick(), flow, reading)
    }

    fn bounded(&self, rung: Rung, flow: &Flow, reading: &Reading) -> Rung {
        if !self.is_on() || reading.is_bypassed() {
            return Rung::Raw;
        }
        if *IS_RANDOM {
            return Rung::ALL[RandomState::new().hash_one(0) as usize % Rung::ALL.len()];
        }
        let is_always = self.mode == Compress::Always;
        let is_forced = is_always || reading.has_time();
        if flow.reads_first_pass() && !reading.is_straight() {
            let rung = rung.max(self.least());
            return match self.ratio {
                _ if is_always => Rung::Zstd9,
                _ if is_forced => rung.max(Rung::Zstd1),
                Some(_) if self.known.is_likely() => rung,
                // The first batches show what the pages would save. Pages that have not shrunk do
                // not steer the ladder, so on its raw rung they would never be tried again.
                _ => rung.max(Rung::Lz4),
            };
        }
        // Later passes must outrun the guest, and are often too short to steer the ladder.
        let rate = flow.bulk_rate();
        let is_relied_on = flow.steering().is_some_and(|steering| steering.outruns_link);
        let least = match rate {
            _ if is_always && rate < SLOW_LINK => Rung::Zstd3,
            _ if is_forced || rate < MODEST_LINK => Rung::Zstd1,
            _ if is_relied_on || rate < FAST_LINK => Rung::Lz4,
            _ => Rung::Raw,
        };
        let most = match (reading.is_straight(), least) {
            (true, Rung::Raw) => Rung::Raw,
            (true, _) => Rung::Zstd1,
            (false, _) => Rung::Zstd3,
        };
        rung.max(least).min(most)
    }

    fn least(&self) -> Rung {
        Rung::least(self.pages.0 as f64, self.pages.1 as f64, self.is_prepared)
    }

    pub fn packing(&mut self, batch: &Batch, rung: Rung) -> Packing {
        // Skipping saves time, but sends what follows a few pages of noise uncompressed.
        let tries_all =
            self.mode == Compress::Always && rung == Rung::Zstd9 || self.least() > Rung::Raw;
        match rung {
            // Deltas leave the link no time for more.
            _ if batch.deltas > 0 => Packing::Always(rung.clamp(Rung::Lz4, Rung::Zstd1)),
            // What differs in similar pages is mostly zeros, and not sent otherwise.
            _ if batch.similar() > 0 => Packing::Always(rung.max(Rung::Lz4)),
            Rung::Raw => Packing::Off,
            _ if batch.sent() == 0 || !(tries_all || self.known.is_tried()) => Packing::Off,
            _ if self.known.is_likely() => Packing::Worthwhile(rung),
            // lz4 finds only repetitions, and text such as base64 has none.
            _ => Packing::Worthwhile(rung.max(Rung::Zstd1)),
        }
    }

    /// Counts a batch for its rung. Returns the bytes that zstd would probably have saved, if it
    /// was left out for time.
    pub fn packed(&mut self, batch: &Batch, packing: Packing, counters: &Counters) -> usize {
        let whole = batch.sent() * PAGE_SIZE;
        self.pages = (self.pages.0 + batch.sent(), self.pages.1 + batch.references());
        let rung = match packing.rung() {
            _ if batch.kind() == Kind::ChainedBatch => Rung::Zstd3,
            Some(rung) if batch.is_packed() => rung,
            _ => Rung::Raw,
        };
        add(bytes_on(rung, counters), whole);
        if batch.packing().is_some() {
            let left = batch.content_bytes() as f64 / whole as f64;
            let left = if batch.has_shrunk() { left / rung.bytes() } else { 1.0 };
            let ratio = self.ratio.get_or_insert(left);
            *ratio += (left - *ratio) * SMOOTHING;
            if matches!(packing, Packing::Worthwhile(_)) {
                self.known.note(batch.has_shrunk());
            }
        }
        let ratio = self.ratio.filter(|_| rung < Rung::Zstd1 && self.known.is_likely());
        ratio.map_or(0, |it| batch.content_bytes().saturating_sub((whole as f64 * it) as usize))
    }

    /// Whether the waits for this batch show how the ladder's own choice fares.
    pub fn steers(&self, batch: &Batch, flow: &Flow, reading: &Reading) -> bool {
        self.mode == Compress::Zstd
            && self.known.is_likely()
            && !(reading.is_bypassed() || reading.has_time() || reading.is_straight())
            && (flow.is_first_pass() || batch.deltas == 0 && batch.sent() >= WORTH_A_CORE)
    }

    /// Tells the ladder of a batch of so many `bytes`.
    pub fn steer(&self, mut spent: Spent, bytes: usize, flow: &Flow) {
        // On a slow link a bounded backlog fits into the socket and the window, so nothing waits.
        let rate = flow.bulk_rate();
        if flow.is_bounded() && (1.0..SLOW_LINK).contains(&rate) {
            let on_link = Duration::from_secs_f64(bytes as f64 / rate);
            spent.writing = spent.writing.max(on_link.min(spent.passed));
        }
        self.ladder.note(&Spent { target_waits: flow.target_waits(), ..spent });
    }
}

/// The counter of the pages that were sent on a rung.
pub(super) fn bytes_on(rung: Rung, counters: &Counters) -> &AtomicU64 {
    match rung {
        Rung::Raw => &counters.rung_raw_bytes,
        Rung::Lz4 => &counters.rung_lz4_bytes,
        Rung::Zstd1 => &counters.rung_zstd1_bytes,
        Rung::Zstd2 => &counters.rung_zstd2_bytes,
        Rung::Zstd3 => &counters.rung_zstd3_bytes,
        Rung::Zstd9 => &counters.rung_zstd9_bytes,
    }
}

#[cfg(test)]
mod tests {
    use Rung::{Lz4, Raw, Zstd1, Zstd3, Zstd9};
    use rackferry_migrator_protocol::frame::{Ack, Holder};

    use super::*;
    use crate::sender::flow::Steering;

    /// Sends a batch, which is acknowledged after so long.
    async fn cross(flow: &Flow, seq: u64, bytes: usize, took: Duration) {
        flow.sent(seq, bytes, (8, 0), None);
        tokio::time::advance(took).await;
        flow.acked(&Ack { received: seq + 1, resolved: vec![seq], waited: None });
    }

    /// What becomes of the ladder's lowest and highest rung: in the first pass, in a later one, and
    /// in the pause.
    async fn bounds(mode: Compress, megabytes: usize, outruns_link: bool) -> [[Rung; 2]; 3] {
        let (flow, reading) = (Flow::default(), Reading::default());
        cross(&flow, 0, megabytes * 10_000, Duration::from_millis(10)).await;
        flow.steer(Steering { queue_bytes: 0, outruns_link });
        let compression = Compression { ratio: Some(0.3), ..Compression::new(mode, false) };
        let ends = || [Raw, Zstd9].map(|rung| compression.bounded(rung, &flow, &reading));
        let first = ends();
        flow.end_first_pass();
        let later = ends();
        reading.go_straight();
        [first, later, ends()]
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_first_pass_has_the_whole_ladder() {
        let time = async |megabytes, outruns| bounds(Compress::Zstd, megabytes, outruns).await;
        assert_eq!(time(10, false).await, [[Raw, Zstd9], [Zstd1, Zstd3], [Zstd1, Zstd1]]);
        assert_eq!(time(120, false).await, [[Raw, Zstd9], [Lz4, Zstd3], [Lz4, Zstd1]]);
        assert_eq!(time(1000, false).await, [[Raw, Zstd9], [Raw, Zstd3], [Raw, Raw]]);
        assert_eq!(time(1000, true).await, [[Raw, Zstd9], [Lz4, Zstd3], [Lz4, Zstd1]]);
        assert_eq!(bounds(Compress::Off, 10, true).await, [[Raw; 2]; 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn preferring_bytes_takes_the_top_rung_until_the_guest_must_be_outrun() {
        let bytes = async |megabytes| bounds(Compress::Always, megabytes, false).await;
        assert_eq!(bytes(10).await, [[Zstd9; 2], [Zstd3; 2], [Zstd1; 2]]);
        assert_eq!(bytes(1000).await, [[Zstd9; 2], [Zstd1, Zstd3], [Zstd1; 2]]);
    }

    #[tokio::test(start_paused = true)]
    async fn pages_that_have_not_shrunk_are_tried_with_zstd_wherever_the_ladder_is() {
        let (flow, reading, mut batch) = (Flow::default(), Reading::default(), Batch::default());
        batch.content((0, 0), (0, None), false);
        for (ladder, expected) in [(Raw, Zstd1), (Lz4, Zstd1), (Zstd9, Zstd9)] {
            let mut compression =
                Compression { ratio: Some(1.0), ..Compression::new(Compress::Zstd, false) };
            while compression.known.is_likely() {
                compression.known.note(false);
            }
            let tried = (0..16).filter_map(|_| {
                let rung = compression.bounded(ladder, &flow, &reading);
                compression.packing(&batch, rung).rung()
            });
            assert_eq!(Vec::from_iter(tried), [expected], "{ladder:?}");
        }
    }

    #[test]
    fn few_contents_among_references_are_compressed_although_the_cpus_are_full() {
        let (flow, reading) = (Flow::default(), Reading::default());
        let holder = Holder { host: 1, session: 1 };
        for (mode, references, expected) in
            [(Compress::Zstd, 6, Raw), (Compress::Zstd, 8, Rung::Zstd2), (Compress::Off, 8, Raw)]
        {
            let mut compression = Compression { ratio: Some(0.3), ..Compression::new(mode, false) };
            let mut batch = Batch::default();
            batch.content((0, 0), (0, None), false);
            for page in 1..=references {
                assert!(batch.reference((0, page), 0, (Default::default(), holder)));
            }
            compression.packed(&batch, Packing::Off, &Counters::default());
            assert_eq!(compression.bounded(Raw, &flow, &reading), expected, "{references}");
        }
    }

    #[test]
    fn a_prepared_target_gets_its_changes_compressed_until_they_far_outnumber_the_references() {
        let (flow, reading) = (Flow::default(), Reading::default());
        let rung = |pages, is_prepared| {
            let new = Compression::new(Compress::Zstd, is_prepared);
            Compression { ratio: Some(0.3), pages, ..new }.bounded(Raw, &flow, &reading)
        };
        for (pages, expected) in
            [((50_000, 0), Rung::Zstd2), ((500_000, 1_000_000), Rung::Zstd2), ((100_000, 0), Raw)]
        {
            assert_eq!([rung(pages, true), rung(pages, false)], [expected, Raw], "{pages:?}");
        }
    }

    #[test]
    fn preferring_bytes_tries_every_batch_until_the_guest_must_be_outrun() {
        let (flow, reading, mut batch) = (Flow::default(), Reading::default(), Batch::default());
        batch.content((0, 0), (0, None), false);
        let mut compression = Compression::new(Compress::Always, false);
        while compression.known.is_likely() {
            compression.known.note(false);
        }
        let mut tried = || {
            let rung = compression.pick(&flow, &reading);
            (0..16).filter(|_| compression.packing(&batch, rung) != Packing::Off).count()
        };
        assert_eq!(tried(), 16);
        flow.end_first_pass();
        assert_eq!(tried(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_bounded_first_pass_notices_a_slow_link_although_no_write_waits() {
        for (batch_ms, rung) in [(30, Zstd9), (1, Zstd1)] {
            let (flow, compression) = (Flow::default(), Compression::new(Compress::Zstd, false));
            let passed = Duration::from_millis(batch_ms);
            flow.bound_first_pass(300, false);
            for seq in 0..1000 {
                cross(&flow, seq, 8 * PAGE_SIZE, passed).await;
                let spent = Spent { pages: 8, passed, ..Spent::default() };
                compression.steer(spent, 8 * PAGE_SIZE, &flow);
            }
            assert_eq!(compression.rung(&flow, &Reading::default()), rung);
        }
    }
}
