//! Whether the pages of a lone migration bypass hashing and compression (decision 72).
//!
//! They do while it has credit. Bytes that the link delivers fast earn credit, and slow ones cost
//! it. So a slow link is known within a few megabytes, and a fast one is forgiven a hiccup.

use std::collections::VecDeque;

/// Bytes per second from which a link carries pages about as fast as agents deduplicate them.
const FREE: f64 = 400e6;
/// Busy agents sustain more on a free link; a link of 1 Gbit/s does not, even with its burst.
const SUSTAINED: f64 = 170e6;
const FIRST_CREDIT: f64 = 512e3;
/// The burst of a slow link's shaper does not earn so much.
const PROVEN: f64 = 1e6;
const MOST_CREDIT: f64 = 32e6;
/// Credit for one byte, at most: on a proven link, and where a burst or a busy CPU may deceive.
const EARNED: f64 = 1.0;
const IN_DOUBT: f64 = 0.25;
const SPENT: f64 = 3.0;
/// A slow link is tried again after so many bytes of QEMU, and then whenever they have doubled.
const TRIED_AFTER: u64 = 256 << 20;
const SAMPLES: usize = 15;

/// What each socket may hold while the link is free: a few milliseconds, and few wake-ups.
pub const FREE_UNSENT_BYTES: u32 = 1 << 20;

/// What the link has done for one connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    /// Since the last sample.
    pub bytes: u64,
    /// Bytes per second by the latest acknowledgements, if the sender has filled the link.
    pub full: Option<f64>,
    /// Bytes per second of the latest megabyte.
    pub sustained: Option<f64>,
    pub is_first: bool,
}

#[derive(Debug)]
pub(super) struct Bypass {
    credit: f64,
    /// Those that have had samples. They share the link.
    connections: u32,
    /// The latest rates below [`FREE`].
    rates: VecDeque<f64>,
    read: u64,
    next_try: u64,
}

impl Default for Bypass {
    fn default() -> Self {
        let rates = VecDeque::new();
        Self { credit: FIRST_CREDIT, connections: 0, rates, read: 0, next_try: TRIED_AFTER }
    }
}

impl Bypass {
    /// The bytes that a connection may have under way; none if pages are to be deduplicated.
    pub fn window(&self) -> Option<usize> {
        let part = if self.is_proven() { 1.0 } else { 0.4 };
        (self.credit > 0.0).then_some((self.credit * part) as usize)
    }

    pub fn is_proven(&self) -> bool {
        self.credit >= PROVEN
    }

    /// Bytes per second of a link that is not free. Too high a rate would prolong the pause.
    pub fn link_rate(&self) -> Option<f64> {
        let mut rates = Vec::from(self.rates.clone());
        rates.sort_by(f64::total_cmp);
        rates.get(rates.len().saturating_sub(1) / 3).copied()
    }

    pub fn read(&mut self, bytes: usize) {
        self.read += bytes as u64;
        if self.read >= self.next_try {
            self.next_try = 2 * self.read;
            self.credit = self.credit.max(FIRST_CREDIT);
        }
    }

    pub fn delivered(&mut self, sample: Sample) {
        self.connections += u32::from(sample.is_first);
        let of_all = |rate: f64| rate.max(1.0) * f64::from(self.connections);
        let (full, sustained) = (sample.full.map(of_all), sample.sustained.map(of_all));
        // References leave any link idle, and then a shaper lets them through at once.
        if self.credit <= 0.0 {
            if let Some((rate, known)) = full.zip(self.link_rate()) {
                self.note(rate.min(known));
            }
            return;
        }
        let earned = if self.is_proven() { EARNED } else { IN_DOUBT };
        let (rate, worth) = match (full, sustained) {
            (Some(rate), _) => (rate, (1.0 - FREE / rate).clamp(-SPENT, earned)),
            (None, Some(rate)) => (rate, (1.0 - SUSTAINED / rate).clamp(-IN_DOUBT, earned)),
            (None, None) => (FREE, IN_DOUBT),
        };
        if worth < 0.0 {
            self.note(rate.min(sustained.unwrap_or(rate)));
        }
        // No single sample decides.
        let most_spent = self.credit.max(FIRST_CREDIT) / 3.0;
        let change = (sample.bytes as f64 * worth).max(-most_spent);
        self.credit = (self.credit + change).min(MOST_CREDIT);
    }

    fn note(&mut self, rate: f64) {
        self.rates.truncate(SAMPLES - 1);
        self.rates.push_front(rate);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: u64 = 100_000;

    /// Returns how many of these bytes were not deduplicated.
    fn send(bypass: &mut Bypass, bytes: u64, rate: f64) -> u64 {
        let step = |_| {
            let is_on = bypass.window().is_some();
            let is_first = bypass.connections == 0;
            bypass.read(STEP as usize);
            bypass.delivered(Sample {
                bytes: STEP,
                full: is_on.then_some(rate),
                sustained: None,
                is_first,
            });
            STEP * u64::from(is_on)
        };
        (0..bytes / STEP).map(step).sum()
    }

    #[test]
    fn a_slow_link_gets_few_whole_pages_despite_its_burst() {
        for rate in [2.5e6, 12.5e6, 125e6] {
            let mut bypass = Bypass::default();
            send(&mut bypass, 300_000, 3e9);
            assert!(!bypass.is_proven());
            assert!(send(&mut bypass, 16 << 30, rate) < 3_000_000);
            assert_eq!(bypass.link_rate(), Some(rate));
        }
    }

    #[test]
    fn a_link_that_never_seems_full_is_judged_by_what_it_sustains() {
        for (rate, is_free) in [(125e6, false), (300e6, true)] {
            let mut bypass = Bypass::default();
            for step in 0..25 {
                bypass.delivered(Sample {
                    bytes: STEP,
                    full: None,
                    sustained: Some(rate),
                    is_first: step == 0,
                });
            }
            assert_eq!(bypass.window().is_some(), is_free);
        }
    }

    #[test]
    fn it_follows_a_link_that_fills_and_empties() {
        let mut bypass = Bypass::default();
        assert_eq!(send(&mut bypass, 100_000_000, 1.2e9), 100_000_000);
        assert_eq!(send(&mut bypass, 2_000_000, 1e6), 2_000_000, "a hiccup");
        assert!(send(&mut bypass, 100_000_000, 100e6) < 12_000_000);
        assert!(send(&mut bypass, 1_000_000_000, 1.2e9) > 900_000_000);
    }
}
