//! RDMA over the core link with real agents and QEMUs: its cost beside TCP, and faults in the
//! middle of a copy. All hosts share one device, whose packets bypass the lab's core link: so the
//! counters of both show which way the pages took.

use std::fmt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::fabric::{MEMORY_MIB, Options, PATIENCE, boot, wait_until_known};
use super::faults::view::{Evacuation, Move};
use super::memory::of_device;
use crate::Lab;
use crate::bench::disk::Noise;
use crate::bench::limit;
use crate::lab::site::{Settings, Site};
use crate::lab::topology::Topology;

/// Bytes of a VM that are not zero, and so cross the link: `fill` leaves out 16 MiB at both ends.
const FILLED: u64 = (MEMORY_MIB - 32) << 20;
/// A packet of the device has a page.
const PACKET: u64 = 4096;
/// A copy has begun when the device has received so many packets.
const BEGUN: u64 = FILLED / PACKET / 8;
/// A limit of the link that leaves time for a fault.
const SLOW_MBIT: u64 = 40;
/// The link of Lab B's device.
const LINK: &str = "rdma0";
/// Agents look for a device every 10 s.
const REOPENED: Duration = Duration::from_secs(15);
/// Sessions of the way with many streams.
const STREAMS: usize = 4;

/// What fails in the middle of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    None,
    LinkCut,
    DeviceRemoved,
    SourceKilled,
    TargetKilled,
}

/// One evacuation.
#[derive(Clone, Debug)]
pub struct Figures {
    what: String,
    /// VMs that moved.
    vms: usize,
    /// Attempts that were rolled back, but for those whose target was too slow: an emulated one
    /// often is.
    failed: usize,
    /// Packets that the RDMA device received.
    packets: u64,
    /// Bytes of TCP on the core link.
    core_bytes: u64,
    time: Duration,
    /// The CPU times of the source's agent and of the target's; none if one was killed.
    cpu: Option<[Duration; 2]>,
}

impl Figures {
    /// What the columns are.
    pub const HEADING: &str = " time s  RDMA MB  TCP MB  source s/GiB  target s/GiB  failed";
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let gib = (self.vms as u64 * FILLED) as f64 / f64::from(1 << 30);
        let cpu = |side: usize| {
            self.cpu.map_or("-".to_owned(), |cpu| format!("{:.1}", cpu[side].as_secs_f64() / gib))
        };
        let [rdma, tcp] = [self.packets * PACKET, self.core_bytes].map(|bytes| bytes as f64 / 1e6);
        let (time, source, target) = (self.time.as_secs_f64(), cpu(0), cpu(1));
        let Self { failed, what, .. } = self;
        write!(
            f,
            "{time:7.1}  {rdma:7.1}  {tcp:6.1}  {source:>12}  {target:>12}  {failed:6}  {what}"
        )
    }
}

/// Moves the same amount of noise by TLS, by plain TCP and by RDMA, with one stream and with
/// several.
///
/// # Errors
/// A VM stays, or its pages take another way.
pub fn compare(options: &Options, say: &mut dyn FnMut(Figures)) -> Result<()> {
    for (way, tls, rdma) in
        [("TLS", true, false), ("plain TCP", false, false), ("RDMA", true, true)]
    {
        let at_once = STREAMS as u32;
        let settings = Settings {
            tls,
            outgoing_per_host: at_once,
            incoming_per_host: at_once,
            ..settings(options, rdma)
        };
        let options = Options { vms_per_host: STREAMS, ..options.clone() };
        with_site(&options, settings, |site| {
            for (racks, streams) in [(["a", "b"], STREAMS), (["b", "a"], 1)] {
                let others: Vec<_> =
                    (streams..STREAMS).map(|n| format!("--exclude=vm-{n}")).collect();
                let mut how = vec!["--dedup", "off", "--compress", "off"];
                how.extend(others.iter().map(String::as_str));
                let figures = evacuate(site, &options, racks, &how, Fault::None)?;
                ensure!(is_by_rdma(&figures) == rdma, "not all by {way}: {figures:?}");
                say(Figures { what: format!("{way}, {streams} at a time"), ..figures });
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// Moves a VM back and forth with all its memory compared, once for each fault. It leaves by two
/// pipelines, and returns by one connection. Then moves a local disk.
///
/// # Errors
/// It stays, its memory differs, or its pages take another way than they should.
pub fn faults(options: &Options, say: &mut dyn FnMut(Figures)) -> Result<()> {
    ensure!(Path::new("/sys/class/net").join(LINK).exists(), "faults need Lab B's own device");
    let options = Options { vms_per_host: 1, ..options.clone() };
    let agent = Settings::with_pipelines([2, 0]).agent;
    with_site(&options, Settings { agent, ..settings(&options, true) }, |site| {
        limit::import(site)?;
        let mut racks = ["a", "b"];
        for fault in [
            Fault::None,
            Fault::LinkCut,
            Fault::DeviceRemoved,
            Fault::SourceKilled,
            Fault::TargetKilled,
        ] {
            let limit = format!("core0={SLOW_MBIT}Mbit");
            let how = ["--verify", "--link-limit", &limit];
            let figures = evacuate(site, &options, racks, &how, fault)?;
            let is_right = match fault {
                Fault::None => is_by_rdma(&figures) && figures.failed == 0,
                Fault::LinkCut | Fault::DeviceRemoved => {
                    figures.core_bytes > FILLED / 4 && figures.failed == 0
                }
                Fault::SourceKilled | Fault::TargetKilled => figures.failed > 0,
            };
            ensure!(is_right, "{fault:?} had another effect than it should: {figures:?}");
            say(Figures { what: format!("fault: {fault:?}"), ..figures });
            mend(&options.device, fault)?;
            racks.reverse();
        }
        Ok(())
    })?;
    disk(&options).map(say)
}

/// Moves a VM whose noise is on a local disk.
fn disk(options: &Options) -> Result<Figures> {
    let lab = Lab::up(&Topology::of(1))?;
    let local = lab.folder().join("local").display().to_string();
    let agent = [&*format!("local_disks = ['{local}']\n").leak(); 2];
    let mut site =
        Site::up(&lab, Settings { local_disks: true, agent, ..settings(options, true) })?;
    let noise = Noise::create(&site.disks_of("a-1")?.join("noise"), FILLED >> 20)?;
    let spec = format!("name = 'vm'\nmemory = '32MiB'\ndisk = [{{ path = '{local}/noise' }}]");
    site.start_spec(lab.host("a", 1), "vm", &spec)?;
    site.wait_listed(&["vm"])?;
    wait_until_known(&site)?;
    let figures = evacuate(&mut site, options, ["a", "b"], &[], Fault::None)?;
    ensure!(is_by_rdma(&figures), "the disk has not crossed by RDMA: {figures:?}");
    noise.compare(&site.disks_of("b-1")?.join("noise"))?;
    Ok(Figures { what: "a local disk".to_owned(), ..figures })
}

fn settings(options: &Options, rdma: bool) -> Settings {
    // Scans would be counted as work for pages, and pages that a rack has seen would not cross
    // again.
    let scan = ["cpu_percent = 0"; 2];
    Settings {
        rdma: rdma.then(|| options.device.clone()),
        rdma_core: rdma,
        scan,
        ..Settings::default()
    }
}

fn is_by_rdma(figures: &Figures) -> bool {
    let bytes = figures.vms as u64 * FILLED;
    figures.packets * PACKET >= bytes && figures.core_bytes < bytes / 10
}

fn with_site(
    options: &Options,
    settings: Settings,
    work: impl FnOnce(&mut Site<'_>) -> Result<()>,
) -> Result<()> {
    let lab = Lab::up(&Topology::of(1))?;
    let mut site = Site::up(&lab, settings)?;
    boot(&site, options)?;
    wait_until_known(&site)?;
    work(&mut site).inspect_err(|_| site.show_logs())?;
    drop(site);
    lab.down()
}

fn evacuate(
    site: &mut Site<'_>,
    options: &Options,
    [from, to]: [&str; 2],
    how: &[&str],
    fault: Fault,
) -> Result<Figures> {
    let hosts = [from, to].map(|rack| format!("{rack}-1"));
    let cpu = |site: &Site<'_>| {
        anyhow::Ok([site.agent(&hosts[0])?.cpu()?, site.agent(&hosts[1])?.cpu()?])
    };
    let packets = || of_device(&options.device, "rcvd_pkts");
    let (core, failed_before) = (site.lab().core(), failed(site)?);
    let (before, crossed, worked, start) =
        (packets(), core.bytes()?.total(), cpu(site)?, Instant::now());
    let order = [&["evacuate", from, "--to", to, "--no-cordon", "--yes", "--detach"], how].concat();
    let id = site.cli_json(&order)?["id"].as_str().context("no evacuation")?.to_owned();
    if fault != Fault::None {
        while packets() < before + BEGUN {
            ensure!(start.elapsed() < PATIENCE, "nothing is read by RDMA");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
    // A device that is removed takes its counters along.
    let received = packets();
    strike(site, &options.device, &hosts, fault)?;
    // It waits without taking a CPU.
    site.cli(&["status", &id, "--watch"])?;
    let end = Evacuation::watch(site, &id, PATIENCE, Evacuation::is_over)?;
    ensure!(end.moves.iter().all(Move::is_done), "VMs stayed: {}", end.describe());
    let is_killed = matches!(fault, Fault::SourceKilled | Fault::TargetKilled);
    let now = cpu(site)?;
    Ok(Figures {
        what: String::new(),
        vms: end.moves.len(),
        failed: failed(site)? - failed_before,
        packets: packets().max(received) - before,
        core_bytes: core.bytes()?.total() - crossed,
        time: start.elapsed(),
        cpu: (!is_killed).then(|| [now[0] - worked[0], now[1] - worked[1]]),
    })
}

/// See [`Figures::failed`]: of all evacuations so far.
fn failed(site: &Site<'_>) -> Result<usize> {
    let list = site.cli_json(&["migration", "list", "--all"])?;
    let all = list["migrations"].as_array().context("no list of migrations")?.iter();
    let is_slow = |why: &str| why.contains("the paused VM in time");
    let undone = all.filter(|one| one["phase"] == "rolled_back");
    Ok(undone.filter(|one| !one["reason"].as_str().is_some_and(is_slow)).count())
}

fn strike(site: &mut Site<'_>, device: &str, hosts: &[String; 2], fault: Fault) -> Result<()> {
    match fault {
        Fault::None => Ok(()),
        Fault::LinkCut => run(&format!("ip link set {LINK} down")),
        // It ends only when both agents have closed the device.
        Fault::DeviceRemoved => run(&format!("timeout 60 rdma link delete {device}")),
        Fault::SourceKilled | Fault::TargetKilled => {
            let host = &hosts[usize::from(fault == Fault::TargetKilled)];
            site.kill_agent(host)?;
            site.start_agent(host)
        }
    }
}

fn mend(device: &str, fault: Fault) -> Result<()> {
    match fault {
        Fault::LinkCut => run(&format!("ip link set {LINK} up"))?,
        Fault::DeviceRemoved => run(&format!("rdma link add {device} type rxe netdev {LINK}"))?,
        _ => return Ok(()),
    }
    std::thread::sleep(REOPENED);
    Ok(())
}

fn run(line: &str) -> Result<()> {
    let mut words = line.split(' ');
    let status = Command::new(words.next().unwrap_or_default()).args(words).status()?;
    ensure!(status.success(), "{line}: {status}");
    Ok(())
}
