//! Load of links over time, in bounded memory.

/// Bins at most; then two become one.
const BINS: usize = 1024;
const SECOND: u64 = 1_000_000_000;

/// Bytes on some lanes, by time.
#[derive(Clone, Debug)]
pub struct Trace {
    /// Nanoseconds of a bin.
    bin: u64,
    lanes: Vec<Lane>,
}

/// Bytes on a lane in each bin.
#[derive(Clone, Debug, Default)]
struct Lane {
    moves: Vec<f64>,
    tenants: Vec<f64>,
}

impl Trace {
    /// For so many lanes.
    pub fn new(lanes: usize) -> Self {
        Self { bin: SECOND, lanes: vec![Lane::default(); lanes] }
    }

    /// Seconds of a bin.
    pub fn bin_seconds(&self) -> f64 {
        self.bin as f64 / SECOND as f64
    }

    /// A lane carries so much from one moment to another, bytes per second.
    pub fn add(&mut self, lane: usize, from: u64, to: u64, moves: f64, tenants: f64) {
        while to.div_ceil(self.bin) > BINS as u64 {
            self.halve();
        }
        let bin = self.bin;
        let lane = &mut self.lanes[lane];
        let bins = to.div_ceil(bin) as usize;
        if lane.moves.len() < bins {
            lane.moves.resize(bins, 0.0);
            lane.tenants.resize(bins, 0.0);
        }
        let mut at = from;
        while at < to {
            let number = at / bin;
            let end = ((number + 1) * bin).min(to);
            let seconds = (end - at) as f64 / SECOND as f64;
            lane.moves[number as usize] += moves * seconds;
            lane.tenants[number as usize] += tenants * seconds;
            at = end;
        }
    }

    fn halve(&mut self) {
        self.bin *= 2;
        for lane in &mut self.lanes {
            for series in [&mut lane.moves, &mut lane.tenants] {
                *series = series.chunks(2).map(|pair| pair.iter().sum()).collect();
            }
        }
    }

    /// Mean rates in each bin, bytes per second: of moves, and of tenants.
    pub fn rates(&self, lane: usize) -> (Vec<f64>, Vec<f64>) {
        let seconds = self.bin_seconds();
        let rates = |series: &[f64]| series.iter().map(|bytes| bytes / seconds).collect();
        (rates(&self.lanes[lane].moves), rates(&self.lanes[lane].tenants))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_lost_when_bins_grow() {
        let mut trace = Trace::new(1);
        for second in 0..5000 {
            trace.add(0, second * SECOND, (second + 1) * SECOND, 10.0, 1.0);
        }
        let (moves, tenants) = trace.rates(0);
        assert!(moves.len() <= BINS && trace.bin_seconds() == 8.0);
        assert!((moves.iter().sum::<f64>() * 8.0 - 50_000.0).abs() < 1e-6);
        assert!((tenants.iter().sum::<f64>() * 8.0 - 5_000.0).abs() < 1e-6);
    }
}
