//! Accuracy of forecasts and sketches.
//!
//! The same VMs are evacuated to and fro. Before each time all memories are scanned, a plan is
//! asked for, and its figures are put beside those of the evacuation that follows. The coordinator
//! corrects its forecasts meanwhile, so the first one of a profile is what a new site gets.

mod figures;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::evacuate::{Call, Fleet, Method, Plan};
use super::{limit, scans};
use crate::image::Qemu;
use crate::lab::Lab;
use crate::lab::rate::Rate;
use crate::lab::site::{Settings, Site};
use crate::lab::topology::Topology;
use crate::lab::vm::Profile;

pub use figures::{Beside, Round, Run, Sketched};

/// What is measured.
#[derive(Clone, Debug)]
pub struct Options {
    /// Hosts of each rack.
    pub hosts: u8,
    /// VMs on each host of the rack that is emptied.
    pub vms_per_host: usize,
    /// Guest memory of each VM, MiB.
    pub memory_mib: u32,
    /// Rate of the core link in each direction.
    pub core: Rate,
    /// What the guests do, one after the other.
    pub profiles: Vec<Profile>,
    /// What a busy guest rewrites, KiB/s.
    pub busy_kib: u32,
    /// Evacuations with each profile.
    pub rounds: u32,
}

impl Options {
    fn plan(&self, profile: Profile) -> Plan {
        Plan {
            hosts: self.hosts,
            vms_per_host: self.vms_per_host,
            memory_mib: self.memory_mib,
            core: self.core,
            round_trip: None,
            profile,
            busy_kib: self.busy_kib,
            moves: super::evacuate::MOVES,
            switchovers: super::evacuate::SWITCHOVERS,
            qemu: Qemu::V10_0,
            methods: vec![Method::Rack],
        }
    }
}

/// Measures one profile after the other, each with VMs and a coordinator of its own. `report` gets
/// each as soon as it is there.
pub fn run(
    options: &Options,
    progress: impl Fn(&str),
    mut report: impl FnMut(&Run) -> Result<()>,
) -> Result<Vec<Run>> {
    let mut runs = Vec::new();
    for profile in &options.profiles {
        let run = profile_run(options, *profile, &progress)?;
        report(&run)?;
        runs.push(run);
    }
    Ok(runs)
}

fn profile_run(options: &Options, profile: Profile, progress: &impl Fn(&str)) -> Result<Run> {
    let plan = options.plan(profile);
    let lab = Lab::up(&Topology::of(plan.hosts))?;
    lab.core().shape(plan.core)?;
    let settings = Settings { scan: ["cpu_percent = 100"; 2], ..plan.settings() };
    let mut site = Site::up(&lab, settings)?;
    limit::import_with(&site, plan.core)?;
    let fleet = Fleet::new(&lab, &plan);
    progress(&format!("{profile}: booting {} VMs", plan.vms()));
    fleet.boot(&site)?;
    fleet.warm_up(&site)?;
    // A new coordinator has not learned from guests that had just booted.
    site.kill_coordinators();
    site.start_coordinators()?;
    site.wait_connected(lab.hosts().len())?;
    let mut run = Run { profile: profile.to_string(), sketches: Vec::new(), rounds: Vec::new() };
    for round in 1..=options.rounds {
        progress(&format!("{profile}: evacuation {round} of {}", options.rounds));
        let memories = scans::wait(&site, &fleet.names())?;
        let forecast = planned(&site, &fleet)?;
        if round == 1 {
            run.sketches = sketches(&fleet, &memories, &forecast)?;
        }
        let took = fleet.rackferry(&site, Method::Rack, Call::Json)?;
        ensure!(took.failures() == 0, "a VM did not move: {:?}", took.vms);
        run.rounds.push(Round::of(&forecast, &took)?);
    }
    fleet.check()?;
    Ok(run)
}

/// The plan of the next evacuation.
fn planned(site: &Site<'_>, fleet: &Fleet<'_>) -> Result<Value> {
    let (from, to) = fleet.racks()?;
    let file = site.lab().folder().join("plan.json");
    let file = file.to_str().context("a lab's folder has a plain name")?;
    let plan = site.cli_json(&["plan", from, "--to", to, "--no-cordon", "--out", file])?;
    ensure!(plan["forecast"]["vms_unknown"] == 0, "contents are not known: {plan:#}");
    Ok(plan)
}

/// Sketches beside what is counted.
fn sketches(fleet: &Fleet<'_>, memories: &[Value], plan: &Value) -> Result<Vec<Sketched>> {
    let counted = fleet.counted()?;
    let mut found = Vec::new();
    for ((vm, exact), memory) in counted.iter().zip(memories) {
        found.extend(Sketched::of_vm(vm, memory, exact)?);
    }
    let rack = fleet.counted_together()?;
    let bound = plan["forecast"]["bound_bytes"].as_f64().context("a plan has a bound")?;
    found.push(Sketched::new("all VMs together, compressed", bound, rack.compressed_bytes as f64));
    Ok(found)
}
