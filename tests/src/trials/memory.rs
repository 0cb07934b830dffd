//! Memory verification: write-heavy guests move back and forth in verify mode, and every difference
//! between the memories of source and target is counted, with its cause.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::image::Qemu;
use crate::lab::accel::Accel;
use crate::lab::rate::Rate;
use crate::lab::site::{Settings, Site};
use crate::lab::topology::{RACKS, Topology};
use crate::lab::vm::{Profile, VmDef};
use crate::libvirt::{self, Libvirts};
use crate::trials::connections::Disturbed;
use crate::trials::faults::check::check;
use crate::{Host, Lab};

const BOOT: Duration = Duration::from_secs(300);

/// KiB per second that the guests rewrite, one after the other.
const RATES_KIB: [u32; 3] = [64, 512, 2048];

/// The guests look over all of their memory after so many evacuations, and at the end.
const CHECK_EVERY: usize = 10;

/// What verify mode logs at a rolled-back move.
const DIFFERS: &str = "guest memory differs";
/// What an agent logs at the end of each session.
const OVER: &str = "session over";

/// What a source logs at the end of a connection, with its bytes as `RUNG:BYTES,...`.
const RUNGS: &str = "rungs of a connection";

/// What to do.
#[derive(Clone, Debug)]
pub struct Options {
    /// Moves to make.
    pub moves: usize,
    /// Hosts in each rack.
    pub hosts: u8,
    /// VMs on each host of the first rack.
    pub vms_per_host: usize,
    /// MiB of each.
    pub memory_mib: u32,
    /// MiB of each that is rewritten.
    pub wss_mib: u32,
    /// The link between the racks.
    pub core: Rate,
    /// QEMU of all hosts.
    pub qemu: Qemu,
    /// What runs the guests' instructions.
    pub accel: Accel,
    /// The RDMA device of all hosts: they share it.
    pub rdma: Option<String>,
    /// The VMs are domains of libvirt.
    pub libvirt: bool,
    /// The pipelines of the VMs that leave each rack. Single connections are then stalled and cut.
    pub pipelines: Option<[u8; 2]>,
    /// Every batch gets a random rung, and a connection is cut in every evacuation. Needs debug
    /// builds.
    pub random_rungs: bool,
    /// Further options of `rackferry evacuate`.
    pub evacuate: Vec<String>,
    /// Where the logs go if a memory differed.
    pub logs: PathBuf,
}

/// What it came to.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Evacuations.
    pub runs: usize,
    /// VMs that reached their target with their memory verified.
    pub moved: usize,
    /// The moved VMs that needed more than one attempt.
    pub again: usize,
    /// VMs that stayed.
    pub stayed: usize,
    /// Pauses of the moves, milliseconds, in ascending order.
    pub pauses_ms: Vec<u64>,
    /// Moves rolled back because the memories differed: what was said.
    pub differences: Vec<String>,
    pub disturbed: Disturbed,
    /// What the agents have logged of their fallbacks.
    pub fallbacks: Vec<String>,
    /// The bytes of pages that were sent on each rung, by its name.
    pub rung_bytes: BTreeMap<String, u64>,
    /// All of it, without booting.
    pub whole: Duration,
}

impl Report {
    /// The pause that this part of the moves did not exceed, milliseconds.
    pub fn pause_ms(&self, part: f64) -> u64 {
        let last = self.pauses_ms.len().saturating_sub(1);
        self.pauses_ms.get((last as f64 * part).round() as usize).copied().unwrap_or(0)
    }
}

/// Moves until enough have moved. `say` gets a line per evacuation.
///
/// # Errors
/// The lab does not come up, or a guest finds a wrong byte in its memory.
pub fn run(options: &Options, say: &mut dyn FnMut(String)) -> Result<Report> {
    let lab = Lab::up(&Topology::of(options.hosts))?;
    lab.core().shape(options.core)?;
    let settings = Settings {
        qemu: [options.qemu; 2],
        log: "info,rackferry_migrator=debug,rackferry_agent::rack::rdma=debug".into(),
        rdma: options.rdma.clone(),
        libvirt: options.libvirt,
        random_rungs: options.random_rungs,
        ..options.pipelines.map_or_else(Settings::default, Settings::with_pipelines)
    };
    let libvirt = options.libvirt.then(|| Libvirts::start(&lab)).transpose()?;
    let site = Site::up(&lab, settings)?;
    let vms = boot(&site, libvirt.as_ref(), options)?;
    let packets = |counter| options.rdma.as_ref().map(|device| of_device(device, counter));
    let before = [packets("rcvd_pkts"), packets("rdma_sends")];
    let start = Instant::now();
    let mut report = Report::default();
    let ended = moves(&site, &vms, options, &mut report, say);
    report.whole = start.elapsed();
    report.rung_bytes = rung_bytes(&lab);
    report.fallbacks = lab.fallbacks();
    if let ([Some(packets), Some(sends)], [Some(after), Some(sent)]) =
        (before, [packets("rcvd_pkts"), packets("rdma_sends")])
    {
        let (packets, sends) = (after - packets, sent - sends);
        say(format!("RDMA: the device received {packets} packets, and was given {sends} sends"));
    }
    if ended.is_err() || !report.differences.is_empty() {
        keep_logs(&lab, options)?;
    }
    ended?;
    drop(site);
    drop(libvirt);
    lab.down()?;
    Ok(report)
}

/// A counter of an RDMA device; 0 if there is none.
pub(crate) fn of_device(device: &str, counter: &str) -> u64 {
    let path = format!("/sys/class/infiniband/{device}/ports/1/hw_counters/{counter}");
    fs::read_to_string(path).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}

fn moves(
    site: &Site<'_>,
    vms: &BTreeSet<String>,
    options: &Options,
    report: &mut Report,
    say: &mut dyn FnMut(String),
) -> Result<()> {
    let mut read = vec![0; site.lab().hosts().len()];
    let mut racks = RACKS;
    while report.moved < options.moves {
        let [from, to] = racks;
        let mut order = vec!["evacuate", from, "--to", to, "--no-cordon", "--verify", "--yes"];
        order.extend(options.evacuate.iter().map(String::as_str));
        let start = Instant::now();
        let (again, cuts) = (report.again, report.disturbed.cuts);
        let evacuate = || site.cli_outcome(&order);
        let end = if options.pipelines.is_some() || options.random_rungs {
            let cuts = options.random_rungs || report.runs.is_multiple_of(3);
            report.disturbed.beside(site.lab(), from, cuts, evacuate)?
        } else {
            evacuate()?
        };
        report.runs += 1;
        report.add(&end)?;
        let said = said_since(site.lab(), &mut read);
        if report.again - again > report.disturbed.cuts - cuts {
            say("more further attempts than cuts; the agents said:".to_owned());
            let is_telling = |line: &&String| line.contains("WARN") || line.contains(OVER);
            said.iter().filter(is_telling).for_each(|line| say(format!("  {line}")));
        }
        let differs = |line: &String| line.contains(DIFFERS) && line.contains(OVER);
        let differences: Vec<_> = said.into_iter().filter(differs).collect();
        say(format!(
            "{from} -> {to}: {} of {} moved, {} differences, {:.1} s",
            report.moved,
            options.moves,
            differences.len(),
            start.elapsed().as_secs_f64()
        ));
        differences.iter().for_each(|difference| say(format!("  {difference}")));
        report.differences.extend(differences);
        ensure!(end["state"] == "done", "the rack is not empty: {end:#}");
        site.lab().heartbeats().assert_healthy()?;
        racks.reverse();
        if report.runs.is_multiple_of(CHECK_EVERY) {
            check(site, vms)?;
        }
    }
    report.pauses_ms.sort_unstable();
    check(site, vms)
}

impl Report {
    fn add(&mut self, end: &Value) -> Result<()> {
        for vm in end["vms"].as_array().context("an evacuation without VMs")? {
            if vm["phase"] != "done" {
                self.stayed += 1;
                continue;
            }
            let digest = vm["source_memory_digest"].as_str().unwrap_or_default();
            ensure!(digest.len() == 64, "moved without verification: {vm:#}");
            self.moved += 1;
            self.again += usize::from(vm["attempt"].as_u64() > Some(1));
            self.pauses_ms.extend(vm["blackout_ms"].as_u64());
        }
        Ok(())
    }
}

/// What the agents logged since `read`.
fn said_since(lab: &Lab, read: &mut [usize]) -> Vec<String> {
    let mut said = Vec::new();
    for (host, read) in lab.hosts().iter().zip(read) {
        let printed = lab.printed(&format!("agent-{}", host.name()));
        let new = printed.get(*read..).unwrap_or_default();
        said.extend(new.lines().map(|line| format!("{}: {line}", host.name())));
        *read = printed.len();
    }
    said
}

fn rung_bytes(lab: &Lab) -> BTreeMap<String, u64> {
    let mut all = BTreeMap::new();
    for host in lab.hosts() {
        let printed = lab.printed(&format!("agent-{}", host.name()));
        let lists = printed.lines().filter_map(|line| {
            line.split_once(RUNGS)?.1.split_once("bytes=")?.1.split_whitespace().next()
        });
        for pair in lists.flat_map(|list| list.trim_matches('"').split(',')) {
            if let Some((rung, bytes)) = pair.split_once(':') {
                *all.entry(rung.to_owned()).or_default() += bytes.parse::<u64>().unwrap_or(0);
            }
        }
    }
    all
}

fn boot(
    site: &Site<'_>,
    libvirt: Option<&Libvirts<'_>>,
    options: &Options,
) -> Result<BTreeSet<String>> {
    let hosts = site.lab().rack(RACKS[0]).cloned();
    let mut places: Vec<(Host, VmDef)> = Vec::new();
    for (host, n) in
        hosts.flat_map(|host| (1..=options.vms_per_host).map(move |n| (host.clone(), n)))
    {
        let name = format!("vm-{}-{n}", host.number);
        let mut def = VmDef::named(&name).memory_mib(options.memory_mib).profile(Profile::Hot);
        def.guest.wss_mib = options.wss_mib;
        def.guest.rate_kib = RATES_KIB[places.len() % RATES_KIB.len()];
        (def.qemu, def.accel) = (options.qemu, options.accel);
        places.push((host, def));
    }
    libvirt::boot(libvirt, site, &places, 4, BOOT)?;
    Ok(places.into_iter().map(|(_, vm)| vm.name).collect())
}

fn keep_logs(lab: &Lab, options: &Options) -> Result<()> {
    fs::create_dir_all(&options.logs)?;
    for host in lab.hosts() {
        let name = format!("agent-{}", host.name());
        fs::write(options.logs.join(format!("{name}.log")), lab.printed(&name))?;
    }
    Ok(())
}
