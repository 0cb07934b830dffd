//! Domains on Ceph, iSCSI, NBD and Open vSwitch: they move as by `virsh`, and what they have cached
//! of their disks comes from storage that the inventory names.

use std::fs;
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;

use rackferry_tests::lab::netns;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::bare::domain;
use rackferry_tests::libvirt::san::{self, Ceph, SERVER, San};
use rackferry_tests::libvirt::switch::{BRIDGE, Switch};
use rackferry_tests::libvirt::{Libvirt, Libvirts};
use rackferry_tests::{Lab, procs};
use rustix::process::Signal;

use super::blocks::{MIB, noise};
use super::guards::prints;
use super::wait_for;
use crate::common::libvirt_lab;

const BYTES: usize = 16 * MIB;

pub(super) fn network_lab() -> Option<Lab> {
    libvirt_lab(1).filter(|_| san::is_here())
}

pub(super) fn file(lab: &Lab, name: &str, content: &[u8]) -> PathBuf {
    let path = lab.folder().join(name);
    fs::write(&path, content).unwrap();
    path
}

/// Starts a domain that has `cached` in its memory, as if it had read that from its disk.
pub(super) fn start(site: &Site<'_>, host: &Libvirt<'_>, name: &str, devices: &str, cached: &[u8]) {
    host.start_xml(name, &domain(site.lab(), name, devices)).unwrap();
    host.fill_memory(name, cached).unwrap();
    site.wait_listed(&[name]).unwrap();
}

fn up(lab: &Lab) -> Site<'_> {
    Site::up(lab, Settings::with_libvirt()).unwrap()
}

fn import(site: &Site<'_>, storage: &str, vms: &str) {
    let rack = |it| format!("{{name: {it}, hosts: [{{name: {it}-1}}], storage: [{storage}]}}");
    let text = format!("version: 1\nracks: [{}, {}]\nvms: [{vms}]\n", rack("a"), rack("b"));
    site.import_inventory(&text).unwrap();
}

/// Returns the bytes on the core link, as a part of what the domain has cached.
fn crossed(lab: &Lab, migrate: impl FnOnce()) -> f64 {
    let before = lab.core().bytes().unwrap();
    migrate();
    (lab.core().bytes().unwrap() - before).total() as f64 / BYTES as f64
}

fn migrate(site: &Site<'_>, name: &str, to: &Libvirt<'_>) -> f64 {
    crossed(site.lab(), || {
        let order = ["migrate", name, "--to", &to.host.name(), "--verify", "--compress=always"];
        let moved = site.cli_json(&order).unwrap();
        assert_eq!(moved["phase"], "done", "{moved:#}");
    })
}

pub(super) fn said(site: &Site<'_>, order: &[&str]) -> String {
    let output = site.cli(order).unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

/// Writes through the domain's device, as its guest would.
fn write(host: &Libvirt<'_>, name: &str, order: &str) {
    let command = format!("qemu-io -d virtio-disk0/virtio-backend \"write -q -f {order}\"");
    assert_eq!(host.virsh(&["qemu-monitor-command", name, "--hmp", &command]).unwrap(), "");
}

/// The MiB that the target has read of each layer that it has indexed, in that order.
fn indexed(lab: &Lab) -> Vec<usize> {
    let read = |line: &str| line.split_once("read_bytes=")?.1.split(' ').next()?.parse().ok();
    let log = lab.printed("agent-b-1");
    let lines = log.lines().filter(|it| it.contains(" indexed "));
    lines.filter_map(read).map(|bytes: usize| bytes / MIB).collect()
}

fn readers(lab: &Lab) -> usize {
    procs::marked(lab.prefix()).unwrap().iter().filter(|(_, name)| name == "qemu-nbd").count()
}

#[test]
#[ignore = "needs `cargo xtask setup --network`"]
fn clones_at_ceph_leave_their_page_cache_behind_and_their_parent_is_read_once() {
    let Some(lab) = network_lab() else { return };
    let san = San::connect(&lab).unwrap();
    let ceph = san.ceph(SERVER).unwrap();
    let libvirts = Libvirts::start(&lab).unwrap();
    let [here, there] = libvirts.all() else { panic!("two hosts") };
    [here, there].into_iter().for_each(|host| ceph.give_secret(host).unwrap());
    let (parent, own) = (noise(1, BYTES), noise(2, BYTES / 2));
    let with_hole = file(&lab, "parent", &[parent.clone(), vec![0; BYTES]].concat());
    ceph.import(&with_hole, "parent").unwrap();
    ceph.make_parent("parent").unwrap();
    let site = up(&lab);
    let written = format!("-s {} 0 {}", file(&lab, "own", &own).display(), own.len());
    let begin = |name: &str| {
        match name {
            "nova" => ceph.clone_as_nova(&with_hole, name).unwrap(),
            _ => ceph.clone_image("parent", name).unwrap(),
        }
        let disk = san::disk("vda", "writeback", &ceph.source(name));
        start(&site, here, name, &disk, &[&own[..], &parent[own.len()..]].concat());
        write(here, name, &written);
    };
    let end = |name: &str| {
        ["destroy", "undefine"].into_iter().for_each(|it| drop(there.virsh(&[it, name]).unwrap()));
        wait_for(|| readers(&lab) == 0);
        ceph.run(&format!("rbd rm --no-progress vms/{name}")).unwrap();
    };

    import(&site, "", "");
    begin("unnamed");
    wait_for(|| said(&site, &["doctor"]).contains("add rbd:vms to `storage`"));
    assert!(said(&site, &["plan", "a", "--to", "b"]).contains("1 VM with disks at rbd:vms"));
    assert!(migrate(&site, "unnamed", there) > 1.0);
    end("unnamed");

    import(&site, Ceph::STORAGE, "");
    for name in ["first", "second"] {
        begin(name);
        assert!(!said(&site, &["doctor"]).contains("rbd:vms"));
        assert!(migrate(&site, name, there) < 0.2, "{name}");
        end(name);
    }
    assert_eq!(indexed(&lab), [8, 16, 8], "own objects come first, and no hole is read");

    begin("nova");
    assert!(migrate(&site, "nova", there) < 0.2);
    end("nova");
    assert_eq!(indexed(&lab)[3..], [8, 8], "the clone shows the rest of its parent");

    import(&site, Ceph::STORAGE, "{name: tenant, labels: {dedup_domain: other}}");
    begin("tenant");
    assert!(migrate(&site, "tenant", there) < 0.2);
    assert_eq!(indexed(&lab)[5..], [8, 16], "each dedup domain has its own digests");
    assert_eq!(lab.fallbacks(), [""; 0]);

    // At this rate, Ceph takes longer for the disk than any migration may wait.
    ceph.import(&file(&lab, "slow", &noise(3, 4 * BYTES)), "slow").unwrap();
    ceph.run("rbd config image set vms/slow rbd_qos_read_bps_limit 524288").unwrap();
    start(&site, here, "slow", &san::disk("vda", "none", &ceph.source("slow")), &[1]);
    assert_eq!(site.cli_json(&["migrate", "slow", "--to", "b-1"]).unwrap()["phase"], "done");
    assert_eq!(indexed(&lab).len(), 7, "who prefers time does not wait for the reads");
    assert!(!lab.printed("agent-b-1").contains("so it moves now"), "nor for a time limit");
}

#[test]
#[ignore = "needs `cargo xtask setup --network`"]
fn a_reader_at_ceph_leaves_the_lock_alone_and_ends_with_its_agent() {
    let Some(lab) = network_lab() else { return };
    let san = San::connect(&lab).unwrap();
    let ceph = san.ceph(SERVER).unwrap();
    let libvirts = Libvirts::start(&lab).unwrap();
    let [here, there] = libvirts.all() else { panic!("two hosts") };
    [here, there].into_iter().for_each(|host| ceph.give_secret(host).unwrap());
    ceph.import(&file(&lab, "disk", &noise(1, BYTES)), "db").unwrap();
    let mut site = up(&lab);
    import(&site, Ceph::STORAGE, "");
    start(&site, here, "db", &san::disk("vda", "none", &ceph.source("db")), &noise(2, BYTES));
    write(here, "db", "0 4096");
    let lock = || ceph.run("rbd lock list vms/db").unwrap();
    let held = lock();
    assert!(held.contains("1 exclusive lock"), "{held}");

    // The migration outlasts the look at its reader.
    lab.core().shape(Rate::mbit(2)).unwrap();
    site.cli_json(&["migrate", "db", "--to", "b-1", "--detach"]).unwrap();
    wait_for(|| lab.printed("agent-b-1").contains(" indexed "));
    assert_eq!((readers(&lab), lock()), (1, held));
    site.kill_agent("b-1").unwrap();
    wait_for(|| readers(&lab) == 0 && ceph.watchers("db").unwrap() == 1);
    assert_eq!(here.state_of("db").as_deref(), Some("running"));
    write(here, "db", "0 4096");
}

#[test]
#[ignore = "needs `cargo xtask setup --network`"]
fn domains_on_iscsi_nbd_and_open_vswitch_move_as_by_virsh_with_fewer_bytes() {
    const PORT: &str = "c0ffee00-0000-4000-8003-000000000001";
    let Some(lab) = network_lab() else { return };
    let san = San::connect(&lab).unwrap();
    let switches = Vec::from_iter(lab.hosts().iter().map(|it| Switch::start(&lab, it).unwrap()));
    let libvirts = Libvirts::start(&lab).unwrap();
    let [here, there] = libvirts.all() else { panic!("two hosts") };
    let site = up(&lab);
    import(&site, &format!("iscsi://{SERVER}, nbd://{SERVER}"), "");
    let card = format!(
        "<interface type='bridge'><source bridge='{BRIDGE}'/><vlan><tag id='42'/></vlan>
         <virtualport type='openvswitch'><parameters interfaceid='{PORT}'/></virtualport>
         <model type='virtio'/><rom enabled='no'/></interface>"
    );
    let assert_port_at = |at: usize| {
        wait_for(|| switches[1 - at].ports().is_ok_and(|ports| ports.is_empty()));
        assert_eq!(switches[at].ports().unwrap(), [("42".to_owned(), PORT.to_owned())]);
    };
    for (seed, name) in [(1, "iscsi"), (2, "nbd")] {
        let content = noise(seed, BYTES);
        let path = file(&lab, name, &content);
        let server = if name == "iscsi" { san.iscsi(&path) } else { san.nbd(&path) }.unwrap();
        start(&site, here, name, &(san::disk("vda", "none", &server.source) + &card), &content);

        assert!(migrate(&site, name, there) < 0.2, "{name}");
        assert_port_at(1);
        write(there, name, "-P 7 0 512");
        wait_for(|| here.state_of(name).is_none());
        let by_virsh = || libvirts.migrate_with(name, &there.host, &here.host, &[]).unwrap();
        assert!(crossed(&lab, by_virsh) > 1.0, "{name}");
        assert_port_at(0);
        write(here, name, "-P 8 512 512");
        let expected = [&[7; 512][..], &[8; 512], &content[1024..]].concat();
        assert!(fs::read(&path).unwrap() == expected, "{name} has lost a write");
        ["destroy", "undefine"].into_iter().for_each(|it| drop(here.virsh(&[it, name]).unwrap()));
    }
}

#[test]
#[ignore = "needs `cargo xtask setup --network`"]
fn a_host_that_serves_a_disk_is_not_called_empty_wherever_its_domain_runs() {
    let Some(lab) = network_lab() else { return };
    let _san = San::connect(&lab).unwrap();
    let libvirts = Libvirts::start(&lab).unwrap();
    let [here, there] = libvirts.all() else { panic!("two hosts") };
    let site = up(&lab);
    // Its address for storage is not that of its agent.
    let [.., rack, number] = here.host.management.octets();
    let address = format!("172.20.{rack}.{number}");
    let mut nbd = Command::new("qemu-nbd");
    nbd.args(["--persistent", "--shared=0", "--format=raw", "--bind", &address]);
    let _nbd = lab.spawn(&here.host, "nbd", nbd.arg(file(&lab, "disk", &noise(1, MIB)))).unwrap();
    let connect = || TcpStream::connect((address.as_str(), 10809)).is_ok();
    wait_for(|| netns::inside(&here.host.namespace, connect).unwrap());
    let source = format!("<source protocol='nbd'><host name='{address}' port='10809'/></source>");
    start(&site, here, "db", &san::disk("vda", "none", &source), &[1]);
    let evacuate = |code, cause: &str| {
        let output = site.cli(&["evacuate", "a", "--to", "b", "--yes"]).unwrap();
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(
            output.status.code() == Some(code) && said.contains(cause),
            "{:?}: {said}",
            output.status
        );
    };
    let served = format!("is served by a-1 at {address}");

    evacuate(3, &served);
    assert_eq!(site.cli_json(&["migrate", "db", "--to", "b-1"]).unwrap()["phase"], "done");
    wait_for(|| here.state_of("db").is_none() && !said(&site, &["check", "a"]).contains("db"));
    // The first one cordons the host, and the second one has nothing to do.
    evacuate(4, &served);
    evacuate(4, &served);
    there.virsh(&["destroy", "db"]).unwrap();
    evacuate(0, "");
}

/// No lock keeps a second QEMU from these disks.
#[test]
#[ignore = "needs `cargo xtask setup --network`"]
fn a_domain_that_virsh_has_moved_to_a_silent_host_is_not_restarted() {
    let Some(lab) = libvirt_lab(2).filter(|_| san::is_here()) else { return };
    let san = San::connect(&lab).unwrap();
    let ceph = san.ceph(SERVER).unwrap();
    let [mut dead, silent, new, _other] = [("a", 1), ("a", 2), ("b", 1), ("b", 2)]
        .map(|(rack, at)| Libvirt::start(&lab, lab.host(rack, at)).unwrap());
    [&dead, &silent, &new].into_iter().for_each(|host| ceph.give_secret(host).unwrap());
    let disk = file(&lab, "disk", &noise(1, MIB));
    let nbd = san.nbd(&disk).unwrap();
    let mut site = up(&lab);
    for (name, source) in [
        ("ceph-moved", ceph.source("ceph-moved")),
        ("ceph-dead", ceph.source("ceph-dead")),
        ("nbd-moved", nbd.source.clone()),
    ] {
        ceph.import(&disk, name).unwrap();
        start(&site, &dead, name, &san::disk("vda", "none", &source), &[1]);
        let is_saved = |line: &str| line.contains("saved for a restart") && line.contains(name);
        wait_for(|| lab.printed("agent-a-1").lines().any(is_saved));
    }
    // `virsh` ignores a cordon.
    site.cli_json(&["cordon", "a-2"]).unwrap();
    site.kill_agent("a-2").unwrap();
    site.agent("a-1").unwrap().signal(Signal::STOP).unwrap();
    for name in ["ceph-moved", "nbd-moved"] {
        dead.migrate_to(&silent, name, &[]).unwrap();
    }
    site.kill_agent("a-1").unwrap();
    dead.cut_power().unwrap();
    let recover = ["recover", "a-1", "--force", "--as-saved", "--to", "b-1", "--detach"];
    wait_for(|| site.cli_code(&recover).unwrap() == Some(0));
    let runs = |name: &str| new.state_of(name).as_deref() == Some("running");
    let is_held_back = |name: &str, why: &str| {
        let refusals = || {
            let log = lab.printed("agent-b-1");
            log.lines().filter(|it| it.contains(name) && it.contains(why)).count()
        };
        let before = refusals();
        wait_for(|| refusals() > before);
        assert!(!runs(name), "{name}");
    };

    is_held_back("nbd-moved", "may have moved it to a-2");
    prints(&site, &["doctor"], "rackferry cordon a-2 --vouch");
    // Ceph would also forget a QEMU that is only cut off.
    wait_for(|| ceph.watchers("ceph-dead").unwrap() == 0);
    is_held_back("ceph-dead", "may have moved it to a-2");
    silent.virsh(&["destroy", "nbd-moved"]).unwrap();
    site.cli_json(&["cordon", "a-2", "--vouch"]).unwrap();
    wait_for(|| runs("nbd-moved") && runs("ceph-dead"));
    is_held_back("ceph-moved", "its network disk vda (rbd vms/ceph-moved) is open at");
    silent.virsh(&["destroy", "ceph-moved"]).unwrap();
    wait_for(|| runs("ceph-moved"));
}
