//! Protected VMs with a file, and a qcow2 overlay on a shared block device.
//!
//! Invariant: a guest gets both disks as of one moment. The overlay stays sound, and thin.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rackferry_tests::lab::hold::Point;
use rackferry_tests::lab::mounts;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::lab::volume::attach;
use rackferry_tests::libvirt::{DISKS, Libvirt};
use rackferry_tests::procs::shell;
use rackferry_tests::trials::faults::strike::qemus;
use rustix::process::{Signal, kill_process};

use super::CHECK;
use super::power::{NAME, xml};
use super::shared_devices::listed;
use super::shared_files::GUEST;
use crate::common::{libvirt_lab, two_libvirts};

const HOSTS: [&str; 2] = ["a-1", "b-1"];
/// The volume is smaller than its disk. A QEMU that ends writes the bitmap to it.
const VOLUME: &str = "truncate -s 64K base; yes | head -c 16M >>base
    qemu-img create -f qcow2 -o lazy_refcounts=on -F raw -b $PWD/base volume 33555456
    qemu-img bitmap --add volume nightly; truncate -s 8M volume";

struct Pair<'a> {
    site: Site<'a>,
    hosts: [Libvirt<'a>; 2],
    /// Where each host has the file.
    folders: [PathBuf; 2],
}

fn run_in(folder: &Path, script: &str) {
    shell(&format!("cd \"$0\"; {script}"), &[folder]).unwrap();
}

/// `folder` is `shared`, or `unlisted`: local, but not in `local_disks`.
fn with_pair(is_domain: bool, folder: &str, test: impl FnOnce(&mut Pair<'_>)) {
    let Some(lab) = libvirt_lab(1) else { return };
    let at = |name: &str| lab.folder().join(name);
    fs::create_dir(at("stored")).unwrap();
    symlink(DISKS, at("unlisted")).unwrap();
    let server = mounts::share(&lab, &at("stored"), &at("shared")).unwrap();
    let hosts = two_libvirts(&lab);
    let own = hosts.each_ref().map(|host| host.disks().unwrap());
    run_in(&at(""), VOLUME);
    let devices = own.each_ref().map(|own| attach(&at("volume"), &own.join("device")).unwrap());
    let folders = if folder == "shared" { [at("stored"), at("stored")] } else { own };
    let mut boot = vec![0; 1 << 20];
    boot[..GUEST.len()].copy_from_slice(GUEST);
    boot[510..512].copy_from_slice(&[0x55, 0xaa]);
    fs::write(folders[0].join("web.img"), boot).unwrap();
    let site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    let folder = at(folder).display().to_string();
    if is_domain {
        let more = format!(
            "<boot order='1'/></disk><disk type='block'><driver type='qcow2' cache='none'/>\
             <source dev='{DISKS}/device'/><target dev='vdb'/><boot order='2'/></disk>\
             <serial type='file'><source path='/var/log/libvirt/console'/></serial>"
        );
        let domain = xml(&lab).replace(DISKS, &folder).replace("</disk>", &more);
        hosts[0].start_xml(NAME, &domain).unwrap();
    } else {
        let spec = format!(
            "name = '{NAME}'\naccel = 'tcg'\nmemory = '32MiB'\n[[disk]]\npath = '{folder}/web.img'\n\
             [[disk]]\npath = '{DISKS}/device'\nformat = 'qcow2'"
        );
        site.start_spec(lab.host("a", 1), NAME, &spec).unwrap();
    }
    site.wait_listed(&[NAME]).unwrap();
    let check = site.cli_outcome(&["check", NAME, "--protect"]).unwrap();
    site.cli_json(&["protect", NAME, "--mode", "full"]).unwrap();
    let mut pair = Pair { site, hosts, folders };
    pair.fail_over_and_back();
    test(&mut pair);
    assert_eq!(check["result_code"], 0, "{check:#}");
    drop((pair, devices, server));
    lab.down().unwrap();
}

impl Pair<'_> {
    fn run(&self, script: &str) {
        run_in(&self.site.lab().folder().join(""), script);
    }

    fn wait(&self, what: &str, is_so: impl Fn() -> bool) {
        let deadline = Instant::now() + CHECK;
        while !is_so() {
            let lab = self.site.lab();
            let logs = || HOSTS.map(|host| lab.printed(&format!("agent-{host}"))).join("\n");
            let is_stuck = lab.fallbacks().len() > 5;
            assert!(Instant::now() < deadline && !is_stuck, "{}\nnot {what}", logs());
            sleep(Duration::from_millis(100));
        }
    }

    fn counts_on(&self, host: usize) {
        let file = File::open(self.folders[host].join("web.img")).unwrap();
        let before = count(&file);
        self.wait("counting", || count(&file) > before + 3);
    }

    fn is_protected_on(&self, host: usize) {
        self.wait("protected", || {
            let vm = listed(&self.site);
            vm["state"] == "protected" && vm["host"] == HOSTS[host]
        });
        self.counts_on(host);
    }

    fn signal(&self, host: usize, signal: Signal) {
        for qemu in qemus(self.site.lab()).unwrap().iter().filter(|it| it.host == HOSTS[host]) {
            kill_process(qemu.pid, signal).unwrap();
        }
    }

    /// Stops a QEMU, and adds writes that no checkpoint has. They move the guest's cluster.
    fn write_late(&self, host: usize) {
        self.signal(host, Signal::STOP);
        self.run(
            "qemu-io -d unmap -c 'discard 0 64k' -c 'write 5M 1M' -c 'write 32M 1k' volume 2>&1",
        );
    }

    fn fail_over_and_back(&self) {
        self.is_protected_on(0);
        self.site.cli_json(&["failover", NAME]).unwrap();
        self.is_protected_on(1);
        // A former primary that still had the image would have marked the bitmap as stored.
        self.run("qemu-img info -U volume | grep in-use");
        self.write_late(1);
        self.signal(1, Signal::KILL);
        self.is_protected_on(0);
        self.run(
            "qemu-img convert -U volume seen; cmp -i 1024 -n 16M seen base
             cmp -i 32M:0 -n 1024 seen /dev/zero",
        );
        assert!(!self.folders[0].join("web.img.rackferry-device-0").exists());
    }

    fn unprotect(&self) {
        self.site.cli_json(&["unprotect", NAME]).unwrap();
        self.wait("alone", || {
            qemus(self.site.lab()).unwrap().len() == 1 && self.hosts[1].state_of(NAME).is_none()
        });
        self.counts_on(0);
        // Code 3 means leaked clusters, which any crash leaves.
        self.run("qemu-img check -U volume 2>&1 || [ $? = 3 ]");
        assert_eq!(self.site.lab().fallbacks(), [""; 0]);
    }

    fn wait_for_log(&self, host: usize, words: &str, times: usize) {
        let log = format!("agent-{}", HOSTS[host]);
        self.wait(words, || self.site.lab().printed(&log).matches(words).count() >= times);
    }

    /// The primary has given its disks up, and must take them again.
    fn lose_backup_in_hand_over(&self) {
        let hold = self.site.lab().arm(HOSTS[1], Point::LoadDue).unwrap();
        self.site.cli_json(&["failover", NAME, "--detach"]).unwrap();
        hold.wait(CHECK).unwrap();
        self.signal(1, Signal::KILL);
        drop(hold);
        self.is_protected_on(0);
    }

    /// The backup's QEMU dies while a lock holds its rollback up.
    fn lose_backup_before_rollback(&self) {
        let device = self.hosts[1].disks().unwrap().join("device");
        let mut lock = Command::new("qemu-io");
        let mut lock = lock.args(["-f", "raw"]).arg(device).stdin(Stdio::piped()).spawn().unwrap();
        self.write_late(0);
        self.signal(0, Signal::KILL);
        self.wait_for_log(1, "Is another process using the image", 1);
        self.signal(1, Signal::KILL);
        self.wait_for_log(1, "Is another process using the image", 2);
        lock.wait().unwrap();
        self.wait_for_log(1, "is_backup=true state=done", 2);
        self.run("qemu-img convert -U volume seen");
        assert_fit([self.folders[1].join("web.img"), self.site.lab().folder().join("seen")]);
    }

    /// Both hosts lose power, and only the backup's returns.
    fn boot_kept_copy(&mut self) {
        HOSTS.iter().for_each(|host| self.site.kill_agent(host).unwrap());
        self.write_late(0);
        for host in [0, 1] {
            self.hosts[host].kill_daemon();
            self.signal(host, Signal::KILL);
        }
        self.hosts[1].start_daemon().unwrap();
        self.site.start_agent(HOSTS[1]).unwrap();
        let kept = ["web.img", "web.img.rackferry-device-0"]
            .map(|name| self.folders[1].join(format!("{name}.rackferry-backup")));
        self.wait("kept", || kept[1].exists());
        assert_fit(kept);

        // The guest has written after the end of its agent, so its definition is in doubt.
        let order = ["recover", HOSTS[0], "--force", "--as-saved"];
        let recover = || self.site.cli_outcome(&order).unwrap();
        let refused = recover();
        let why = refused["restarts"][0]["reason"].as_str().unwrap_or_default();
        let (_, fix) = why.split_once("recover again: ").unwrap_or_else(|| panic!("{refused:#}"));
        let unlisted = self.site.lab().folder().join("unlisted");
        // The whole disk needs more room.
        self.run("truncate -s 64M volume");
        run_in(&self.folders[1], "losetup --set-capacity $PWD/device");
        run_in(&self.folders[1], &fix.replace(unlisted.to_str().unwrap(), ".").replace(DISKS, "."));
        let started = recover();
        assert_eq!(started["restarts"][0]["state"], "started", "{started:#}");
        self.counts_on(1);
    }
}

/// The guest writes the file first.
fn assert_fit(disks: [PathBuf; 2]) {
    let [file, device] = disks.map(|path| count(&File::open(path).unwrap()));
    assert!(device > 0 && (device..=device + 1).contains(&file), "{file} {device}");
}

fn count(disk: &File) -> u16 {
    let mut count = [0; 2];
    disk.read_exact_at(&mut count, 512).unwrap();
    u16::from_le_bytes(count)
}

#[test]
fn a_domain_fails_over_with_a_local_file() {
    with_pair(true, "unlisted", |pair| pair.unprotect());
}

#[test]
#[ignore = "fails over four times"]
fn the_disks_fit_if_the_backup_dies_in_a_failover() {
    with_pair(true, "shared", |pair| {
        pair.lose_backup_in_hand_over();
        pair.lose_backup_before_rollback();
    });
}

#[test]
#[ignore = "two more labs"]
fn both_kinds_of_vms_fail_over_with_a_shared_file() {
    for is_domain in [true, false] {
        with_pair(is_domain, "shared", |pair| pair.unprotect());
    }
}

#[test]
#[ignore = "two more labs"]
fn a_kept_copy_boots_only_with_the_device_of_its_checkpoint() {
    for is_domain in [false, true] {
        with_pair(is_domain, "unlisted", |pair| pair.boot_kept_copy());
    }
}
