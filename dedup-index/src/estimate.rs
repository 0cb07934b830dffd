//! Estimates from samples, with their error.

use std::iter::Sum;
use std::ops::{AddAssign, Mul};

/// Standard deviations to each side that 95 % of all samples stay within.
const Z_95: f64 = 1.96;

/// A figure and the interval in which it is likely to be. Those of sketches hold for 95 samples
/// of 100.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Estimate {
    /// The best guess.
    pub expected: f64,
    /// Hardly less.
    pub low: f64,
    /// Hardly more.
    pub high: f64,
}

impl Estimate {
    /// A figure that is known.
    pub const fn exact(value: f64) -> Self {
        Self { expected: value, low: value, high: value }
    }
}

impl Mul<f64> for Estimate {
    type Output = Self;

    fn mul(self, factor: f64) -> Self {
        Self { expected: self.expected * factor, low: self.low * factor, high: self.high * factor }
    }
}

/// The sum of figures whose errors have nothing to do with each other.
impl Sum for Estimate {
    fn sum<I: Iterator<Item = Self>>(figures: I) -> Self {
        let mut expected = 0.0;
        let mut below = 0.0;
        let mut above = 0.0;
        for one in figures {
            expected += one.expected;
            below += (one.expected - one.low).powi(2);
            above += (one.high - one.expected).powi(2);
        }
        let low = (expected - f64::sqrt(below)).max(0.0);
        Self { expected, low, high: expected + f64::sqrt(above) }
    }
}

/// What estimates need to know of a sample of contents. Tallies of disjoint samples add up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Sampled contents.
    pub count: u64,
    /// Their compressed bytes.
    pub bytes: u64,
    /// The sum of the squares of their compressed bytes.
    pub squares: u64,
}

impl Tally {
    /// Adds a content.
    pub const fn add(&mut self, bytes: u32) {
        self.count += 1;
        self.bytes += bytes as u64;
        self.squares += bytes as u64 * bytes as u64;
    }

    /// How many contents there are if one in 2^`bits` was sampled.
    pub fn contents(&self, bits: u8) -> Estimate {
        estimate(self.count as f64, 1.0, bits)
    }

    /// Their compressed bytes if one in 2^`bits` was sampled.
    pub fn bytes(&self, bits: u8) -> Estimate {
        if self.count == 0 {
            // There may be contents, and the largest have a whole page.
            return estimate(0.0, crate::PAGE_SIZE as f64, bits);
        }
        // Contents of different sizes are as uncertain as fewer ones of one, larger size.
        let bytes = self.bytes as f64;
        let squares = self.squares as f64;
        estimate(bytes * bytes / squares, squares / bytes, bits)
    }
}

impl AddAssign for Tally {
    fn add_assign(&mut self, other: Self) {
        self.count += other.count;
        self.bytes += other.bytes;
        self.squares += other.squares;
    }
}

impl Sum for Tally {
    fn sum<I: Iterator<Item = Self>>(tallies: I) -> Self {
        let mut sum = Self::default();
        tallies.for_each(|tally| sum += tally);
        sum
    }
}

impl FromIterator<u32> for Tally {
    fn from_iter<I: IntoIterator<Item = u32>>(sizes: I) -> Self {
        let mut tally = Self::default();
        sizes.into_iter().for_each(|bytes| tally.add(bytes));
        tally
    }
}

/// The score interval of a binomial count (Wilson 1927), which holds for small counts too: nothing
/// sampled does not mean that nothing is there.
fn estimate(count: f64, weight: f64, bits: u8) -> Estimate {
    let scale = (1u64 << bits) as f64;
    let z2 = Z_95 * Z_95 * (1.0 - scale.recip());
    let reach = (z2 * count + z2 * z2 / 4.0).sqrt();
    let at = |count: f64| count.max(0.0) * weight * scale;
    Estimate {
        expected: at(count),
        low: at(count + z2 / 2.0 - reach),
        high: at(count + z2 / 2.0 + reach),
    }
}
