//! A site with an operator in it: the product's commands, faults, and `virsh`, mixed by a seed.
//!
//! One domain runs on three hosts with libvirt. Its guest confirms each flushed write to a client.
//! After each episode the site is repaired, and `judge` looks at the hosts.

mod judge;
mod operator;
mod schedule;
mod steps;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::protect::client::Client;
use super::protect::network;
use crate::lab::rate::Rate;
use crate::lab::site::{Settings, Site};
use crate::lab::vm::{Profile, VmDef};
use crate::lab::{mounts, topology};
use crate::libvirt::{DISKS, Libvirt};
use crate::{Lab, Topology};
use schedule::{Episode, Role, Schedule};

const VM: &str = "ledger";
const DISK_BYTES: u64 = 16 << 20;
/// A migration takes some seconds on this link, so that steps meet it.
const CORE: Rate = Rate(40_000_000);
/// A repaired site comes to rest within this, also on a busy machine.
const REST_WITHIN: Duration = Duration::from_secs(120);

#[derive(Clone, Debug)]
pub struct Options {
    /// Even seeds have a shared disk, odd ones a local disk.
    pub seed: u64,
    /// Episodes that are left out, to repeat a later one sooner.
    pub skip: usize,
    pub episodes: usize,
    /// The folder of the programs, unless they are those of this checkout.
    pub programs: Option<PathBuf>,
}

/// By kind of step: how often it was done, and how often it met a migration or a backup.
pub type Tally = BTreeMap<String, [usize; 2]>;

/// Runs one seed. The error of a violation has the episode that led to it.
pub fn run(options: &Options, tally: &mut Tally) -> Result<()> {
    let lab = Lab::up(&Topology { third_rack: true, ..Topology::of(1) })?;
    let [stored, shared] = ["stored", "shared"].map(|name| lab.folder().join(name));
    fs::create_dir(&stored)?;
    let storage = mounts::share(&lab, &stored, &shared)?;
    let hosts = lab.hosts().iter().map(|host| Libvirt::start(&lab, host)).collect::<Result<_>>()?;
    network::build(&lab, 0, true)?;
    lab.core().shape(CORE)?;
    let mut settings =
        Settings { agent: ["libvirt.left_mib = 256"; 2], ..Settings::with_libvirt() };
    settings.programs = options.programs.clone().unwrap_or(settings.programs);
    let site = Site::up(&lab, settings)?;
    let outside = topology::management(lab.prefix());
    let (patience, pause) = (Duration::from_secs(3), Duration::from_millis(100));
    let mut soak = Soak {
        site,
        hosts,
        shared: options.seed.is_multiple_of(2).then_some(shared),
        client: Client::start(&outside, network::address(0), patience, pause),
        roles: [0, 1, 2],
        broken: Broken::default(),
        expected: Expected::default(),
    };
    soak.run(options, tally).inspect_err(|_| soak.site.show_logs())?;
    drop((soak, storage));
    lab.down()
}

struct Soak<'a> {
    site: Site<'a>,
    hosts: Vec<Libvirt<'a>>,
    /// The folder of the disk, unless that is local.
    shared: Option<PathBuf>,
    client: Client,
    /// The host of each [`Role`] in this episode.
    roles: [usize; 3],
    broken: Broken,
    expected: Expected,
}

/// What the episode has broken so far.
#[derive(Debug, Default)]
struct Broken {
    powerless: BTreeSet<usize>,
    is_core_cut: bool,
}

/// What libvirt has confirmed to the operator, and what the operator has caused.
#[derive(Debug, Default)]
struct Expected {
    description: Option<String>,
    is_suspended: bool,
    /// The guest may have booted again, or may be down.
    may_have_ended: bool,
    /// The domain was protected. Checkpoints then hide from libvirt who has paused it.
    was_protected: bool,
}

impl Soak<'_> {
    fn run(&mut self, options: &Options, tally: &mut Tally) -> Result<()> {
        let Options { seed, skip, episodes, .. } = *options;
        let mut home = self.boot()?;
        for (number, episode) in Schedule::of(seed).enumerate().skip(skip).take(episodes) {
            let peer = (home + 1 + episode.peer) % 3;
            self.roles = [home, peer, 3 - home - peer];
            let hosts = self.roles.map(|at| self.name(at));
            let told =
                format!("seed {seed}, episode {number}, hosts {hosts:?}: {:?}", episode.steps);
            println!("{told}");
            home = self.play(&episode, tally).context(told)?;
        }
        Ok(())
    }

    /// Returns the host that the domain runs on afterwards.
    fn play(&mut self, episode: &Episode, tally: &mut Tally) -> Result<usize> {
        let began = Instant::now();
        self.expected = Expected::default();
        for &step in &episode.steps {
            // A target and a backup are second QEMUs of the domain.
            let has_met = step.kind().is_some() && self.active().len() > 1;
            let outcome = self.step(step)?;
            if let Some((kind, outcome)) = step.kind().zip(outcome) {
                println!("  {:5.1} s  {step:?}: {outcome}", began.elapsed().as_secs_f64());
                let [done, met] = tally.entry(kind).or_default();
                (*done, *met) = (*done + 1, *met + usize::from(has_met));
            }
        }
        self.repair()?;
        self.judge(began)
    }

    fn boot(&self) -> Result<usize> {
        // A disk is copied only into a folder that exists.
        self.hosts.iter().try_for_each(|host| host.disks().map(drop))?;
        File::create(self.disk(0)?)?.set_len(DISK_BYTES)?;
        let folder = self.shared.clone().unwrap_or_else(|| DISKS.into());
        // With this cache mode, QEMU flushes each write before the guest confirms it.
        let devices = format!(
            "<mac address='{}'/><driver name='qemu'/></interface>
             <disk type='file'><driver name='qemu' type='raw' cache='writethrough'/>
             <source file='{}/{VM}'/><target dev='vdb'/></disk>",
            network::mac(0),
            folder.display()
        );
        let mut def = VmDef::named(VM).profile(Profile::Template).memory_mib(128);
        (def.guest.fill_mib, def.guest.heartbeat) = (1, Duration::from_millis(500));
        let xml = self.hosts[0].xml(&def);
        let xml = xml.replace("rf.hb=", "rf.counter=1 rf.hb=").replace("</interface>", &devices);
        self.hosts[0].start_xml(VM, &xml)?;
        self.answers()?;
        self.site.wait_listed(&[VM])?;
        Ok(0)
    }

    fn host(&self, role: Role) -> usize {
        self.roles[role as usize]
    }

    fn name(&self, at: usize) -> String {
        self.hosts[at].host.name()
    }

    /// The file that a host has under the name of the domain's disk.
    fn disk(&self, at: usize) -> Result<PathBuf> {
        Ok(self.shared.clone().map_or_else(|| self.hosts[at].disks(), Ok)?.join(VM))
    }
}
