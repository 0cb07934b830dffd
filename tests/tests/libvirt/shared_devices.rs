//! Protected VMs on a shared block device. Each host has its own loop device on one file, and so
//! its own page cache.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Command;

use rackferry_tests::Lab;
use rackferry_tests::lab::hold::Point;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::lab::volume::attach;
use rackferry_tests::libvirt::{self, Libvirt};
use rackferry_tests::trials::faults::strike::qemus;
use rustix::process::{Signal, kill_process};
use serde_json::Value;

use super::power::{NAME, xml};
use super::{CHECK, wait_for};
use crate::common::{libvirt_lab, test_lab};

const HOSTS: [&str; 2] = ["a-1", "b-1"];
const MIB: u64 = 1 << 20;
const BYTES: u64 = 128 * MIB;
/// Counts in its memory and in the second sector, and halts for good once the two differ.
#[rustfmt::skip]
const GUEST: &[u8] = &[
    0x31, 0xf6, 0x8e, 0xde, 0x8e, 0xc6, 0xfb,       // si = ds = es = 0; sti
    0xbb, 0x00, 0x7e, 0xb9, 0x02, 0x00,             // next: buffer 7e00h, sector 2
    0xba, 0x80, 0x00, 0xb8, 0x01, 0x02, 0xcd, 0x13, // read from the first disk
    0x39, 0x37, 0x75, 0x0b,                         // cmp [bx], si; jne end
    0x46, 0x89, 0x37, 0xb8, 0x01, 0x03, 0xcd, 0x13, // [bx] = ++si; write
    0xf4, 0xeb, 0xe3,                               // hlt; jmp next
    0xfa, 0xf4,                                     // end: cli; hlt
];

struct Volume {
    file: File,
    /// The device of each host.
    devices: [File; 2],
}

impl Volume {
    fn new(lab: &Lab, folders: [PathBuf; 2]) -> Self {
        let path = lab.folder().join("volume");
        let file = File::create_new(&path).unwrap();
        file.set_len(BYTES).unwrap();
        file.write_all_at(GUEST, 0).unwrap();
        file.write_all_at(&[0x55, 0xaa], 510).unwrap();
        Self {
            file,
            devices: folders.map(|folder| attach(&path, &folder.join("web.img")).unwrap()),
        }
    }

    fn word(&self, offset: u64) -> u16 {
        let mut word = [0; 2];
        self.file.read_exact_at(&mut word, offset).unwrap();
        u16::from_le_bytes(word)
    }

    /// Kills a QEMU, and leaves writes in its host's page cache that no checkpoint has.
    fn crash(&self, lab: &Lab, host: usize) {
        let qemu = qemus(lab).unwrap().into_iter().find(|it| it.host == HOSTS[host]).unwrap();
        kill_process(qemu.pid, Signal::STOP).unwrap();
        self.write_late(host, 0);
        kill_process(qemu.pid, Signal::KILL).unwrap();
    }

    /// The guest uses only the first MiB.
    fn write_late(&self, host: usize, from: u64) {
        for offset in (from + 512..BYTES).step_by(MIB as usize) {
            self.devices[host].write_all_at(&[0xff; 2], offset).unwrap();
        }
    }

    /// How many of those writes the volume has.
    fn late_writes(&self) -> u64 {
        (512..BYTES).step_by(MIB as usize).filter(|at| self.word(*at) == u16::MAX).count() as u64
    }

    fn counts_on(&self, site: &Site<'_>, host: usize) {
        eprintln!("waiting for {}: {}", HOSTS[host], listed(site));
        wait_for(|| {
            let vm = listed(site);
            vm["state"] == "protected" && vm["host"] == HOSTS[host]
        });
        self.devices.iter().for_each(|device| device.sync_data().unwrap());
        assert_eq!(self.late_writes(), 0);
        let count = self.word(512);
        wait_for(|| self.word(512) > count + 2);
    }
}

pub(super) fn listed(site: &Site<'_>) -> Value {
    site.cli_json(&["protection", "list"]).unwrap()["protections"][0].take()
}

fn refuses(site: &Site<'_>, command: &str, words: &str) {
    let why = site.cli_json(&[command, NAME]).unwrap_err().to_string();
    assert!(why.contains(words), "{why}");
}

fn fails_over(site: &mut Site<'_>, volume: &Volume) {
    site.cli_json(&["protect", NAME, "--mode", "full"]).unwrap();
    volume.counts_on(site, 0);
    site.cli_json(&["failover", NAME]).unwrap();
    volume.counts_on(site, 1);
    assert!(!site.lab().printed("agent-b-1").contains("are rolled back"));
    volume.crash(site.lab(), 1);
    volume.counts_on(site, 0);
    assert_eq!(site.lab().fallbacks(), [""; 0]);
}

fn survives_faults(site: &mut Site<'_>, volume: &Volume) {
    interrupt_rollback(site, volume);
    HOSTS.iter().for_each(|host| site.start_agent(host).unwrap());
    volume.counts_on(site, 1);
}

fn survives_a_restore(site: &mut Site<'_>, volume: &Volume) {
    interrupt_rollback(site, volume);
    site.restore_coordinator().unwrap();
    site.start_agent(HOSTS[0]).unwrap();
    wait_for(|| {
        site.cli_outcome(&["doctor"]).unwrap().to_string().contains("may have failed over")
    });
    site.start_agent(HOSTS[1]).unwrap();
    wait_for(|| site.cli_json(&["protect", NAME]).is_ok());
    volume.counts_on(site, 1);
}

/// Leaves both agents dead.
fn interrupt_rollback(site: &mut Site<'_>, volume: &Volume) {
    fails_over(site, volume);
    let lab = site.lab();
    let ports = [lab.host("a", 1).port()];
    // The backup takes writes that come seconds after its last checkpoint for another QEMU's.
    volume.write_late(0, MIB);
    volume.devices[0].sync_data().unwrap();
    lab.management().part(&ports).unwrap();
    lab.core().cut().unwrap();
    volume.crash(lab, 0);
    volume.devices[0].sync_data().unwrap();
    // Well past the silence after which a VM without devices fails over.
    wait_for(|| {
        let vm = listed(site);
        assert_eq!(vm["host"], HOSTS[0]);
        vm["checkpoint_age_ms"].as_u64() > Some(8000)
    });
    refuses(site, "failover", "may still write");

    site.kill_agent(HOSTS[0]).unwrap();
    let hold = lab.arm(HOSTS[1], Point::DevicesSealed).unwrap();
    site.cli_json(&["failover", NAME, "--force", "--detach"]).unwrap();
    hold.wait(CHECK).unwrap();
    site.kill_agent(HOSTS[1]).unwrap();
    assert!(volume.late_writes() > 0, "the rollback was not interrupted");
    assert_ne!(volume.word(510), 0xaa55, "half a rollback would boot");
    lab.core().heal().unwrap();
    lab.management().join(&ports).unwrap();
}

/// The guest writes all the time, and its host is cut off for longer than its agent waits.
fn survives_a_cut(site: &mut Site<'_>, volume: &Volume) {
    site.cli_json(&["protect", NAME, "--mode", "full"]).unwrap();
    volume.counts_on(site, 0);
    let lab = site.lab();
    let ports = [lab.host("a", 1).port()];
    lab.management().part(&ports).unwrap();
    lab.core().cut().unwrap();
    wait_for(|| listed(site)["checkpoint_age_ms"].as_u64() > Some(14_000));
    site.kill_agent(HOSTS[0]).unwrap();
    let qemu = qemus(lab).unwrap().into_iter().find(|it| it.host == HOSTS[0]).unwrap();
    kill_process(qemu.pid, Signal::KILL).unwrap();
    volume.devices[0].sync_data().unwrap();
    let last = volume.word(512);

    site.cli_json(&["failover", NAME, "--force"]).unwrap();
    lab.core().heal().unwrap();
    lab.management().join(&ports).unwrap();
    site.start_agent(HOSTS[0]).unwrap();
    volume.counts_on(site, 1);
    let doctor = || site.cli_outcome(&["doctor"]).unwrap().to_string();
    wait_for(|| doctor().contains("is its disk from before"));
    let advice = doctor();
    let kept = advice.split(' ').find(|word| word.contains("web-0.rackferry-stale-")).unwrap();
    let raw = lab.folder().join("kept");
    assert!(Command::new("qemu-img").args(["convert", kept]).arg(&raw).status().unwrap().success());
    let kept = fs::read(raw).unwrap();
    assert_eq!((&kept[..GUEST.len()], &kept[512..514]), (GUEST, &last.to_le_bytes()[..]));
}

/// The write stands for a guest that somebody starts on a host without an agent.
fn gives_way(site: &mut Site<'_>, volume: &Volume, point: Point, is_agent_killed: bool) {
    site.cli_json(&["protect", NAME, "--mode", "full"]).unwrap();
    volume.counts_on(site, 0);
    let lab = site.lab();
    let hold = lab.arm(HOSTS[1], point).unwrap();
    volume.crash(lab, 0);
    hold.wait(CHECK).unwrap();
    if is_agent_killed {
        site.kill_agent(HOSTS[1]).unwrap();
    }
    volume.file.write_all_at(&[7, 0], 1024).unwrap();
    let late_writes = volume.late_writes();
    drop(hold);
    if is_agent_killed {
        site.start_agent(HOSTS[1]).unwrap();
    }
    wait_for(|| lab.printed("agent-b-1").contains("have changed during the failover"));
    wait_for(|| site.cli_outcome(&["doctor"]).unwrap().to_string().contains("vm_down"));
    assert!(qemus(lab).unwrap().is_empty());
    assert_eq!([volume.word(510), volume.word(1024)], [0xaa55, 7]);
    assert_eq!(volume.late_writes(), late_writes);
}

#[test]
fn a_device_that_is_written_after_the_plan_of_its_rollback_is_left_alone() {
    with_own_vm(|site, volume| gives_way(site, volume, Point::RollbackNoted, false));
}

#[test]
fn a_device_that_is_written_after_its_rollback_is_not_rolled_back_by_the_next_agent() {
    with_own_vm(|site, volume| gives_way(site, volume, Point::DevicesUnsealed, true));
}

fn with_own_vm(trial: fn(&mut Site<'_>, &Volume)) {
    let Some(lab) = test_lab(1) else { return };
    let mut site = Site::up(&lab, Settings { local_disks: true, ..Settings::default() }).unwrap();
    let folders = HOSTS.map(|host| site.disks_of(host).unwrap());
    let volume = Volume::new(&lab, folders.clone());
    let path = site.local_disks().unwrap().join("web.img");
    let spec =
        format!("name = '{NAME}'\naccel = 'tcg'\nmemory = '32MiB'\ndisk = [{{ path = {path:?} }}]");
    site.start_spec(lab.host("a", 1), NAME, &spec).unwrap();
    site.wait_listed(&[NAME]).unwrap();

    let [node, aside, other] = ["web.img", "aside", "other"].map(|name| folders[1].join(name));
    fs::rename(&node, &aside).unwrap();
    File::create(&other).unwrap().set_len(BYTES).unwrap();
    let other = attach(&other, &node).unwrap();
    refuses(&site, "protect", "not the VM's block device");
    fs::rename(&aside, &node).unwrap();
    drop(other);

    trial(&mut site, &volume);
    drop((site, volume));
    lab.down().unwrap();
}

#[test]
#[ignore = "waits for a silent host"]
fn a_primary_that_is_cut_off_stops_writing_and_its_device_is_kept() {
    with_own_vm(survives_a_cut);
}

#[test]
fn a_device_is_rolled_back_after_a_crash_only() {
    with_own_vm(fails_over);
}

#[test]
#[ignore = "waits for a silent host"]
fn a_vm_waits_for_its_silent_primary_and_finishes_its_rollback() {
    with_own_vm(survives_faults);
}

#[test]
#[ignore = "waits for a silent host"]
fn restored_coordinators_let_a_rollback_finish() {
    with_own_vm(survives_a_restore);
}

#[test]
#[ignore = "waits for a silent host"]
fn a_domain_waits_for_its_silent_primary_and_finishes_its_rollback() {
    with_domain(|site, volume, _| survives_faults(site, volume));
}

#[test]
#[ignore = "waits for a silent host"]
fn a_domain_that_waits_for_its_backup_is_resumed_unless_it_was_suspended() {
    with_domain(|site, volume, primary| {
        let lab = site.lab();
        let count = |words: &str| lab.printed("agent-a-1").matches(words).count();
        let state = || primary.virsh(&["domstate", NAME]).unwrap().trim().to_owned();
        site.cli_json(&["protect", NAME, "--mode", "full"]).unwrap();
        volume.counts_on(site, 0);
        // The end of a pair must not pass for a command of the operator.
        site.kill_coordinators();
        site.kill_agent(HOSTS[1]).unwrap();
        wait_for(|| count("has confirmed no checkpoint") > 0);
        site.start_coordinators().unwrap();
        site.start_agent(HOSTS[1]).unwrap();
        wait_for(|| state() == "running");
        for is_suspended in [false, true] {
            volume.counts_on(site, 0);
            // The coordinators would give the backup up.
            site.kill_coordinators();
            let stalls = count("has confirmed no checkpoint");
            site.agent(HOSTS[1]).unwrap().signal(Signal::STOP).unwrap();
            wait_for(|| count("has confirmed no checkpoint") > stalls);
            assert_eq!(state(), "paused");
            if is_suspended {
                // libvirt ignores the suspension of a domain that it shows as paused.
                primary.virsh(&["resume", NAME]).unwrap();
                primary.virsh(&["suspend", NAME]).unwrap();
            }
            site.agent(HOSTS[1]).unwrap().signal(Signal::CONT).unwrap();
            site.start_coordinators().unwrap();
            site.leader().unwrap();
        }
        wait_for(|| count("an operator has suspended it") == 1);
        let written = volume.word(512);
        wait_for(|| site.cli_json(&["unprotect", NAME]).is_ok());
        let protections = || site.cli_json(&["protection", "list"]).unwrap()["protections"].take();
        wait_for(|| protections().as_array().is_some_and(Vec::is_empty));
        assert_eq!((state().as_str(), volume.word(512)), ("paused", written));
    });
}

/// The trial also gets the libvirt of the domain's first host.
fn with_domain(trial: fn(&mut Site<'_>, &Volume, &Libvirt<'_>)) {
    let Some(lab) = libvirt_lab(1) else { return };
    let hosts = ["a", "b"].map(|rack| Libvirt::start(&lab, lab.host(rack, 1)).unwrap());
    let volume = Volume::new(&lab, hosts.each_ref().map(|host| host.disks().unwrap()));
    let mut site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    let domain = xml(&lab).replace(
        "'file'><driver type='raw'/><source file=",
        "'block'><driver type='raw' cache='none' io='native'/><source dev=",
    );
    assert!(domain.contains(&format!("dev='{}", libvirt::DISKS)));
    hosts[0].start_xml(NAME, &domain).unwrap();
    site.wait_listed(&[NAME]).unwrap();
    trial(&mut site, &volume, &hosts[0]);
    drop((site, hosts, volume));
    lab.down().unwrap();
}
