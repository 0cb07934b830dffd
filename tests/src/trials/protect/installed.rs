//! A domain of `virt-install`, with nothing edited, loses its host in full mode.
//!
//! In Lab B it runs under KVM with vhost-net, KSM is on, and its disks are on NFS. Elsewhere it is
//! emulated, and has two queues and local disks.

use std::fs;
use std::os::unix::fs::chown;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rackferry_test_support::Wait;
use rustix::process::Signal;

use super::client::Client;
use super::network;
use crate::image::{self, text};
use crate::lab::site::{Settings, Site};
use crate::lab::topology;
use crate::lab::vm::{Profile, VmDef};
use crate::libvirt::untouched::Ksm;
use crate::libvirt::{self, DISKS, Libvirt, QEMU_USER, Release, nfs};
use crate::{Lab, Topology};

const NAME: &str = "vm0";
const LIMIT: Duration = Duration::from_secs(600);
const WAIT: Wait = Wait::within(LIMIT).every_ms(500);
const CLIENT_PAUSE: Duration = Duration::from_millis(200);

pub fn run() -> Result<()> {
    let lab = Lab::up(&Topology::of(1))?;
    let storage = nfs::is_here().then(|| nfs::Mounts::on_all_hosts(&lab)).transpose()?;
    let start = |rack| Libvirt::start_with(&lab, lab.host(rack, 1), Release::V9_0, libvirt::QEMU);
    let mut hosts = [start("a")?, start("b")?];
    let outcome = boot_and_fail_over(&lab, &mut hosts);
    // The lab does not know these QEMUs.
    hosts.iter_mut().try_for_each(Libvirt::cut_power)?;
    drop((hosts, storage));
    outcome.and(lab.down())
}

fn boot_and_fail_over(lab: &Lab, hosts: &mut [Libvirt<'_>; 2]) -> Result<()> {
    network::build(lab, 0, true)?;
    for host in &*hosts {
        chown(host.disks()?, Some(QEMU_USER), None)?;
    }
    let folder = if nfs::is_here() { nfs::mount_point(lab) } else { DISKS.into() };
    install(lab, &hosts[0], &folder)?;
    // libvirt probes QEMU at the first call, which outlasts the agent's patience in Lab B.
    hosts[1].probe_qemus()?;
    let outside = topology::management(lab.prefix());
    let client = Client::start(&outside, network::address(0), LIMIT, CLIENT_PAUSE);
    answers(&client, "unprotected")?;
    let _ksm = nfs::is_here().then(Ksm::on).transpose()?;
    let mut site = Site::up(lab, Settings::with_libvirt())?;
    fail_over(&mut site, hosts, &client).inspect_err(|error| {
        println!("{error:#}");
        site.show_logs();
    })
}

fn install(lab: &Lab, host: &Libvirt<'_>, folder: &Path) -> Result<()> {
    let mut def = VmDef::named(NAME).profile(Profile::Template);
    (def.guest.fill_mib, def.guest.heartbeat) = (1, LIMIT);
    let boot = format!(
        "--boot=kernel={},initrd={},kernel_args='{} rf.counter=1'",
        text(&image::kernel()),
        text(&image::initrd()),
        def.kernel_arguments()
    );
    let queues = if nfs::is_here() { "" } else { ",driver.queues=2" };
    let card = format!("--network=bridge=guests,mac={}{queues}", network::mac(0));
    let mut script = Command::new("sh");
    script.args(["-ec", include_str!("install.sh"), &text(folder), &boot, &card]);
    let output = libvirt::inside(lab, &host.host, &script).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    println!("the domain has started");
    Ok(())
}

fn fail_over(site: &mut Site<'_>, hosts: &mut [Libvirt<'_>; 2], client: &Client) -> Result<()> {
    site.wait_listed(&[NAME])?;
    if nfs::is_here() {
        let pid = hosts[0].pid_of(NAME)?;
        let about = |name| fs::read_to_string(format!("/proc/{pid}/{name}"));
        let arguments = about("cmdline")?;
        ensure!(arguments.contains("-accel\0kvm") && arguments.contains("vhostfd"), "{arguments}");
        WAIT.try_until("KSM merges its pages", || Ok(about("ksm_merging_pages")? != "0\n"))?;
    }
    site.cli_json(&["protect", NAME, "--mode", "full"])?;
    answers(client, "protected")?;
    let pair = site.cli_json(&["protection", "list"])?["protections"][0].take();
    ensure!(pair["state"] == "protected" && pair["host"] == "a-1", "{pair}");
    println!("{pair}");

    // First off the network, so that the server keeps its locks.
    let lab = site.lab();
    let ports = [hosts[0].host.port()];
    lab.management().part(&ports)?;
    site.agent("a-1")?.signal(Signal::KILL)?;
    hosts[0].cut_power()?;
    let answered = answers(client, "after the failover");
    lab.management().join(&ports)?;
    // A killed process that has files on NFS is gone only once it reaches the server again.
    site.kill_agent("a-1")?;
    answered?;
    ensure!(hosts[1].state_of(NAME).as_deref() == Some("running"), "it does not run on b-1");
    for [last, next] in client.answers().array_windows() {
        let is_next = next.count == last.count + 1 && next.connection == last.connection;
        ensure!(is_next && next.on_disk == next.count, "{next:?} follows {last:?}");
    }
    println!("{} answers on one connection, none lost", client.answers().len());
    ensure!(lab.fallbacks().is_empty(), "{:#?}", lab.fallbacks());
    Ok(())
}

fn answers(client: &Client, when: &str) -> Result<()> {
    let began = Instant::now();
    WAIT.try_until(&format!("it answers {when}"), || Ok(client.since(began).len() > 5))?;
    println!("{when}: five answers within {:.0?}", began.elapsed());
    Ok(())
}
