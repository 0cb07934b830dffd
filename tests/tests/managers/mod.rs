//! Migrations that a manager makes.

mod failures;
mod kinds;
mod links;
mod nova;
mod virsh;

use rackferry_test_support::wait_until;
use rackferry_tests::image::Qemu;
use rackferry_tests::lab::site::Site;
use rackferry_tests::lab::vm::{Profile, Vm, VmDef};
use rackferry_tests::trials::carrier::LIMIT;
use rackferry_tests::{Host, Lab, Topology, runs_here};
use serde_json::Value;

fn in_lab(hosts_per_rack: u8, test: impl FnOnce(&Lab)) {
    if runs_here("managers") {
        let lab = Lab::up(&Topology::of(hosts_per_rack)).unwrap();
        test(&lab);
        lab.down().unwrap();
    }
}

fn small(name: &str) -> VmDef {
    VmDef::named(name).memory_mib(128)
}

fn boot(lab: &Lab, qemu: Qemu) -> Vm {
    lab.boot(
        &[(
            lab.host("a", 1).clone(),
            VmDef { qemu, ..small("web").uneven().profile(Profile::Busy) },
        )],
        1,
        LIMIT,
    )
    .unwrap()
    .remove(0)
}

fn across<'a>(lab: &'a Lab, vm: &Vm) -> &'a Host {
    lab.hosts().iter().find(|host| host.rack != vm.host.rack).unwrap()
}

/// Waits until a migration has this phase.
fn migration(site: &Site, number: usize, phase: &str) -> Value {
    let mut found = Value::Null;
    wait_until(&format!("mig-{number} is {phase}"), || {
        let all = site.cli_patient(&["migration", "list", "--all"]).unwrap();
        let mut all = all["migrations"].as_array().unwrap().iter();
        found = all.find(|it| it["id"] == format!("mig-{number}")).cloned().unwrap_or_default();
        assert!(
            found["phase"] == phase
                || !["done", "rolled_back"].iter().any(|end| found["phase"] == *end),
            "{found:#}"
        );
        found["phase"] == phase
    });
    found
}

fn printed(site: &Site, arguments: &[&str]) -> String {
    let output = site.cli(arguments).unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}
