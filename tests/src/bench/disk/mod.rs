//! One local disk of noise on a link without a limit: nothing can be saved, so this shows what the
//! page path costs.

mod noise;

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde::Serialize;

use super::evacuate::{Cpu, Sampler};
use crate::lab::ram;
use crate::lab::site::{Settings, Site};
use crate::libvirt::{self, DISKS, Libvirt, Libvirts, Release, bare};
use crate::{Lab, Topology};
pub use noise::Noise;

/// The domain, and its image.
pub const VM: &str = "noise";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Method {
    Rackferry,
    /// `virsh migrate --copy-storage-all --tls`.
    Virsh,
}

#[derive(Clone, Debug, Serialize)]
pub struct Figures {
    pub method: Method,
    pub gib: u64,
    pub seconds: f64,
    pub core_bytes: u64,
    pub cpu: Cpu,
    /// The most memory that an agent has had.
    pub agent_bytes: u64,
}

/// Starts a domain with such a disk.
pub fn start(lab: &Lab, host: &Libvirt<'_>, mib: u64) -> Result<Noise> {
    let noise = Noise::create(&host.disks()?.join(VM), mib)?;
    let disk = bare::disk("vda", "type='raw'", &format!("file='{DISKS}/{VM}'"), "");
    host.start_xml(VM, &bare::domain(lab, VM, &disk))?;
    Ok(noise)
}

/// Migrates that domain, at the first attempt.
pub fn migrate(site: &Site<'_>, to: &Libvirt<'_>) -> Result<()> {
    let moved = site.cli_json(&["migrate", VM, "--to", &to.host.name()])?;
    ensure!(moved["phase"] == "done" && moved["attempt"] == 1, "{moved:#}");
    Ok(())
}

pub fn run(method: Method, gib: u64) -> Result<Figures> {
    let lab = Lab::up(&Topology::of(1))?.without_heartbeats()?;
    libvirt::certify(&lab)?;
    // The agent checks for room. A tmpfs can offer more than the machine has.
    let mount = || bare::SmallStorage::mount(&lab, lab.host("b", 1), gib << 11);
    let _storage = (gib << 10 > noise::STORED_MIB).then(mount).transpose()?;
    let libvirts = Libvirts::start_with(&lab, Release::V11_3)?;
    let from = libvirts.of(lab.host("a", 1))?;
    let to = libvirts.of(lab.host("b", 1))?;
    let copy = to.disks()?.join(VM);
    // Rackferry gives a copy the disk's name only when it is whole.
    let growing = match method {
        Method::Rackferry => copy.with_file_name(format!(".{VM}.rackferry-new")),
        Method::Virsh => copy.clone(),
    };
    // A host that is in service has probed its QEMU long before.
    to.probe_qemus()?;
    let mut noise = start(&lab, from, gib << 10)?;
    let site = match method {
        Method::Rackferry => Some(Site::up(&lab, Settings::with_libvirt())?),
        Method::Virsh => noise::blank(&copy, gib << 10).map(|_| None)?,
    };
    if let Some(site) = &site {
        site.wait_listed(&[VM])?;
        lab.wait_indexed(&from.host, VM)?;
    }
    let sampler = Sampler::start(lab.prefix())?;
    let before = lab.core().bytes()?;
    let mut agent_bytes = 0;
    let seconds = thread::scope(|scope| -> Result<f64> {
        let migration = scope.spawn(|| {
            let start = Instant::now();
            let options = ["--copy-storage-all", "--tls"];
            match &site {
                Some(site) => migrate(site, to)?,
                None => libvirts.migrate_with(VM, &from.host, &to.host, &options)?,
            }
            Ok(start.elapsed().as_secs_f64())
        });
        while !migration.is_finished() {
            noise.follow(&growing)?;
            for (_, agent) in site.iter().flat_map(Site::agents) {
                agent_bytes = agent_bytes.max(ram::resident(agent.id())?);
            }
            thread::sleep(Duration::from_millis(200));
        }
        migration.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })?;
    let cpu = sampler.finish()?;
    let core_bytes = (lab.core().bytes()? - before).total();
    noise.compare(&copy)?;
    lab.fallbacks().iter().for_each(|line| eprintln!("{line}"));
    Ok(Figures { method, gib, seconds, core_bytes, cpu, agent_bytes })
}
