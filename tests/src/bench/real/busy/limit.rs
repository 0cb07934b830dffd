//! Tunes stock QEMU's downtime limit while it migrates. QEMU counts dirty pages at their full size,
//! so with a fixed limit its compression would not shorten its forecast.

use std::time::{Duration, Instant};

use super::passes::Look;

const EVERY: Duration = Duration::from_secs(1);

pub struct Limit {
    /// What the last pages may really take.
    pages_ms: u32,
    last: Option<(Instant, Look)>,
    /// Guest bytes per byte sent, in the last three periods.
    gains: [f64; 3],
}

impl Limit {
    pub fn new(pages_ms: u32) -> Self {
        Self { pages_ms, last: None, gains: [1.0; 3] }
    }

    /// A new limit in milliseconds, if one is due.
    pub fn look(&mut self, look: Look, now: Instant) -> Option<u64> {
        if look.pass < 2 || self.last.is_some_and(|(at, _)| now - at < EVERY) {
            return None;
        }
        let (_, last) = self.last.replace((now, look))?;
        let bytes = look.sent_bytes.saturating_sub(last.sent_bytes).max(4096);
        self.gains.rotate_right(1);
        self.gains[0] =
            look.sent_pages.saturating_sub(last.sent_pages) as f64 * 4096.0 / bytes as f64;
        let gain = self.gains.into_iter().fold(f64::INFINITY, f64::min).max(1.0);
        Some((gain * f64::from(self.pages_ms)) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_compression_raises_the_limit() {
        let (start, mut limit) = (Instant::now(), Limit::new(50));
        let limits = (0..).zip([0, 10, 20, 30, 32]).filter_map(|(second, sent_pages)| {
            let sent_bytes = u64::from(second) * 4096;
            let look = Look { pass: 3, sent_pages, sent_bytes, ..Look::default() };
            limit.look(look, start + EVERY * second)
        });
        assert_eq!(Vec::from_iter(limits), [50, 50, 500, 100]);
    }
}
