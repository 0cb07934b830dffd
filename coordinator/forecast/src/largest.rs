//! Expected maximum of many uncertain figures: of a thousand pauses of typically 50 ms, one is
//! longer.

use rackferry_dedup_index::Estimate;

/// The odds that a figure stays below the upper end of its interval: it does so in 90 of 100 cases.
const ODDS: f64 = 9.0;
/// Steps in which a figure is found; each halves the interval.
const STEPS: usize = 30;

/// The largest of figures that have nothing to do with each other. Logarithms of each are taken to
/// be distributed logistically, as its interval says to either side. 0 if all are.
pub fn largest(figures: impl IntoIterator<Item = Estimate>) -> Estimate {
    let figures = figures.into_iter().filter(|one| one.expected > 0.0);
    let known: Vec<(f64, f64, f64)> = figures
        .map(|one| {
            let width = |ratio: f64| ratio.ln().max(f64::EPSILON);
            // The lower bound is 0 for the downtime of a VM that may not converge.
            let low = one.low.max(one.expected / 100.0);
            (one.expected.ln(), width(one.expected / low), width(one.high / one.expected))
        })
        .collect();
    if known.is_empty() {
        return Estimate::default();
    }
    // The logarithm of the probability that all stay below.
    let all_below = |limit: f64| -> f64 {
        let below = |&(middle, low, high): &(f64, f64, f64)| {
            let off = limit - middle;
            -ODDS.powf(-off / if off < 0.0 { low } else { high }).ln_1p()
        };
        known.iter().map(below).sum()
    };
    let reach = known.iter().map(|(middle, _, high)| middle + high).fold(f64::MIN, f64::max);
    let widest = known.iter().map(|(_, low, high)| low.max(*high)).fold(0.0, f64::max);
    let least = known.iter().map(|(middle, ..)| *middle).fold(f64::MIN, f64::max) - 2.0 * widest;
    // Odds of 9 to the power of the width: so much further there is less than one in a thousand
    // million.
    let most = reach + widest * 10.0;
    let at = |probability: f64| {
        let mut low = least;
        let mut high = most;
        for _ in 0..STEPS {
            let middle = f64::midpoint(low, high);
            let is_low = all_below(middle) < probability.ln();
            (low, high) = if is_low { (middle, high) } else { (low, middle) };
        }
        high.exp()
    };
    Estimate { expected: at(0.5), low: at(0.1), high: at(0.9) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STOP: Estimate = Estimate { expected: 50.0, low: 40.0, high: 100.0 };

    #[test]
    fn the_largest_of_one_is_that_one() {
        let one = largest([STOP, Estimate::default()]);
        let off = [one.low / STOP.low, one.expected / STOP.expected, one.high / STOP.high];
        assert!(off.iter().all(|off| (off - 1.0).abs() < 1e-6), "{one:?}");
        assert_eq!(largest([Estimate::default(); 3]), Estimate::default());
    }

    #[test]
    fn of_many_one_is_far_above_the_middle() {
        let (ten, thousand) = (largest([STOP; 10]), largest([STOP; 1000]));
        // 0.933 to the power of ten is a half: odds of 14 to one, 1.2 times the interval above the
        // middle.
        assert!((114.0..116.0).contains(&ten.expected), "{ten:?}");
        assert!(thousand.low > ten.expected && thousand.expected > 2.0 * ten.expected);
        let with_another = largest([STOP, Estimate::exact(1000.0)]);
        assert!((with_another.expected - 1000.0).abs() < 1.0, "{with_another:?}");
    }

    #[test]
    fn an_interval_may_begin_at_zero() {
        let all = largest([Estimate { expected: 100.0, low: 0.0, high: 400.0 }]);
        assert!((all.expected - 100.0).abs() < 1.0 && all.low < 2.0, "{all:?}");
    }
}
