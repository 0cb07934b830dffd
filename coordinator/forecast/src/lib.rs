//! Forecasts of migrations: bytes, duration and pauses. Pure: no clock, no I/O.
//!
//! * [`Writes`]: how much of its memory a guest writes in a time, from two windows in which its
//!   writes were counted.
//! * [`Guest`]: what is known of a VM's memory, and what of it the target rack lacks.
//! * [`forecast()`]: one migration, pass by pass, judged by the rule that sessions themselves go
//!   by, and compressed as hard as its link and its hosts make them.
//! * [`diverges()`]: whether a VM is not expected to converge even if it moves alone.
//! * [`timetable()`]: many migrations that share links and hosts: when each begins and ends.
//! * [`PlanForecast`]: a whole evacuation; [`Planning`] chooses among plans by their forecasts.
//! * [`ShutOffForecast`]: what the disks of shut-off domains add to that.
//! * [`Assessment`]: the same for hosts without a site, beside stock QEMU.
//! * [`Countdown`]: the time left of a running evacuation, from its measured progress.
//! * [`Sharing`], [`RackSharing`], [`common`]: content that VMs share.
//! * [`largest()`]: the longest of many stops.
//! * [`Calibration`]: how far off forecasts have been lately; corrects the next ones and widens
//!   their intervals.
//!
//! Intervals ([`Estimate`]) hold for 80 migrations of 100; those of a countdown for 90 samples.

mod alone;
mod assessment;
mod calibration;
mod countdown;
mod guest;
mod largest;
mod measurements;
mod migration;
mod mix;
mod plan;
mod sharing;
mod timetable;
mod writes;

pub use alone::{HOST_RATE, LINK_RATE, diverges};
pub use assessment::{AssessedVm, Assessment, Comparison, Modes};
pub use calibration::{Calibration, Measured};
pub use countdown::{Countdown, TimeLeft, Transfer};
pub use guest::{Guest, REFERENCE_BYTES};
pub use largest::largest;
pub use measurements::{Measurements, UnreadBase, windows};
pub use migration::{Ending, FIXED_SECONDS, Forecast, Rates, forecast};
pub use plan::{
    Bottleneck, Busiest, Class, PlanForecast, Planning, Prepared, ShutOffCopy, ShutOffForecast,
    Thriftiest, VmForecast, core_bytes,
};
pub use rackferry_dedup_index::Estimate;
pub use rackferry_migrator_protocol::session::ladder::Rung;
pub use sharing::{Common, RackSharing, Sharing, common};
pub use timetable::{Job, Site, Span, timetable};
pub use writes::Writes;
