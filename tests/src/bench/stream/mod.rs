//! Throughput and cost of one VM of unique content over a link without limit: stock QEMU and
//! Rackferry.
//!
//! The guest has no system: its firmware waits for a disk for ever, and its memory is filled from
//! outside. So all CPU time that is measured is the move's.

mod figures;
mod watch;

use std::str::FromStr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde::Serialize;
use serde_json::json;

use crate::image::{Qemu, disk};
use crate::lab::fill::{fill_from, fill_part};
use crate::lab::qmp::Qmp;
use crate::lab::site::{Settings, Site};
use crate::lab::topology::{Host, Topology};
use crate::lab::{Lab, certificates};
use crate::procs::Process;
use watch::Watch;

const VM: &str = "stream";
/// The firmware has given up looking for a disk by then.
const FIRMWARE: Duration = Duration::from_secs(1);
const MOVE_WAIT: Duration = Duration::from_secs(300);
const PORT: u16 = 20_100;
const STOCK: &str = "stock QEMU";
const OURS: &str = "Rackferry";

/// What is measured.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// MiB of guest memory.
    pub memory_mib: u32,
    pub qemu: Qemu,
    /// What the guest has in memory.
    pub content: Content,
    /// MiB of it that are not zero; all if none.
    pub used_mib: Option<u32>,
    pub tls: bool,
    /// Migrations of each kind.
    pub rounds: usize,
}

/// What the guest has in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// Nothing that compresses.
    Noise,
    /// Files of a system, which shrink to about a third.
    Files,
}

impl FromStr for Content {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        match text {
            "noise" => Ok(Self::Noise),
            "files" => Ok(Self::Files),
            _ => bail!("{text:?} is neither noise nor files"),
        }
    }
}

impl Options {
    fn fill(self, pid: u32) -> Result<()> {
        let used = self.used_mib.map_or(bytes(self), |mib| u64::from(mib) << 20);
        match self.content {
            Content::Noise => fill_part(pid, (bytes(self), used), 0),
            Content::Files => fill_from(pid, (bytes(self), used), &disk(0)),
        }
    }

    fn machine(self) -> &'static str {
        // Older types search for zeros in the migration thread.
        if self.qemu == Qemu::V7_2 { "pc-q35-7.2" } else { "pc-q35-10.0" }
    }
}

/// One move.
#[derive(Clone, Debug, Serialize)]
pub struct Run {
    /// The program that moved the VM, and how.
    pub name: String,
    /// For pages; with more than one, QEMU uses multifd.
    pub connections: u8,
    pub core_bytes: u64,
    /// Guest memory, GiB.
    pub gib: f64,
    /// From order to end, seconds, with the start of the target QEMU.
    pub whole_s: f64,
    /// GiB of guest memory per second while the middle 90 % of the bytes crossed the core link.
    pub gib_per_s: f64,
    /// CPU seconds per GiB of each process.
    pub cpu_s_per_gib: Vec<(String, f64)>,
    /// CPU seconds per GiB of the busiest serial stage of each process, a thread of QEMU or a task
    /// of an agent: on many cores, a VM leaves no faster than that.
    pub busiest_thread_s_per_gib: Vec<(String, f64)>,
    /// CPU seconds per GiB of each stage, as the agents count them; empty for stock QEMU.
    pub stages: Vec<(String, f64)>,
}

impl Run {
    /// CPU seconds per GiB of the busiest stage of all processes.
    pub fn busiest(&self) -> f64 {
        self.busiest_thread_s_per_gib.iter().map(|(_, seconds)| *seconds).fold(0.0, f64::max)
    }

    /// CPU seconds per GiB of all processes.
    pub fn cpu(&self) -> f64 {
        self.cpu_s_per_gib.iter().map(|(_, seconds)| seconds).sum()
    }
}

/// Moves the VM by stock QEMU and by Rackferry in turn, with each number of `connections`.
pub fn run(options: Options, connections: &[u8]) -> Result<Vec<Run>> {
    let lab = Lab::up(&Topology::of(1))?;
    lab.core().unshape()?;
    let (mut ends, mut runs) = ([lab.host("a", 1), lab.host("b", 1)], Vec::new());
    for &connections in connections {
        let channels = if connections > 1 { connections } else { 0 };
        let settings = Settings {
            guest_memory_mib: u64::from(options.memory_mib) + 64,
            qemu: [options.qemu; 2],
            tls: options.tls,
            // They would run beside stock QEMU.
            scan: ["cpu_percent = 0"; 2],
            ..Settings::with_pipelines([channels; 2])
        };
        let site = Site::up(&lab, settings)?;
        if runs.is_empty() {
            site.start_spec(ends[0], VM, &spec(options))?;
            std::thread::sleep(FIRMWARE);
            options.fill(watch::qemus(&lab)?.pop().context("the agent started no QEMU")?.0)?;
        }
        site.wait_listed(&[VM])?;
        for _ in 0..options.rounds {
            runs.push(Run { connections, ..stock(&lab, options, channels)? });
            runs.push(Run { connections, ..ours(&site, options, ends)? });
            ends.reverse();
        }
    }
    Ok(runs)
}

/// Whole MiB. With another size QEMU's migration thread collects dirty pages one by one.
fn bytes(options: Options) -> u64 {
    u64::from(options.memory_mib) << 20
}

/// `channels`: connections for pages beside the main one.
fn stock(lab: &Lab, options: Options, channels: u8) -> Result<Run> {
    let (from, to) = (lab.host("a", 1), lab.host("b", 1));
    let (source, mut source_qmp) = qemu(lab, from, options, &[])?;
    std::thread::sleep(FIRMWARE);
    options.fill(source.id())?;
    let launch = Instant::now();
    let (target, mut target_qmp) = qemu(lab, to, options, &["-incoming", "defer"])?;
    let launch = launch.elapsed();
    for (qmp, endpoint) in [(&mut source_qmp, "client"), (&mut target_qmp, "server")] {
        qmp.capabilities(&["events"])?;
        qmp.execute("migrate-set-parameters", json!({ "max-bandwidth": 0 }))?;
        certificates::encrypt(qmp, lab, endpoint, options.tls)?;
        if channels > 0 {
            qmp.capabilities(&["multifd"])?;
            qmp.execute("migrate-set-parameters", json!({ "multifd-channels": channels }))?;
        }
    }
    let uri = format!("tcp:{}:{PORT}", to.address);
    target_qmp.execute("migrate-incoming", json!({ "uri": uri }))?;
    let watch = Watch::start(lab, &[("source QEMU", source.id()), ("target QEMU", target.id())])?;
    let start = Instant::now();
    source_qmp.execute("migrate", json!({ "uri": uri }))?;
    let end = source_qmp.event(MOVE_WAIT, |event| {
        let status = event["data"]["status"].as_str().unwrap_or("");
        event["event"] == "MIGRATION" && ["completed", "failed"].contains(&status)
    })?;
    ensure!(end["data"]["status"] == "completed", "stock QEMU: {end}");
    target_qmp.event(MOVE_WAIT, |event| event["data"]["status"] == "completed")?;
    let whole = launch + start.elapsed();
    Ok(watch.end()?.run(STOCK, whole, bytes(options), Vec::new()))
}

fn qemu(lab: &Lab, host: &Host, options: Options, further: &[&str]) -> Result<(Process, Qmp)> {
    let name = format!("{}-{VM}", host.name());
    let machine = format!("{},accel=tcg", options.machine());
    let memory = format!("{}K", bytes(options) >> 10);
    let arguments = [&["-machine", &machine, "-m", &memory], further].concat();
    lab.start_qemu(host, &name, options.qemu, &arguments)
}

fn ours(site: &Site<'_>, options: Options, [from, to]: [&Host; 2]) -> Result<Run> {
    let lab = site.lab();
    let agents: Vec<(&str, u32)> = site
        .agents()
        .map(|(host, process)| {
            let side = if host.name() == from.name() { "source agent" } else { "target agent" };
            (side, process.id())
        })
        .collect();
    let watch = Watch::start(lab, &agents)?;
    let start = Instant::now();
    site.cli_json(&["migrate", VM, "--to", &to.name()])?;
    let whole = start.elapsed();
    let watched = watch.end()?;
    let [source, target] = [from, to].map(|host| lab.printed(&format!("agent-{}", host.name())));
    let stages =
        [figures::stages(&source, "source")?, figures::stages(&target, "target")?].concat();
    let mut run = watched.run(OURS, whole, bytes(options), stages);
    // A task that hops between threads is one stage.
    for (process, seconds) in &mut run.busiest_thread_s_per_gib {
        match process.as_str() {
            "source agent" => *seconds = figures::busiest(&source)? / run.gib,
            "target agent" => *seconds = figures::busiest(&target)? / run.gib,
            _ => {}
        }
    }
    Ok(run)
}

fn spec(options: Options) -> String {
    let (kib, machine) = (bytes(options) >> 10, options.machine());
    format!(
        "name = \"{VM}\"\nmemory = \"{kib}KiB\"\nmachine = \"{machine}\"\naccel = \"tcg\"\nserial = \"none\"\n"
    )
}

/// Medians of the figures as a table for people.
pub fn table(runs: &[Run]) -> String {
    let median = |name, connections, figure: &dyn Fn(&Run) -> f64| {
        let own = runs.iter().filter(|run| run.name == name && run.connections == connections);
        let mut all: Vec<f64> = own.map(figure).collect();
        all.sort_by(f64::total_cmp);
        all.get(all.len() / 2).copied().unwrap_or(f64::NAN)
    };
    let of = |all: &[(String, f64)], name: &str| {
        all.iter().find(|it| it.0 == name).map_or(0.0, |it| it.1)
    };
    let figures: [&dyn Fn(&Run) -> f64; 5] = [
        &|run| run.gib_per_s,
        &|run| run.whole_s,
        &|run| run.core_bytes as f64 / 1e9,
        &Run::cpu,
        &Run::busiest,
    ];
    let row = |cells: [f64; 5], name: &str| {
        format!("{}  {name}\n", cells.map(|it| format!("{it:9.2}")).concat())
    };
    let mut out = String::from(
        "    GiB/s  whole s  core GB      CPU  busiest  (CPU and its busiest serial stage: s/GiB)\n",
    );
    for alike in runs.chunk_by(|a, b| a.connections == b.connections) {
        let count = alike[0].connections;
        for (name, sample) in [STOCK, OURS].into_iter().zip(alike) {
            out += &row(
                figures.map(|it| median(name, count, it)),
                &format!("{name}, connections: {count}"),
            );
            for (process, _) in &sample.cpu_s_per_gib {
                let all = median(name, count, &|run| of(&run.cpu_s_per_gib, process));
                let busiest =
                    median(name, count, &|run| of(&run.busiest_thread_s_per_gib, process));
                let side = process.strip_suffix("agent").unwrap_or(process);
                let stages = sample.stages.iter().filter_map(|(stage, _)| {
                    Some(format!(
                        ", {} {:.2}",
                        stage.strip_prefix(side)?,
                        median(name, count, &|run| of(&run.stages, stage))
                    ))
                });
                out += &format!(
                    "{all:36.2}{busiest:9.2}    {process}{}\n",
                    stages.collect::<String>()
                );
            }
        }
        let over =
            |name, other| figures.map(|it| median(OURS, count, it) / median(name, other, it));
        out += &row(over(STOCK, count), "Rackferry over stock QEMU");
        if count > 1 && runs.iter().any(|run| run.connections == 1) {
            out += &row(over(OURS, 1), "over Rackferry with one connection");
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_compares_medians() {
        let run = |name: &str, rate: f64| Run {
            name: name.into(),
            connections: 8,
            core_bytes: 1,
            gib: 4.0,
            whole_s: 4.0,
            gib_per_s: rate,
            cpu_s_per_gib: vec![("source agent".into(), 0.5)],
            busiest_thread_s_per_gib: vec![("source agent".into(), 0.25 / rate)],
            stages: vec![("source hash".into(), 0.1)],
        };
        let table = table(&[9.0, 1.0, 0.1].map(|rate| [run(STOCK, 2.0), run(OURS, rate)]).concat());
        assert!(
            table.contains("0.50     1.00     1.00     1.00     2.00  Rackferry over"),
            "{table}"
        );
        assert!(table.contains("0.25    source agent, hash 0.10\n"), "{table}");
    }
}
