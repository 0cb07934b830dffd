//! Savings of placement by content: VMs of two images leave a rack for two others, one of which
//! already runs VMs of the second image.
//!
//! Each way of placing has a lab of its own: agents remember contents, so a second evacuation would
//! send less.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde::Serialize;

use super::evacuate::bytes;
use super::scans;
use crate::lab::Lab;
use crate::lab::rate::Rate;
use crate::lab::site::{Settings, Site};
use crate::lab::topology::{Host, RACKS, THIRD, Topology};
use crate::lab::vm::VmDef;

const HOSTS: u8 = 2;
/// Two disks that have about half of their files in common.
const IMAGES: [&str; 2] = ["red", "blue"];
const BOOT_AT_ONCE: usize = 4;
const BOOT_WAIT: Duration = Duration::from_secs(300);
const CHECK_WAIT: Duration = Duration::from_secs(300);

/// What is measured.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// VMs of each image that leave.
    pub vms_per_image: usize,
    /// VMs of the second image that run in the third rack from the start.
    pub vms_at_home: usize,
    /// Guest memory of each VM, MiB.
    pub memory_mib: u32,
    /// Rate of the core link in each direction.
    pub core: Rate,
}

/// The setting `placement.by` of the coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum By {
    /// By free memory alone.
    Memory,
    /// VMs that have much in common go to one rack.
    Content,
}

/// What one way of placing did.
#[derive(Clone, Debug, Serialize)]
pub struct Figures {
    /// How VMs were placed.
    pub by: By,
    /// What left the first rack, by the link's counters.
    pub core_bytes: u64,
    /// Until the rack was empty.
    pub seconds: f64,
    /// How many VMs of each image went to each rack.
    pub racks: BTreeMap<String, BTreeMap<String, usize>>,
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let by = match self.by {
            By::Memory => "memory",
            By::Content => "content",
        };
        write!(f, "by {by}: {} in {:.1} s", bytes(self.core_bytes), self.seconds)?;
        for (rack, images) in &self.racks {
            let images: Vec<_> = images.iter().map(|(image, n)| format!("{n} {image}")).collect();
            write!(f, "; to {rack}: {}", images.join(", "))?;
        }
        Ok(())
    }
}

/// Empties the rack once with each way of placing.
pub fn run(options: Options, progress: impl Fn(&str)) -> Result<Vec<Figures>> {
    [By::Memory, By::Content].into_iter().map(|by| once(options, by, &progress)).collect()
}

fn once(options: Options, by: By, progress: &impl Fn(&str)) -> Result<Figures> {
    let lab = Lab::up(&Topology { third_rack: true, ..Topology::of(HOSTS) })?;
    lab.core().shape(options.core)?;
    let coordinator = match by {
        By::Memory => "[placement]\nby = \"memory\"\n",
        By::Content => "[placement]\nby = \"content\"\n",
    };
    let settings = Settings { scan: ["cpu_percent = 100"; 2], coordinator, ..Settings::default() };
    let mut site = Site::up(&lab, settings)?;
    let places = places(&lab, options);
    progress(&format!("{by:?}: booting {} VMs", places.len()));
    site.boot(&places, BOOT_AT_ONCE, BOOT_WAIT)?;
    progress("waiting until agents have looked at all memories");
    // New agents scan soon and often: what guests wrote while they booted is forgotten.
    lab.hosts().iter().try_for_each(|host| site.restart_agent(&host.name()))?;
    site.wait_connected(lab.hosts().len())?;
    let names: Vec<&str> = places.iter().map(|(_, def)| def.name.as_str()).collect();
    scans::wait(&site, &names)?;
    progress("moving them");
    let to = [RACKS[1], THIRD].join(",");
    let (before, begin) = (lab.core().bytes()?, Instant::now());
    // Only the choice of targets shall make a difference in bytes.
    let order = ["evacuate", RACKS[0], "--to", &to, "--compress=always", "--yes"];
    let ended = site.cli_outcome(&order)?;
    let (seconds, core) = (begin.elapsed().as_secs_f64(), lab.core().bytes()? - before);
    ensure!(ended["state"] == "done", "the evacuation: {ended:#}");
    lab.heartbeats().check(&names, CHECK_WAIT)?;
    lab.heartbeats().assert_healthy()?;
    let mut racks: BTreeMap<String, BTreeMap<String, usize>> = BTreeMap::new();
    for (_, def) in places.iter().filter(|(home, _)| home.rack == RACKS[0]) {
        let host = lab.heartbeats().host_of(&def.name).context("a guest is silent")?;
        let rack = host.split('-').next().unwrap_or(&host).to_owned();
        *racks.entry(rack).or_default().entry(IMAGES[def.disk].to_owned()).or_default() += 1;
    }
    Ok(Figures { by, core_bytes: core.total(), seconds, racks })
}

/// The VMs that leave, images in turn so that each host has both, and those that are at home in the
/// third rack.
fn places(lab: &Lab, options: Options) -> Vec<(Host, VmDef)> {
    let place = |rack: &str, image: usize, number: usize| {
        let mut def = VmDef::named(&format!("{}-{rack}-{number}", IMAGES[image]));
        def.disk = image;
        let host = lab.host(rack, (number % usize::from(HOSTS)) as u8 + 1).clone();
        (host, def.memory_mib(options.memory_mib))
    };
    let leaving = (0..options.vms_per_image)
        .flat_map(|number| [0, 1].map(|image| place(RACKS[0], image, number)));
    leaving.chain((0..options.vms_at_home).map(|number| place(THIRD, 1, number))).collect()
}
