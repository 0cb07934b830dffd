//! The content of VMs is sent ahead of their evacuation. `libvirt/prepare.rs` has domains.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use rackferry_test_support::wait_until;
use rackferry_tests::Lab;
use rackferry_tests::bench::limit::{self, import_dedup_domains};
use rackferry_tests::lab::fill;
use rackferry_tests::lab::qmp::Qmp;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::lab::volume::Volume;
use serde_json::json;

use crate::common::test_lab;

const MIB: u64 = 1 << 20;
const MEMORY: u64 = 128 * MIB;
/// A VM has so much noise in its memory, from `FILLED_AT` on.
const FILLED: u64 = 64 * MIB;
const FILLED_AT: u64 = 32 * MIB;
const DISK: u64 = 32 * MIB;
const CONTENT: u64 = FILLED + DISK;

fn noise(seed: u64, bytes: u64) -> Vec<u8> {
    let mut noise = vec![0; bytes as usize];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut noise);
    noise
}

fn site(lab: &Lab) -> Site<'_> {
    site_with(lab, [""; 2])
}

fn site_with<'a>(lab: &'a Lab, scan: [&'static str; 2]) -> Site<'a> {
    let agent = [&*format!("local_disks = [{:?}]\n", lab.folder().join("local")).leak(); 2];
    Site::up(lab, Settings { local_disks: true, agent, scan, ..Settings::default() }).unwrap()
}

/// A VM without an operating system, for whose guest the test writes.
struct Vm {
    name: &'static str,
    pid: u32,
    monitor: Qmp,
    disk: Vec<u8>,
}

impl Vm {
    /// On a-1. All begin with the same content.
    fn start(site: &Site<'_>, name: &'static str) -> Self {
        let (host, disk) = (site.lab().host("a", 1), noise(0, DISK));
        fs::write(site.disks_of("a-1").unwrap().join(name), &disk).unwrap();
        let spec = format!(
            "name = '{name}'\naccel = 'tcg'\nmemory = '128MiB'\ndisk = [{{ path = {:?} }}]
             extra_args = ['-mon', 'chardev=labmon,mode=control',
                 '-chardev', 'socket,id=labmon,path=rf-monitor-{name},abstract=on,server=on,wait=off']",
            site.local_disks().unwrap().join(name)
        );
        site.start_spec(host, name, &spec).unwrap();
        site.wait_listed(&[name]).unwrap();
        let (pid, monitor) = site.lab().monitor(host, name).unwrap();
        let pid = pid.as_raw_nonzero().get() as u32;
        fill::write(pid, MEMORY, FILLED_AT, &noise(1, FILLED)).unwrap();
        Self { name, pid, monitor, disk }
    }

    /// Replaces so many bytes of its memory, and as many of its disk. Each `turn` writes other
    /// content.
    fn write(&mut self, site: &Site<'_>, turn: u64, bytes: u64) {
        fill::write(self.pid, MEMORY, FILLED_AT, &noise(100 + turn, bytes)).unwrap();
        let (blocks, file) = (noise(200 + turn, bytes), site.lab().folder().join("blocks"));
        fs::write(&file, &blocks).unwrap();
        let write = format!("write -q -s {} 0 {bytes}", file.display());
        for command in [&write, "flush"] {
            let said = self.monitor.human(&format!("qemu-io -d vd0/virtio-backend \"{command}\""));
            assert_eq!(said.unwrap(), "");
        }
        self.disk[..blocks.len()].copy_from_slice(&blocks);
    }

    fn assert_untouched(&mut self) {
        let mut ask = |command| self.monitor.execute(command, json!({})).unwrap();
        assert_eq!(ask("query-status")["status"], "running");
        assert!(ask("query-migrate")["status"].is_null());
        assert_eq!(ask("query-jobs"), json!([]));
        assert_eq!(self.monitor.past_event("STOP"), None);
    }

    /// Moves it with a command, which compares its memory on both hosts. Returns the bytes that
    /// have crossed.
    fn leave(&self, site: &Site<'_>, command: &[&str]) -> u64 {
        let leave = || site.cli_json(&[command, &["--verify"]].concat()).unwrap();
        let sent = crossed(site.lab(), leave);
        let arrived = fs::read(site.disks_of("b-1").unwrap().join(self.name)).unwrap();
        assert!(arrived == self.disk, "the disk of {} differs", self.name);
        sent
    }

    /// Cancels its migration when so many bytes have crossed. Returns those of the next attempt.
    fn leave_after_a_cancel(&self, site: &Site<'_>, bytes: u64) -> u64 {
        limit::import(site).unwrap();
        site.cli_json(&["limit", "set", "core0=40Mbit"]).unwrap();
        let before = site.lab().core().bytes().unwrap();
        let begun = site.cli_patient(&["migrate", self.name, "--to", "b-1", "--detach"]).unwrap();
        let sent = || (site.lab().core().bytes().unwrap() - before).total();
        wait_until("enough has crossed", || sent() > bytes);
        let id = begun["id"].as_str().unwrap();
        site.cli_json(&["cancel", id]).unwrap();
        let shown = || site.cli_outcome(&["migration", "show", id]).unwrap();
        // Until then the VM cannot move again, although its copy may be gone.
        wait_until("the migration has ended", || shown()["phase"] == "rolled_back");
        wait_until("the copy is deleted", || files_of(site, "b-1").is_empty());

        site.cli_json(&["limit", "set", "core0=10Gbit"]).unwrap();
        self.leave(site, &["migrate", self.name, "--to", "b-1"])
    }

    fn evacuate(&self, site: &Site<'_>) -> u64 {
        self.leave(site, &["evacuate", "a", "--to", "b", "--yes"])
    }
}

#[track_caller]
fn crossed<T>(lab: &Lab, work: impl FnOnce() -> T) -> u64 {
    let before = lab.core().bytes().unwrap();
    work();
    let bytes = (lab.core().bytes().unwrap() - before).total();
    println!("{}: {bytes} bytes have crossed", std::panic::Location::caller());
    bytes
}

fn prepare(site: &Site<'_>, options: &[&str]) -> u64 {
    crossed(site.lab(), || site.prepare(options).unwrap())
}

/// What a host's agent takes of memory and storage, by the kernel's figures: its own memory, the
/// files without a name that it has open, and the host's disks.
fn taken(site: &Site<'_>, host: &str) -> u64 {
    let pid = site.agent(host).unwrap().id();
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let own = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    let own_kib: u64 = own.trim().trim_end_matches(" kB").parse().unwrap();
    let files = |folder: PathBuf| {
        fs::read_dir(folder).unwrap().filter_map(|entry| fs::metadata(entry.ok()?.path()).ok())
    };
    let unnamed = files(format!("/proc/{pid}/fd").into()).filter(|file| file.nlink() == 0);
    let all = unnamed.chain(files(site.disks_of(host).unwrap()));
    let blocks: BTreeMap<_, _> = all.map(|it| ((it.dev(), it.ino()), it.blocks())).collect();
    own_kib * 1024 + blocks.values().sum::<u64>() * 512
}

/// Whether the agent of b-1 has a file open whose name has this part.
fn has_open(site: &Site<'_>, part: &str) -> bool {
    let open = fs::read_dir(format!("/proc/{}/fd", site.agent("b-1").unwrap().id())).unwrap();
    let mut names = open.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    names.any(|name| name.to_string_lossy().contains(part))
}

fn files_of(site: &Site<'_>, host: &str) -> Vec<String> {
    let entries = fs::read_dir(site.disks_of(host).unwrap()).unwrap();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

/// Waits until no preparation is listed, and b-1 has only these disks and takes about so much.
fn wait_nothing_left(site: &Site<'_>, disks: &[&str], bytes: u64) {
    wait_until("no preparation is listed", || site.preparation().unwrap().is_null());
    wait_until("the target has no other file", || files_of(site, "b-1") == disks);
    wait_until("the target has freed its space", || taken(site, "b-1") < bytes + FILLED * 3 / 4);
}

#[test]
fn a_prepared_vm_is_never_paused_and_leaves_with_what_it_has_written_since() {
    let Some(lab) = test_lab(1) else { return };
    let site = site(&lab);
    let mut vm = Vm::start(&site, "db");
    let empty = taken(&site, "b-1");
    assert!(prepare(&site, &[]) > CONTENT);
    vm.assert_untouched();
    assert!(!files_of(&site, "b-1").contains(&"db".to_owned()), "it could be taken for the disk");

    let shown = site.preparation().unwrap();
    let (held, forecast) = (&shown["held"], &shown["forecast"]);
    assert!(held["memory_bytes"].as_u64() >= Some(FILLED), "{shown:#}");
    assert!(held["disk_bytes"].as_u64() >= Some(DISK), "{shown:#}");
    assert_eq!(forecast["prepared"]["vms"], 1, "{shown:#}");

    vm.write(&site, 1, MIB);
    let sent = vm.evacuate(&site);
    assert!((2 * MIB..CONTENT / 16).contains(&sent), "{sent} bytes");
    wait_nothing_left(&site, &["db"], empty + CONTENT);
    assert_eq!(lab.fallbacks(), [""; 0]);
    drop(site);
    lab.down().unwrap();
}

#[test]
#[ignore = "prepares a VM thirteen times"]
fn twelve_refreshes_send_only_changes_and_take_no_more_space() {
    const WRITTEN: u64 = 8 * MIB;
    let Some(lab) = test_lab(1) else { return };
    let site = site(&lab);
    let mut vm = Vm::start(&site, "db");
    prepare(&site, &[]);
    let refresh = |turn| {
        vm.write(&site, turn, WRITTEN);
        let sent = prepare(&site, &[]);
        assert!(sent < 3 * WRITTEN, "refresh {turn} has sent {sent} bytes");
        ["a-1", "b-1"].map(|host| taken(&site, host))
    };
    let all: Vec<_> = (1..=12).map(refresh).collect();
    println!("taken at the source and at the target: {all:?}");
    for host in [0, 1] {
        // Nine refreshes that kept outdated blocks would add 72 MiB.
        assert!(all[11][host] < all[2][host] + 3 * WRITTEN, "{all:?}");
    }
    vm.assert_untouched();
    assert!(vm.evacuate(&site) < CONTENT / 8);
    assert_eq!(lab.fallbacks(), [""; 0]);
    drop(site);
    lab.down().unwrap();
}

#[test]
#[ignore = "restarts all daemons"]
fn restarts_lose_only_the_memory_that_the_target_s_agent_held() {
    let Some(lab) = test_lab(1) else { return };
    let mut site = site(&lab);
    let mut vm = Vm::start(&site, "db");
    prepare(&site, &[]);
    site.kill_coordinators();
    site.kill_agent("a-1").unwrap();
    site.start_coordinators().unwrap();
    site.start_agent("a-1").unwrap();
    site.wait_connected(2).unwrap();
    site.wait_listed(&["db"]).unwrap();
    assert!(prepare(&site, &[]) < CONTENT / 16);

    let rounds = |site: &Site<'_>| site.preparation().unwrap()["rounds"].as_u64().unwrap();
    let before = rounds(&site);
    site.kill_agent("b-1").unwrap();
    let again = crossed(&lab, || {
        site.start_agent("b-1").unwrap();
        wait_until("the VM is prepared again by itself", || rounds(&site) > before);
    });
    assert!((FILLED..FILLED + DISK / 2).contains(&again), "{again} bytes");
    vm.assert_untouched();
    assert!(vm.evacuate(&site) < CONTENT / 16);
    drop(site);
    lab.down().unwrap();
}

#[test]
#[ignore = "prepares a VM twice"]
fn prepared_blocks_give_way_to_other_files_and_to_their_own_disk() {
    let Some(lab) = test_lab(1) else { return };
    let volume = Volume::mount(&lab.folder().join("b-1/local"), 128).unwrap();
    let site = site(&lab);
    let vm = Vm::start(&site, "db");
    prepare(&site, &[]);
    assert_eq!(files_of(&site, "b-1").len(), 2);
    volume.fill().unwrap();
    wait_until("the blocks are deleted", || files_of(&site, "b-1") == ["lost+found"]);
    wait_until("that is shown", || site.preparation().unwrap()["state"] != "ready");

    volume.make_room().unwrap();
    prepare(&site, &[]);
    let room = rustix::fs::statvfs(volume.folder()).unwrap();
    let spare = room.f_bavail * room.f_frsize - DISK * 3 / 4;
    fs::write(volume.folder().join("lost+found/other"), vec![1; spare as usize]).unwrap();
    assert_eq!(files_of(&site, "b-1").len(), 2);
    vm.evacuate(&site);
    assert_eq!(files_of(&site, "b-1").len(), 2, "only the disk is there");
    assert_eq!(lab.fallbacks(), [""; 0]);
    drop((site, volume));
    lab.down().unwrap();
}

#[test]
#[ignore = "copies a disk slowly"]
fn the_attempt_after_a_cancel_sends_only_the_blocks_that_are_missing() {
    let Some(lab) = test_lab(1) else { return };
    let site = site(&lab);
    let vm = Vm::start(&site, "db");
    let again = vm.leave_after_a_cancel(&site, DISK * 7 / 8);
    assert!(again < FILLED + DISK / 2, "{again} bytes");
    wait_until("the failed copy is freed", || !has_open(&site, ".rackferry-new"));
    assert_eq!(lab.fallbacks(), [""; 0]);
    drop(site);
    lab.down().unwrap();
}

#[test]
#[ignore = "copies a disk and half a memory slowly"]
fn the_attempt_after_a_cancel_sends_only_the_pages_that_are_missing() {
    let Some(lab) = test_lab(1) else { return };
    let site = site_with(&lab, ["", "left_memory_mib = 512"]);
    let vm = Vm::start(&site, "db");
    let again = vm.leave_after_a_cancel(&site, DISK + FILLED * 5 / 8);
    assert!(again < FILLED * 3 / 4, "{again} bytes");
    wait_until("the kept memory is freed", || !has_open(&site, "memfd:rackferry-db"));
    assert_eq!(lab.fallbacks(), [""; 0]);
    drop(site);
    lab.down().unwrap();
}

#[test]
#[ignore = "moves two VMs, one of them whole"]
fn another_tenant_gains_nothing_from_prepared_content() {
    let Some(lab) = test_lab(1) else { return };
    let site = site(&lab);
    import_dedup_domains(&site, Rate::gbit(10), &[("ours", 1), ("theirs", 2)]).unwrap();
    let [ours, theirs] = ["ours", "theirs"].map(|name| Vm::start(&site, name));
    prepare(&site, &["--exclude", "theirs"]);
    assert!(theirs.leave(&site, &["migrate", "theirs", "--to", "b-1"]) > CONTENT);
    assert!(ours.evacuate(&site) < CONTENT / 16);
    assert_eq!(lab.fallbacks(), [""; 0]);
    drop(site);
    lab.down().unwrap();
}

#[test]
#[ignore = "waits for the end of a preparation"]
fn unprepare_and_the_end_of_its_time_leave_nothing_of_a_preparation() {
    let Some(lab) = test_lab(1) else { return };
    let site = site(&lab);
    let mut vm = Vm::start(&site, "db");
    let empty = taken(&site, "b-1");
    prepare(&site, &[]);
    assert!(taken(&site, "b-1") >= empty + CONTENT, "the test does not see prepared content");
    site.cli_json(&["unprepare", "a"]).unwrap();
    wait_nothing_left(&site, &[], empty);

    assert!(prepare(&site, &["--for", "20s"]) > CONTENT);
    wait_nothing_left(&site, &[], empty);
    vm.assert_untouched();
    assert!(vm.evacuate(&site) > CONTENT);
    assert_eq!(lab.fallbacks(), [""; 0]);
    drop(site);
    lab.down().unwrap();
}
