//! The ways in which a host, a QEMU or libvirt of a pair can end.
//!
//! Invariant: a VM in full mode continues, or `doctor` says that it is down.

use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::Libvirt;
use rackferry_tests::trials::faults::strike::qemus;
use rustix::process::{Signal, kill_process};

use super::guards::{prints, protect, with_domain};
use super::power::NAME;
use super::shared_devices::listed;
use super::wait_for;
use crate::common::test_lab;

const HOSTS: [&str; 2] = ["a-1", "b-1"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    Primary,
    Backup,
}

#[derive(Clone, Copy, Debug)]
enum Ending {
    PowerCut,
    /// As by the OOM killer.
    QemuKilled,
    /// As by systemd at a shutdown.
    QemuTerminated,
    /// As by `libvirt-guests` at a shutdown.
    Virsh(&'static str),
    LibvirtKilled,
    /// The agent ends first, as its unit demands, and then QEMU gets a SIGTERM.
    Shutdown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    FailsOver,
    RunsOn,
    IsReported,
}

use Ending::{LibvirtKilled, PowerCut, QemuKilled, QemuTerminated, Shutdown, Virsh};
use Outcome::{FailsOver, IsReported, RunsOn};
use Side::{Backup, Primary};

/// With the outcomes for a domain, and for a VM of the agent if the ending applies to that.
const ENDINGS: [(Side, Ending, Outcome, Option<Outcome>); 13] = [
    (Primary, PowerCut, FailsOver, Some(FailsOver)),
    (Primary, QemuKilled, FailsOver, Some(FailsOver)),
    (Primary, QemuTerminated, IsReported, Some(FailsOver)),
    (Primary, Virsh("destroy"), IsReported, None),
    (Primary, Virsh("managedsave"), IsReported, None),
    (Primary, LibvirtKilled, FailsOver, None),
    (Primary, Shutdown, FailsOver, Some(FailsOver)),
    (Backup, PowerCut, RunsOn, Some(RunsOn)),
    (Backup, QemuKilled, RunsOn, Some(RunsOn)),
    (Backup, QemuTerminated, RunsOn, Some(RunsOn)),
    (Backup, Virsh("destroy"), RunsOn, None),
    (Backup, LibvirtKilled, RunsOn, None),
    (Backup, Shutdown, RunsOn, Some(RunsOn)),
];

fn signal(site: &Site<'_>, host: &str, signal: Signal) {
    for qemu in qemus(site.lab()).unwrap().into_iter().filter(|it| it.host == host) {
        // A backup's QEMU ends with its agent.
        let _ = kill_process(qemu.pid, signal);
    }
}

fn strike(site: &mut Site<'_>, host: &str, libvirt: Option<&mut Libvirt<'_>>, ending: Ending) {
    if matches!(ending, PowerCut | Shutdown) {
        site.kill_agent(host).unwrap();
    }
    match (ending, libvirt) {
        (PowerCut, Some(libvirt)) => libvirt.cut_power().unwrap(),
        (PowerCut | QemuKilled, _) => signal(site, host, Signal::KILL),
        (QemuTerminated | Shutdown, _) => signal(site, host, Signal::TERM),
        (Virsh(command), libvirt) => drop(libvirt.unwrap().virsh(&[command, NAME]).unwrap()),
        (LibvirtKilled, libvirt) => libvirt.unwrap().kill_daemon(),
    }
}

fn repair(site: &mut Site<'_>, host: &str, libvirt: Option<&mut Libvirt<'_>>, ending: Ending) {
    match (ending, libvirt) {
        (PowerCut, Some(libvirt)) => libvirt.boot_again().unwrap(),
        (LibvirtKilled, Some(libvirt)) => libvirt.start_daemon().unwrap(),
        _ => {}
    }
    if matches!(ending, PowerCut | Shutdown) {
        site.start_agent(host).unwrap();
    }
}

/// `libvirts` is empty for a VM of the agent.
fn run(site: &mut Site<'_>, libvirts: &mut [Libvirt<'_>], sides: &[Side]) {
    for (side, ending, of_domain, of_own) in ENDINGS.into_iter().filter(|it| sides.contains(&it.0))
    {
        let Some(outcome) = (if libvirts.is_empty() { of_own } else { Some(of_domain) }) else {
            continue;
        };
        protect(site);
        eprintln!("{side:?}: {ending:?}");
        let primary = usize::from(listed(site)["host"] == HOSTS[1]);
        let victim = if side == Primary { primary } else { 1 - primary };
        let lost = |site: &Site<'_>| {
            site.cli_outcome(&["events"]).unwrap().to_string().matches("backup-lost").count()
        };
        let lost_before = lost(site);
        strike(site, HOSTS[victim], libvirts.get_mut(victim), ending);
        let runs_on = |site: &Site<'_>, host: usize| {
            let vm = &site.cli_json(&["vm", "list"]).unwrap()["vms"][0];
            vm["host"] == HOSTS[host] && vm["condition"] == "running"
        };
        match outcome {
            FailsOver => wait_for(|| runs_on(site, 1 - primary)),
            RunsOn => wait_for(|| lost(site) > lost_before && runs_on(site, primary)),
            IsReported => {
                prints(site, &["doctor"], "was shut down, destroyed or saved");
                libvirts[primary].virsh(&["start", NAME]).unwrap();
            }
        }
        repair(site, HOSTS[victim], libvirts.get_mut(victim), ending);
    }
    protect(site);
}

#[test]
#[ignore = "takes minutes: a new backup for each ending"]
fn a_domain_continues_or_is_reported_however_its_primary_ends() {
    with_domain("", |site, hosts| run(site, hosts, &[Primary]));
}

#[test]
#[ignore = "takes minutes: a new backup for each ending"]
fn a_domain_runs_on_however_its_backup_ends() {
    with_domain("", |site, hosts| run(site, hosts, &[Backup]));
}

#[test]
#[ignore = "takes minutes: a new backup for each ending"]
fn a_vm_of_the_agent_continues_however_either_copy_ends() {
    let Some(lab) = test_lab(1) else { return };
    let mut site = Site::up(&lab, Settings::default()).unwrap();
    let spec = format!("name = '{NAME}'\naccel = 'tcg'\nmemory = '32MiB'");
    site.start_spec(lab.host("a", 1), NAME, &spec).unwrap();
    site.wait_listed(&[NAME]).unwrap();
    run(&mut site, &mut [], &[Primary, Backup]);
    drop(site);
    lab.down().unwrap();
}
