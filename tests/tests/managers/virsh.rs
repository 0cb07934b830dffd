//! `virsh` as the manager: by hand, and behind the example of a driver.

use std::fs;
use std::process::Command;

use rackferry_test_support::{wait_until, write_script};
use rackferry_tests::bench::limit;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::{Libvirts, bare};
use rackferry_tests::trials::carrier::{LIMIT, wait_diverting};
use rackferry_tests::{Host, Lab};
use serde_json::{Value, json};

use super::{in_lab, migration, printed, small};

const DRIVER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/examples/manager/virsh-driver");
const VMS: [&str; 2] = ["web-1", "web-2"];

fn boot(lab: &Lab) -> Libvirts<'_> {
    let libvirts = Libvirts::start(lab).unwrap();
    for (host, vm) in lab.rack("a").zip(VMS) {
        libvirts.of(host).unwrap().start_domain(&small(vm).memory_mib(192)).unwrap();
    }
    lab.heartbeats().wait_ready(&VMS, LIMIT).unwrap();
    libvirts
}

fn driver(lab: &Lab, libvirts: &Libvirts) -> &'static str {
    let [hosts, state, program] =
        ["hosts", "records", "driver"].map(|name| lab.folder().join(name));
    let line = |host: &Host| {
        format!("{} {} {}\r\n", host.name(), libvirts.of(host).unwrap().uri(), host.address)
    };
    let off = format!("off qemu+unix:///system?socket={}/none 127.0.0.1", lab.folder().display());
    fs::write(&hosts, lab.hosts().iter().map(line).collect::<String>() + &off).unwrap();
    write_script(&program, &format!("HOSTS={hosts:?} STATE={state:?} exec {DRIVER} \"$@\""));
    format!("[manager]\ndriver = \"program\"\nprogram = {program:?}\n").leak()
}

/// The driver's answer to a call, if its `virsh` first runs a shell command. That command has
/// virsh's arguments, and `$virsh` is the real program.
fn ask(lab: &Lab, call: &str, request: &Value, before: &str) -> Result<Value, String> {
    let folder = lab.folder().display();
    write_script(
        &lab.folder().join("virsh"),
        &format!("virsh=/usr/bin/virsh\n{before}\nexec $virsh \"$@\""),
    );
    let line = format!("echo '{request}' | PATH={folder}:$PATH {folder}/driver {call}");
    let output = Command::new("sh").args(["-c", &line]).output().unwrap();
    if !output.status.success() {
        return Err(String::from_utf8(output.stderr).unwrap());
    }
    Ok(serde_json::from_slice(&output.stdout).unwrap())
}

#[test]
fn the_driver_finds_a_domain_that_moves_while_it_looks() {
    in_lab(1, |lab| {
        let libvirts = Libvirts::start(lab).unwrap();
        driver(lab, &libvirts);
        let [a, b] = ["a", "b"].map(|rack| libvirts.of(lab.host(rack, 1)).unwrap());
        let [xml, done] = ["web.xml", "done"].map(|name| lab.folder().join(name));
        fs::write(&xml, bare::domain(lab, "web", "")).unwrap();
        a.virsh(&["define", xml.to_str().unwrap()]).unwrap();
        fs::write(&xml, a.virsh(&["dumpxml", "web"]).unwrap()).unwrap();
        let request = json!({ "uuid": a.virsh(&["domuuid", "web"]).unwrap() });
        let at_first_info = |command: &str| {
            format!("if [ \"$4\" = dominfo ] && mkdir {done:?} 2>/dev/null; then {command}; fi")
        };
        // Either host may be asked first, so the domain moves both ways.
        for (from, to, name) in [(a.uri(), b.uri(), "b-1"), (b.uri(), a.uri(), "a-1")] {
            let moves =
                format!("$virsh -qc '{to}' define {xml:?}; $virsh -qc '{from}' undefine web");
            let status = ask(lab, "status", &request, &at_first_info(&moves)).unwrap();
            assert_eq!(status["vm"]["host"], name, "{status}");
            fs::remove_dir(&done).unwrap();
        }

        let list = ask(lab, "list", &json!({}), &at_first_info("exit 1")).unwrap();
        assert_eq!(list["vms"][0]["host"], "a-1", "{list}");
        fs::remove_dir(&done).unwrap();
        let error = ask(lab, "list", &json!({}), "[ \"$4\" != dominfo ] || exit 1").unwrap_err();
        assert!(error.contains("a-1 does not describe the domain"), "{error}");
        let leaves = format!("$virsh -qc '{}' undefine web", a.uri());
        let list = ask(lab, "list", &json!({}), &at_first_info(&leaves)).unwrap();
        assert_eq!(list["vms"], json!([]), "{list}");
    });
}

#[test]
fn migrations_by_hand_are_deduplicated_and_a_driver_evacuates() {
    in_lab(2, |lab| {
        let libvirts = boot(lab);
        // Without scans, only what the carrier has entered can resolve a reference.
        let mut site =
            Site::up(lab, Settings { scan: ["cpu_percent = 0"; 2], ..Settings::with_carriers() })
                .unwrap();
        // Otherwise the bytes would depend on what else this machine does.
        let inventory = limit::inventory(lab, Rate::gbit(10));
        site.import_inventory(&inventory.replace("Mbit}", "Mbit, compress: always}")).unwrap();
        wait_diverting(lab);
        let [first, second] = [1, 2].map(|number| {
            libvirts
                .migrate(VMS[number - 1], lab.host("a", number as u8), lab.host("b", number as u8))
                .unwrap();
            let moved = migration(&site, number, "done");
            ["duplicate_bytes", "supplied_bytes", "wire_bytes"]
                .map(|key| moved[key].as_u64().unwrap() >> 20)
        });
        // More than the cache of a host has: the rest was read from the neighbour's guest.
        assert!(
            second[0] - second[1] > first[0] + 48 && second[2] * 2 < first[2],
            "{first:?} {second:?}"
        );
        assert!(printed(&site, &["events"]).contains("from a-2 to b-2: moved"));

        site.set_coordinator(driver(lab, &libvirts));
        site.restart_coordinator(1).unwrap();
        site.wait_connected(4).unwrap();
        site.wait_listed(&VMS).unwrap();
        wait_diverting(lab);
        limit::import(&site).unwrap();
        site.cli_json(&["limit", "set", "core0=8Mbit"]).unwrap();
        site.cli_json(&["migrate", "web-1", "--to", "a-1", "--detach"]).unwrap();
        let allotted = || {
            site.cli_json(&["limit", "show"]).unwrap()["links"][0]["back"]["allotted_bytes_per_second"].as_u64().unwrap()
        };
        wait_until("it has its share", || (1..=1_000_000).contains(&allotted()));
        site.cli(&["cancel", "mig-3"]).unwrap();
        migration(&site, 3, "rolled_back");
        site.cli_json(&["limit", "set", "core0=off"]).unwrap();

        let done = site.cli_json(&["evacuate", "b", "--to", "a", "--yes"]).unwrap();
        assert!(
            done["vms"]
                .as_array()
                .unwrap()
                .iter()
                .all(|vm| vm["wire_bytes"] != 0 && vm["attempt"] == 1),
            "{done:#}"
        );
        assert!(lab.folder().join("records/cordoned-b-2").exists());
        libvirts.assert_once(&VMS).unwrap();
        lab.heartbeats().check(&VMS, LIMIT).unwrap();
        assert!(VMS.iter().all(|vm| lab.heartbeats().host_of(vm).unwrap().starts_with('a')));
        assert_eq!(lab.fallbacks(), [""; 0]);
    });
}

#[test]
#[ignore = "a further lab"]
fn a_load_balancer_moves_a_managers_vm() {
    in_lab(2, |lab| {
        let libvirts = boot(lab);
        let coordinator = driver(lab, &libvirts);
        let site = Site::up(lab, Settings { coordinator, ..Settings::with_carriers() }).unwrap();
        site.wait_listed(&VMS).unwrap();
        let done = site.cli_json(&["rebalance", "a", "--empty", "1", "--yes"]).unwrap();
        libvirts.assert_once(&VMS).unwrap();
        lab.heartbeats().check(&VMS, LIMIT).unwrap();
        let [one, other] = VMS.map(|vm| lab.heartbeats().host_of(vm).unwrap());
        assert_eq!(one, other, "{done:#}");
    });
}

#[test]
#[ignore = "a further lab"]
fn the_migrations_of_a_manager_find_prepared_memory() {
    in_lab(2, |lab| {
        let libvirts = boot(lab);
        let coordinator = driver(lab, &libvirts);
        let site = Site::up(lab, Settings { coordinator, ..Settings::with_carriers() }).unwrap();
        site.wait_listed(&VMS).unwrap();
        wait_diverting(lab);
        let prepared = site.cli_json(&["prepare", "a", "--to", "b"]).unwrap();
        let held = prepared["preparation"]["held"]["memory_bytes"].as_u64().unwrap();
        let done = site.cli_json(&["evacuate", "a", "--to", "b", "--yes"]).unwrap();
        let vms = done["vms"].as_array().unwrap().iter();
        let sent: u64 = vms.map(|vm| vm["wire_bytes"].as_u64().unwrap()).sum();
        let ahead = prepared["preparation"]["wire_bytes"].as_u64().unwrap();
        println!("{ahead} bytes were sent ahead, and {sent} in the window");
        assert!(held > 96 << 20 && sent > 0 && sent * 4 < ahead, "{prepared:#} {done:#}");
        libvirts.assert_once(&VMS).unwrap();
        lab.heartbeats().check(&VMS, LIMIT).unwrap();
        assert!(VMS.iter().all(|vm| lab.heartbeats().host_of(vm).unwrap().starts_with('b')));
        assert_eq!(lab.fallbacks(), [""; 0]);
    });
}
