//! Local disks stay equal, and PostgreSQL keeps every transaction, whatever fails during a copy.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::thread;
use std::time::Duration;

use rackferry_test_support::Wait;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::bare::{SmallStorage, disk, domain};
use rackferry_tests::libvirt::{DISKS, Libvirt};
use rackferry_tests::real::data::Random;
use rackferry_tests::real::{self, Clients, Disks, GUESTS, Hosts, Load};
use rackferry_tests::{Lab, Topology};

use super::blocks::{MIB, assert_equal, noise, path, start, write};
use super::{has_ended, status, wait_for};
use crate::common::{libvirt_lab, two_libvirts};

/// The test writes for these domains, and so knows what their disks must contain.
const WRITERS: [&str; 3] = ["one", "two", "three"];

#[derive(Clone, Copy, Debug)]
enum Fault {
    SourceKilled,
    TargetKilled,
    HolderKilled,
    ImageChanged,
    QemusKilled,
    Cut,
    Full,
}

const FAULTS: [Fault; 7] = [
    Fault::SourceKilled,
    Fault::Full,
    Fault::TargetKilled,
    Fault::HolderKilled,
    Fault::ImageChanged,
    Fault::QemusKilled,
    Fault::Cut,
];

/// One evacuation of all domains.
struct Round<'a> {
    vms: &'a [&'a str],
    from: &'a Libvirt<'a>,
    to: &'a Libvirt<'a>,
    /// A neighbour of the target, whose `image` has half of each writer's blocks.
    holder: &'a Libvirt<'a>,
    image: String,
}

impl Round<'_> {
    fn evacuate(&self, site: &Site<'_>) -> String {
        let hosts = ["evacuate", &self.from.host.name(), "--to", &self.to.host.name()];
        let options = ["--no-cordon", "--verify", "--yes", "--detach"];
        site.cli_patient(&[hosts, options].concat()).unwrap()["id"].as_str().unwrap().to_owned()
    }

    fn wait_for_copies(&self) {
        let has_begun = |vm: &&str| {
            let image = path(self.to, vm);
            let name = format!(".{}.rackferry-new", image.file_name().unwrap().display());
            fs::metadata(image.with_file_name(name)).is_ok_and(|it| it.len() > MIB as u64 / 2)
        };
        wait_for(|| WRITERS.iter().any(has_begun));
    }

    fn strike(&self, site: &mut Site<'_>, fault: Fault, id: &str) {
        let core = site.lab().core();
        let mut kill = |libvirt: &Libvirt<'_>| {
            site.kill_agent(&libvirt.host.name()).unwrap();
            site.start_agent(&libvirt.host.name()).unwrap();
        };
        match fault {
            Fault::SourceKilled => kill(self.from),
            Fault::TargetKilled => kill(self.to),
            Fault::HolderKilled => kill(self.holder),
            Fault::ImageChanged => {
                fs::write(path(self.holder, &self.image), noise(0, 4 * MIB)).unwrap();
            }
            Fault::QemusKilled => {
                for vm in self.vms.iter().filter(|vm| self.to.state_of(vm).is_some()) {
                    self.to.virsh(&["destroy", vm]).unwrap();
                }
            }
            Fault::Cut => {
                core.cut().unwrap();
                thread::sleep(Duration::from_secs(5));
                core.heal().unwrap();
            }
            Fault::Full => {
                let ballast = path(self.to, ".ballast");
                let filled = io::copy(&mut io::repeat(0), &mut File::create(&ballast).unwrap());
                assert_eq!(filled.unwrap_err().kind(), ErrorKind::StorageFull);
                core.shape(Rate::mbit(100)).unwrap();
                wait_for(|| status(site, id).to_string().contains("No space left"));
                fs::remove_file(ballast).unwrap();
            }
        }
    }

    /// Returns the number of domains that needed several attempts.
    fn finish(&self, site: &Site<'_>, id: &str) -> usize {
        let patience = Wait::within(Duration::from_secs(400)).every_ms(500);
        patience.until("the evacuation's end", || has_ended(site, id));
        let status = status(site, id);
        assert_eq!(status["totals"]["done"], self.vms.len(), "{status:#}");
        status["vms"].as_array().unwrap().iter().filter(|vm| vm["attempt"] != 1).count()
    }
}

/// `RACKFERRY_ROUNDS` sets the number of evacuations, each of four domains.
#[test]
#[ignore = "takes minutes"]
fn written_disks_stay_equal_whatever_fails_during_their_copy() {
    let database = GUESTS[0];
    if !real::are_here("written disks stay equal", &[database]) {
        return;
    }
    let lab = Lab::up(&Topology::of(2)).unwrap();
    let _storage =
        ["a", "b"].map(|rack| SmallStorage::mount(&lab, lab.host(rack, 1), 2048).unwrap());
    let hosts = Hosts::start(&lab, Disks::Local).unwrap();
    let [a1, a2, b1, b2] = hosts.libvirts().all() else { panic!("four hosts") };
    let mut site = Site::up(
        &lab,
        Settings { outgoing_per_host: 4, incoming_per_host: 4, ..Settings::with_libvirt() },
    )
    .unwrap();
    hosts.restore(&a1.host, &database).unwrap();
    let common = noise(1, 16 * MIB);
    for (seed, vm) in (2..).zip(WRITERS) {
        start(&site, a1, vm, "qcow2", &[&noise(seed, 16 * MIB)[..], &common].concat());
    }
    let vms = [&WRITERS[..], &[database.name]].concat();
    site.wait_listed(&vms).unwrap();
    let clients = Clients::start(&lab, &[database], Load::Loaded).unwrap();
    let mut random = Random(1);
    let mut racks = [[a1, a2], [b1, b2]];
    let rounds = std::env::var("RACKFERRY_ROUNDS").map_or(FAULTS.len(), |it| it.parse().unwrap());
    for (number, fault) in FAULTS.into_iter().cycle().take(rounds).enumerate() {
        let [[from, _], [to, holder]] = racks;
        let round = Round { vms: &vms, from, to, holder, image: format!("common-{number}") };
        // Agents keep recent blocks in memory, and index new images when they start.
        fs::write(path(holder, &round.image), &common).unwrap();
        [to, holder].iter().for_each(|it| site.restart_agent(&it.host.name()).unwrap());
        lab.wait_indexed(&holder.host, &round.image).unwrap();
        site.wait_connected(4).unwrap();
        lab.core().shape(Rate::mbit(16)).unwrap();
        let id = round.evacuate(&site);
        round.wait_for_copies();
        // With a synchronous mirror, the fault would find these writes under way.
        WRITERS.iter().for_each(|vm| write(&lab, from, vm, "aio_write", &mut random));
        round.strike(&mut site, fault, &id);
        lab.core().shape(Rate::gbit(10)).unwrap();
        println!("round {number}, {fault:?}: {} moved again", round.finish(&site, &id));
        hosts.libvirts().assert_once(&vms).unwrap();
        WRITERS.iter().for_each(|vm| assert_equal(&lab, to, vm));
        let mut old = hosts.copied(&from.host, &database).unwrap();
        old.extend(WRITERS.map(|vm| path(from, vm)));
        old.push(path(holder, &round.image));
        old.iter().for_each(|image| fs::remove_file(image).unwrap());
        racks.reverse();
    }
    // A retry would hide what `--verify` or the checksum of a disk's stream has found.
    for host in lab.hosts() {
        let log = lab.printed(&format!("agent-{}", host.name()));
        assert_eq!(log.lines().find(|line| line.contains(" differs ")), None);
    }
    assert_eq!(clients.finish().unwrap().errors, [""; 0]);
    hosts.check_durability(racks[0][0], &database).unwrap();
}

#[test]
#[ignore = "waits until a guest has outrun its copy, twice"]
fn a_fast_writer_is_slowed_down_until_it_has_moved_or_stays() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [from, to] = two_libvirts(&lab);
    to.disks().unwrap();
    let mut site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    fs::write(path(&from, "writer"), noise(1, 16 * MIB)).unwrap();
    File::options().write(true).open(path(&from, "writer")).unwrap().write_all(&writer()).unwrap();
    let disk = disk("vda", "type='raw'", &format!("file='{DISKS}/writer'"), "");
    from.start_xml("writer", &domain(&lab, "writer", &disk)).unwrap();
    site.wait_listed(&["writer"]).unwrap();
    lab.core().shape(Rate::mbit(40)).unwrap();
    let is_limited = |host: &Libvirt<'_>| {
        let drives = host.virsh(&["qemu-monitor-command", "writer", "--hmp", "info block"]);
        drives.unwrap().contains("throttling")
    };
    let order = ["migrate", "writer", "--to", "b-1", "--dedup", "off", "--compress", "off"];
    let begun = site.cli_json(&[&order[..], &["--detach"]].concat()).unwrap();
    wait_for(|| is_limited(&from));
    site.kill_agent("a-1").unwrap();
    site.start_agent("a-1").unwrap();
    // It may have ended already.
    site.cli(&["cancel", begun["id"].as_str().unwrap()]).unwrap();
    wait_for(|| !is_limited(&from) && !path(&to, "writer").exists());
    assert_eq!(site.cli_patient(&order).unwrap()["phase"], "done");
    assert!(!is_limited(&to));
}

/// A boot sector that writes itself to every 64 KiB of the first 16 MiB, for ever.
fn writer() -> [u8; 512] {
    let code = [
        &[0x31, 0xc0, 0x8e, 0xd8][..],         // ds = 0
        &[0xbe, 0x00, 0x7d],                   // si = the request
        &[0xb8, 0x00, 0x43, 0xcd, 0x13],       // the BIOS writes
        &[0x81, 0x06, 0x08, 0x7d, 0x80, 0x00], // sector += 128
        &[0x81, 0x26, 0x08, 0x7d, 0xff, 0x7f], // sector &= 32767
        &[0xeb, 0xea],                         // again
    ]
    .concat();
    let mut sector = [0; 512];
    sector[..code.len()].copy_from_slice(&code);
    sector[256..262].copy_from_slice(&[16, 0, 1, 0, 0x00, 0x7c]);
    sector[510..].copy_from_slice(&[0x55, 0xaa]);
    sector
}
