//! The rungs of the ladder on which a pass is expected to be sent (decision 177).

use std::ops::RangeInclusive;

use rackferry_dedup_index::PAGE_SIZE;
use rackferry_migrator_protocol::session::ladder::Rung;

use crate::Rates;

const PAGE: f64 = PAGE_SIZE as f64;
/// Encrypting, sending and receiving a byte costs this part of packing and unpacking one with
/// [`Rung::Zstd1`].
const SENDING: f64 = 0.3;
/// Sessions search for similar pages from this rung up.
const SEARCHES: Rung = Rung::Zstd3;
/// Sessions climb to this rung with cores that are idle, even if their link is not full.
const SPARE_TOP: Rung = Rung::Zstd1;

/// What a pass has to send. Its sizes are those of [`Rung::Zstd1`], with which agents sample.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pass {
    /// Guest bytes that the hosts go through.
    pub guest_bytes: f64,
    /// Bytes of the contents that cross.
    pub new_bytes: f64,
    /// Bytes of one of them.
    pub page_bytes: f64,
    /// The part of `new_bytes` that a search for similar pages saves.
    pub similar: f64,
    /// Bytes that no rung shrinks.
    pub reference_bytes: f64,
}

/// A pass on one rung, or on two neighbouring ones.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Mix {
    /// Bytes on the link.
    pub bytes: f64,
    /// Packing and sending cost as much as packing so many guest bytes with [`Rung::Zstd1`].
    pub work: f64,
    /// None if it is between two rungs.
    pub rung: Option<Rung>,
}

impl Pass {
    /// The mix of these rungs at which the link takes as long as the CPUs, or a higher one for which
    /// cores are idle anyway.
    pub fn mix(&self, rungs: RangeInclusive<Rung>, rates: Rates) -> Mix {
        let cpus = |mix: &Mix| self.cpu_seconds(mix, rates);
        let for_free = *rungs.start()..=SPARE_TOP.clamp(*rungs.start(), *rungs.end());
        // A faster core is not idle for longer, because its session is faster too.
        let session = self.guest_bytes / (rates.host * rates.speed);
        let spare = self.climb(for_free, |mix| session - cpus(mix));
        let balanced = self.climb(rungs, |mix| mix.bytes / rates.link - cpus(mix));
        if spare.bytes < balanced.bytes { spare } else { balanced }
    }

    /// Goes up these rungs until the CPUs have no `idle` seconds left.
    fn climb(&self, rungs: RangeInclusive<Rung>, idle: impl Fn(&Mix) -> f64) -> Mix {
        let mut lower = self.on(*rungs.start());
        for rung in Rung::ALL.into_iter().filter(|rung| rungs.contains(rung)).skip(1) {
            let upper = self.on(rung);
            let (before, after) = (idle(&lower), idle(&upper));
            if before <= 0.0 {
                break;
            }
            if after < 0.0 {
                let part = before / (before - after);
                return Mix {
                    bytes: lower.bytes + (upper.bytes - lower.bytes) * part,
                    work: lower.work + (upper.work - lower.work) * part,
                    rung: None,
                };
            }
            lower = upper;
        }
        lower
    }

    pub fn seconds(&self, mix: &Mix, rates: Rates) -> f64 {
        (mix.bytes / rates.link)
            .max(self.guest_bytes / rates.host)
            .max(self.cpu_seconds(mix, rates))
    }

    fn cpu_seconds(&self, mix: &Mix, rates: Rates) -> f64 {
        self.guest_bytes / rates.passing + mix.work / rates.packing
    }

    /// The figures of a rung hold for typical pages. They are scaled so that noise neither shrinks
    /// nor costs time on any rung, and so that [`Rung::Raw`] sends any page whole.
    fn on(&self, rung: Rung) -> Mix {
        let left = (self.page_bytes / PAGE).clamp(1.0 / PAGE, 1.0);
        let typical = 1.0 / Rung::Raw.bytes();
        let times = left.powf(rung.bytes().ln() / typical.ln());
        let most = self.guest_bytes.max(self.new_bytes);
        let kept = if rung >= SEARCHES { 1.0 - self.similar } else { 1.0 };
        let bytes = (self.new_bytes * times).min(most) * kept + self.reference_bytes;
        let packed = (self.new_bytes / left).min(self.guest_bytes);
        let shrinking = ((1.0 - left) / (1.0 - typical)).min(1.0);
        Mix { bytes, work: packed * shrinking * rung.cost() + bytes * SENDING, rung: Some(rung) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LADDER: RangeInclusive<Rung> = Rung::Raw..=Rung::Zstd9;

    /// A GB of pages of which zstd leaves so many bytes each.
    fn pass(page_bytes: f64) -> Pass {
        let new_bytes = 1e9 * page_bytes / PAGE;
        Pass { guest_bytes: 1e9, new_bytes, page_bytes, similar: 0.0, reference_bytes: 0.0 }
    }

    fn rates(link: f64) -> Rates {
        Rates { link, host: 500e6, passing: 500e6, packing: 200e6, speed: 1.0 }
    }

    #[test]
    fn typical_pages_shrink_as_the_rungs_say_and_noise_on_none() {
        let typical = pass(PAGE / Rung::Raw.bytes());
        for rung in Rung::ALL {
            assert!((typical.on(rung).bytes / typical.new_bytes - rung.bytes()).abs() < 1e-9);
            assert_eq!((pass(PAGE).on(rung).bytes, pass(PAGE).on(rung).work), (1e9, 0.3e9));
        }
        assert_eq!(pass(100.0).on(Rung::Raw).bytes.round(), 1e9);
    }

    #[test]
    fn the_link_is_kept_just_full() {
        let pass = pass(1600.0);
        let mixes = [1e6, 100e6, 1e9].map(|link| pass.mix(LADDER, rates(link)));
        assert_eq!(mixes.map(|mix| mix.rung), [Some(Rung::Zstd9), None, Some(Rung::Raw)]);
        let hosts = pass.cpu_seconds(&mixes[1], rates(100e6));
        assert!((mixes[1].bytes / 100e6 - hosts).abs() < 1e-6, "{mixes:?}");
    }

    #[test]
    fn idle_cores_compress_for_a_free_link_too() {
        let many_cores = Rates { passing: 5e9, packing: 5e9, ..rates(1e10) };
        assert_eq!(pass(1600.0).mix(LADDER, many_cores).rung, Some(Rung::Zstd1));
        assert_eq!(pass(1600.0).mix(Rung::Raw..=Rung::Raw, many_cores).rung, Some(Rung::Raw));
    }

    #[test]
    fn similar_pages_save_only_on_the_rungs_that_search_them() {
        let alone = pass(1600.0);
        let after_others = Pass { similar: 0.5, ..alone };
        let left = Rung::ALL.map(|rung| after_others.on(rung).bytes / alone.on(rung).bytes);
        assert_eq!(left, [1.0, 1.0, 1.0, 1.0, 0.5, 0.5]);
    }

    proptest! {
        #[test]
        fn no_single_rung_is_faster_than_the_mix(bits in 20.0f64..33.0, page in 500.0f64..3500.0) {
            let (pass, rates) = (pass(page), rates(bits.exp2()));
            let seconds = pass.seconds(&pass.mix(LADDER, rates), rates);
            for rung in Rung::ALL {
                prop_assert!(seconds <= pass.seconds(&pass.on(rung), rates) * 1.001, "{rung:?}");
            }
        }
    }
}
