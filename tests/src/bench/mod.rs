//! Benchmarks: evacuations compared with stock QEMU, forecasts, placement by content, one large VM,
//! link limits, and traces for the traffic simulator. docs/performance.md and
//! docs/internals/measurements.md have the results.

pub mod baseline;
mod chart;
pub mod counters;
pub mod disk;
pub mod evacuate;
pub mod forecast;
pub mod limit;
pub mod placement;
pub mod present;
pub mod protect;
mod ratios;
pub mod real;
mod scans;
pub mod stream;
pub mod trace;
