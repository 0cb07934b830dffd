//! Results of a busy guest's migrations.

use std::fmt;

use clap::ValueEnum;
use serde::Serialize;

use crate::bench::evacuate::bytes;
use crate::bench::ratios::{self, Measure};
use crate::real::Virsh;

/// All use TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Method {
    /// With `--disruption none`.
    Rackferry,
    RackferryPostcopy,
    /// With zstd.
    Multifd,
    /// With a cache for all memory.
    Xbzrle,
    /// Multifd with zstd, and throttling.
    AutoConverge,
    Postcopy,
    /// Its background traffic is limited to half of the link, so that faults meet no queue.
    PacedPostcopy,
}

impl Method {
    pub(super) fn stock(self) -> Option<Virsh> {
        match self {
            Self::Rackferry | Self::RackferryPostcopy => None,
            Self::Multifd => Some(Virsh::ZstdTls),
            Self::Xbzrle => Some(Virsh::Xbzrle),
            Self::AutoConverge => Some(Virsh::AutoConverge),
            Self::Postcopy | Self::PacedPostcopy => Some(Virsh::Postcopy),
        }
    }

    pub(super) fn is_postcopy(self) -> bool {
        matches!(self, Self::RackferryPostcopy | Self::Postcopy | Self::PacedPostcopy)
    }

    /// Precopy without throttling.
    pub(super) fn spares_guest(self) -> bool {
        matches!(self, Self::Rackferry | Self::Multifd | Self::Xbzrle)
    }
}

impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

/// One migration.
#[derive(Clone, Debug, Serialize)]
pub struct Figures {
    pub method: Method,
    /// Transactions per second just before the switchover.
    pub rate: f64,
    /// The load was lowered for it.
    pub lowered: bool,
    /// Dirty memory after the first pass.
    pub left_bytes: u64,
    /// After the first pass.
    pub seconds: f64,
    /// After the first pass, in both directions.
    pub core_bytes: u64,
    /// None: the guest has not moved.
    pub downtime_ms: Option<f64>,
    /// In post-copy.
    pub page_wait_ms: Option<f64>,
    pub longest_client_wait_ms: f64,
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { method, rate, seconds, longest_client_wait_ms, .. } = self;
        let (load, sent) = (if self.lowered { "lowered" } else { "full" }, bytes(self.core_bytes));
        write!(
            f,
            "{method}: {rate:.1}/s ({load} load), pass 1 left {}, then {seconds:.1} s and {sent}, ",
            bytes(self.left_bytes)
        )?;
        let Some(downtime) = self.downtime_ms else { return f.write_str("NOT MOVED") };
        write!(
            f,
            "downtime {downtime:.0} ms, a client's longest wait {longest_client_wait_ms:.0} ms"
        )?;
        self.page_wait_ms.map_or(Ok(()), |wait| write!(f, ", {wait:.0} ms waiting for pages"))
    }
}

const MEASURES: [Measure<Figures>; 8] = [
    ("transactions/s", |one| one.downtime_ms.and(Some(one.rate))),
    ("dirty after pass 1, MB", |one| Some(one.left_bytes as f64 / 1e6)),
    ("time after pass 1, s", |one| one.downtime_ms.and(Some(one.seconds))),
    ("core link after pass 1, MB", |one| one.downtime_ms.and(Some(one.core_bytes as f64 / 1e6))),
    ("downtime, ms", |one| one.downtime_ms),
    ("a client's longest wait, ms", |one| one.downtime_ms.and(Some(one.longest_client_wait_ms))),
    ("waiting for pages, ms", |one| one.page_wait_ms),
    ("the same per dirty MB", |one| Some(one.page_wait_ms? / (one.left_bytes as f64 / 1e6))),
];

/// Rackferry over each stock method, and over the best precopy.
pub fn comparison(all: &[Figures]) -> String {
    let methods = ratios::by_method(all, |one| one.method);
    let mut text = ratios::describe(&methods, |method| method.stock().is_some(), &MEASURES);
    // A run that has failed counts against Rackferry on either side: stock keeps its last rate.
    let rate = |one: &Figures| {
        Some(if one.downtime_ms.is_some() || one.method.stock().is_some() { one.rate } else { 0.0 })
    };
    let best = |is_stock: bool| {
        let precopy =
            methods.iter().filter(|(it, _)| it.spares_guest() && it.stock().is_some() == is_stock);
        let rates = precopy.filter_map(|(it, runs)| Some((*it, ratios::median(runs, rate)?)));
        rates.max_by(|a, b| a.1.total_cmp(&b.1))
    };
    if let Some(((_, ours), (method, stock))) = best(false).zip(best(true)) {
        text += &format!(
            "\nhighest rate, over stock's best precopy ({method}): {ours:.1} / {stock:.1} = {:.2}\n",
            ours / stock
        );
    }
    for (method, runs) in methods.iter().filter(|(it, _)| it.spares_guest()) {
        if let Some(ms) = ratios::median(runs, |one| one.downtime_ms).filter(|ms| *ms > 300.0) {
            text += &format!("  {method} has MISSED the limit of 300 ms: {ms:.0} ms\n");
        }
        if runs.iter().any(|one| !one.lowered && one.downtime_ms.is_some()) {
            text += &format!("  {method} has moved at full load: its rate is a lower bound\n");
        }
    }
    text
}
