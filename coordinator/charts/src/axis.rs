//! Axes with round ticks.

use plotters::coord::{ranged1d::Ranged, types::RangedCoordf64};

/// Positions on an axis.
pub(crate) const STEPS: i32 = 10_000;

/// An axis begins at 0, or at 1 if it is logarithmic.
pub struct Axis {
    end: f64,
    is_logarithmic: bool,
    ticks: Vec<(f64, String)>,
}

impl Axis {
    pub fn linear(end: f64, label: impl Fn(f64) -> String) -> Self {
        let ticks = RangedCoordf64::from(0.0..end).key_points(6).into_iter();
        Self { end, is_logarithmic: false, ticks: ticks.map(|at| (at, label(at))).collect() }
    }

    /// From 0 to 1.
    pub fn share() -> Self {
        Self::linear(1.0, |part| format!("{:.0} %", part * 100.0))
    }

    pub fn time(seconds: f64) -> Self {
        let (unit, name) = match seconds {
            ..300.0 => (1.0, "s"),
            ..18_000.0 => (60.0, "min"),
            _ => (3600.0, "h"),
        };
        let in_units = Self::linear(seconds / unit, |at| format!("{} {name}", at as f32));
        let ticks = in_units.ticks.into_iter().map(|(at, label)| (at * unit, label));
        Self { end: seconds, is_logarithmic: false, ticks: ticks.collect() }
    }

    /// The last so many seconds.
    pub fn past(seconds: f64) -> Self {
        let mut axis = Self::time(seconds);
        for (at, label) in &mut axis.ticks {
            *label = if *at > 0.0 { format!("−{label}") } else { "now".to_owned() };
            *at = seconds - *at;
        }
        axis
    }

    pub(crate) fn downtime() -> Self {
        let ticks = [(1.0, "1 ms"), (1e1, "10 ms"), (1e2, "100 ms"), (1e3, "1 s"), (1e4, "10 s")];
        Self { end: 1e4, is_logarithmic: true, ticks: ticks.map(|(at, it)| (at, it.into())).into() }
    }

    pub(crate) fn position(&self, value: f64) -> i32 {
        let part =
            if self.is_logarithmic { value.max(1.0).log(self.end) } else { value / self.end };
        (part.clamp(0.0, 1.0) * f64::from(STEPS)) as i32
    }

    pub(crate) fn positions(&self) -> Vec<i32> {
        self.ticks.iter().map(|(at, _)| self.position(*at)).collect()
    }

    pub(crate) fn label(&self, position: i32) -> String {
        let tick = self.ticks.iter().find(|(at, _)| self.position(*at) == position);
        tick.map(|(_, label)| label.clone()).unwrap_or_default()
    }
}
