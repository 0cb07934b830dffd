//! Results of a busy guest's migrations.

use std::fmt;

use clap::ValueEnum;
use serde::Serialize;

use crate::bench::evacuate::bytes;
use crate::bench::ratios::{self, Measure};
use crate::real::Virsh;

/// A migration with a longer downtime shows no rate.
const LIMIT_MS: f64 = 300.0;
const MARGIN_MS: f64 = 20.0;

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
    /// What stock QEMU's last pages were allowed to take.
    pub pages_ms: Option<u32>,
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

impl Figures {
    /// The guest has moved within the limit.
    pub(super) fn counts(&self) -> bool {
        self.downtime_ms.is_some_and(|ms| ms <= LIMIT_MS)
    }

    /// Stock QEMU always keeps its rate, so that no failure of it raises the ratio.
    fn shown_rate(&self) -> Option<f64> {
        Some(if self.counts() || self.method.stock().is_some() { self.rate } else { 0.0 })
    }

    /// For stock QEMU's next migration, so that its downtime is just within the limit.
    pub(super) fn next_pages_ms(&self) -> Option<u32> {
        let downtime = self.downtime_ms.filter(|_| !self.method.is_postcopy());
        let spare = downtime.map_or(0.0, |ms| LIMIT_MS - MARGIN_MS - ms);
        self.pages_ms.map(|ms| ms.saturating_add_signed(spare as i32).max(ms.div_ceil(3)))
    }
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { method, rate, seconds, longest_client_wait_ms, .. } = self;
        let (load, sent) =
            (if self.lowered { "lowered" } else { "initial" }, bytes(self.core_bytes));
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
    let precopy = methods.iter().filter(|(it, _)| it.spares_guest());
    let highest = Vec::from_iter(precopy.filter_map(|(method, runs)| {
        let rate = ratios::median(runs, Figures::shown_rate)?;
        let mut moved = runs.iter().filter(|it| it.downtime_ms.is_some());
        // Only a round at or below the median could raise it.
        let is_bound = moved.any(|it| !it.lowered && it.rate <= rate);
        text += &format!(
            "\n{method}: {}{rate:.1}/s; {} of {} rounds within {LIMIT_MS} ms",
            if is_bound { "at least " } else { "" },
            runs.iter().filter(|it| it.counts()).count(),
            runs.len()
        );
        Some((*method, rate, is_bound))
    }));
    let best = |is_stock: bool| {
        let side = highest.iter().filter(|it| it.0.stock().is_some() == is_stock);
        side.max_by(|a, b| a.1.total_cmp(&b.1))
    };
    if let Some((ours, stock)) = best(false).zip(best(true)) {
        let ratio = ours.1 / stock.1;
        let verdict = match (ours.2, stock.2) {
            (true, true) => "not shown, as both move at their first load: lower --core".into(),
            (true, false) => format!("at least {ratio:.2}"),
            (false, true) => format!("at most {ratio:.2}"),
            (false, false) => format!("{ratio:.2}"),
        };
        text += &format!("\nhighest rate, over stock's best precopy ({}): {verdict}", stock.0);
    }
    text + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(method: Method, (rate, lowered, downtime_ms): (f64, bool, f64)) -> Figures {
        Figures {
            method,
            rate,
            lowered,
            pages_ms: None,
            left_bytes: 1,
            seconds: 1.0,
            core_bytes: 1,
            downtime_ms: Some(downtime_ms),
            page_wait_ms: None,
            longest_client_wait_ms: 1.0,
        }
    }

    #[test]
    fn stock_gets_the_downtime_that_it_has_left_unused() {
        let after = |ms| Figures { pages_ms: Some(60), ..run(Method::Xbzrle, (1.0, true, ms)) };
        assert_eq!(
            [200.0, 301.0, 900.0].map(|ms| after(ms).next_pages_ms()),
            [140, 39, 20].map(Some)
        );
    }

    #[test]
    fn a_ratio_claims_only_what_the_migrations_show() {
        for (ours, stock, verdict) in [
            ((90.0, false, 100.0), (30.0, true, 300.0), "): at least 3.00"),
            ((90.0, false, 301.0), (30.0, true, 300.0), "): 0.00"),
            ((15.0, true, 100.0), (30.0, false, 300.0), "): at most 0.50"),
            ((90.0, false, 100.0), (30.0, false, 300.0), "): not shown, as both"),
            ((90.0, false, 100.0), (30.0, true, 301.0), "(xbzrle): at least 3.00"),
        ] {
            let weak = run(Method::Multifd, (3.0, true, 200.0));
            let text =
                comparison(&[run(Method::Rackferry, ours), run(Method::Xbzrle, stock), weak]);
            assert!(text.contains(verdict), "{text}");
        }
    }
}
