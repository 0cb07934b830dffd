//! Results of one evacuation of real guests.

use std::fmt;

use serde::Serialize;
use serde_json::Value;

use crate::bench::evacuate::Cpu;
use crate::real::{Answers, Load};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Method {
    Rackferry,
    /// `virsh migrate --parallel` with zstd and TLS.
    Multifd,
    /// `virsh migrate --parallel` in plain text.
    Parallel,
}

impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Rackferry => "Rackferry",
            Self::Multifd => "multifd, zstd, TLS",
            Self::Parallel => "virsh --parallel",
        })
    }
}

#[derive(Clone, Debug, Serialize)]
pub struct Figures {
    pub method: Method,
    pub guests: Vec<&'static str>,
    pub load: Load,
    /// Rate of the core link.
    pub core: String,
    /// By the link's counters, in both directions.
    pub core_bytes: u64,
    /// The least that they could have been.
    pub bound_bytes: Option<u64>,
    /// What the target rack took from its images and storage.
    pub storage_bytes: Option<u64>,
    pub seconds: f64,
    pub downtimes_ms: Vec<f64>,
    pub answers: Answers,
    /// Of small requests, until the first switchover.
    #[serde(skip)]
    pub copy_waits_ms: Vec<f64>,
    pub cpu: Cpu,
    /// What `rackferry assess` and `rackferry plan` printed before, if they ran.
    pub assessment: Value,
    pub forecast: Value,
}

impl Figures {
    /// The bytes of the assessment for this method, over those that were sent.
    pub fn assessed_over_sent(&self) -> Option<f64> {
        let method = match self.method {
            Method::Rackferry => "rackferry",
            Method::Multifd => "stock_zstd",
            Method::Parallel => "stock",
        };
        Some(self.assessment["core_bytes"][method].as_f64()? / self.core_bytes as f64)
    }

    pub fn planned_over_sent(&self) -> Option<f64> {
        Some(self.forecast["core_bytes"]["expected"].as_f64()? / self.core_bytes as f64)
    }

    /// Low, expected and high.
    pub fn planned_seconds(&self) -> Option<[f64; 3]> {
        let seconds = |key| self.forecast["seconds"][key].as_f64();
        Some([seconds("low")?, seconds("expected")?, seconds("high")?])
    }
}
