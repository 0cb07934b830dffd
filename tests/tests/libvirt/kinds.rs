//! One domain of each kind is checked, moved if it can move, and compared with what it was. The manual has the resulting table.

mod files;
mod list;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use rackferry_tests::image::Qemu;
use rackferry_tests::lab::netns;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::{self, Libvirt, Release};
use rackferry_tests::procs::MARK;
use rackferry_tests::{Lab, Topology};
use serde_json::Value;

use super::wait_for;
use files::Files;
use list::{KINDS, Kind, with};

/// Where the manual has the table, below this heading.
const HEADING: &str = "| a domain with | |";
/// A guest of 64 MiB without an operating system is ready within this, also when others start.
const READY: Duration = Duration::from_secs(60);
/// Domains that run at a time: each takes a part of a processor, also if its guest does nothing.
const GROUP: usize = 12;
/// Kinds that the quick test moves.
const FEW: [&str; 7] =
    ["plain", "transient", "Win2019-DC", "cells", "bridge", "own-disk", "snapshot"];

/// What must be the same afterwards.
#[derive(Debug, PartialEq, Eq)]
struct Was {
    definition: String,
    state: String,
    info: Vec<String>,
    memory: blake3::Hash,
}

/// With Debian 12's own QEMU. These guests write nothing while they move, so its emulation loses nothing.
#[test]
#[ignore = "needs an idle machine: a libvirt that is busy for seconds is a reason to stay"]
fn common_kinds_of_domains_move_as_they_are() {
    let name = "common_kinds_of_domains_move_as_they_are";
    if !libvirt::is_here(name) {
        return;
    }
    let few = KINDS.iter().filter(|kind| FEW.contains(&kind.name));
    let rows = move_all(few.copied().collect(), Qemu::V7_2);
    let manual = manual();
    for row in rows.lines() {
        assert!(manual.lines().any(|line| line == row), "docs/libvirt.md does not have: {row}");
    }
}

#[test]
#[ignore = "takes some minutes: moves one domain of each kind"]
fn every_kind_of_domain_moves_or_the_manual_says_why_not() {
    if !libvirt::is_here("every_kind_of_domain_moves_or_the_manual_says_why_not") {
        return;
    }
    let rows: String =
        KINDS.chunks(GROUP).map(|group| move_all(group.to_vec(), libvirt::QEMU)).collect();
    let table = format!("{HEADING}\n|---|---|\n{rows}");
    println!("{table}");
    let manual = manual();
    let from = manual.find(HEADING).unwrap();
    let kept = manual[from..].split("\n\n").next().unwrap();
    assert_eq!(kept.trim(), table.trim(), "docs/libvirt.md has another table");
}

fn manual() -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/libvirt.md")).unwrap()
}

/// Moves domains of these kinds; their rows of the manual's table.
fn move_all(kinds: Vec<Kind>, qemu: Qemu) -> String {
    let lab = Lab::up(&Topology::of(1)).unwrap();
    let prefix = lab.prefix().to_string();
    let hosts = [lab.host("a", 1), lab.host("b", 1)];
    for host in hosts {
        let bridge = "link add br0 type bridge\nlink set br0 up\n";
        netns::ip(Some(&host.namespace), bridge).unwrap();
    }
    netns::ip(Some(&hosts[0].namespace), "link add br-here type bridge\n").unwrap();
    let files = Files::make(&lab, hosts[0]);
    let begun = Instant::now();
    let said = |what: &str| println!("{:.0?}: {what}", begun.elapsed());
    let [here, there] =
        hosts.map(|host| Libvirt::start_with(&lab, host, Release::default(), qemu).unwrap());
    for host in [&here, &there] {
        host.virsh(&["net-define", &files.path("lan.xml")]).unwrap();
        host.virsh(&["net-start", "lan"]).unwrap();
    }
    let address = hosts[0].address.to_string();
    let names = [("FOLDER", files.folder()), ("ADDRESS", address.as_str())];
    for (number, kind) in kinds.iter().enumerate() {
        fs::write(files.path("domain.xml"), kind.xml(number, qemu, (MARK, &prefix), &names))
            .unwrap();
        start(&here, kind, &files.path("domain.xml"));
    }
    said("started");
    for kind in &kinds {
        settle(&here, kind, &files);
    }
    said("ready");
    let settings = Settings {
        qemu: [qemu; 2],
        libvirt: true,
        may_have: &["virtio-rng-pci"],
        outgoing_per_host: 4,
        incoming_per_host: 4,
        ..Settings::default()
    };
    let site = Site::up(&lab, settings).unwrap();
    let managed: Vec<&str> =
        kinds.iter().map(|kind| kind.name).filter(|name| !name.contains(' ')).collect();
    site.wait_listed(&managed).unwrap();
    for kind in kinds.iter().filter(|kind| !kind.plugged.is_empty()) {
        plug(&site, &here, kind, &with(kind.plugged, &names), &files.path("device.xml"));
    }

    let was: BTreeMap<&str, Was> =
        kinds.iter().map(|kind| (kind.name, Was::of(&here, kind.name))).collect();
    said("listed");
    let told = check(&site);
    said("checked");
    let order = ["evacuate", "a", "--to", "b", "--no-cordon", "--yes", "--skip-blocked"];
    let moved = site.cli_outcome(&order).unwrap();
    said("moved");
    let rows = kinds.iter().map(|kind| {
        let why = moved["vms"].as_array().unwrap().iter().find(|vm| vm["vm"] == kind.name);
        compare(kind, [&here, &there], (&was[kind.name], &told[kind.name]), why)
    });
    let rows = rows.collect();
    drop(site);
    drop((here, there, files));
    lab.down().unwrap();
    rows
}

/// Makes sure that a domain is where it should be, and as it was; its row of the table. `stays`: what to do if it does not move.
fn compare(
    kind: &Kind,
    [here, there]: [&Libvirt<'_>; 2],
    (was, stays): (&Was, &Option<String>),
    moved: Option<&Value>,
) -> String {
    let name = kind.name;
    let (at, left) = if stays.is_some() { (here, there) } else { (there, here) };
    assert!(at.state_of(name).is_some(), "{name}: {stays:?} was said, and then: {moved:?}");
    wait_for(|| left.state_of(name).is_none());
    let is = Was::of(at, name);
    if kind.persistent {
        assert_eq!(controllers_apart(&is.definition), controllers_apart(&was.definition), "{name}");
    } else {
        // Until its end it has shared memory.
        assert_eq!(without_backing(&is.definition), without_backing(&was.definition));
    }
    assert_eq!((&is.state, &is.info), (&was.state, &was.info), "{name}");
    // Firmware goes on writing.
    assert!(kind.has_firmware() || is.memory == was.memory, "{name}: its memory differs");
    let result = match stays {
        Some(fix) => format!("stays: {fix}"),
        None if kind.plugged.is_empty() => "moves".to_owned(),
        None => "moves, once `rackferry vm accept-spec` has been told of it".to_owned(),
    };
    println!("| {} | {result} |", kind.what);
    format!("| {} | {result} |\n", kind.what)
}

/// A definition without its controllers, and these: libvirt puts them into another order each time that it reads one.
fn controllers_apart(xml: &str) -> (String, BTreeSet<&str>) {
    let (mut rest, mut controllers) = (String::new(), BTreeSet::new());
    let mut parts = xml.split("    <controller ");
    rest.push_str(parts.next().unwrap_or_default());
    for part in parts {
        let line = part.find('\n').unwrap();
        let end = match part[..line].ends_with("/>") {
            true => line,
            false => part.find("</controller>").unwrap() + "</controller>".len(),
        };
        controllers.insert(&part[..end]);
        rest.push_str(&part[end + 1..]);
    }
    (rest, controllers)
}

fn start(host: &Libvirt<'_>, kind: &Kind, xml: &str) {
    if !kind.persistent {
        host.virsh(&["create", xml]).unwrap();
        return;
    }
    host.virsh(&["define", xml]).unwrap();
    host.virsh(&["start", kind.name]).unwrap();
    host.virsh(&["autostart", kind.name]).unwrap();
}

/// Waits until a guest has written its memory, and does what its operator has done to it.
fn settle(host: &Libvirt<'_>, kind: &Kind, files: &Files) {
    let deadline = Instant::now() + READY;
    while !kind.has_firmware() && !files::is_written(&memory(host, kind.name)) {
        assert!(Instant::now() < deadline, "{} does not come up", kind.name);
        std::thread::sleep(Duration::from_millis(100));
    }
    if kind.paused {
        host.virsh(&["suspend", kind.name]).unwrap();
    }
    if kind.snapshot {
        let domain = host.virsh(&["dumpxml", "--inactive", kind.name]).unwrap();
        let snapshot = format!(
            "<domainsnapshot><name>before</name><state>running</state><creationTime>1</creationTime>\
             {domain}</domainsnapshot>"
        );
        fs::write(files.path("snapshot.xml"), snapshot).unwrap();
        let file = files.path("snapshot.xml");
        host.virsh(&["snapshot-create", kind.name, &file, "--redefine"]).unwrap();
    }
}

/// Plugs something into a domain that Rackferry knows, and says to Rackferry that this is meant.
fn plug(site: &Site<'_>, host: &Libvirt<'_>, kind: &Kind, xml: &str, file: &str) {
    fs::write(file, xml).unwrap();
    host.virsh(&["attach-device", kind.name, file, "--live"]).unwrap();
    wait_for(|| check(site)[kind.name].as_ref().is_some_and(|fix| fix.contains("accept-spec")));
    let accepted = site.cli(&["vm", "accept-spec", kind.name, "--yes"]).unwrap();
    assert!(accepted.status.success(), "{accepted:?}");
}

/// What `rackferry check` says of each domain: none if it moves, else what helps.
fn check(site: &Site<'_>) -> BTreeMap<String, Option<String>> {
    let check = site.cli_outcome(&["check", "a", "--to", "b-1"]).unwrap();
    let told = |vm: &Value| {
        let there =
            vm["targets"].as_array().into_iter().flatten().map(|target| &target["findings"]);
        let findings = [&vm["findings"]].into_iter().chain(there);
        let mut findings = findings.flat_map(|all| all.as_array().into_iter().flatten());
        let blocks = findings.find(|finding| finding["severity"] == "blocks");
        assert_eq!(vm["can_move"] == true, blocks.is_none(), "{vm:#}");
        (
            vm["vm"].as_str().unwrap().to_owned(),
            blocks.map(|one| one["fix"].as_str().unwrap().to_owned()),
        )
    };
    let unmanaged = check["unmanaged"].as_array().into_iter().flatten();
    check["vms"].as_array().unwrap().iter().chain(unmanaged).map(told).collect()
}

impl Was {
    fn of(host: &Libvirt<'_>, name: &str) -> Self {
        let info = host.virsh(&["dominfo", name]).unwrap();
        let same = |line: &&str| line.starts_with("Persistent:") || line.starts_with("Autostart:");
        Self {
            definition: host.virsh(&["dumpxml", "--inactive", name]).unwrap(),
            state: host.state_of(name).unwrap(),
            info: info.lines().filter(same).map(ToOwned::to_owned).collect(),
            memory: blake3::hash(&memory(host, name)),
        }
    }
}

/// A definition without what it says of the memory's files.
fn without_backing(xml: &str) -> String {
    match (xml.split_once("  <memoryBacking>"), xml.split_once("</memoryBacking>\n")) {
        (Some((before, _)), Some((_, behind))) => format!("{before}{behind}"),
        _ => xml.to_owned(),
    }
}

/// The part of a guest's memory that it has written, and writes no more.
fn memory(host: &Libvirt<'_>, name: &str) -> Vec<u8> {
    let file = host.listening("memory").unwrap();
    // Without quotes QEMU would divide.
    let save = format!("pmemsave {:#x} {:#x} {file:?}", files::BEGIN, files::LENGTH);
    host.virsh(&["qemu-monitor-command", name, "--hmp", &save]).unwrap();
    let memory = fs::read(&file).unwrap();
    fs::remove_file(file).unwrap();
    memory
}
