//! `virsh` as the manager: by hand, and behind the example of a driver.

use std::fs;

use rackferry_test_support::{wait_until, write_script};
use rackferry_tests::bench::limit;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::Libvirts;
use rackferry_tests::trials::carrier::{LIMIT, wait_diverting};
use rackferry_tests::{Host, Lab};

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
