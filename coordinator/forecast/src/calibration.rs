//! Errors of recent forecasts, to correct later ones.
//!
//! For every class of migrations (a strategy, a kind of host) and every quantity the latest errors
//! are kept, and the intervals that were given. Their median corrects the next forecast, so a few
//! guests that were looked at while they booted do not spoil it; and how large errors are beside
//! their intervals makes the next intervals wider or narrower. So a VM of which little is known
//! keeps its wider interval, and 80 of 100 intervals come true.

use std::collections::{BTreeMap, VecDeque};

use rackferry_dedup_index::Estimate;

use crate::Forecast;

/// Errors that are kept of a class.
const MEMORY: usize = 20;
/// Forecasts are believed as if so many migrations had taken what was forecast: one or two that are
/// far off change nothing.
const BELIEF: usize = 3;
/// The part of intervals that come true.
const HOLD: f64 = 0.8;

/// How errors of a quantity are counted.
#[derive(Clone, Copy, Debug)]
struct Scale {
    /// As factors: their logarithms count. Otherwise as differences.
    factors: bool,
    /// No interval is narrower to one side.
    width_min: f64,
    /// Nor wider.
    width_max: f64,
    /// An error beyond this is a mistake of another kind, and counts as this one.
    error_max: f64,
}

/// Bytes and times are off by a factor: at least 2 %, at most 20 to either side; an error counts as
/// 10 at the most.
const FACTORS: Scale = Scale { factors: true, width_min: 0.02, width_max: 3.0, error_max: 2.303 };
/// Stops are longer by what hosts and devices take, whatever a guest writes: milliseconds.
const MILLISECONDS: Scale =
    Scale { factors: false, width_min: 1.0, width_max: 1e9, error_max: 1000.0 };
/// The shortest stop.
const STOP_MIN_MS: f64 = 1.0;

/// The scales of bytes, of times, and of stops.
const SCALES: [Scale; 3] = [FACTORS, FACTORS, MILLISECONDS];

/// What a migration took.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Measured {
    /// Bytes on the core link.
    pub core_bytes: f64,
    /// From its first order to its end, seconds.
    pub seconds: f64,
    /// How long the VM was stopped, milliseconds; 0 if it did not move.
    pub stop_ms: f64,
}

/// Corrections of forecasts, by class.
#[derive(Clone, Debug, PartialEq)]
pub struct Calibration<K> {
    classes: BTreeMap<K, [Errors; 3]>,
}

impl<K> Default for Calibration<K> {
    fn default() -> Self {
        Self { classes: BTreeMap::new() }
    }
}

/// The latest errors of one quantity.
type Errors = VecDeque<Error>;

#[derive(Clone, Copy, Debug, PartialEq)]
struct Error {
    /// Measured over forecast, as its scale counts it.
    error: f64,
    /// How far the interval reached to each side, likewise.
    widths: (f64, f64),
}

impl<K: Ord> Calibration<K> {
    /// Learns from a migration that has ended; `before` is its forecast as
    /// [`forecast`](crate::forecast) made it.
    pub fn observe(&mut self, class: K, before: &Forecast, measured: &Measured) {
        let errors = self.classes.entry(class).or_default();
        let pairs = [
            (before.core_bytes, measured.core_bytes),
            (before.seconds, measured.seconds),
            (before.stop_ms, measured.stop_ms),
        ];
        for ((errors, scale), (forecast, measured)) in errors.iter_mut().zip(SCALES).zip(pairs) {
            scale.observe(errors, forecast, measured);
        }
    }

    /// A forecast, corrected by what was learned of its class. Until that is enough, what was
    /// learned of the class `like` it counts, if there is one.
    pub fn correct(&self, class: &K, like: Option<&K>, forecast: Forecast) -> Forecast {
        let none = Default::default();
        let of = |class: &K| self.classes.get(class);
        let errors = of(class).unwrap_or(&none);
        let like = like.and_then(of).unwrap_or(&none);
        let correct = |quantity: usize, one: Estimate| {
            SCALES[quantity].correct(&errors[quantity], &like[quantity], one)
        };
        Forecast {
            core_bytes: correct(0, forecast.core_bytes),
            seconds: correct(1, forecast.seconds),
            stop_ms: correct(2, forecast.stop_ms),
            ending: forecast.ending,
        }
    }
}

impl Scale {
    fn on(self, value: f64) -> f64 {
        if self.factors { value.max(f64::MIN_POSITIVE).ln() } else { value }
    }

    fn off(self, value: f64) -> f64 {
        if self.factors { value.exp() } else { value.max(STOP_MIN_MS) }
    }

    /// How far an estimate reaches to each side.
    fn widths(self, one: Estimate) -> (f64, f64) {
        let [low, middle, high] = [one.low, one.expected, one.high].map(|value| self.on(value));
        let width = |width: f64| width.clamp(self.width_min, self.width_max);
        (width(middle - low), width(high - middle))
    }

    fn observe(self, errors: &mut Errors, forecast: Estimate, measured: f64) {
        if forecast.expected <= 0.0 || measured <= 0.0 {
            return;
        }
        if errors.len() == MEMORY {
            errors.pop_front();
        }
        let error = self.on(measured) - self.on(forecast.expected);
        let error = error.clamp(-self.error_max, self.error_max);
        errors.push_back(Error { error, widths: self.widths(forecast) });
    }

    fn correct(self, errors: &Errors, like: &Errors, one: Estimate) -> Estimate {
        if one.expected <= 0.0 || (errors.is_empty() && like.is_empty()) {
            return one;
        }
        let bias = bias(errors, bias(like, 0.0));
        // How large an error was beside its interval.
        let off = |one: &Error| {
            let rest = one.error - bias;
            if rest < 0.0 { -rest / one.widths.0 } else { rest / one.widths.1 }
        };
        let wider = rank(errors.iter().map(off).chain([1.0; BELIEF]), HOLD);
        let (below, above) = self.widths(one);
        let expected = self.on(one.expected) + bias;
        Estimate {
            expected: self.off(expected),
            low: self.off(expected - (below * wider).max(self.width_min)),
            high: self.off(expected + (above * wider).max(self.width_min)),
        }
    }
}

/// What forecasts are off by, as a rule.
fn bias(errors: &Errors, believed: f64) -> f64 {
    rank(errors.iter().map(|one| one.error).chain([believed; BELIEF]), 0.5)
}

/// The value that this part of some values does not exceed, between the two nearest ones.
fn rank(values: impl Iterator<Item = f64>, part: f64) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let at = (values.len() - 1) as f64 * part;
    let low = values[at as usize];
    let high = values[at.ceil() as usize];
    low + (high - low) * at.fract()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Ending;

    fn forecast(seconds: f64, width: f64) -> Forecast {
        let one = Estimate { expected: seconds, low: seconds / width, high: seconds * width };
        Forecast { core_bytes: one, seconds: one, stop_ms: one, ending: Ending::Converges }
    }

    fn took(seconds: f64) -> Measured {
        Measured { core_bytes: seconds, seconds, stop_ms: seconds }
    }

    /// A sequence of normal deviates that is the same in every run.
    fn deviates() -> impl Iterator<Item = f64> {
        let mut state = 1u64;
        std::iter::from_fn(move || {
            let mut sum = 0.0;
            for _ in 0..12 {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                sum += (state >> 11) as f64 / (1u64 << 53) as f64;
            }
            Some(sum - 6.0)
        })
    }

    #[test]
    fn a_constant_error_goes_away() {
        let mut calibration = Calibration::default();
        for _ in 0..30 {
            calibration.observe("rack", &forecast(10.0, 1.2), &took(19.0));
        }
        let next = calibration.correct(&"rack", None, forecast(100.0, 1.2));
        assert!((180.0..=190.0).contains(&next.seconds.expected), "{next:?}");
        assert!(next.seconds.high / next.seconds.low < 1.3, "and intervals shrink: {next:?}");
        let other = forecast(100.0, 1.2);
        assert_eq!(
            calibration.correct(&"host", None, other),
            other,
            "another class learns nothing"
        );
    }

    /// Whatever intervals were given, after some migrations 70 to 90 of 100 come true.
    #[test]
    fn intervals_come_true_as_often_as_they_say() {
        for (noise, width) in [(0.1, 1.02), (0.1, 1.5), (0.4, 1.2), (0.7, 1.2)] {
            let mut calibration = Calibration::default();
            let mut held = 0;
            for (number, deviate) in deviates().take(1050).enumerate() {
                let before = forecast(10.0, width);
                let took = took(13.0 * (deviate * noise).exp());
                let given = calibration.correct(&(), None, before).seconds;
                let holds = (given.low..=given.high).contains(&took.seconds);
                held += u32::from(number >= 50 && holds);
                calibration.observe((), &before, &took);
            }
            assert!((700..=900).contains(&held), "noise {noise}, width {width}: {held}");
        }
    }

    #[test]
    fn two_guests_that_were_still_booting_do_not_spoil_forecasts() {
        let mut calibration = Calibration::default();
        for (forecasted, measured) in [(900.0, 80.0), (900.0, 82.0), (90.0, 81.0)] {
            calibration.observe((), &forecast(forecasted, 1.2), &took(measured));
            let next = calibration.correct(&(), None, forecast(90.0, 1.2)).seconds.expected;
            assert!((75.0..=90.0).contains(&next), "{next}");
        }
    }

    /// Hosts that take 100 ms for a stop do so for the guests that write much, too.
    #[test]
    fn stops_are_longer_by_what_hosts_take() {
        let mut calibration = Calibration::default();
        for _ in 0..8 {
            calibration.observe((), &forecast(10.0, 3.0), &took(110.0));
        }
        let next = calibration.correct(&(), None, forecast(50.0, 3.0)).stop_ms;
        assert_eq!(next.expected, 150.0);
    }

    #[test]
    fn what_is_new_is_corrected_like_its_kind() {
        let mut calibration = Calibration::default();
        for _ in 0..8 {
            calibration.observe("migration", &forecast(10.0, 1.2), &took(20.0));
        }
        let next = |calibration: &Calibration<&'static str>| {
            let like = Some(&"migration");
            calibration.correct(&"evacuation", like, forecast(100.0, 1.2)).seconds.expected
        };
        assert!((next(&calibration) - 200.0).abs() < 1e-6);
        // Once the new kind is known itself, that alone counts.
        (0..8).for_each(|_| calibration.observe("evacuation", &forecast(10.0, 1.2), &took(15.0)));
        assert!((next(&calibration) - 150.0).abs() < 1e-6);
    }

    #[test]
    fn what_did_not_happen_teaches_nothing() {
        let mut calibration = Calibration::default();
        calibration.observe((), &forecast(10.0, 1.2), &Measured::default());
        assert_eq!(calibration.correct(&(), None, forecast(5.0, 1.2)).seconds.expected, 5.0);
    }
}
