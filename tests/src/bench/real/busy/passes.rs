//! Follows a migration's passes on the source QEMU's own monitor, for every method alike.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::{Value, json};

use super::limit::Limit;
use crate::lab::qmp::Qmp;
use crate::lab::rate::Rate;
use crate::lab::shape::Core;

const EVERY: Duration = Duration::from_millis(40);
/// The end of the first pass has the slow link for so long, less what compression saves: the guest
/// regains its CPU, and the sender learns the rate.
const TAIL_MS: u64 = 9000;
/// Earlier passes fill the cache of deltas, and may grow while the guest regains its CPU.
const FIRST_JUDGED: u64 = 5;
/// A pass makes progress if it begins with at most this share of the best one's pages.
const BETTER: f64 = 0.9;

/// A look at QEMU during precopy.
#[derive(Clone, Copy, Default)]
pub struct Look {
    pub pass: u64,
    pub remaining_bytes: u64,
    /// Without pages of zeros.
    pub sent_pages: u64,
    pub sent_bytes: u64,
}

impl Look {
    fn of(answer: &Value) -> Option<Self> {
        let figure = |name: &str| answer["ram"][name].as_u64();
        Some(Self {
            pass: figure("dirty-sync-count").filter(|_| answer["status"] == "active")?,
            remaining_bytes: figure("remaining")?,
            sent_pages: figure("normal")? + answer["xbzrle-cache"]["pages"].as_u64().unwrap_or(0),
            sent_bytes: figure("transferred")?,
        })
    }
}

/// Ends with the migration, or with the source QEMU.
pub fn looks(
    mut qmp: Qmp,
    mut limit: Option<Limit>,
    is_over: impl Fn() -> bool,
) -> impl Iterator<Item = Look> {
    let looks = std::iter::from_fn(move || {
        thread::sleep(EVERY);
        let look = Look::of(&qmp.execute("query-migrate", json!({})).ok().filter(|_| !is_over())?);
        if let Some(ms) = look.and_then(|look| limit.as_mut()?.look(look, Instant::now()))
            && let Err(error) =
                qmp.execute("migrate-set-parameters", json!({ "downtime-limit": ms }))
        {
            eprintln!("bench: the downtime limit was not set: {error:#}");
        }
        Some(look)
    });
    looks.flatten()
}

/// Slows the link during the first pass, so that the rest before its tail would always take a second:
/// the pass is short, and yet no method can switch over by a rate that will not last. Returns
/// the bytes that the second pass begins with.
pub fn first(looks: impl Iterator<Item = Look>, core: &Core, last: Rate) -> Result<u64> {
    let mut rate = Rate(u64::MAX);
    for look in looks {
        if look.pass > 1 {
            return core.shape(last).map(|()| look.remaining_bytes);
        }
        let wanted =
            Rate(look.remaining_bytes.saturating_sub(last.bytes_in_ms(TAIL_MS)) * 8).max(last);
        if wanted.0 < rate.0 / 4 * 3 || (wanted == last && rate != last) {
            rate = wanted;
            core.shape(rate)?;
        }
    }
    Ok(0)
}

/// Notices passes that no longer shrink.
pub struct Progress {
    pass: u64,
    best_bytes: f64,
    since: Instant,
}

impl Progress {
    pub fn since(since: Instant) -> Self {
        Self { pass: 0, best_bytes: f64::INFINITY, since }
    }

    /// Whether a pass begins, and none has made progress for so long. Counting then begins anew.
    pub fn has_stalled(&mut self, look: Look, now: Instant, patience: Duration) -> bool {
        if std::mem::replace(&mut self.pass, look.pass) == look.pass {
            return false;
        }
        let bytes = look.remaining_bytes as f64;
        let is_better = look.pass < FIRST_JUDGED || bytes < self.best_bytes * BETTER;
        let has_stalled = !is_better && now - self.since >= patience;
        if is_better || has_stalled {
            self.best_bytes = if is_better { bytes } else { self.best_bytes.min(bytes) };
            self.since = now;
        }
        has_stalled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_passes_that_shrink_are_no_stall() {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let mut progress = Progress::since(start);
        let looks =
            [(0, 2, 90), (5, 4, 900), (10, 5, 500), (15, 6, 490), (16, 7, 490), (18, 8, 490)];
        let stalls = looks.map(|(at, pass, remaining_bytes)| {
            progress.has_stalled(
                Look { pass, remaining_bytes, ..Look::default() },
                start + second * at,
                second * 3,
            )
        });
        assert_eq!(stalls, [false, false, false, true, false, true]);
    }
}
