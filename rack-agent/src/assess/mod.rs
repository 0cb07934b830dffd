//! Samples a host for `rackferry assess`. It needs no settings and no site, and changes nothing.

mod disks;
mod memories;

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rackferry_agent_core::scan::Share;
use rackferry_model::sample::{HostSample, VERSION};
use tokio::task::spawn_blocking;

use crate::host::cpus::CpuMeter;
use crate::libvirt::assess::{check_all, shut_off};
use crate::vm::foreign::ForeignQemu;
use disks::DiskReader;
use memories::Reader;

#[derive(Debug)]
pub struct Options {
    /// The share of one core that may be used, in percent.
    pub cpu_percent: f64,
    /// Memory that is not scanned by then is estimated from its sample; disks count raw.
    pub max_time: Duration,
    /// Keys the sketches; may be empty.
    pub secret: Vec<u8>,
    /// Nova's projects share content.
    pub one_dedup_domain: bool,
}

pub async fn sample(options: Options) -> Result<HostSample> {
    ensure!(rustix::process::geteuid().is_root(), "only root can read guest memory: use sudo");
    let share = Share::of(options.cpu_percent).context("--cpu must be above 0%")?;
    let host = fs::read_to_string("/proc/sys/kernel/hostname")?.trim().to_owned();
    let cpus = spawn_blocking(CpuMeter::start).await??;
    let all = ForeignQemu::of_all_networks().context("cannot list the processes of this host")?;
    let (qemus, contained): (Vec<_>, Vec<_>) = all.into_iter().partition(ForeignQemu::is_here);
    let mut warnings = Vec::new();
    if !contained.is_empty() {
        warnings.push(format!(
            "QEMUs in containers or other network namespaces are left out: {}",
            contained.len()
        ));
    }
    let (mut vms, mut images) = check_all(&qemus).await;
    let off = shut_off().await.unwrap_or_else(|why| {
        warnings.push(format!("domains that are shut off are left out: {why:#}"));
        Vec::new()
    });
    let (mut off, off_images): (Vec<_>, Vec<_>) = off.into_iter().unzip();
    if options.one_dedup_domain {
        vms.iter_mut().chain(&mut off).for_each(|vm| vm.dedup_domain = None);
    }
    let reader = Reader::new(&options.secret, share);
    let key_id = reader.key_id();
    let disks = DiskReader::new(&reader, options.max_time);
    let mut vms = spawn_blocking(move || reader.read(&qemus, vms, options.max_time)).await?;
    // Before the disks, whose reads would count as the host's load.
    let cpus = spawn_blocking(move || cpus.finish()).await??;
    vms.append(&mut off);
    images.extend(off_images);
    disks.read(&mut vms, images, &mut warnings).await;
    Ok(HostSample { rackferry_sample: VERSION, host, cpus, key_id, vms, warnings })
}
