//! Forecasts as clients see them.

use serde::Serialize;

/// A figure, and the interval that holds for 80 of 100.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Estimate {
    /// The best guess.
    pub expected: f64,
    /// Hardly less.
    pub low: f64,
    /// Hardly more.
    pub high: f64,
}

/// What an evacuation will take.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EvacuationForecast {
    /// Between racks.
    pub core_bytes: Estimate,
    /// From its start to its end, or from now on while it runs; without the waits of `busy_jobs`
    /// and `vms_waiting`. None if migrations make no progress.
    pub seconds: Option<Estimate>,
    /// The longest stop of any of its VMs.
    pub longest_stop_ms: Estimate,
    /// No plan sends less.
    pub bound_bytes: u64,
    /// What spread-by-memory would send more, if it finds a place for every VM.
    pub saved_bytes: Option<u64>,
    /// The link that takes longest, if links are known.
    pub busiest_link: Option<LinkForecast>,
    /// VMs whose contents are not known.
    pub vms_unknown: u32,
    /// VMs that are not expected to converge.
    pub vms_diverging: u32,
    /// Jobs that it must wait for; `seconds` does not include that wait.
    pub busy_jobs: u32,
    /// While it runs: VMs that wait for a job, an operator, an agent or a retry. Nobody knows how
    /// long, so the end may be any time later than `seconds` says.
    pub vms_waiting: u32,
    /// What stock QEMU would send between racks for one pass over the memory, without zero pages;
    /// none if contents are not known.
    pub stock_bytes: Option<u64>,
    /// The part of `core_bytes` that is copied disks.
    pub disk_bytes: u64,
    #[serde(skip)]
    pub fewer_bytes: Option<FewerBytes>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prepared: Option<PreparedForecast>,
}

/// What a preparation saves an evacuation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PreparedForecast {
    /// VMs that go to a rack which holds their content.
    pub vms: u32,
    /// The age of the oldest of that content.
    pub age_ms: u64,
    /// What the same moves would send between racks without it.
    pub unprepared_core_bytes: Estimate,
    /// How long they would take without it.
    pub unprepared_seconds: Estimate,
}

/// A plan that sends less and takes longer.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct FewerBytes {
    pub saved_bytes: u64,
    pub more_seconds: f64,
}

/// The forecast with which an evacuation started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PlannedFigures {
    pub core_bytes: Estimate,
    pub seconds: Estimate,
    pub longest_stop_ms: Estimate,
}

/// What a link has to carry.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LinkForecast {
    pub link: String,
    /// In its busier direction.
    pub bytes: u64,
    /// How long that takes.
    pub seconds: f64,
}

/// What a migration will take, and why its VM goes where it goes.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MigrationForecast {
    /// Between racks.
    pub core_bytes: Estimate,
    /// From its first order.
    pub seconds: Estimate,
    /// How long the VM stops.
    pub stop_ms: Estimate,
    /// The migration is not expected to converge.
    pub diverges: bool,
    /// Why the VM goes there; none if its contents are not known.
    pub contents: Option<ContentForecast>,
}

/// What of a VM's contents crosses, compressed bytes.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ContentForecast {
    /// Contents that it is the first to bring to the rack.
    pub new_bytes: u64,
    /// Contents that VMs before it bring there.
    pub shared_bytes: u64,
    /// Contents that the rack has already.
    pub served_bytes: u64,
    /// The next best rack, if there is one.
    pub next_best_rack: Option<String>,
    /// What would cross more if the VM went there.
    pub next_best_extra_bytes: i64,
}
