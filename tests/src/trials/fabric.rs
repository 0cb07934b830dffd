//! Evacuation of a rack to hosts that read each other's memory by RDMA: real coordinator, agents
//! and QEMUs. The guests have no operating system, which would take minutes to boot in an emulated
//! machine: their memory is filled from outside, mostly with the same content, and one of them
//! writes continuously.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::Lab;
use crate::lab::accel::Accel;
use crate::lab::fill::fill;
use crate::lab::rate::Rate;
use crate::lab::site::{Settings, Site};
use crate::lab::topology::Topology;
use crate::lab::vm::MACHINE;
use crate::trials::faults::strike::qemus;
use crate::trials::memory::of_device;

/// MiB of a VM. `fill` leaves out the first 16 and the last 18.
pub(super) const MEMORY_MIB: u64 = 96;
/// Up to here all VMs have the same memory.
const COMMON_MIB: u64 = 72;
/// Pages that VMs have in common.
const COMMON_PAGES: u64 = (COMMON_MIB - 16) << 8;
/// The guest has begun.
const BEGUN: Duration = Duration::from_secs(2);

/// Hosts say by then what they can run.
pub(super) const PATIENCE: Duration = Duration::from_secs(180);

/// A firmware that writes to 128 pages, again and again. Assembler of a 16-bit CPU:
///
/// ```text
/// cli
/// 1: mov $0x1000,%ax
/// 2: mov %ax,%ds; incl 0; mov $0,%cx
/// 3: loop 3b; add $0x100,%ax; cmp $0x9000,%ax; jb 2b; jmp 1b
/// ```
const BUSY: [u8; 26] = [
    0xfa, 0xb8, 0x00, 0x10, 0x8e, 0xd8, 0x66, 0xff, 0x06, 0x00, 0x00, 0xb9, 0x00, 0x00, 0xe2, 0xfe,
    0x05, 0x00, 0x01, 0x3d, 0x00, 0x90, 0x72, 0xec, 0xeb, 0xe7,
];
/// One that does nothing: `cli; 1: hlt; jmp 1b`.
const IDLE: [u8; 4] = [0xfa, 0xf4, 0xeb, 0xfd];

/// What to do.
#[derive(Clone, Debug)]
pub struct Options {
    /// Hosts in each rack.
    pub hosts: u8,
    /// VMs on each host of the first rack.
    pub vms_per_host: usize,
    /// What runs the guests' instructions.
    pub accel: Accel,
    /// The RDMA device of all hosts: they share it.
    pub device: String,
}

/// What it came to.
#[derive(Clone, Copy, Debug)]
pub struct Report {
    /// VMs that moved, their memory compared before the commit.
    pub moved: usize,
    /// Packets that the device received meanwhile. A page is one, with an MTU that holds it.
    pub packets: u64,
    /// Sends that the device was given: what holders' programs do would be among them.
    pub sends: u64,
    /// Bytes on the core link.
    pub core_bytes: u64,
    /// The evacuation.
    pub time: Duration,
}

/// Evacuates the first rack once.
///
/// # Errors
/// A VM stays, its memory differs, or the hosts have read next to nothing by RDMA.
pub fn run(options: &Options) -> Result<Report> {
    let lab = Lab::up(&Topology::of(options.hosts))?;
    lab.core().shape(Rate::gbit(1))?;
    let settings = Settings { rdma: Some(options.device.clone()), ..Settings::default() };
    let site = Site::up(&lab, settings)?;
    let vms = boot(&site, options)?;
    wait_until_known(&site)?;
    let counters = || ["rcvd_pkts", "rdma_sends"].map(|name| of_device(&options.device, name));
    let (before, crossed, start) = (counters(), lab.core().bytes()?.total(), Instant::now());
    let end = site.cli_outcome(&["evacuate", "a", "--to", "b", "--verify", "--yes"])?;
    let (time, after) = (start.elapsed(), counters());
    ensure!(end["state"] == "done", "VMs stayed: {:#}", end["vms"]);
    for vm in end["vms"].as_array().context("an evacuation without VMs")? {
        let digest = vm["source_memory_digest"].as_str().unwrap_or_default();
        ensure!(digest.len() == 64, "moved without verification: {vm:#}");
    }
    let report = Report {
        moved: vms,
        packets: after[0] - before[0],
        sends: after[1] - before[1],
        core_bytes: lab.core().bytes()?.total() - crossed,
        time,
    };
    // Each of the other hosts needs them, and gets them from one that has them.
    let wanted = COMMON_PAGES * u64::from(options.hosts - 1);
    ensure!(report.packets > wanted / 2, "of {wanted} pages few came by RDMA: {report:?}");
    drop(site);
    lab.down()?;
    Ok(report)
}

/// Waits until the hosts know what they can run: an emulated one loads its QEMU for a minute.
pub(super) fn wait_until_known(site: &Site<'_>) -> Result<()> {
    let start = Instant::now();
    while site.cli_code(&["check", "a", "--to", "b", "--verify"])? != Some(0) {
        ensure!(start.elapsed() < PATIENCE, "`rackferry check a --to b` finds problems");
        std::thread::sleep(BEGUN);
    }
    Ok(())
}

/// Starts the VMs and fills them; how many there are.
pub(super) fn boot(site: &Site<'_>, options: &Options) -> Result<usize> {
    let (lab, mut count) = (site.lab(), 0);
    let [idle, busy] = [("idle", &IDLE[..]), ("busy", &BUSY)]
        .map(|(name, code)| firmware(&lab.folder().join(name), code));
    let (idle, busy) = (idle?, busy?);
    for host in lab.rack("a") {
        for _ in 0..options.vms_per_host {
            let (name, bios) = (format!("vm-{count}"), if count == 0 { &busy } else { &idle });
            let spec = format!(
                "name = \"{name}\"\nmemory = \"{MEMORY_MIB}MiB\"\nmachine = \"{MACHINE}\"\naccel = \"{}\"\ncpus = 2\n\
                 serial = \"none\"\nextra_args = [\"-bios\", \"{bios}\"]\n",
                options.accel.name()
            );
            site.start_spec(host, &name, &spec)?;
            count += 1;
        }
    }
    std::thread::sleep(BEGUN);
    for qemu in qemus(lab)? {
        let pid = qemu.pid.as_raw_nonzero().get() as u32;
        fill(pid, MEMORY_MIB << 20, COMMON_MIB << 20)?;
    }
    Ok(count)
}

/// Writes an image of 64 KiB with this code where a CPU begins; its path.
fn firmware(path: &Path, code: &[u8]) -> Result<String> {
    let mut image = vec![0; 0x1_0000];
    image[..code.len()].copy_from_slice(code);
    // A far jump to the code, from the last 16 bytes.
    image[0xfff0..0xfff5].copy_from_slice(&[0xea, 0, 0, 0, 0xf0]);
    fs::write(path, image)?;
    Ok(path.display().to_string())
}
