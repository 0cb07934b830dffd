//! Results of one evacuation of real guests.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Preparation;
use crate::bench::evacuate::{Cpu, Spread, bytes};
use crate::real::{Answers, Disks, Load, Virsh};

#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum,
)]
#[serde(rename_all = "lowercase")]
pub enum Method {
    /// Rackferry with its default, `--prefer time`.
    Rackferry,
    /// Rackferry with `--prefer bytes`.
    Bytes,
    /// Rackferry with its default, some time after `rackferry prepare`.
    Prepared,
    /// `rackferry restore`, some time after an evacuation. The hosts keep their old images, as
    /// those of `rackferry-agent setup` do.
    Back,
    /// `virsh migrate --parallel` with TLS, and without compression.
    Tls,
    /// As `Tls`, with zstd at level 1.
    Multifd,
    /// As `Tls`, with zstd at level 3.
    Zstd3,
    /// As `Tls`, with zstd at level 9.
    Zstd9,
    /// `virsh migrate --parallel` in plain text.
    Parallel,
}

impl Method {
    /// None for Rackferry.
    pub(super) fn virsh(self) -> Option<Virsh> {
        match self {
            Self::Rackferry | Self::Bytes | Self::Prepared | Self::Back => None,
            Self::Tls => Some(Virsh::Tls),
            Self::Multifd | Self::Zstd3 | Self::Zstd9 => Some(Virsh::ZstdTls),
            Self::Parallel => Some(Virsh::Plain),
        }
    }

    pub(super) fn is_stock(self) -> bool {
        self.virsh().is_some()
    }

    /// Stock QEMU's level of zstd, unless that is its default.
    pub(super) fn zstd_level(self) -> Option<u8> {
        match self {
            Self::Zstd3 => Some(3),
            Self::Zstd9 => Some(9),
            _ => None,
        }
    }

    /// Its name under a bar.
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Rackferry => "Rackferry time",
            Self::Bytes => "Rackferry bytes",
            Self::Prepared => "Rackferry prepared",
            Self::Back => "Rackferry back",
            Self::Tls => "stock raw",
            Self::Multifd => "stock zstd 1",
            Self::Zstd3 => "stock zstd 3",
            Self::Zstd9 => "stock zstd 9",
            Self::Parallel => "stock no TLS",
        }
    }
}

impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Rackferry => "Rackferry",
            Self::Bytes => "Rackferry --prefer bytes",
            Self::Prepared => "Rackferry, prepared",
            Self::Back => "Rackferry, the way back",
            Self::Tls => "multifd, TLS",
            Self::Multifd => "multifd, zstd 1, TLS",
            Self::Zstd3 => "multifd, zstd 3, TLS",
            Self::Zstd9 => "multifd, zstd 9, TLS",
            Self::Parallel => "virsh --parallel",
        })
    }
}

#[derive(Clone, Debug, Serialize)]
pub struct Figures {
    pub method: Method,
    pub guests: Vec<&'static str>,
    pub load: Load,
    pub disks: Disks,
    /// Rate of the core link, or `none`.
    pub core: String,
    /// By the link's counters, in both directions.
    pub core_bytes: u64,
    /// The least that they could have been.
    pub bound_bytes: Option<u64>,
    /// What the target rack took from its images and storage.
    pub storage_bytes: Option<u64>,
    /// What the target rack received from Ceph, also for the guests that had arrived.
    pub ceph_bytes: Option<u64>,
    /// The memory that is not zero and the copied disks, by Rackferry's count.
    pub filled_bytes: Option<u64>,
    /// No other figure includes it.
    pub preparation: Option<Preparation>,
    pub seconds: f64,
    /// The rest of the run's time, since the end of the last run.
    pub setup_seconds: f64,
    pub downtimes_ms: Vec<f64>,
    pub answers: Answers,
    /// The waits of small requests, until the first switchover.
    #[serde(skip)]
    pub copy_waits_ms: Vec<f64>,
    pub copy_wait_p99_ms: f64,
    pub cpu: Cpu,
    /// What `rackferry assess` and `rackferry plan` printed before, if they ran.
    pub assessment: Value,
    pub forecast: Value,
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { method, load, disks, core, seconds, cpu, .. } = self;
        let case = format!("{} {load:?} guests, {disks:?} disks, core {core}", self.guests.len());
        write!(
            f,
            "{}: {method}: {} in {seconds:.1} s, waits {:.0} ms, downtime {:.0} ms, \
             CPU time of agents + QEMUs {:.1} + {:.1} s, {} errors",
            case.to_lowercase(),
            bytes(self.core_bytes),
            self.copy_wait_p99_ms,
            Spread::of(self.downtimes_ms.iter().copied()).median,
            cpu.agents_s,
            cpu.qemu_s,
            self.answers.errors.len(),
        )
    }
}

impl Figures {
    /// The bytes of the assessment for this method, over those that were sent.
    pub fn assessed_over_sent(&self) -> Option<f64> {
        let figure = match (self.method, self.disks) {
            (Method::Prepared | Method::Back | Method::Zstd3 | Method::Zstd9, _) => return None,
            (Method::Rackferry, Disks::Nearby | Disks::Ceph) => "/storage_beside_core/core_bytes",
            (Method::Bytes, Disks::Nearby | Disks::Ceph) => {
                "/storage_beside_core/prefer_bytes_core_bytes"
            }
            (Method::Rackferry, _) => "/core_bytes/rackferry",
            (Method::Bytes, _) => "/core_bytes/prefer_bytes",
            (Method::Multifd, _) => "/core_bytes/stock_zstd",
            (Method::Tls | Method::Parallel, _) => "/core_bytes/stock",
        };
        Some(self.assessment.pointer(figure)?.as_f64()? / self.core_bytes as f64)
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
