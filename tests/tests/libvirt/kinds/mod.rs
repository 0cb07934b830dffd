//! A differential test, with `virsh migrate` as the oracle: one domain of each kind moves there and
//! back by `virsh`, then a second one by Rackferry, and all that an operator can see is compared.
//! The manual has the resulting table.

mod failover;
mod files;
pub mod guest;
mod list;
mod seen;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use rackferry_tests::image::Qemu;
use rackferry_tests::lab::netns;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::{self, Libvirt, Release, nfs};
use rackferry_tests::procs::{MARK, Process};
use rackferry_tests::{Lab, Topology};
use serde_json::Value;

use super::wait_for;
use files::Files;
use list::{Boot, KINDS, Kind};
use seen::Seen;

/// Where the manual has the table, below this heading.
const HEADING: &str = "| a domain with | |";
/// Domains that run at a time: each takes a part of a processor, also if its guest does nothing.
const GROUP: usize = 10;
/// Kinds that the quick test moves.
const FEW: [&str; 6] = ["transient", "paused", "web server", "pending", "snapshot", "plugged"];
/// Names kinds, with commas between them: the long tests take only those.
const ONLY: &str = "RACKFERRY_KINDS";
/// So many kinds may stay although `virsh` moves them.
const STAYING_MAX: usize = 3;
const STAYS_ALONE: &str = "stays, though `virsh` moves it";

#[test]
fn common_kinds_of_domains_move_as_by_virsh() {
    if libvirt::is_here("common_kinds_of_domains_move_as_by_virsh") {
        compare(&named(&FEW), libvirt::QEMU, Release::default());
    }
}

/// These guests write nothing while they move, so its emulation loses nothing.
#[test]
#[ignore = "takes a minute"]
fn domains_move_with_the_qemu_of_debian_12() {
    if libvirt::is_here("domains_move_with_the_qemu_of_debian_12") {
        let few = ["plain", "transient", "cells", "bridge", "debian", "local"];
        compare(&named(&few), Qemu::V7_2, Release::default());
    }
}

/// Networks, volumes and secrets are those of other daemons.
#[test]
#[ignore = "needs `cargo xtask setup --libvirts` and a minute"]
fn domains_move_with_modular_daemons_that_their_sockets_start() {
    if libvirt::is_here("domains_move_with_modular_daemons_that_their_sockets_start") {
        let few = ["plain", "network", "cockpit", "ansible", "luks"];
        compare(&named(&few), libvirt::QEMU, Release::Modular);
    }
}

#[test]
#[ignore = "takes many minutes in Lab B"]
fn domains_move_on_nfs_with_root_squash() {
    if nfs::is_here() {
        compare(&named(&["weighted"]), libvirt::QEMU, Release::Untouched);
    } else if libvirt::is_here("domains_move_on_nfs_with_root_squash") {
        nfs::run_in_lab_b().unwrap();
    }
}

fn chosen() -> Vec<Kind> {
    std::env::var(ONLY)
        .map_or_else(|_| KINDS.to_vec(), |only| named(&Vec::from_iter(only.split(','))))
}

fn named(names: &[&str]) -> Vec<Kind> {
    let kinds: Vec<_> = KINDS.iter().filter(|kind| names.contains(&kind.name)).copied().collect();
    assert_eq!(kinds.len(), names.len(), "{names:?}");
    kinds
}

#[test]
#[ignore = "takes many minutes: moves two domains of each kind there and back"]
fn every_kind_of_domain_moves_as_by_virsh_or_the_manual_says_why_not() {
    if !libvirt::is_here("every_kind_of_domain_moves_as_by_virsh_or_the_manual_says_why_not") {
        return;
    }
    let mut kinds = chosen();
    // A container gets no nodes for new devices.
    kinds.retain(|kind| kind.name != "macvtap" || Release::default() != Release::Untouched);
    let rows = compare(&kinds, libvirt::QEMU, Release::default());
    assert!(rows.iter().filter(|row| row.contains(STAYS_ALONE)).count() <= STAYING_MAX);
    if kinds.len() == KINDS.len() {
        let manual = manual();
        let table = manual[manual.find(HEADING).unwrap()..].split("\n\n").next().unwrap();
        assert_eq!(table.lines().skip(2).collect::<Vec<_>>(), rows, "the manual has another table");
    }
}

fn manual() -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/internals/libvirt.md"))
        .unwrap()
}

/// Makes sure that domains of these kinds arrive as by `virsh`, and that the manual has their rows,
/// which are given.
fn compare(kinds: &[Kind], qemu: Qemu, release: Release) -> Vec<String> {
    let (mut rows, mut faults) = (Vec::new(), Vec::new());
    for group in kinds.chunks(GROUP) {
        let lab = Lab::up(&Topology::of(1)).unwrap();
        let stage = Stage::new(&lab, qemu, release);
        if group.iter().any(|kind| kind.devices.contains("<encryption")) {
            stage.files.encrypt(&stage.hosts);
        }
        let xmls: Vec<_> = group.iter().zip(0..).map(|(kind, n)| stage.xml(kind, n)).collect();
        stage.start(group, &xmls);
        // `virsh` finds a new volume of a shared pool only after this.
        files::refresh(&stage.hosts[1]);
        let oracle = stage.by_virsh(group);
        stage.clear(group);
        stage.start(group, &xmls);
        let before = faults.len();
        rows.extend(stage.by_rackferry(group, &oracle, &mut faults));
        faults.extend(lab.fallbacks());
        faults[before..].iter().for_each(|fault| println!("FAULT {fault}"));
        drop(stage);
        lab.down().unwrap();
    }
    assert_eq!(faults, [""; 0]);
    let manual = manual();
    let missing: Vec<_> =
        rows.iter().filter(|row| !manual.lines().any(|line| line == *row)).collect();
    assert!(missing.is_empty(), "docs/internals/libvirt.md does not have: {missing:#?}");
    rows
}

/// What was seen of each domain that has moved, there and back.
type Trips = BTreeMap<&'static str, Vec<Seen>>;

/// Two hosts with libvirt and shared storage.
struct Stage<'a> {
    lab: &'a Lab,
    qemu: Qemu,
    _listeners: [Process; 2],
    hosts: [Libvirt<'a>; 2],
    files: Files,
}

impl<'a> Stage<'a> {
    fn new(lab: &'a Lab, qemu: Qemu, release: Release) -> Self {
        let hosts = [lab.host("a", 1), lab.host("b", 1)];
        for host in hosts {
            let bridge = "link add br0 type bridge\nlink set br0 up\n";
            netns::ip(Some(&host.namespace), bridge).unwrap();
        }
        netns::ip(Some(&hosts[0].namespace), "link add br-here type bridge\n").unwrap();
        let files = Files::make(lab);
        let hosts = hosts.map(|host| Libvirt::start_with(lab, host, release, qemu).unwrap());
        let listeners = hosts.each_ref().map(|host| {
            files.equip(host);
            host.listen().unwrap()
        });
        Self { lab, qemu, _listeners: listeners, hosts, files }
    }

    /// A text of a kind, with the names of this lab.
    fn named(&self, text: &str, kind: &Kind) -> String {
        let address = self.hosts[0].host.address.to_string();
        let text =
            text.replace("FOLDER", self.files.folder()).replace("SHARED", self.files.shared());
        text.replace("ADDRESS", &address).replace("NAME", kind.name)
    }

    fn xml(&self, kind: &Kind, number: usize) -> String {
        let mark = (MARK, self.lab.prefix());
        if kind.install.is_empty() {
            return self.named(&kind.xml(number, self.qemu, mark), kind);
        }
        self.files.make_disk(kind, &self.hosts[0]);
        let options = kind.options(mark).into_iter().map(|option| self.named(&option, kind));
        // Its modules are those of Debian's Python.
        let mut install = Command::new("/usr/bin/python3");
        install.args(["/usr/bin/virt-install", "--connect", &self.hosts[0].uri()]);
        files::run(install.args(options))
    }

    /// Runs `virsh` on the first host with a file that has this text.
    fn put(&self, before: &[&str], text: &str, behind: &[&str]) {
        let file = self.files.path("input.xml");
        fs::write(&file, text).unwrap();
        self.hosts[0].virsh(&[before, &[&file], behind].concat()).unwrap();
    }

    /// Starts domains on the first host, and waits until their guests have written their memory.
    fn start(&self, kinds: &[Kind], xmls: &[String]) {
        let host = &self.hosts[0];
        for (kind, xml) in kinds.iter().zip(xmls) {
            self.files.make_disk(kind, host);
            self.put(&[if kind.persistent { "define" } else { "create" }], xml, &[]);
            if kind.persistent {
                host.virsh(&["start", kind.name]).unwrap();
                host.virsh(&["autostart", kind.name]).unwrap();
            }
        }
        for kind in kinds.iter().filter(|kind| !kind.has_firmware()) {
            wait_for(|| guest::is_written(&seen::memory(host, kind.name)));
        }
    }

    /// Does to a domain what its operator has done.
    fn change(&self, kind: &Kind) {
        // Only untouched hosts have control groups.
        let is_possible = !kind.then.starts_with("schedinfo") || self.hosts[0].machine().is_ok();
        if !kind.then.is_empty() && is_possible {
            self.hosts[0].virsh(&[&self.named(kind.then, kind)]).unwrap();
        }
        if !kind.plugged.is_empty() {
            self.put(&["attach-device", kind.name], &self.named(kind.plugged, kind), &["--live"]);
        }
        if kind.snapshot {
            let domain = self.hosts[0].virsh(&["dumpxml", "--inactive", kind.name]).unwrap();
            let snapshot = format!(
                "<domainsnapshot><name>before</name><state>running</state><creationTime>1</creationTime>\
                 {domain}</domainsnapshot>"
            );
            self.put(&["snapshot-create", kind.name], &snapshot, &["--redefine"]);
        }
    }

    /// Removes all that the hosts have of these domains.
    fn clear(&self, kinds: &[Kind]) {
        for (kind, host) in
            kinds.iter().flat_map(|kind| self.hosts.iter().map(move |host| (kind, host)))
        {
            // Most are on one host only, and some have no definition.
            let _ = host.virsh(&["destroy", kind.name]);
            let _ = host.virsh(&["undefine", kind.name, "--nvram", "--snapshots-metadata"]);
            let _ = fs::remove_file(
                host.folder().join(format!("lib/qemu/nvram/{}_VARS.fd", kind.name)),
            );
            let _ = fs::remove_file(self.files.disk(kind, host));
        }
    }

    /// A domain that has moved this way since these events. Its old image is removed then: it is in
    /// the way of its return.
    fn seen(&self, kind: &Kind, way: [&Libvirt<'_>; 2], before: &[String; 2]) -> Seen {
        let begin = format!("for domain '{}': ", kind.name);
        let since = |host: usize| -> Vec<String> {
            let all = &way[host].events()[before[host].len()..];
            all.lines().filter_map(|line| Some(line.split_once(&begin)?.1.to_owned())).collect()
        };
        let has = |host, words: &[&str]| {
            since(host).iter().any(|event| words.iter().any(|word| event.starts_with(word)))
        };
        wait_for(|| has(0, &["Stopped"]) && has(1, &["Resumed", "Suspended"]));
        let seen = Seen::of(kind, way, &self.files, [since(0), since(1)]);
        if kind.boot.is_local() {
            fs::remove_file(self.files.disk(kind, way[0])).unwrap();
            files::refresh(way[0]);
        }
        seen
    }

    fn ways(&self) -> [[&Libvirt<'a>; 2]; 2] {
        let [a, b] = &self.hosts;
        [[a, b], [b, a]]
    }

    fn by_virsh(&self, kinds: &[Kind]) -> Trips {
        let mut trips = Trips::new();
        for kind in kinds {
            self.change(kind);
            for way @ [from, to] in self.ways() {
                let (uri, stream) = (to.uri(), format!("tcp://{}", to.host.address));
                let mut order = vec!["migrate", "--live", kind.name, &uri, "--migrateuri", &stream];
                order.extend(
                    kind.persistent
                        .then_some(["--persistent", "--undefinesource"])
                        .iter()
                        .flatten(),
                );
                if kind.boot == Boot::LocalOverlay {
                    // libvirt makes no overlays.
                    self.files.make_disk(kind, to);
                    order.push("--copy-storage-inc");
                } else if kind.boot.is_local() {
                    order.push("--copy-storage-all");
                }
                let before = way.map(Libvirt::events);
                if let Err(refusal) = from.virsh(&order) {
                    assert!(!trips.contains_key(kind.name), "it does not come back: {refusal}");
                    println!("{refusal}");
                    break;
                }
                trips.entry(kind.name).or_default().push(self.seen(kind, way, &before));
            }
        }
        trips
    }

    /// Evacuates each host to the other. Gives the manual's rows, and adds what differs from the
    /// oracle to `faults`.
    fn by_rackferry(
        &self,
        kinds: &[Kind],
        oracle: &Trips,
        faults: &mut Vec<String>,
    ) -> Vec<String> {
        let settings = Settings {
            qemu: [self.qemu; 2],

            may_have: &["virtio-rng-pci"],

            ..Settings::with_libvirt()
        };
        let site = Site::up(self.lab, settings).unwrap();
        let listed = || site.cli_json(&["vm", "list"]).unwrap()["vms"].as_array().unwrap().len();
        wait_for(|| listed() == kinds.len());
        let accepted: Vec<_> = kinds.iter().map(|kind| self.change_listed(&site, kind)).collect();
        let was: Vec<_> = kinds.iter().map(|kind| own(&self.hosts[0], kind)).collect();
        let checked = check(&site);
        let stays = |kind: &Kind| {
            // A name that VMs cannot have gives its first word to a made-up one.
            let first = kind.name.split(|c: char| !c.is_ascii_alphanumeric()).next().unwrap();
            let made_up =
                || checked.iter().find(|(name, _)| name.starts_with(&format!("{first}-")));
            checked.get(kind.name).or_else(|| Some(made_up()?.1)).unwrap()
        };
        for (trip, way @ [from, to]) in self.ways().into_iter().enumerate() {
            let before = way.map(Libvirt::events);
            let order = ["evacuate", from.host.rack, "--to", to.host.rack];
            let order = [&order[..], &["--no-cordon", "--yes", "--skip-blocked"]].concat();
            let moves = || kinds.iter().zip(&was).filter(|(kind, _)| stays(kind).is_none());
            let moved =
                if moves().count() > 0 { site.cli_outcome(&order).unwrap() } else { Value::Null };
            for (kind, was) in moves() {
                assert!(to.state_of(kind.name).is_some(), "{} has not moved: {moved:#}", kind.name);
                let seen = self.seen(kind, way, &before);
                let mut differences = match oracle.get(kind.name) {
                    Some(oracle) => seen.differences(&oracle[trip]),
                    None => vec!["virsh does not move it".to_owned()],
                };
                let is = own(to, kind);
                differences.extend((is != *was).then(|| format!("it was {was:?}, and is {is:?}")));
                if !differences.is_empty() {
                    site.show_logs();
                }
                faults.extend(
                    differences.iter().map(|one| format!("{}, move {trip}: {one}", kind.name)),
                );
            }
        }
        let rows = kinds.iter().zip(accepted).map(|(kind, accepted)| {
            let result = match (stays(kind), oracle.contains_key(kind.name)) {
                (Some(fix), true) => format!("{STAYS_ALONE}: {fix}"),
                (Some(fix), false) => format!("stays: {fix}"),
                (None, _) if accepted => "moves after `rackferry vm accept-spec`".to_owned(),
                (None, _) => "moves".to_owned(),
            };
            format!("| {} | {result} |", kind.what)
        });
        rows.inspect(|row| println!("{row}")).collect()
    }

    /// Changes a domain that Rackferry knows; true if a person had to accept that.
    fn change_listed(&self, site: &Site<'_>, kind: &Kind) -> bool {
        self.change(kind);
        let is_new_disk = kind.plugged.starts_with("<disk");
        if is_new_disk {
            wait_for(|| {
                check(site)[kind.name].as_ref().is_some_and(|fix| fix.contains("accept-spec"))
            });
            let accepted = site.cli(&["vm", "accept-spec", kind.name, "--yes"]).unwrap();
            assert!(accepted.status.success(), "{accepted:?}");
        }
        is_new_disk
    }
}

/// What a move must not change, whatever `virsh` does: definition, autostart, and what the guest
/// has written.
fn own(host: &Libvirt<'_>, kind: &Kind) -> (String, bool, Option<blake3::Hash>) {
    let autostarts = host.virsh(&["list", "--autostart", "--name"]).unwrap();
    // Firmware goes on writing.
    let memory = (!kind.has_firmware()).then(|| blake3::hash(&seen::memory(host, kind.name)));
    let definition = blake3::hash(seen::definition(host, kind.name).as_bytes()).to_string();
    (definition, autostarts.lines().any(|name| name == kind.name), memory)
}

/// What `rackferry check` says of each VM: none if it moves, else what helps.
fn check(site: &Site<'_>) -> BTreeMap<String, Option<String>> {
    let check = site.cli_outcome(&["check", "a", "--to", "b-1"]).unwrap();
    let told = |vm: &Value| {
        let there =
            vm["targets"].as_array().into_iter().flatten().map(|target| &target["findings"]);
        let findings = [&vm["findings"]].into_iter().chain(there);
        let mut findings = findings.flat_map(|all| all.as_array().into_iter().flatten());
        let blocks = findings.find(|finding| finding["severity"] == "blocks");
        assert_eq!(vm["can_move"] == true, blocks.is_none(), "{vm:#}");
        blocks.inspect(|blocks| println!("{}: {}", vm["vm"], blocks["cause"]));
        (
            vm["vm"].as_str().unwrap().to_owned(),
            blocks.map(|one| one["fix"].as_str().unwrap().to_owned()),
        )
    };
    check["vms"].as_array().unwrap().iter().map(told).collect()
}
