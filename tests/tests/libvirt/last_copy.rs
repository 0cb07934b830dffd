//! A protected domain and a protected VM of the agent outlive full disks, and power cuts that lose
//! what was not flushed.

use std::fs;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::Command;

use rackferry_tests::Lab;
use rackferry_tests::lab::netns;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::lab::volume::Volume;
use rackferry_tests::libvirt::{self, Libvirt};
use rackferry_tests::trials::faults::strike::qemus;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::process::{Signal, kill_process};
use serde_json::Value;

use super::power::{NAME, xml};
use super::wait_for;
use crate::common::libvirt_lab;

const VMS: [&str; 2] = ["own", NAME];
const RECORD_BYTES: usize = 8 << 10;
const FRAMES: u64 = 50;
/// At each tick of the timer, it writes its boot sector to the next record.
#[rustfmt::skip]
const WRITER: [u8; 40] = [
    0x31, 0xc0, 0x8e, 0xd8, 0xfb,                   // ds = 0; sti
    0x66, 0x81, 0x06, 0x28, 0x7c, 16, 0, 0, 0,      // next: the packet's sector += 16
    0xbe, 0x20, 0x7c, 0xb8, 0x00, 0x43, 0xb2, 0x80, // si: the packet; write to the first disk
    0xcd, 0x13, 0xf4, 0xeb, 0xea,                   // int 13h; hlt; jmp next
    0, 0, 0, 0, 0,
    16, 0, 1, 0, 0x00, 0x7c, 0, 0,                  // the packet: one sector from 7c00h
];

struct Pair<'a> {
    site: Site<'a>,
    hosts: [Libvirt<'a>; 2],
    /// The volumes of each host: libvirt's folder with the images, and the agent's state.
    volumes: [[Volume; 2]; 2],
}

fn qemu_img(arguments: &str, paths: &[&Path]) {
    let status = Command::new("qemu-img").args(arguments.split(' ')).args(paths).status();
    assert!(status.unwrap().success(), "qemu-img {arguments} {paths:?}");
}

impl<'a> Pair<'a> {
    fn up(lab: &'a Lab) -> Self {
        let hosts = [lab.host("a", 1), lab.host("b", 1)];
        let volumes = hosts.map(|host| {
            let mount = |folder| Volume::mount(&lab.folder().join(host.name()).join(folder), 256);
            ["libvirt/lib", "state"].map(|folder| mount(folder).unwrap())
        });
        let tap = "tuntap add tap0 mode tap\naddress add 10.77.0.1/24 dev tap0\nlink set tap0 up\n\
                   neighbour add 10.77.0.2 lladdr 52:54:00:00:00:01 dev tap0\n";
        let hosts = hosts.map(|host| {
            netns::ip(Some(&host.namespace), tap).unwrap();
            libvirt::show_cards(lab, host).unwrap();
            Libvirt::start(lab, host).unwrap()
        });
        let settings = Settings::with_libvirt();
        hosts[1].disks().unwrap();
        let pair = Self { site: Site::up(lab, settings).unwrap(), hosts, volumes };
        let (mut disk, raw) = (WRITER.to_vec(), lab.folder().join("raw"));
        disk.resize(64 << 20, 0);
        disk[510..512].copy_from_slice(&[0x55, 0xaa]);
        fs::write(&raw, disk).unwrap();
        VMS.iter().for_each(|vm| qemu_img("convert -O qcow2", &[&raw, &pair.image(0, vm, "")]));
        pair.hosts[0].start_xml(NAME, &xml(lab).replace("'raw'", "'qcow2'")).unwrap();
        pair.hosts[0].virsh(&["autostart", NAME]).unwrap();
        let spec = format!(
            "name = 'own'\naccel = 'tcg'\nmemory = '32MiB'
             disk = [{{ path = '{}/own.img', format = 'qcow2' }}]
             nic = [{{ tap = 'tap0', mac = '52:54:00:00:00:01' }}]",
            libvirt::DISKS
        );
        pair.site.start_spec(lab.host("a", 1), "own", &spec).unwrap();
        pair.site.wait_listed(&VMS).unwrap();
        pair
    }

    fn image(&self, host: usize, vm: &str, suffix: &str) -> PathBuf {
        self.hosts[host].disks().unwrap().join(format!("{vm}.img{suffix}"))
    }

    /// How many records an image has, with its boot sector. None may be missing.
    fn records(&self, image: &Path) -> usize {
        let raw = self.site.lab().folder().join("raw");
        qemu_img("convert -U -f qcow2 -O raw", &[image, &raw]);
        let disk = fs::read(raw).unwrap();
        let written: Vec<_> = disk.chunks(RECORD_BYTES).map(|record| record[510] != 0).collect();
        assert!(written.is_sorted_by(|one, next| one >= next), "{image:?} has a gap");
        written.iter().filter(|is_written| **is_written).count()
    }

    fn protections(&self) -> Vec<Value> {
        let mut list = self.site.cli_json(&["protection", "list"]).unwrap();
        serde_json::from_value(list["protections"].take()).unwrap()
    }

    fn wait_until_all(&self, holds: impl Fn(&Value) -> bool) {
        wait_for(|| self.protections().iter().filter(|vm| holds(vm)).count() == VMS.len());
    }

    /// Waits for a checkpoint of a later moment. Reports lag by a second.
    fn checkpointed(&self, host: &str) {
        self.wait_until_all(|vm| vm["state"] == "protected" && vm["host"] == host);
        for _ in 0..3 {
            let before = self.protections();
            self.wait_until_all(|vm| {
                before
                    .iter()
                    .any(|it| it["vm"] == vm["vm"] && it["checkpoints"] != vm["checkpoints"])
            });
        }
    }

    fn protect(&self) {
        for vm in VMS {
            self.site.cli_json(&["protect", vm, "--mode", "full"]).unwrap();
        }
    }

    /// The backup's host first, or it would take over. No other host may have a QEMU.
    fn cut_power<const N: usize>(&mut self, order: [usize; N]) {
        let names = order.map(|host| self.hosts[host].host.name());
        for name in &names {
            self.site.agent(name).unwrap().signal(Signal::STOP).unwrap();
        }
        for (host, name) in order.into_iter().zip(names) {
            self.volumes[host].iter().for_each(|volume| volume.cut_power().unwrap());
            self.site.kill_agent(&name).unwrap();
            self.hosts[host].cut_power().unwrap();
        }
        for qemu in qemus(self.site.lab()).unwrap() {
            // It may have ended by itself.
            let _ = kill_process(qemu.pid, Signal::KILL);
        }
    }

    fn boot(&mut self, host: usize) {
        self.volumes[host].iter().for_each(|volume| volume.restore_power().unwrap());
        self.hosts[host].boot_again().unwrap();
        self.site.start_agent(&self.hosts[host].host.name()).unwrap();
    }

    fn doctor(&self) -> String {
        self.site.cli_outcome(&["doctor"]).unwrap().to_string()
    }

    /// Takes all free space of a host's disks.
    fn fill(&self, host: usize) -> PathBuf {
        let path = self.image(host, "filler", "");
        let (file, mut bytes) = (fs::File::create(&path).unwrap(), 0);
        for step in [1 << 20, 1 << 12] {
            while fallocate(&file, FallocateFlags::empty(), bytes, step).is_ok() {
                bytes += step;
            }
        }
        path
    }

    /// Frames that QEMU or the agent have read from a host's tap.
    fn frames_read(&self, host: usize) -> u64 {
        let namespace = &self.hosts[host].host.namespace;
        let shown =
            Command::new("ip").args(["-n", namespace, "-j", "-s", "link", "show", "tap0"]).output();
        let shown: Value = serde_json::from_slice(&shown.unwrap().stdout).unwrap();
        shown[0]["stats64"]["tx"]["packets"].as_u64().unwrap()
    }
}

#[test]
fn protected_vms_boot_from_their_backups_disks_after_power_cuts() {
    let Some(lab) = libvirt_lab(1) else { return };
    let mut pair = Pair::up(&lab);
    pair.protect();
    wait_for(|| VMS.iter().all(|vm| pair.records(&pair.image(0, vm, "")) > 20));
    let confirmed = VMS.map(|vm| pair.records(&pair.image(0, vm, "")));
    pair.checkpointed("a-1");

    pair.cut_power([1, 0]);
    pair.boot(1);
    wait_for(|| pair.doctor().matches("can boot from the copy of its disks on b-1").count() == 2);
    for (vm, confirmed) in VMS.into_iter().zip(confirmed) {
        let copy = pair.image(1, vm, ".rackferry-backup");
        wait_for(|| copy.exists());
        assert!(pair.records(&copy) >= confirmed, "{vm}");
    }
    let recovered = pair.site.cli_json(&["recover", "a-1", "--force"]).unwrap().to_string();
    assert_eq!(recovered.matches("booted from the copy").count(), 2, "{recovered}");
    assert_eq!(pair.hosts[1].virsh(&["list", "--autostart", "--name"]).unwrap(), NAME);

    // The old host does not start them, keeps their disks, and becomes the backup's.
    pair.boot(0);
    pair.checkpointed("b-1");
    assert!(VMS.iter().all(|vm| pair.image(0, vm, ".rackferry-stale").exists()));

    pair.cut_power([0, 1]);
    pair.boot(0);
    pair.boot(1);
    wait_for(|| pair.hosts[1].state_of(NAME).as_deref() == Some("running"));
    wait_for(|| pair.protections()[1]["state"] == "protected");
    assert!(pair.doctor().contains("rackferry-agent vm start"), "{}", pair.doctor());

    pair.cut_power([0, 1]);
    pair.boot(1);
    wait_for(|| pair.doctor().contains("unprotect --force web"));
    pair.site.cli_json(&["unprotect", NAME, "--force"]).unwrap();
    wait_for(|| pair.hosts[1].state_of(NAME).as_deref() == Some("running"));
    assert_eq!(lab.fallbacks(), [""; 0]);
    drop(pair);
    lab.down().unwrap();
}

#[test]
fn a_full_disk_gets_no_backup_and_its_vms_fail_over() {
    let Some(lab) = libvirt_lab(1) else { return };
    let mut pair = Pair::up(&lab);
    let filler = pair.fill(1);
    fs::File::options().write(true).open(&filler).unwrap().set_len(200 << 20).unwrap();
    for vm in VMS {
        let refused = pair.site.cli_json(&["protect", vm]).unwrap_err().to_string();
        assert!(refused.contains("no space for"), "{refused}");
    }
    fs::remove_file(filler).unwrap();
    wait_for(|| fs::read_dir(pair.hosts[1].disks().unwrap()).unwrap().count() == 0);

    pair.protect();
    let older = pair.image(1, "own", ".rackferry-backup");
    fs::write(&older, "older").unwrap();
    fs::write(pair.image(1, "other", ""), "other").unwrap();
    fs::rename(pair.image(1, "other", ""), pair.image(1, "own", "")).unwrap();
    wait_for(|| pair.doctor().contains("it has replaced the image of a pair"));
    assert_eq!(fs::read(pair.image(1, "own", "")).unwrap(), b"other");
    assert_eq!(fs::read(&older).unwrap(), b"older");
    fs::remove_file(pair.image(1, "own", "")).unwrap();
    pair.checkpointed("a-1");

    let send = || {
        let socket = UdpSocket::bind("10.77.0.1:0").unwrap();
        (0..FRAMES).for_each(|_| _ = socket.send_to(b"old", "10.77.0.2:9").unwrap());
    };
    netns::inside(&pair.hosts[1].host.namespace, send).unwrap();
    assert!(pair.frames_read(1) < FRAMES);
    let filler = pair.fill(0);
    pair.wait_until_all(|vm| vm["host"] == "b-1" && vm["reason"] != "");
    // Its guest has no driver for the card.
    assert!(pair.frames_read(1) >= FRAMES, "old frames wait for the guest");
    let before = VMS.map(|vm| pair.records(&pair.image(1, vm, "")));
    assert!(before.iter().all(|records| *records > 1), "{before:?}");

    pair.fill(1);
    wait_for(|| pair.doctor().matches("a disk error has paused it").count() == 2);

    // They have no backup, so their former host has the last copies.
    pair.cut_power([1]);
    fs::remove_file(filler).unwrap();
    wait_for(|| pair.site.cli_code(&["recover", "b-1", "--force"]).unwrap() == Some(0));
    pair.wait_until_all(|vm| vm["host"] == "a-1");
    drop(pair);
    lab.down().unwrap();
}
