//! Time types of the fleet.

use serde::{Deserialize, Serialize};

/// Nanoseconds of the site's own time, handed in: the fleet has no clock. They count from the Unix
/// epoch, as the first leader's clock had it; what a wall clock shows is for people alone, see
/// [`Calendar`](crate::Calendar).
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Moment(pub u64);

impl Moment {
    /// The moment that is so many milliseconds later.
    pub const fn after_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms.saturating_mul(1_000_000)))
    }

    /// Nanoseconds since an earlier moment; 0 if it is not earlier.
    pub const fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}
