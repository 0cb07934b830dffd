//! Checkpoints by RDMA, of the guests of [`fabric`].

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

use super::wait_until;
use crate::lab::ram::Ram;
use crate::lab::site::{Settings, Site};
use crate::trials::fabric::{self, MEMORY_MIB, Options};
use crate::trials::faults::strike::qemus;
use crate::trials::memory::of_device;
use crate::{Lab, Topology};

const VM: &str = "vm-0";
const CHECKPOINTS: u64 = 100;
/// The guest raises a counter in each of these pages, one after the other.
const COUNTERS: std::ops::Range<usize> = 0x1_0000..0x9_0000;
/// An address at which the VM has random content.
const FILLED: u64 = 32 << 20;

/// An error if the VM's memory is not whole after a failover, or its pages have not come by RDMA.
pub fn run(options: &Options) -> Result<()> {
    let lab = Lab::up(&Topology::of(1))?;
    let rdma = Some(options.device.clone());
    let site = Site::up(&lab, Settings { rdma, rdma_core: true, ..Settings::default() })?;
    fabric::boot(&site, &Options { vms_per_host: 1, ..options.clone() })?;
    fabric::wait_until_known(&site)?;
    // Equal pages would be deduplicated to batches too small for RDMA.
    let (_, ram) = qemu(&lab, "a-1")?;
    for at in COUNTERS.step_by(4096).map(|at| at as u64 + 4) {
        let mut noise = [0; 4092];
        ram.read(FILLED + at, &mut noise)?;
        ram.write(at, &noise)?;
    }
    let before = memory(&lab, "a-1")?;
    site.cli_json(&["protect", VM, "--budget", "50"])?;
    let figure = |key: &str| {
        let list = site.cli_json(&["protection", "list"])?;
        list["protections"][0][key].as_u64().context("it is not protected")
    };
    let packets = || of_device(&options.device, "rcvd_pkts");
    let (packets_before, seeded) = (packets(), figure("logical_bytes")?);
    for count in 1..=CHECKPOINTS {
        wait_until("a checkpoint comes", || Ok(figure("checkpoints")? >= count))?;
    }
    let (pages, packets) = ((figure("logical_bytes")? - seeded) / 4096, packets() - packets_before);
    println!(
        "{CHECKPOINTS} checkpoints: {pages} pages; the RDMA device received {packets} packets"
    );
    site.cli_json(&["failover", VM])?;
    let after = memory(&lab, "b-1")?;
    ensure!(before[COUNTERS.end..] == after[COUNTERS.end..], "its memory differs");
    let counter = |at: usize| u32::from_le_bytes(std::array::from_fn(|byte| after[at + byte]));
    let counters: Vec<_> = COUNTERS.step_by(4096).map(counter).collect();
    let is_whole = counters.is_sorted_by(|a, b| a >= b) && counters[0] - counters[127] <= 1;
    ensure!(is_whole && before[COUNTERS] != after[COUNTERS], "a write is lost: {counters:?}");
    ensure!(packets > pages / 2, "few pages came by RDMA");
    drop(site);
    lab.down()
}

fn qemu(lab: &Lab, host: &str) -> Result<(Pid, Ram)> {
    let pid = qemus(lab)?.iter().find(|qemu| qemu.host == host).context("no QEMU")?.pid;
    Ok((pid, Ram::of(pid.as_raw_nonzero().get() as u32, MEMORY_MIB << 20)?))
}

fn memory(lab: &Lab, host: &str) -> Result<Vec<u8>> {
    let (pid, ram) = qemu(lab, host)?;
    let mut all = vec![0; (MEMORY_MIB << 20) as usize];
    // The counters last, and of one moment.
    ram.read(0, &mut all)?;
    kill_process(pid, Signal::STOP)?;
    std::thread::sleep(std::time::Duration::from_millis(200));
    ram.read(COUNTERS.start as u64, &mut all[COUNTERS])?;
    kill_process(pid, Signal::CONT)?;
    Ok(all)
}
