//! Traffic to a rack that already runs VMs of the same image, compared with traffic to an empty
//! rack.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde::Serialize;

use super::evacuate::bytes;
use super::scans;
use crate::lab::Lab;
use crate::lab::rate::Rate;
use crate::lab::site::{Settings, Site};
use crate::lab::topology::{Host, RACKS, Topology};
use crate::lab::vm::VmDef;

const BOOT_AT_ONCE: usize = 4;
const BOOT_WAIT: Duration = Duration::from_secs(300);
const CHECK_WAIT: Duration = Duration::from_secs(300);

/// What is measured.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Hosts in each rack.
    pub hosts: u8,
    /// VMs on each of them.
    pub vms_per_host: usize,
    /// Guest memory of each VM, MiB.
    pub memory_mib: u32,
    /// Rate of the core link in each direction.
    pub core: Rate,
}

/// One evacuation.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Figures {
    /// VMs that the target rack runs already.
    pub there: usize,
    /// VMs that arrive.
    pub vms: usize,
    /// The link's counters, both directions.
    pub core_bytes: u64,
    /// Until the rack was empty.
    pub seconds: f64,
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { there, vms, core_bytes, seconds } = *self;
        write!(f, "{vms} VMs to a rack that runs {there}: {} in {seconds:.1} s", bytes(core_bytes))
    }
}

/// Moves VMs to an empty rack, back, and there again once it runs as many of its own.
///
/// # Errors
/// A VM stays, or a guest's memory is not whole afterwards.
pub fn run(options: Options, progress: impl Fn(&str)) -> Result<[Figures; 2]> {
    let lab = Lab::up(&Topology::of(options.hosts))?;
    lab.core().shape(options.core)?;
    let settings = Settings { scan: ["cpu_percent = 100"; 2], ..Settings::default() };
    let mut site = Site::up(&lab, settings)?;
    let [first, second] = RACKS;
    progress("booting the VMs that move");
    let moving = boot(&site, options, first)?;
    progress("moving them to an empty rack, and back");
    // The first move of an emulated VM is slow.
    evacuate(&site, first, second)?;
    evacuate(&site, second, first)?;
    let (core_bytes, seconds) = evacuate(&site, first, second)?;
    let empty = Figures { there: 0, vms: moving.len(), core_bytes, seconds };
    evacuate(&site, second, first)?;
    progress("booting as many there");
    let there = boot(&site, options, second)?;
    progress("waiting until agents have looked at their memories");
    // New agents scan soon and often: what guests wrote while they booted is forgotten.
    lab.rack(second).try_for_each(|host| site.restart_agent(&host.name()))?;
    site.wait_connected(lab.hosts().len())?;
    scans::wait(&site, &there.iter().map(String::as_str).collect::<Vec<_>>())?;
    progress("moving them there");
    let (core_bytes, seconds) = evacuate(&site, first, second)?;
    let known = Figures { there: there.len(), vms: moving.len(), core_bytes, seconds };
    let all: Vec<&str> = moving.iter().chain(&there).map(String::as_str).collect();
    lab.heartbeats().check(&all, CHECK_WAIT)?;
    lab.heartbeats().assert_healthy()?;
    Ok([empty, known])
}

/// Boots VMs of one image on all hosts of a rack; their names.
fn boot(site: &Site<'_>, options: Options, rack: &str) -> Result<Vec<String>> {
    let vm = |host: &Host, number| {
        let def = VmDef::named(&format!("{rack}-{}-{number}", host.number));
        (host.clone(), def.memory_mib(options.memory_mib))
    };
    let hosts = site.lab().rack(rack);
    let places: Vec<(Host, VmDef)> =
        hosts.flat_map(|host| (0..options.vms_per_host).map(move |n| vm(host, n))).collect();
    site.boot(&places, BOOT_AT_ONCE, BOOT_WAIT)?;
    Ok(places.into_iter().map(|(_, def)| def.name).collect())
}

/// Bytes on the core link, and seconds.
fn evacuate(site: &Site<'_>, from: &str, to: &str) -> Result<(u64, f64)> {
    let core = site.lab().core();
    let (before, begin) = (core.bytes()?, Instant::now());
    let order = ["evacuate", from, "--to", to, "--no-cordon", "--prefer=bytes", "--yes"];
    let ended = site.cli_outcome(&order)?;
    ensure!(ended["state"] == "done", "the evacuation: {ended:#}");
    Ok(((core.bytes()? - before).total(), begin.elapsed().as_secs_f64()))
}
