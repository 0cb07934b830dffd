//! Comparison of the simulator with formulas, published figures and measurements on real VMs.

use rackferry_fleet::Limits;
use rackferry_forecast::Writes;

use crate::{
    content::PAGE,
    run::{Outcome, run},
    scenario::{Overhead, Scenario},
    strategy::Strategy,
};

/// One figure of the simulator beside one that it should come to.
#[derive(Clone, Debug, PartialEq)]
pub struct Check {
    /// Where theirs is from.
    pub source: &'static str,
    /// What is compared.
    pub what: String,
    /// The figure to come to.
    pub theirs: f64,
    /// The simulator's.
    pub ours: f64,
    /// What may be between them, as a part of theirs.
    pub tolerance: f64,
    /// Decimals that are worth showing, and the unit.
    pub unit: (usize, &'static str),
}

impl Check {
    /// How far the simulator's is off, as a part of theirs.
    pub fn error(&self) -> f64 {
        self.ours / self.theirs - 1.0
    }

    /// The result is near enough.
    pub fn holds(&self) -> bool {
        self.error().abs() <= self.tolerance
    }
}

/// Everything that needs no other program.
pub fn checks() -> Vec<Check> {
    let mut checks = precopy();
    checks.extend(published());
    checks.extend(lab());
    checks
}

fn simulate(scenario: &Scenario, strategy: &str) -> Outcome {
    let strategies = Strategy::all();
    let strategy = strategies.iter().find(|one| one.name == strategy);
    let strategy = strategy.unwrap_or(&strategies[0]);
    run(scenario, strategy, 0).unwrap_or_else(|why| {
        // The scenarios of this file have room for their VMs; their tests see to it.
        unreachable!("{why}")
    })
}

/// Two racks of so many hosts, whose VMs are all alike; `core` is the rate of the one way between
/// them, bytes per second.
fn two_racks(hosts: u32, per_host: u32, memory_mib: u64, core: u64) -> Scenario {
    let text = format!(
        "version = 1\nempty = ['r01']\nseeds = 1\nvariety = '0%'\n\
         [site]\nracks = 2\nhosts = {hosts}\nnic = '1Tbit'\nmemory = '64TiB'\nspines = 1\noversubscription = 1\n\
         [[vms]]\nname = 'vm'\nper_host = {per_host}\nmemory = '{memory_mib}MiB'\n"
    );
    let read = Scenario::read("validation", &text, &|_| Err(String::new()));
    let mut scenario = read.unwrap_or_else(|why| unreachable!("{why}"));
    scenario.site.links.iter_mut().for_each(|link| link.rate = core);
    scenario
}

/// SimGrid's model of pre-copy: all memory, then what was written meanwhile, until the rest is sent
/// in 30 ms. Times are those that SimGrid 3.32 gives (its plugin for live migration, network model
/// without corrections).
fn precopy() -> Vec<Check> {
    const UNIT: u64 = 1 << 30;
    // VMs, memory, network card and core link in units, what is written in a second; seconds.
    let cases = [
        (1, 1, UNIT, UNIT, 0.0, 1.0),
        (4, 1, UNIT, 2 * UNIT, 0.0, 2.0),
        (4, 1, UNIT, 2 * UNIT, 0.2, 3.319_68),
        (4, 16, UNIT * 25 / 8, 25 * UNIT, 0.003_125, 5.125_12),
        (512, 16, UNIT * 25 / 8, 25 * UNIT, 0.003_125, 350.085_094),
    ];
    let checks = cases.map(|(vms, memory, card, core, written, theirs)| {
        let mut scenario = two_racks(vms, 1, memory * 1024, core);
        let hosts = scenario.site.racks.iter_mut().flat_map(|rack| &mut rack.hosts);
        hosts.for_each(|host| host.nic = Some(card));
        let kind = &mut scenario.vms[0];
        kind.mix = crate::mix::Mix { unique: 1_000_000, repeated: 0, shared: Vec::new() };
        kind.writes = Writes::steady(written * UNIT as f64 / PAGE as f64);
        scenario.overhead = Overhead { headers: 0, reference: 0, record: 0 };
        (scenario.hosts.per_move, scenario.hosts.per_host) = (u64::MAX >> 8, u64::MAX >> 8);
        (scenario.hosts.prepare_ns, scenario.hosts.stop_ns) = (0, 0);
        scenario.moves.accepted.max_downtime_ms = 30;
        let what = match (vms, written) {
            (1, _) => "pre-copy of a VM that writes nothing".to_owned(),
            (_, 0.0) => format!("pre-copy of {vms} VMs that write nothing"),
            _ => format!("pre-copy of {vms} VMs that write {written} GiB/s each"),
        };
        let ours = simulate(&scenario, "nova").seconds;
        Check { source: "SimGrid 3.32", what, theirs, ours, tolerance: 1e-6, unit: (6, "s") }
    });
    checks.into()
}

/// Savings that papers report, from the contents that they report.
fn published() -> Vec<Check> {
    let saved = |preset: &str, strategy: &str, against: &str| {
        let hosts = if preset == "irlm" { 6 } else { 12 };
        let mut scenario = two_racks(hosts, 4, 1000, 1_250_000_000);
        let kind = &mut scenario.vms[0];
        kind.mix = crate::mix::Mix::preset(preset).unwrap_or_else(|| unreachable!("{preset}"));
        (kind.zstd, kind.writes) = (100, Writes::default());
        let [ours, theirs] = [strategy, against].map(|one| simulate(&scenario, one).bytes.content);
        100.0 * (1.0 - ours as f64 / theirs as f64)
    };
    let check = |source, what: &str, theirs, ours| Check {
        source,
        what: what.to_owned(),
        theirs,
        ours,
        tolerance: 0.05,
        unit: (1, "%"),
    };
    vec![
        check(
            "IRLM, VTDC 2012",
            "core bytes saved against pre-copy",
            44.0,
            saved("irlm", "rackferry", "precopy"),
        ),
        check(
            "IRLM, VTDC 2012",
            "core bytes saved against deduplication within hosts",
            17.0,
            saved("irlm", "rackferry", "host-dedup"),
        ),
        check(
            "GMGD, CCGrid 2013",
            "core bytes saved against pre-copy, idle",
            65.0,
            saved("gmgd-idle", "rackferry", "precopy"),
        ),
    ]
}

/// The lab's evacuation of 24 idle VMs of 256 MiB over 1 Gbit/s (docs/internals/simulator.md).
/// Contents were fitted to three of its five sums of bytes, and rates are those of its single
/// moves; the rest is foretold.
fn lab() -> Vec<Check> {
    /// What single moves of the lab get through, bytes of guest memory per second on its two
    /// processors: with four at a time.
    const RACKFERRY: u64 = 612_000_000 / 4;
    const STOCK: u64 = 311_000_000 / 4;
    let mut scenario = two_racks(6, 4, 256, 125_000_000);
    let kind = &mut scenario.vms[0];
    let shared = crate::mix::Shared { of_image: true, held: 670_000, pool: 670_000 };
    kind.mix = crate::mix::Mix { unique: 148_000, repeated: 0, shared: vec![shared] };
    (kind.zstd, kind.writes) = (37, Writes { hot_pages: 1024.0, hot_rate: 122.0, cold_rate: 0.0 });
    scenario.moves.limits = Limits { moves_total: 4, ..Limits::default() };
    let outcome = |strategy: &str| {
        let mut scenario = scenario.clone();
        let stock = matches!(strategy, "precopy" | "multifd-zstd");
        scenario.hosts.per_move = if stock { STOCK } else { RACKFERRY };
        simulate(&scenario, strategy)
    };
    let measured = [
        ("rackferry", 413.3e6, 17.0),
        ("host-dedup", 742.7e6, 16.3),
        ("multifd-zstd", 2.01e9, 25.8),
        ("precopy", 5.45e9, 45.8),
    ];
    let checks = measured.into_iter().flat_map(|(strategy, bytes, seconds)| {
        let ours = outcome(strategy);
        let check = |what, theirs, ours, tolerance, unit| Check {
            source: "lab, idle VMs",
            what: format!("{strategy}, {what}"),
            theirs,
            ours,
            tolerance,
            unit,
        };
        [
            check("core bytes", bytes / 1e6, ours.bytes.total() as f64 / 1e6, 0.1, (0, "MB")),
            check("time", seconds, ours.seconds, 0.15, (1, "s")),
        ]
    });
    checks.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formulas_and_papers_are_met() {
        for check in precopy().into_iter().chain(published()) {
            assert!(check.holds(), "{check:?}");
        }
    }

    #[test]
    fn bytes_of_the_lab_are_met() {
        for check in lab().iter().filter(|check| check.unit.1 == "MB") {
            assert!(check.holds(), "{check:?}");
        }
    }
}
