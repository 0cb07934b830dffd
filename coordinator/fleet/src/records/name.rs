//! Moments, and lists of names in messages.

use serde::{Deserialize, Serialize};

/// Items named in a message.
const NAMED: usize = 20;

/// Nanoseconds of the site's own time, handed in: the fleet has no clock. They count from the Unix
/// epoch, as the first leader's clock had it; what a wall clock shows is for people alone, see
/// [`Calendar`](super::Calendar).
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

    /// This many nanoseconds later.
    pub const fn after(self, ns: u64) -> Self {
        Self(self.0.saturating_add(ns))
    }

    /// Nanoseconds since an earlier moment; 0 if it is not earlier.
    pub const fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// The first items, and how many more there are.
pub fn shorten(items: &[impl std::fmt::Display]) -> String {
    let named: Vec<_> = items.iter().take(NAMED).map(ToString::to_string).collect();
    match items.len().saturating_sub(NAMED) {
        0 => named.join("; "),
        more => format!("{}; and {more} more", named.join("; ")),
    }
}
