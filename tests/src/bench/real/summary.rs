//! The medians of many runs, and Rackferry's ratios over stock QEMU: as Markdown and as a chart.

use std::path::Path;

use anyhow::Result;
use comfy_table::{Table, presets};
use serde::Deserialize;
use serde_json::Value;

use super::{Method, Preparation};
use crate::bench::chart::{self, Bar};
use crate::bench::evacuate::{Spread, bytes};
use crate::bench::ratios::by_method;

const ROW_HEIGHT: u32 = 280;
/// The kinds of disks whose storage is beside the core.
const BESIDE: [&str; 2] = ["nearby", "ceph"];

/// What a summary takes from the JSON of [`Figures`](super::Figures).
#[derive(Clone, Deserialize)]
struct Record {
    method: Method,
    guests: Vec<String>,
    disks: String,
    load: String,
    core: String,
    core_bytes: f64,
    seconds: f64,
    downtimes_ms: Vec<f64>,
    copy_wait_p99_ms: f64,
    /// Missing in a record that was made from the figures of a table.
    cpu: Option<CpuRecord>,
    filled_bytes: Option<f64>,
    preparation: Option<Preparation>,
    #[serde(default)]
    forecast: Value,
}

#[derive(Clone, Copy, Deserialize)]
struct CpuRecord {
    agents_s: f64,
    qemu_s: f64,
}

impl Record {
    fn case(&self) -> String {
        let Self { guests, load, disks, core, .. } = self;
        let link = if core == "none" { "no limit" } else { core.as_str() };
        format!("{} {load} guests, {disks} disks, {link}", guests.len())
    }

    fn has_ended_as_forecast(&self) -> bool {
        let [low, high] = ["low", "high"].map(|end| self.forecast["seconds"][end].as_f64());
        low.zip(high).is_some_and(|(low, high)| (low..=high).contains(&self.seconds))
    }

    fn cpu(&self) -> CpuRecord {
        self.cpu.unwrap_or(CpuRecord { agents_s: f64::NAN, qemu_s: f64::NAN })
    }

    fn before(&self, figure: fn(Preparation) -> f64) -> f64 {
        self.preparation.map_or(f64::NAN, figure)
    }
}

/// Stock QEMU reads no shared disk. So a case with storage beside the core gets the stock runs with
/// shared disks, unless it has some of its own.
fn borrowed(records: &[Record]) -> Vec<Record> {
    let lacks_stock = |copy: &Record| {
        let mut runs = records.iter().filter(|run| run.case() == copy.case()).peekable();
        runs.peek().is_some() && runs.all(|run| !run.method.is_stock())
    };
    let stock = records.iter().filter(|run| run.method.is_stock() && run.disks == "shared");
    let copies = |run: &Record| BESIDE.map(|disks| Record { disks: disks.into(), ..run.clone() });
    stock.flat_map(copies).filter(lacks_stock).collect()
}

/// The medians of one method in one case.
struct Medians {
    method: Method,
    runs: usize,
    core_bytes: f64,
    seconds: f64,
    wait_ms: f64,
    downtime_ms: f64,
    agents_s: f64,
    qemu_s: f64,
    agents_s_per_gb: f64,
    /// Runs whose time was inside the interval of their plan.
    as_forecast: usize,
    preparation_seconds: f64,
    preparation_bytes: f64,
    /// The clients' 99th percentile during the preparation, over that after it.
    preparation_waits: f64,
}

impl Medians {
    fn of(method: Method, runs: &[&Record]) -> Self {
        let median =
            |figure: fn(&Record) -> f64| Spread::of(runs.iter().copied().map(figure)).median;
        Self {
            method,
            runs: runs.len(),
            core_bytes: median(|run| run.core_bytes),
            seconds: median(|run| run.seconds),
            wait_ms: median(|run| run.copy_wait_p99_ms),
            downtime_ms: median(|run| Spread::of(run.downtimes_ms.iter().copied()).median),
            agents_s: median(|run| run.cpu().agents_s),
            qemu_s: median(|run| run.cpu().qemu_s),
            agents_s_per_gb: median(|run| {
                run.cpu().agents_s * 1e9 / run.filled_bytes.unwrap_or(f64::NAN)
            }),
            as_forecast: runs.iter().filter(|run| run.has_ended_as_forecast()).count(),
            preparation_seconds: median(|run| run.before(|it| it.seconds)),
            preparation_bytes: median(|run| run.before(|it| it.core_bytes as f64)),
            preparation_waits: median(|run| run.before(|it| it.wait_p99_ms / it.quiet_wait_p99_ms)),
        }
    }
}

/// Each case with its methods.
pub struct Summary(Vec<(String, Vec<Medians>)>);

impl Summary {
    /// Reads the JSON of runs: any sequence of single runs and of arrays of them.
    pub fn read(json: &str) -> Result<Self> {
        let mut records = Vec::<Record>::new();
        for value in serde_json::Deserializer::from_str(json).into_iter::<Value>() {
            match value? {
                many @ Value::Array(_) => records.extend(Vec::<Record>::deserialize(many)?),
                one => records.push(Record::deserialize(one)?),
            }
        }
        records.extend(borrowed(&records));
        let case = |(case, mut runs): (String, Vec<&Record>)| {
            runs.sort_by_key(|run| run.method);
            let methods = runs.chunk_by(|one, other| one.method == other.method);
            let medians: Vec<_> = methods.map(|runs| Medians::of(runs[0].method, runs)).collect();
            (case, medians)
        };
        Ok(Self(by_method(&records, Record::case).into_iter().map(case).collect()))
    }

    /// The medians of each method.
    pub fn figures(&self) -> String {
        let mut table = Table::new();
        table.load_style(presets::ASCII_MARKDOWN).set_header([
            "case",
            "method",
            "runs",
            "core link",
            "time",
            "waits in the copy, 99th percentile",
            "median downtime",
            "CPU time of agents + QEMUs",
        ]);
        for (case, methods) in &self.0 {
            table.add_rows(methods.iter().enumerate().map(|(line, one)| {
                [
                    if line == 0 { case.clone() } else { String::new() },
                    one.method.to_string(),
                    one.runs.to_string(),
                    bytes(one.core_bytes as u64),
                    format!("{:.1} s", one.seconds),
                    format!("{:.0} ms", one.wait_ms),
                    format!("{:.0} ms", one.downtime_ms),
                    match one.agents_s.is_nan() {
                        true => String::new(),
                        false => format!("{:.1} + {:.1} s", one.agents_s, one.qemu_s),
                    },
                ]
            }));
        }
        table.to_string()
    }

    /// Rackferry's medians over stock QEMU's. The best is the fastest setting with TLS that has run.
    pub fn ratios(&self) -> String {
        let mut table = Table::new();
        table.load_style(presets::ASCII_MARKDOWN).set_header([
            "case",
            "method",
            "best stock",
            "time over the best",
            "over zstd 1",
            "over zstd 9",
            "bytes over the best",
            "over no compression",
            "over zstd 9",
            "waits over the best",
            "downtime over the best",
            "CPU time over the best",
        ]);
        for (case, methods) in &self.0 {
            let ours = methods.iter().filter(|one| !one.method.is_stock());
            table.add_rows(ours.map(|one| ratios(case, one, methods)));
        }
        table.to_string()
    }

    /// The windows of prepared evacuations, and what came before them; empty if none has run.
    pub fn prepared(&self) -> String {
        let mut table = Table::new();
        table.load_style(presets::ASCII_MARKDOWN).set_header([
            "prepared case",
            "bytes over zstd 1",
            "time over the best",
            "downtime over unprepared",
            "agents' CPU time",
            "times inside the forecast",
            "preparation",
            "waits meanwhile over quiet",
        ]);
        table.add_rows(self.0.iter().filter_map(|(case, methods)| prepared(case, methods)));
        if table.is_empty() { String::new() } else { table.to_string() }
    }

    /// Writes an SVG file.
    pub fn chart(&self, path: &Path) -> Result<()> {
        let bar = |one: &Medians| Bar {
            name: one.method.label().into(),
            is_stock: one.method.is_stock(),
            core_bytes: one.core_bytes,
            seconds: one.seconds,
        };
        let mut cases: Vec<(String, Vec<Bar>)> = Vec::new();
        for (case, methods) in &self.0 {
            cases.push((case.clone(), methods.iter().map(bar).collect()));
        }
        chart::draw(path, ROW_HEIGHT, &cases)
    }
}

/// The fastest stock setting with TLS.
fn best(all: &[Medians]) -> Option<&Medians> {
    let with_tls = all.iter().filter(|it| it.method.is_stock() && it.method != Method::Parallel);
    with_tls.min_by(|one, other| one.seconds.total_cmp(&other.seconds))
}

/// A line of [`Summary::prepared`].
fn prepared(case: &str, all: &[Medians]) -> Option<[String; 8]> {
    let of = |method: Method| all.iter().find(|it| it.method == method);
    let ours = of(Method::Prepared)?;
    let over = |other: Option<&Medians>, figure: fn(&Medians) -> f64| {
        other.map(|other| format!("{:.3}", figure(ours) / figure(other))).unwrap_or_default()
    };
    Some([
        case.to_owned(),
        over(of(Method::Multifd), |it| it.core_bytes),
        over(best(all), |it| it.seconds),
        over(of(Method::Rackferry), |it| it.downtime_ms),
        format!("{:.1} s/GB", ours.agents_s_per_gb),
        format!("{} of {}", ours.as_forecast, ours.runs),
        format!("{} in {:.0} s", bytes(ours.preparation_bytes as u64), ours.preparation_seconds),
        format!("{:.2}", ours.preparation_waits),
    ])
}

/// A line of [`Summary::ratios`]. A setting that has not run, or a figure that is not known, leaves
/// its cells empty.
fn ratios(case: &str, ours: &Medians, all: &[Medians]) -> [String; 12] {
    let best = best(all);
    let of = |method: Method| all.iter().find(|it| it.method == method);
    let over = |stock: Option<&Medians>, figure: fn(&Medians) -> f64| {
        let ratio = stock.map(|stock| figure(ours) / figure(stock)).filter(|it| !it.is_nan());
        ratio.map(|ratio| format!("{ratio:.2}")).unwrap_or_default()
    };
    [
        case.to_owned(),
        ours.method.to_string(),
        best.map(|it| it.method.to_string()).unwrap_or_default(),
        over(best, |it| it.seconds),
        over(of(Method::Multifd), |it| it.seconds),
        over(of(Method::Zstd9), |it| it.seconds),
        over(best, |it| it.core_bytes),
        over(of(Method::Tls), |it| it.core_bytes),
        over(of(Method::Zstd9), |it| it.core_bytes),
        over(best, |it| it.wait_ms),
        over(best, |it| it.downtime_ms),
        over(best, |it| it.agents_s + it.qemu_s),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn run(method: &str, core: &str, seconds: f64, core_bytes: u64) -> Value {
        json!({
            "method": method, "guests": ["pg-1"], "disks": "shared", "load": "idle", "core": core,
            "core_bytes": core_bytes, "seconds": seconds, "downtimes_ms": [100.0],
            "copy_wait_p99_ms": 10.0, "cpu": {"agents_s": 1.0, "qemu_s": 1.0},
        })
    }

    #[test]
    fn a_prepared_window_is_compared_with_stock_and_with_its_forecast() {
        let prepared = |seconds| {
            let mut run = run("prepared", "1gbit", seconds, 2);
            run["filled_bytes"] = json!(500_000_000);
            run["forecast"] = json!({"seconds": {"low": 1.0, "high": 3.0}});
            run["preparation"] = json!({
                "seconds": 30.0, "core_bytes": 5_000_000, "taken_memory_bytes": 0,
                "taken_storage_bytes": 0, "wait_p99_ms": 11.0, "quiet_wait_p99_ms": 10.0,
                "age_seconds": 600,
            });
            run
        };
        let stock = json!([run("tls", "1gbit", 10.0, 400), run("multifd", "1gbit", 20.0, 100)]);
        assert_eq!(Summary::read(&stock.to_string()).unwrap().prepared(), "");
        let ours = Value::from_iter([1.5, 2.0, 4.0].map(prepared));
        let table = Summary::read(&format!("{stock}{ours}")).unwrap().prepared();
        let cells: Vec<_> = table.lines().last().unwrap().split('|').map(str::trim).collect();
        let expected = ["0.020", "0.200", "", "2.0 s/GB", "2 of 3", "5.0 MB in 30 s", "1.10"];
        assert_eq!(cells[2..9], expected);
    }

    #[test]
    fn a_record_without_cpu_time_leaves_those_cells_empty() {
        let mut ours = run("rackferry", "none", 5.0, 100);
        ours.as_object_mut().unwrap().remove("cpu");
        let summary = Summary::read(&format!("{ours}{}", run("tls", "none", 10.0, 400))).unwrap();
        let last_cells = |table: String| {
            let lines = table.lines().skip(2);
            Vec::from_iter(lines.map(|line| line.rsplit('|').nth(1).unwrap().trim().to_owned()))
        };
        assert_eq!(last_cells(summary.figures()), ["", "1.0 + 1.0 s"]);
        assert_eq!(last_cells(summary.ratios()), [""]);
    }

    #[test]
    fn only_storage_beside_the_core_borrows_the_stock_runs_with_shared_disks() {
        let with = |disks, mut run: Value| {
            run["disks"] = json!(disks);
            run
        };
        let mut runs = vec![run("tls", "1gbit", 10.0, 400), run("zstd3", "none", 1.0, 400)];
        runs.push(with("ceph", run("multifd", "1gbit", 20.0, 100)));
        let ours = run("rackferry", "1gbit", 5.0, 100);
        runs.extend(["ceph", "nearby", "local"].map(|disks| with(disks, ours.clone())));
        let table = Summary::read(&Value::from(runs).to_string()).unwrap().ratios();
        let lines = table.lines().skip(2);
        let times: Vec<_> = lines.map(|line| line.split('|').nth(4).unwrap().trim()).collect();
        assert_eq!(times, ["0.25", "0.50", ""], "{table}");
    }

    #[test]
    fn ratios_are_of_medians_over_the_fastest_setting_with_tls_on_the_same_link() {
        let array = json!([
            run("parallel", "1gbit", 1.0, 400),
            run("rackferry", "1gbit", 9.0, 200),
            run("tls", "1gbit", 10.0, 400),
            run("multifd", "1gbit", 20.0, 100),
            run("zstd3", "none", 2.0, 100),
        ]);
        let [second, third] = [8.0, 1.0].map(|seconds| run("rackferry", "1gbit", seconds, 200));
        let summary = Summary::read(&format!("{array:#}\n{second}\n{third}\n")).unwrap();
        let table = summary.ratios();
        let lines: Vec<_> = table.lines().skip(2).collect();
        assert_eq!(lines.len(), 1, "{table}");
        let cells: Vec<_> = lines[0].split('|').map(str::trim).collect();
        assert_eq!(cells[3..10], ["multifd, TLS", "0.80", "0.40", "", "0.50", "0.50", ""]);
        let file = tempfile::NamedTempFile::new().unwrap();
        summary.chart(file.path()).unwrap();
        let svg = std::fs::read_to_string(file.path()).unwrap();
        assert!(svg.contains("1 idle guests, shared disks, no limit"), "{svg}");
    }
}
