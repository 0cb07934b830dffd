//! A differential test of `check`, with `virsh migrate` and `virsh start` as the oracle: a target is
//! spoilt in one way after the other. `ways.toml` lists them.

use std::collections::BTreeMap;
use std::fs;
use std::process::{Command, Output};

use rackferry_tests::Lab;
use rackferry_tests::lab::netns;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::Libvirt;
use rackferry_tests::libvirt::bare::domain;
use rackferry_tests::libvirt::san::{self, OTHER_SERVER, SERVER, San};
use rackferry_tests::procs::{self, MARK};
use serde::Deserialize;

use super::wait_for;
use crate::common::{libvirt_lab, two_libvirts};

/// The beginnings of the names of ways, with commas between them: the test takes only those.
const ONLY: &str = "RACKFERRY_WAYS";
/// A folder with another `ways.toml` and `tools.sh`, to try new ways without a build.
const FOLDER: &str = "RACKFERRY_WAYS_FOLDER";
const FLASH: &str = "<loader readonly='yes' type='pflash'>/var/lib/libvirt/NAME.fd</loader>
    <nvram template='/usr/share/OVMF/OVMF_VARS_4M.fd'/></os>";

#[derive(Deserialize)]
struct Table {
    /// The sources of disks, by the names that ways use.
    disks: BTreeMap<String, String>,
    ways: BTreeMap<String, Way>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Way {
    disk: Option<String>,
    #[serde(default)]
    devices: String,
    #[serde(default)]
    has_flash: bool,
    #[serde(default)]
    is_off: bool,
    #[serde(default)]
    make: String,
    #[serde(default)]
    spoil: String,
    end: End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum End {
    /// `check` refuses, and `virsh` fails.
    Fails,
    /// `check` refuses, and `virsh` puts the guest on other data, or on a disk that gives it errors.
    OtherData,
    /// `check` refuses, because it cannot prove what is so: nothing is spoilt, and `virsh` moves the
    /// domain. The manual names each of these.
    Unproved,
    /// `check` passes, and the domain moves.
    Moves,
    /// `check` passes, but the migration finds other data, which `virsh` does not.
    RefusedLater,
    /// `check` passes, and `virsh` fails. The manual names each of these.
    Missed,
}

fn read(file: &str) -> String {
    let usual = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/libvirt/spoilt");
    let folder = std::env::var(FOLDER).unwrap_or_else(|_| usual.to_owned());
    fs::read_to_string(format!("{folder}/{file}")).unwrap()
}

#[test]
#[ignore = "needs `cargo xtask setup --network` and many minutes"]
fn check_refuses_a_spoilt_target_exactly_if_virsh_fails_or_finds_other_data() {
    let Some(lab) = libvirt_lab(1).filter(|_| san::is_here()) else { return };
    let Table { disks, mut ways } = toml::from_str(&read("ways.toml")).unwrap();
    if let Ok(only) = std::env::var(ONLY) {
        ways.retain(|name, _| only.split(',').any(|begin| name.starts_with(begin)));
    }
    assert!(!ways.is_empty(), "{ONLY} names no way");
    let san = San::connect(&lab).unwrap();
    let _clusters = [SERVER, OTHER_SERVER].map(|address| san.ceph(address).unwrap());
    // The target gets modules of its own, so that it can lack one.
    let modules = lab.folder().join("b-1/libvirt/modules");
    procs::shell(r#"rm "$0"; cp -r "$1" "$0""#, &[&modules, &san::modules()]).unwrap();
    let hosts = two_libvirts(&lab);
    let site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    let mut faults = Vec::new();
    for (number, (name, way)) in ways.iter().enumerate() {
        let secret = format!("c0ffee00-0000-4000-8003-{number:012}");
        let trial = Trial { lab: &lab, hosts: &hosts, name, secret };
        let disk = way.disk.iter().map(|disk| san::disk("vda", "none", &disks[disk]));
        let end = trial.run(&site, way, &(String::from_iter(disk) + &way.devices));
        trial.script("mend");
        println!("{name}: {end:?}");
        if end != Ok(way.end) {
            faults.push(format!("{name}: {end:?}, not {:?}", way.end));
        }
    }
    assert_eq!(faults, [""; 0]);
}

/// One way, with a domain of its name.
struct Trial<'a> {
    lab: &'a Lab,
    hosts: &'a [Libvirt<'a>; 2],
    name: &'a str,
    secret: String,
}

impl Trial<'_> {
    fn run(&self, site: &Site<'_>, way: &Way, devices: &str) -> Result<End, String> {
        let name = self.name;
        let xml = domain(self.lab, name, devices);
        let xml = if way.has_flash { xml.replace("</os>", FLASH) } else { xml };
        let xml = xml.replace("NAME", name).replace("SERVER", SERVER);
        let xml = xml.replace("SECRET", &self.secret);
        let start = if way.is_off { "" } else { "a start $NAME" };
        let define = format!("cat >domain.xml <<'END'\n{xml}\nEND\na define domain.xml\n{start}");
        succeeded(&self.script(&format!("{}\n{define}", way.make)))?;
        // A domain that is shut off is checked only with its host, which has no other.
        let place = if way.is_off { "a-1" } else { name };
        let check = || site.cli_outcome(&["check", place, "--to", "b-1"]).unwrap();
        match way.is_off {
            true => wait_for(|| check().to_string().contains(name)),
            false => site.wait_listed(&[name]).unwrap(),
        }
        succeeded(&self.script(&way.spoil))?;
        let all = check();
        let checked = all["vms"].get(0).unwrap_or(&all["unmanaged"][0]);
        assert_eq!(checked["vm"], name, "{all:#}");
        for findings in [&checked["findings"], &checked["targets"][0]["findings"]] {
            for one in findings.as_array().into_iter().flatten() {
                println!("  check {}: {}", one["severity"], one["cause"]);
            }
        }
        let passes = checked["can_move"] == true;
        assert_eq!(all["result_code"] == 0, passes, "{all:#}");
        if passes && !way.is_off {
            let moved = site.cli(&["migrate", name, "--to", "b-1"]).unwrap();
            let Err(why) = succeeded(&moved) else { return Ok(End::Moves) };
            println!("  migrate: {why}");
            wait_for(|| self.hosts[1].state_of(name).is_none());
        }
        let oracle =
            succeeded(&self.script("oracle")).inspect_err(|why| println!("  virsh: {why}"));
        Ok(match (passes, oracle.is_ok()) {
            (false, false) => End::Fails,
            (false, true) if way.end == End::Unproved && way.spoil.is_empty() => End::Unproved,
            (false, true) => End::OtherData,
            (true, true) if way.is_off => End::Moves,
            (true, true) => End::RefusedLater,
            (true, false) => End::Missed,
        })
    }

    fn script(&self, script: &str) -> Output {
        let Self { lab, hosts: [a, b], name, secret } = self;
        let work = lab.folder().join(name);
        fs::create_dir_all(&work).unwrap();
        let mut bash = Command::new("bash");
        bash.args(["-c", &format!("{}\n{script}", read("tools.sh"))]).current_dir(&work);
        bash.env(MARK, lab.prefix()).env("LAB", lab.folder()).env("WORK", &work);
        bash.env("NAME", name).env("SECRET", secret).env("MODULES", san::modules());
        bash.env("SERVER", SERVER).env("OTHER", OTHER_SERVER);
        bash.env("SAN_NETWORK", format!("{}-san", lab.prefix()))
            .env("A_NETWORK", &a.host.namespace);
        bash.env("A", a.folder()).env("A_URI", a.uri());
        bash.env("B", b.folder())
            .env("B_URI", b.uri())
            .env("B_ADDRESS", b.host.address.to_string());
        netns::inside(&b.host.namespace, || bash.output()).unwrap().unwrap()
    }
}

fn succeeded(Output { status, stdout, stderr }: &Output) -> Result<(), String> {
    let said = [stdout, stderr].map(|it| String::from_utf8_lossy(it).trim().to_owned()).join(" ");
    if status.success() { Ok(()) } else { Err(format!("{status}: {said}")) }
}

#[test]
#[ignore = "takes half a minute: libvirt waits before it kills a QEMU"]
fn a_cancel_frees_both_hosts_while_the_targets_qemu_hangs() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [here, there] = two_libvirts(&lab);
    let site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    // QEMU waits for ever to open a pipe.
    let [rom, pipe] = [&here, &there].map(|host| host.folder().join("lib/card.rom"));
    fs::write(&rom, [0; 4096]).unwrap();
    procs::shell(r#"mkfifo -m 644 "$0""#, &[&pipe]).unwrap();
    let card = "<interface type='bridge'><source bridge='guests'/><model type='virtio'/>
        <rom file='/var/lib/libvirt/card.rom'/></interface>";
    here.start_xml("web", &domain(&lab, "web", card)).unwrap();
    site.wait_listed(&["web"]).unwrap();

    site.cli_json(&["migrate", "web", "--to", "b-1", "--detach"]).unwrap();
    wait_for(|| there.state_of("web").as_deref() == Some("paused"));
    site.cli(&["cancel", "mig-1"]).unwrap();
    wait_for(|| here.virsh(&["domjobinfo", "web"]).unwrap().contains("None"));
    let log = lab.printed("agent-a-1");
    assert!(!log.contains("have not made the domain ready"), "it has waited for its target: {log}");
    wait_for(|| there.state_of("web").is_none());

    fs::remove_file(&pipe).unwrap();
    fs::copy(&rom, &pipe).unwrap();
    wait_for(|| site.cli_code(&["check", "web", "--to", "b-1"]).unwrap() == Some(0));
    assert_eq!(site.cli_json(&["migrate", "web", "--to", "b-1"]).unwrap()["phase"], "done");
}
