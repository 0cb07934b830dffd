//! Rolling upgrade while guests move: every daemon is stopped in order and started again from
//! another folder of programs, one after the other, as in docs/upgrading.md.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::bench::disk;
use crate::lab::rate::Rate;
use crate::lab::site::{Settings, Site};
use crate::lab::topology::{RACKS, Topology};
use crate::lab::vm::VmDef;
use crate::libvirt::{self, Libvirts};
use crate::procs::Process;
use crate::trials::faults::check::{check, vm_list};
use crate::trials::faults::view::Evacuation;
use crate::{Host, Lab};

const BOOT: Duration = Duration::from_secs(240);
/// All moves have come to an end by then.
const QUIET: Duration = Duration::from_secs(300);

/// What to do.
#[derive(Clone, Debug)]
pub struct Options {
    /// Hosts in each rack.
    pub hosts: u8,
    pub coordinators: u8,
    /// VMs on each host of the first rack.
    pub vms_per_host: usize,
    /// They are domains of libvirt.
    pub libvirt: bool,
    /// MiB of each.
    pub memory_mib: u32,
    /// Time between two heartbeats of a guest; as in other trials, if it is not given. Copies that
    /// run together for less are not heard.
    pub heartbeat: Option<Duration>,
    /// The link between the racks: slow enough that VMs still move when the last daemon's turn
    /// comes.
    pub core: Rate,
    /// The folder of the programs to begin with.
    pub old: PathBuf,
    /// The folder of those to end with.
    pub new: PathBuf,
}

/// What it came to.
#[derive(Clone, Debug)]
pub struct Report {
    /// Every daemon, and how many VMs were on their way (not queued, not done) when its turn came.
    pub restarts: Vec<(String, usize)>,
    /// VMs, all of which have moved.
    pub vms: usize,
    /// The VMs that needed more than one attempt.
    pub again: usize,
    /// From the order to the last VM.
    pub whole: Duration,
}

/// Moves a local disk from an old agent to a new one, and back.
pub fn exchange_disk(old: &Path, new: &Path) -> Result<()> {
    let lab = Lab::up(&Topology::of(1))?;
    let libvirts = Libvirts::start(&lab)?;
    let older = libvirts.of(lab.host("a", 1))?;
    let newer = libvirts.of(lab.host("b", 1))?;
    let mut site = Site::up(&lab, Settings { programs: old.into(), ..Settings::with_libvirt() })?;
    site.use_programs(new);
    site.kill_coordinators();
    site.start_coordinators()?;
    site.restart_agent(&newer.host.name())?;
    site.wait_connected(2)?;
    let noise = disk::start(&lab, older, 64)?;
    site.wait_listed(&[disk::VM])?;
    for (from, to) in [(older, newer), (newer, older)] {
        let copy = to.disks()?.join(disk::VM);
        disk::migrate(&site, to)?;
        noise.compare(&copy)?;
        fs::remove_file(from.disks()?.join(disk::VM))?;
    }
    Ok(())
}

/// Coordinators first, the leader last; then the agents that receive, then those that send.
pub fn run(options: &Options, say: &mut dyn FnMut(String)) -> Result<Report> {
    let lab =
        Lab::up(&Topology { coordinators: options.coordinators, ..Topology::of(options.hosts) })?;
    lab.core().shape(options.core)?;
    let libvirts = options.libvirt.then(|| Libvirts::start(&lab)).transpose()?;
    let (programs, libvirt) = (options.old.clone(), options.libvirt);
    let settings = Settings { programs, libvirt, ..Settings::default() };
    let mut site = Site::up(&lab, settings)?;
    let vms = boot(&site, libvirts.as_ref(), options)?;
    let start = Instant::now();
    let mut order = vec!["evacuate", RACKS[0], "--to", RACKS[1], "--detach"];
    // Released agents cannot read the memory of a domain before its first move.
    order.extend((!libvirt).then_some("--verify"));
    // Some released programs refuse to start without it, older ones do not know it.
    if String::from_utf8_lossy(&site.cli(&["evacuate", "--help"])?.stdout).contains("--yes") {
        order.push("--yes");
    }
    let started = site.cli_json(&order)?;
    let id = started["id"].as_str().context("an evacuation has no id")?.to_owned();
    Evacuation::watch(&site, &id, QUIET, |now| now.moves.iter().any(|m| m.phase == "copying"))?;
    site.use_programs(&options.new);
    let mut restarts = Vec::new();
    let mut turn = |site: &Site<'_>, what: String| -> Result<()> {
        let now = Evacuation::watch(site, &id, QUIET, |_| true)?;
        let under_way = now.moves.iter().filter(|m| m.is_under_way()).count();
        say(format!("{what}, {under_way} VMs on their way"));
        restarts.push((what, under_way));
        Ok(())
    };
    let leader = site.leader()?;
    let mut coordinators = site.coordinators().ids();
    coordinators.sort_by_key(|&coordinator| coordinator == leader);
    for coordinator in coordinators {
        turn(&site, format!("coordinator {coordinator}"))?;
        site.restart_coordinator(coordinator)?;
        site.leader()?;
        site.wait_connected(lab.hosts().len())?;
    }
    for rack in [RACKS[1], RACKS[0]] {
        for host in lab.rack(rack) {
            turn(&site, format!("agent of {}", host.name()))?;
            site.restart_agent(&host.name())?;
            site.wait_connected(lab.hosts().len())?;
        }
    }
    let processes = site.coordinators().processes().chain(site.agents().map(|(_, agent)| agent));
    processes.into_iter().try_for_each(|process| runs_from(process, options))?;
    let end = Evacuation::watch(&site, &id, QUIET, Evacuation::is_over)?;
    ensure!(end.state == "done", "the evacuation has not gone on: {}", end.describe());
    let whole = start.elapsed();
    match &libvirts {
        Some(all) => {
            let names: Vec<_> = vms.iter().map(String::as_str).collect();
            lab.heartbeats().check(&names, QUIET)?;
            all.assert_once(&names)?;
        }
        None => check(&site, &vms)?,
    }
    let stayed = vm_list(&site)?.into_values().find(|vm| !vm.host.starts_with(RACKS[1]));
    ensure!(stayed.is_none(), "not in rack {}: {stayed:?}", RACKS[1]);
    let again = end.moves.iter().filter(|m| m.attempt > 1).count();
    drop(site);
    drop(libvirts);
    lab.down()?;
    Ok(Report { restarts, vms: vms.len(), again, whole })
}

fn boot(
    site: &Site<'_>,
    libvirts: Option<&Libvirts<'_>>,
    options: &Options,
) -> Result<BTreeSet<String>> {
    let hosts = site.lab().rack(RACKS[0]).cloned();
    let places: Vec<(Host, VmDef)> = hosts
        .flat_map(|host| (1..=options.vms_per_host).map(move |n| (host.clone(), n)))
        .map(|(host, n)| {
            let mut def = VmDef::named(&format!("vm-{}-{n}", host.number));
            def.guest.heartbeat = options.heartbeat.unwrap_or(def.guest.heartbeat);
            (host, def.memory_mib(options.memory_mib))
        })
        .collect();
    libvirt::boot(libvirts, site, &places, 4, BOOT)?;
    Ok(places.into_iter().map(|(_, vm)| vm.name).collect())
}

fn runs_from(process: &Process, options: &Options) -> Result<()> {
    let program = fs::read_link(format!("/proc/{}/exe", process.id()))?;
    ensure!(program.starts_with(options.new.canonicalize()?), "{} still runs", program.display());
    Ok(())
}
