//! Figures of sessions.

use serde::{Deserialize, Serialize};

use crate::{Counters, Outcome};

/// How far a source is.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Progress {
    /// What it does.
    pub activity: Activity,
    /// The share of the first pass that is done, 0 to 1.
    pub pass1_ratio: f64,
    /// The round of the pre-copy.
    pub round: u32,
    /// Left in this round.
    pub remaining_bytes: u64,
    /// How fast the guest writes.
    pub dirty_bytes_per_second: u64,
    /// How fast pages leave.
    pub send_bytes_per_second: u64,
    /// So far.
    pub counters: Counters,
    /// How long the VM would be stopped now; `u32::MAX`: not known.
    pub predicted_stop_ms: u32,
    /// How long it may be; `u32::MAX`: as long as it takes.
    pub stop_limit_ms: u32,
}

impl Progress {
    /// The progress of a session that has `remaining_bytes` to send, and has not begun.
    pub fn none(remaining_bytes: u64) -> Self {
        Self {
            round: 1,
            remaining_bytes,
            predicted_stop_ms: u32::MAX,
            stop_limit_ms: u32::MAX,
            ..Self::default()
        }
    }
}

/// What a source does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Activity {
    /// Sends pages while the guest runs.
    #[default]
    Copying,
    /// Hashes the guest's memory.
    Verifying,
    /// Has let QEMU stop the guest.
    Switching,
}

/// How a session ended at one side.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionEnd {
    /// What became of the VM.
    pub outcome: Outcome,
    /// For people; empty when moved.
    pub reason: String,
    /// All in all.
    pub counters: Counters,
    /// What only a source measures.
    pub figures: SessionFigures,
    /// Hex, verify mode only.
    pub memory_digest: String,
    /// Rolled back because the VM writes faster than is sent.
    pub not_converged: bool,
    /// The guest powered itself off.
    pub powered_off: bool,
}

impl SessionEnd {
    /// The end of a session that moved nothing.
    pub fn new(outcome: Outcome, reason: impl Into<String>) -> Self {
        Self {
            outcome,
            reason: reason.into(),
            counters: Counters::default(),
            figures: SessionFigures::default(),
            memory_digest: String::new(),
            not_converged: false,
            powered_off: false,
        }
    }
}

/// Figures of a source session that migrations keep, beside its counters. The serde form is the
/// log's, and that of the command line; logs of earlier versions lack later figures.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SessionFigures {
    /// QEMU's own figure.
    pub qemu_downtime_ms: u32,
    /// From the stop at the source until the target answers that the VM runs.
    pub blackout_ms: u32,
    /// Pages that were left to post-copy.
    #[serde(skip_serializing_if = "crate::options::is_default")]
    pub post_copy_pages: u64,
    /// How long the guest has waited for them, in all.
    #[serde(skip_serializing_if = "crate::options::is_default")]
    pub post_copy_wait_ms: u64,
}
