//! Forecasts and sketches compared with measurements.

use std::fmt;

use anyhow::{Context, Result};
use serde::Serialize;
use serde_json::Value;

use crate::bench::evacuate::{Bound, Figures};

/// Bytes of a page.
const PAGE: f64 = 4096.0;

/// The evacuations with one profile.
#[derive(Clone, Debug, Serialize)]
pub struct Run {
    /// What the guests did.
    pub profile: String,
    /// What sketches said of memories before the first evacuation.
    pub sketches: Vec<Sketched>,
    /// The evacuations.
    pub rounds: Vec<Round>,
}

/// An estimate from a sketch, and the exact count.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Sketched {
    pub what: String,
    /// By the sketch.
    pub estimated: f64,
    /// Counted.
    pub exact: f64,
}

/// An evacuation and its forecast.
#[derive(Clone, Debug, Serialize)]
pub struct Round {
    /// Bytes that crossed the core link in the way of the VMs, by its own counters.
    pub core_bytes: Beside,
    /// From the order to the end of the last VM.
    pub seconds: Beside,
    /// The longest stop of a VM.
    pub stop_ms: Beside,
    /// The bytes, time and stop of each VM, its bytes by Rackferry's own count.
    pub vms: Vec<[Beside; 3]>,
}

/// What was forecast, with the interval that should hold for 80 of 100, and what it was.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Beside {
    /// The best guess.
    pub expected: f64,
    /// The lower end of the interval.
    pub low: f64,
    /// The upper end.
    pub high: f64,
    pub measured: f64,
}

impl Sketched {
    /// An estimate and a count.
    pub fn new(what: &str, estimated: f64, exact: f64) -> Self {
        Self { what: what.to_owned(), estimated, exact }
    }

    /// What `rackferry vm show` says of a VM's memory, beside what was counted.
    pub fn of_vm(vm: &str, memory: &Value, exact: &Bound) -> Result<[Self; 3]> {
        let told = |name: &str| memory[name].as_f64().with_context(|| format!("{vm}: no {name}"));
        let one = |what: &str, name: &str, exact: f64| {
            Ok::<_, anyhow::Error>(Self::new(&format!("{vm}, {what}"), told(name)?, exact))
        };
        Ok([
            one("zero pages", "zero_bytes", exact.zero_pages as f64 * PAGE)?,
            one("distinct contents", "distinct_bytes", exact.distinct_pages as f64 * PAGE)?,
            one("compressed", "compressed_bytes", exact.compressed_bytes as f64)?,
        ])
    }

    /// How far the estimate is off, as a part of the count.
    pub fn error(&self) -> f64 {
        self.estimated / self.exact.max(1.0) - 1.0
    }
}

impl Beside {
    fn of(forecast: &Value, measured: f64) -> Result<Self> {
        let figure = |name: &str| forecast[name].as_f64().with_context(|| format!("no {name}"));
        Ok(Self {
            expected: figure("expected")?,
            low: figure("low")?,
            high: figure("high")?,
            measured,
        })
    }

    /// How far the forecast is off, as a part of what was measured.
    pub fn error(&self) -> f64 {
        self.expected / self.measured - 1.0
    }

    /// The interval holds.
    pub fn holds(&self) -> bool {
        (self.low..=self.high).contains(&self.measured)
    }
}

impl Round {
    /// A plan's forecasts beside what became of them.
    pub fn of(plan: &Value, took: &Figures) -> Result<Self> {
        let all = &plan["forecast"];
        let moves = plan["moves"].as_array().context("a plan has moves")?;
        let vm = |one: &Value| {
            let moved = took.vms.iter().find(|vm| one["vm"] == vm.vm.as_str());
            let moved = moved.context("a VM of the plan did not move")?;
            let bytes = moved.wire_bytes.context("a migration counts its bytes")?;
            let stop = moved.stop_ms.context("a migration tells its stop")?;
            Ok([
                Beside::of(&one["forecast"]["core_bytes"], bytes as f64)?,
                Beside::of(&one["forecast"]["seconds"], moved.seconds)?,
                Beside::of(&one["forecast"]["stop_ms"], stop)?,
            ])
        };
        let vms = moves.iter().map(vm).collect::<Result<Vec<_>>>()?;
        let longest = vms.iter().map(|[.., stop]| stop.measured).fold(0.0, f64::max);
        let seconds = took.seconds_by_coordinator.unwrap_or(took.seconds);
        Ok(Self {
            core_bytes: Beside::of(&all["core_bytes"], took.core_forward_bytes as f64)?,
            seconds: Beside::of(&all["seconds"], seconds)?,
            stop_ms: Beside::of(&all["longest_stop_ms"], longest)?,
            vms,
        })
    }

    fn figures(&self) -> [&Beside; 3] {
        [&self.core_bytes, &self.seconds, &self.stop_ms]
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.profile)?;
        writeln!(f, "  {:<42} {:>12} {:>12} {:>8}", "sketches", "estimated", "counted", "off")?;
        for one in &self.sketches {
            let (estimated, exact) = (one.estimated / 1e6, one.exact / 1e6);
            let off = one.error() * 100.0;
            writeln!(f, "  {:<42} {estimated:>9.1} MB {exact:>9.1} MB {off:>+6.1} %", one.what)?;
        }
        writeln!(f, "  forecasts: expected (interval), measured, off")?;
        for (number, round) in self.rounds.iter().enumerate() {
            let scales = [("MB", 1e6), ("s", 1.0), ("ms", 1.0)];
            let shown = round.figures().into_iter().zip(scales).map(|(one, (unit, scale))| {
                let Beside { expected, low, high, measured } = one;
                let [expected, low, high, measured] =
                    [expected, low, high, measured].map(|figure| figure / scale);
                let off = one.error() * 100.0;
                format!("{expected:.1} ({low:.1} to {high:.1}), {measured:.1} {unit}, {off:+.0} %")
            });
            writeln!(f, "  {:>3}  {}", number + 1, shown.collect::<Vec<_>>().join("  |  "))?;
        }
        let vms = || self.rounds.iter().flat_map(|round| &round.vms);
        let count = vms().count();
        for (quantity, name) in ["bytes", "time", "stop"].into_iter().enumerate() {
            let held = vms().filter(|vm| vm[quantity].holds()).count();
            let off = vms().map(|vm| vm[quantity].error().abs()).sum::<f64>() / count.max(1) as f64;
            writeln!(
                f,
                "  single VMs, {name}: {:.0} % off on average, {held} of {count} intervals held",
                off * 100.0
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_forecast_is_put_beside_what_was_measured() {
        let forecast = json!({"expected": 90.0, "low": 80.0, "high": 99.0});
        let one = Beside::of(&forecast, 100.0).unwrap();
        assert!((one.error() + 0.1).abs() < 1e-9 && !one.holds());
        assert!(Beside::of(&forecast, 99.0).unwrap().holds());
        assert!(Beside::of(&json!({}), 1.0).is_err());
    }
}
