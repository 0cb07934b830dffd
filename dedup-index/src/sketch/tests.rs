use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

const DOMAIN: DomainKey = DomainKey([7; 32]);

/// A digest for each number, spread as real ones are.
fn digest(number: u64) -> Digest {
    Digest(*blake3::hash(&number.to_le_bytes()).as_bytes().first_chunk().unwrap())
}

/// Contents have a size of their own, for any VM.
fn size(number: u64) -> usize {
    (number % 4096 + 1) as usize
}

fn sketch(bits: u8, contents: impl IntoIterator<Item = u64>) -> Sketch {
    let mut builder = SketchBuilder::new(SketchKey::new(&DOMAIN, 1), bits);
    contents.into_iter().for_each(|number| builder.insert(&digest(number), size(number)));
    builder.finish()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// At threshold 0 everything is sampled: a sketch is the set itself.
    #[test]
    fn operations_are_those_of_sets(
        a in prop::collection::btree_set(0u64..60, 0..40),
        b in prop::collection::btree_set(0u64..60, 0..40),
    ) {
        let (x, y) = (sketch(0, a.clone()), sketch(0, b.clone()));
        prop_assert_eq!(x.union(&y).unwrap(), sketch(0, a.union(&b).copied()));
        prop_assert_eq!(x.intersection(&y).unwrap(), sketch(0, a.intersection(&b).copied()));
        prop_assert_eq!(x.difference(&y).unwrap(), sketch(0, a.difference(&b).copied()));
        prop_assert_eq!(x.contents().expected, a.len() as f64);
    }

    /// The result does not depend on when the threshold rises.
    #[test]
    fn thresholds_nest(
        a in prop::collection::btree_set(0u64..3000, 0..600),
        b in prop::collection::btree_set(0u64..3000, 0..600),
        low in 0u8..4,
        more in 0u8..4,
    ) {
        let high = low + more;
        prop_assert_eq!(sketch(low, a.clone()).coarser(high), sketch(high, a.clone()));
        let mixed = sketch(low, a.clone()).union(&sketch(high, b.clone())).unwrap();
        prop_assert_eq!(mixed, sketch(high, a.union(&b).copied()));
    }

    #[test]
    fn encoding_loses_nothing(
        contents in prop::collection::btree_set(any::<u64>(), 0..300),
        bits in 0u8..5,
    ) {
        let sketch = sketch(bits, contents);
        prop_assert_eq!(Sketch::decode(sketch.encode()), Ok(sketch));
    }

    /// What damage leaves is refused, or a valid sketch: encoding it gives the very bytes back.
    #[test]
    fn damage_is_refused_or_harmless(
        bits in 0u32..40,
        tokens in prop::collection::vec(any::<u8>(), 0..80),
        sizes in prop::collection::vec(any::<u8>(), 0..12),
    ) {
        let encoded = EncodedSketch { epoch: 1, threshold_bits: bits, tokens, sizes };
        if let Ok(sketch) = Sketch::decode(encoded) {
            prop_assert_eq!(Sketch::decode(sketch.encode()), Ok(sketch));
        }
    }
}

#[test]
fn a_malformed_sketch_is_refused_by_name() {
    let good = sketch(0, 0..3).encode();
    let refused = |change: fn(&mut EncodedSketch)| {
        let mut bad = good.clone();
        change(&mut bad);
        Sketch::decode(bad).unwrap_err()
    };
    assert_eq!(refused(|bad| bad.threshold_bits = 25), SketchError::Threshold(25));
    assert_eq!(refused(|bad| bad.threshold_bits = 24), SketchError::Misplaced(0));
    assert_eq!(refused(|bad| bad.sizes.push(0)), SketchError::Uneven);
    assert_eq!(refused(|bad| bad.tokens.push(1)), SketchError::Uneven);
    assert_eq!(refused(|bad| bad.tokens.truncate(9)), SketchError::Uneven);
    let long = SAMPLES_MAX + 1;
    assert_eq!(refused(|bad| bad.sizes = vec![0; SAMPLES_MAX + 1]), SketchError::TooLong(long));
    let twice = EncodedSketch { tokens: vec![5, 0], sizes: vec![0, 0], ..good };
    assert_eq!(Sketch::decode(twice), Err(SketchError::Misplaced(1)));
}

#[test]
fn a_token_tells_no_more_of_its_digest_than_its_leading_zeros() {
    let (key, next) = (SketchKey::new(&DOMAIN, 1), SketchKey::new(&DOMAIN, 2));
    let mut shared_bits = 0;
    for digest in (0..4000).map(digest) {
        let zeros = digest.leading_zeros();
        let token = key.token(&digest);
        assert_eq!(token.0.leading_zeros() - 8, zeros);
        assert_ne!(token, next.token(&digest), "another epoch, another token");
        let prefix = (digest.to_u128() >> 72) as u64;
        // Chance makes half of the 16 bits after the first one equal.
        let differing = (prefix ^ token.0) >> (39 - zeros) & 0xffff;
        shared_bits += 16 - differing.count_ones();
    }
    let share = f64::from(shared_bits) / (4000.0 * 16.0);
    assert!((0.48..0.52).contains(&share), "{share}");
}

#[test]
fn sketches_of_different_epochs_do_not_mix() {
    let other = SketchBuilder::new(SketchKey::new(&DOMAIN, 2), 0).finish();
    assert_eq!(sketch(0, 0..3).union(&other), Err(OtherEpoch(1, 2)));
}

#[test]
fn a_sketch_is_bounded() {
    let mut builder = SketchBuilder::new(SketchKey::new(&DOMAIN, 1), 0);
    builder.samples_max = 100;
    for number in 0..5000 {
        builder.insert(&digest(number), size(number));
        assert!(builder.samples.len() <= 100);
    }
    let bounded = builder.finish();
    assert!(bounded.bits >= 6, "{}", bounded.bits);
    assert_eq!(bounded, sketch(bounded.bits, 0..5000));
}

#[test]
fn small_memories_are_sampled_more_closely() {
    let bits = [0, 1 << 8, 24 << 8, 128 << 8, 8 << 18, 512 << 18].map(threshold_bits);
    assert_eq!(bits, [0, 0, 1, 4, 10, 10]);
}

#[test]
fn sizes_are_kept_to_eight_bytes() {
    for bytes in 1..=PAGE_SIZE {
        let kept = size_of(size_class(bytes)) as usize;
        assert!(kept.abs_diff(bytes) <= 8 || bytes < 8, "{bytes}: {kept}");
    }
    assert_eq!(size_of(size_class(PAGE_SIZE)), 4096);
}

/// An 8 GiB VM, half of its pages distinct, takes at most 16 KiB on the wire; so does one without
/// any equal pages.
#[test]
fn a_vm_of_8_gib_takes_16_kib() {
    let sampled = (0..).filter(|&number| digest(number).leading_zeros() >= 3);
    // Tokens as dense as 2^21 contents at threshold 10 have them.
    let samples: BTreeMap<Token, u8> = sampled
        .take(2048)
        .map(|n| (Token(SketchKey::new(&DOMAIN, 1).token(&digest(n)).0 >> 7), 9))
        .collect();
    let (tokens, sizes) = samples.into_iter().unzip();
    let encoded = Sketch { epoch: 1, bits: THRESHOLD_BITS, tokens, sizes }.encode();
    let bytes = encoded.tokens.len() + encoded.sizes.len();
    assert!(bytes <= 16 << 10, "{bytes}");
}

/// Intervals are of 95 %; at least 90 and at most 99 of 100 hold, whatever is small or skewed.
#[test]
fn intervals_hold_as_often_as_they_say() {
    const TRIALS: u64 = 400;
    for (contents, bits) in [(300u64, 4), (4000, 4), (4000, 7)] {
        let (mut counts, mut bytes) = (0, 0);
        for trial in 0..TRIALS {
            let numbers = || (0..contents).map(|n| trial << 32 | n);
            let sketch = sketch(bits, numbers());
            let holds = |truth: f64, is: Estimate| truth >= is.low && truth <= is.high;
            counts += u64::from(holds(contents as f64, sketch.contents()));
            let truth: usize = numbers().map(size).sum();
            bytes += u64::from(holds(truth as f64, sketch.bytes()));
        }
        for (what, held) in [("contents", counts), ("bytes", bytes)] {
            let share = held as f64 / TRIALS as f64;
            assert!((0.90..=0.99).contains(&share), "{contents} at {bits}: {what} {share}");
        }
    }
}

/// What one VM adds to many is as exact as the VM's own figure, however large the union is.
#[test]
fn the_error_of_a_difference_is_its_own() {
    let rack = sketch(5, 0..200_000);
    let mut off = 0.0;
    const VMS: u64 = 60;
    for vm in 0..VMS {
        let new = 20_000;
        let own = (1 << 40) + vm * new;
        let shared = (vm * 2000..vm * 2000 + 60_000).chain(own..own + new);
        let added = sketch(5, shared).difference(&rack).unwrap().contents();
        off += (added.expected / new as f64 - 1.0).powi(2);
    }
    let rms = (off / VMS as f64).sqrt();
    // 1 / sqrt(20,000 / 32) = 4 %.
    assert!(rms < 0.055, "{rms}");
}

#[test]
fn nothing_sampled_does_not_mean_nothing_there() {
    let empty = sketch(10, []);
    assert!(empty.is_empty());
    assert_eq!(empty.contents().expected, 0.0);
    assert!(empty.contents().high > 3000.0);
    assert!(empty.bytes().high > 12e6);
}
