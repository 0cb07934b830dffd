//! Records a trace of the lab's guests, and compares their simulated evacuation with the real one.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde::Serialize;
use serde_json::Value;

use super::evacuate::{Call, Fleet, Method, Plan};
use super::{limit, scans};
use crate::lab::Lab;
use crate::lab::site::{Settings, Site};
use crate::lab::topology::Topology;

/// What a migration takes beside its copy, as the simulator has it.
const PREPARE_SECONDS: f64 = 1.0;

/// The simulator's figures beside the lab's.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Figures {
    /// Guest memory that a host went through in a second for a VM that moved alone, MB: the
    /// simulator is told.
    pub host_speed: f64,
    /// Bytes on the core link in the way of the VMs: simulated, and by the link's counters.
    pub core_bytes: [f64; 2],
    /// Until the rack is empty, seconds: simulated, and measured.
    pub seconds: [f64; 2],
}

/// Boots the guests, records them into a file, simulates their evacuation, and evacuates them.
pub fn run(plan: &Plan, out: &Path, progress: impl Fn(&str)) -> Result<Figures> {
    let lab = Lab::up(&Topology::of(plan.hosts))?;
    lab.core().shape(plan.core)?;
    let settings = Settings { scan: ["cpu_percent = 100"; 2], ..plan.settings() };
    let site = Site::up(&lab, settings)?;
    limit::import_with(&site, plan.core)?;
    let fleet = Fleet::new(&lab, plan);
    progress(&format!("booting {} VMs", plan.vms()));
    fleet.boot(&site)?;
    fleet.warm_up(&site)?;
    progress("moving one of them alone, there and back");
    let (from, to) = fleet.racks()?;
    let vm = fleet.names()[0];
    let alone = [to, from].map(|rack| alone(&site, vm, &lab.host(rack, 1).name()));
    let [there, back] = alone;
    let speed = 2.0 / (there?.recip() + back?.recip());
    progress("waiting until agents have looked at all memories");
    scans::wait(&site, &fleet.names())?;
    let out = out.to_str().context("a trace file has a plain name")?;
    let saved = site.cli_json(&["trace", "record", from, "--out", out])?;
    ensure!(saved["vms_unknown"] == 0, "not all contents are known: {saved}");
    progress("simulating, then moving them");
    let file = lab.folder().join("plan.json");
    let file = file.to_str().context("a lab's folder has a plain name")?;
    let speed_text = format!("{}kB", (speed / 1e3) as u64);
    let simulate = ["--simulate", "--host-speed", &speed_text, "--no-cordon", "--out", file];
    let planned = site.cli_json(&[&["plan", from, "--to", to], &simulate[..]].concat())?;
    let figure = |name: &str| {
        let simulated = &planned["simulation"];
        simulated[name].as_f64().with_context(|| format!("{simulated}"))
    };
    let took = fleet.rackferry(&site, Method::Rack, Call::Json)?;
    ensure!(took.failures() == 0, "a VM did not move: {:?}", took.vms);
    Ok(Figures {
        host_speed: speed / 1e6,
        core_bytes: [figure("core_bytes")?, took.core_forward_bytes as f64],
        seconds: [figure("seconds")?, took.seconds_by_coordinator.unwrap_or(took.seconds)],
    })
}

/// Guest memory in bytes per second that hosts go through for a VM that moves alone.
fn alone(site: &Site<'_>, vm: &str, to: &str) -> Result<f64> {
    let moved: Value = site.cli_json(&["migrate", vm, "--to", to])?;
    let of = |name: &str| moved[name].as_f64().with_context(|| format!("{moved:#}"));
    let seconds = (of("ended_unix_ms")? - of("started_unix_ms")?) / 1e3 - PREPARE_SECONDS;
    Ok(of("memory_bytes")? / seconds.max(0.1))
}
