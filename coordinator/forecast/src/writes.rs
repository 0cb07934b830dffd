//! Amount of memory that a guest writes over time.
//!
//! A guest writes a hot part of its memory again and again, and the rest now and then: after a time
//! T it has written
//!
//! > g(T) = W (1 - e^(-d T / W)) + c T
//!
//! distinct pages. W is the hot part, d the rate at which it is written at first, c the rate at
//! which other pages are. QEMU counts such pages (`calc-dirty-rate`) in windows; two windows of
//! different lengths separate W from c.

use rackferry_dedup_index::DirtyWindow;

/// Of the growth between the windows, the part that is taken to go on for ever. Two windows cannot
/// tell: all of it may be a hot part that is not yet complete, or none.
const LASTING: f64 = 0.5;
/// A hot part that is complete within the shorter window may have been complete much sooner. It is
/// taken to have been written this many times over.
const OVER_MOST: f64 = 3.0;
/// Steps in which the hot part is found; each halves the interval.
const STEPS: usize = 50;

/// How much of its memory a guest writes in a time, in pages.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Writes {
    /// Pages that are written again and again.
    pub hot_pages: f64,
    /// How fast they are written at first, pages per second.
    pub hot_rate: f64,
    /// How fast other pages are written, pages per second.
    pub cold_rate: f64,
}

impl Writes {
    /// Writes that agree with what was counted: with the shortest and the longest window. One
    /// window alone is taken for a steady rate. None if nothing was counted.
    pub fn fit(windows: &[DirtyWindow]) -> Option<Self> {
        let known = windows.iter().filter(|window| window.milliseconds > 0);
        let point =
            |window: &DirtyWindow| (f64::from(window.milliseconds) / 1e3, window.pages as f64);
        let (short, more) = known.clone().min_by_key(|window| window.milliseconds).map(point)?;
        let (long, most) = known.max_by_key(|window| window.milliseconds).map(point)?;
        if long <= short {
            return Some(Self::steady(more / short));
        }
        // Distinct pages never become fewer, nor do they grow faster than at first. If they seem to,
        // the short window has missed a burst.
        let most = most.max(more);
        let more = more.max(most * short / long);
        let cold_rate = LASTING * (most - more) / (long - short);
        let hot_short = more - cold_rate * short;
        let hot_long = most - cold_rate * long;
        if hot_short <= 0.0 || hot_long >= hot_short * long / short * 0.999 {
            return Some(Self::steady(most / long));
        }
        // With x = e^(-d short / W), hot_long / hot_short = (1 - x^(long / short)) / (1 - x), which
        // rises with x.
        let mut low = (-OVER_MOST).exp();
        let mut high = 1.0;
        for _ in 0..STEPS {
            let x: f64 = (low + high) / 2.0;
            let is_low = (1.0 - x.powf(long / short)) / (1.0 - x) < hot_long / hot_short;
            (low, high) = if is_low { (x, high) } else { (low, x) };
        }
        let hot_pages = hot_short / (1.0 - low);
        Some(Self { hot_pages, hot_rate: -low.ln() * hot_pages / short, cold_rate })
    }

    /// Pages written once each, at a rate per second.
    pub const fn steady(pages_per_second: f64) -> Self {
        Self { hot_pages: 0.0, hot_rate: 0.0, cold_rate: pages_per_second }
    }

    /// Distinct pages written within a time.
    pub fn within(&self, seconds: f64) -> f64 {
        let hot = if self.hot_pages > 0.0 {
            self.hot_pages * -(-self.hot_rate * seconds / self.hot_pages).exp_m1()
        } else {
            0.0
        };
        hot + self.cold_rate * seconds
    }

    /// A guest that writes so many times as much.
    #[must_use]
    pub fn times(self, factor: f64) -> Self {
        Self {
            hot_pages: self.hot_pages * factor,
            hot_rate: self.hot_rate * factor,
            cold_rate: self.cold_rate * factor,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn windows(of: &[(u32, u64)]) -> Vec<DirtyWindow> {
        of.iter().map(|&(milliseconds, pages)| DirtyWindow { milliseconds, pages }).collect()
    }

    proptest! {
        /// Whatever was counted, the fit goes through the long window, and never falls.
        #[test]
        fn goes_through_what_was_counted(short in 1u64..1_000_000, times in 1.0f64..10.0) {
            let long = (short as f64 * times) as u64;
            let writes = Writes::fit(&windows(&[(10_000, long), (1000, short)])).unwrap();
            let near = |seconds, counted: u64| {
                let off = writes.within(seconds) - counted as f64;
                off.abs() <= counted as f64 * 0.06 + 1.0
            };
            prop_assert!(near(10.0, long), "{writes:?} {}", writes.within(10.0));
            prop_assert!(near(1.0, short), "{writes:?} {}", writes.within(1.0));
            let points = [0.0, 0.01, 0.1, 1.0, 5.0, 10.0, 100.0].map(|at| writes.within(at));
            prop_assert!(points[0] == 0.0 && points.is_sorted(), "{points:?}");
        }
    }

    #[test]
    fn a_hot_part_is_told_from_new_pages() {
        // 25,600 pages/s over 16,384 pages in a circle: complete in both windows.
        let circle = Writes::fit(&windows(&[(1000, 16_384), (10_000, 16_384)])).unwrap();
        assert!(circle.cold_rate == 0.0 && circle.within(60.0) < 18_000.0, "{circle:?}");
        // The circle was complete sooner, but not at once.
        assert!((1000.0..6000.0).contains(&circle.within(0.1)), "{circle:?}");
        let new = Writes::fit(&windows(&[(1000, 1000), (10_000, 10_000)])).unwrap();
        assert!((new.within(60.0) - 60_000.0).abs() < 60.0, "{new:?}");
    }

    #[test]
    fn one_window_is_a_rate_and_none_is_unknown() {
        assert_eq!(Writes::fit(&windows(&[(500, 10)])), Some(Writes::steady(20.0)));
        assert_eq!(Writes::fit(&windows(&[(0, 10)])), None);
        assert_eq!(Writes::fit(&[]), None);
        let idle = Writes::fit(&windows(&[(1000, 0), (10_000, 0)])).unwrap();
        assert_eq!(idle.within(1e6), 0.0);
    }
}
