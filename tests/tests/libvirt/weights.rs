//! CPU weights on untouched hosts.

use std::os::unix::fs::{PermissionsExt, chown};
use std::path::PathBuf;
use std::{fs, thread};

use rackferry_tests::lab::hold::Point;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::{self, Libvirt, QEMU_USER, Release, nfs};
use rackferry_tests::{Lab, Topology};

use super::kinds::guest;
use super::power::{NAME, disk, is_settled, xml};
use super::{CHECK, wait_for};

/// The domain's own weight.
const SHARES: u32 = 333;

#[test]
#[ignore = "boots two machines"]
fn weights_are_raised_and_outlast_no_killed_agent() {
    if libvirt::is_here("weights_are_raised_and_outlast_no_killed_agent") {
        run();
    }
}

#[test]
#[ignore = "takes many minutes in Lab B"]
fn the_same_holds_with_cgroup_v2_and_nfs() {
    if nfs::is_here() {
        run();
    } else if libvirt::is_here("the_same_holds_with_cgroup_v2_and_nfs") {
        nfs::run_in_lab_b().unwrap();
    }
}

fn run() {
    let lab = Lab::up(&Topology::of(1)).unwrap();
    let shared = lab.folder().join("shared");
    let server = nfs::is_here().then(|| nfs::serve(&lab, &shared).unwrap());
    let start =
        |rack| Libvirt::start_with(&lab, lab.host(rack, 1), Release::Untouched, libvirt::QEMU);
    let hosts = thread::scope(|scope| {
        let booting = ["a", "b"].map(|rack| {
            scope.spawn(move || {
                let host = start(rack).unwrap();
                // libvirt probes QEMU at the first call, which outlasts the agent's patience in Lab B.
                host.probe_qemus().unwrap();
                host
            })
        });
        booting.map(|host| host.join().unwrap())
    });
    println!("the hosts are up");
    let mut xml =
        xml(&lab).replace("<os>", &format!("<cputune><shares>{SHARES}</shares></cputune><os>"));
    xml = xml.replace(libvirt::QEMU.root().to_str().unwrap(), "");
    let mut image = disk(&hosts[0]);
    if server.is_some() {
        hosts.iter().for_each(|host| nfs::mount(host, &shared).unwrap());
        xml = xml.replace(libvirt::DISKS, shared.to_str().unwrap());
        image = shared.join("web.img");
    }
    fs::write(&image, guest::disk()).unwrap();
    fs::set_permissions(&image, fs::Permissions::from_mode(0o600)).unwrap();
    chown(&image, Some(QEMU_USER), Some(QEMU_USER)).unwrap();
    hosts[0].start_xml(NAME, &xml).unwrap();
    let mut site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    for host in &hosts {
        // All services have CPU groups as soon as one has a weight.
        host.machine().unwrap().run("systemctl set-property libvirtd CPUWeight=50").unwrap();
    }
    let usual = weights(&hosts[0]).unwrap();
    assert!(usual.len() == 3 && usual[0] == SHARES, "{usual:?}");
    println!("usual weights: {usual:?}");
    wait_for(|| lab.printed("agent-a-1").contains("VM added"));
    site.wait_listed(&[NAME]).unwrap();
    // Earlier, the domain would end with the agent.
    let hold = lab.arm("b-1", Point::Resumed).unwrap();
    site.cli_json(&["migrate", NAME, "--to", "b-1", "--detach"]).unwrap();
    hold.wait(CHECK * 3).unwrap();
    site.kill_agent("b-1").unwrap();
    let left = weights(&hosts[1]).unwrap();
    assert!(left.iter().all(|weight| *weight > 10 * SHARES), "{left:?}");
    site.start_agent("b-1").unwrap();
    wait_for(|| is_settled(&site, &hosts[1]));
    wait_for(|| weights(&hosts[1]).as_ref() == Some(&usual) && hosts[0].state_of(NAME).is_none());
    assert!(!lab.fallbacks().concat().contains("cpu_priority"), "{:?}", lab.fallbacks());
    drop((site, hosts, server));
    lab.down().unwrap();
}

/// The weights of the domain's scope, libvirtd and the agent; none without the scope.
fn weights(host: &Libvirt<'_>) -> Option<Vec<u32>> {
    let scope = scope(host, NAME, "cpu")?;
    let read = |group: &str| {
        let mut files = ["cpu.shares", "cpu.weight"].into_iter();
        files.find_map(|file| {
            fs::read_to_string(scope.join(group).join(file)).ok()?.trim().parse().ok()
        })
    };
    let services = ["../../system.slice/libvirtd.service", "../rackferry-agent.service"].map(read);
    // The group of a killed agent is removed.
    Some([read(".")?].into_iter().chain(services.into_iter().flatten()).collect())
}

/// The control group that systemd has made for a domain.
pub(super) fn scope(host: &Libvirt<'_>, name: &str, controller: &str) -> Option<PathBuf> {
    host.machine().ok()?;
    let groups = fs::read_to_string(format!("/proc/{}/cgroup", host.pid_of(name).ok()?)).ok()?;
    [controller, ""].into_iter().find_map(|tree| {
        let path = groups.lines().find_map(|line| line.split_once(&format!(":{tree}:")))?.1;
        Some(format!("/sys/fs/cgroup/{tree}{}.scope", path.rsplit_once(".scope")?.0).into())
    })
}
