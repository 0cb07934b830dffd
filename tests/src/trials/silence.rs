//! A client's silence on untouched hosts whose CPUs are all busy: Rackferry beside `virsh migrate`.

use std::fmt;

use anyhow::{Result, ensure};
use serde::Serialize;

use crate::bench::evacuate::{Call, Figures, Fleet, Method, Plan, Spread};
use crate::lab::site::{Settings, Site};
use crate::libvirt::untouched::Ksm;
use crate::libvirt::{self, Libvirt, Libvirts, Release};
use crate::{Lab, Topology};

/// All evacuations of a run.
#[derive(Debug, Serialize)]
pub struct Report {
    pub rackferry: Vec<Figures>,
    pub virsh: Vec<Figures>,
}

/// Evacuates a host `rounds` times by each method, in turns. Each host has one CPU, and `busy`
/// neighbours that compete for it.
pub fn run(plan: &Plan, rounds: u8, busy: u8, say: impl Fn(&str)) -> Result<Report> {
    let _ksm = Ksm::on()?;
    let lab = Lab::up(&Topology::of(plan.hosts))?;
    lab.core().shape(plan.core)?;
    say("hosts and guests boot");
    let libvirts = Libvirts::start_with(&lab, Release::Untouched)?;
    let cpus = rustix::thread::sched_getaffinity(None)?;
    let cpus = (0..rustix::thread::CpuSet::MAX_CPU).filter(|cpu| cpus.is_set(*cpu));
    for (host, cpu) in libvirts.all().iter().zip(cpus.cycle()) {
        host.machine()?.pin(cpu)?;
    }
    let fleet = Fleet::new(&lab, plan).of_domains(Some(libvirts));
    let hosts = fleet.libvirt().map_or(&[][..], Libvirts::all);
    let settings = Settings {
        qemu: [libvirt::QEMU; 2],
        libvirt: true,
        moves_total: plan.moves,
        ..Settings::default()
    };
    let mut site = Site::up(&lab, settings)?;
    fleet.boot(&site)?;
    fleet.warm_up(&site)?;
    hosts.iter().try_for_each(|host| load(host, busy))?;
    let mut report = Report { rackferry: Vec::new(), virsh: Vec::new() };
    for round in 1..=rounds {
        say(&format!("round {round} of {rounds}"));
        for _ in 0..2 {
            report.rackferry.push(fleet.rackferry(&site, Method::Rack, Call::Json)?);
        }
        ensure!(lab.fallbacks().is_empty(), "{:#?}", lab.fallbacks());
        fleet.stop_daemons(&mut site)?;
        report.virsh.extend([fleet.virsh()?, fleet.virsh()?]);
        site.start_coordinators()?;
        lab.hosts().iter().try_for_each(|host| site.start_agent(&host.name()))?;
        site.wait_connected(hosts.len())?;
    }
    for host in hosts {
        host.machine()?.run("systemctl stop 'busy-*'")?;
    }
    fleet.check()?;
    Ok(report)
}

/// Starts endless loops that the scheduler treats like busy domains: each has a group in `machine.slice`.
fn load(host: &Libvirt<'_>, count: u8) -> Result<()> {
    for number in 0..count {
        host.machine()?.run(&format!(
            "systemd-run --unit busy-{number} --slice machine -p CPUWeight=100 sh -c 'while :; do :; done'"
        ))?;
    }
    Ok(())
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "| | migrations | median silence | longest silence | median evacuation |\n|---|---|---|---|---|"
        )?;
        let mut row = |name: &str, runs: &[Figures]| {
            let silences = runs.iter().flat_map(|run| &run.vms).filter_map(|vm| vm.blackout_ms);
            let (count, Spread { median, max, .. }) =
                (silences.clone().count(), Spread::of(silences));
            let time = Spread::of(runs.iter().map(|run| run.seconds)).median;
            writeln!(f, "| {name} | {count} | {median:.0} ms | {max:.0} ms | {time:.1} s |")?;
            Ok([median, max, time])
        };
        let (ours, theirs) =
            (row("Rackferry", &self.rackferry)?, row("`virsh migrate --live`", &self.virsh)?);
        let [median, max, time] = [0, 1, 2].map(|at| ours[at] / theirs[at]);
        write!(f, "| ratio | | {median:.2} | {max:.2} | {time:.2} |")
    }
}
