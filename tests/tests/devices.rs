//! VMs with devices of their hosts.

use std::fs;
use std::time::Duration;

use rackferry_test_support::Wait;
use rackferry_tests::lab::fill;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::lab::vm::VmDef;
use rackferry_tests::lab_b::{self, Job, Options};
use rackferry_tests::trials::faults::view::Evacuation;
use rackferry_tests::{Lab, Topology};
use serde_json::json;

use crate::common::test_lab;

/// QEMU cannot migrate a VM that has one.
const ONE: &str = "devices = { store = ['nvme,serial=one'] }";
const TWO: &str = "devices = { store = ['nvme,serial=one', 'nvme,serial=two'] }";
const LIMIT: Duration = Duration::from_secs(60);
const WAIT: Wait = Wait::within(LIMIT).every_ms(200);
/// Where the guest counts its boots, above what a move keeps of the memory.
const BOOTS: u64 = 0x10_7d00;

/// A disk whose boot sector counts, and powers off when the power button is pressed and the byte at
/// 0x7d00 is set, which it is from the start or not.
fn disk(obeys: bool) -> Vec<u8> {
    #[rustfmt::skip]
    let code = [
        0x31, 0xc0, 0x8e, 0xd8, 0x8e, 0xd0, 0xbc, 0x00, 0x7c, // no segments, a stack
        0xb8, 0xff, 0xff, 0x8e, 0xc0,                         // es: from 0xffff0 on
        0x26, 0xfe, 0x06, 0x10, 0x7d,                         // count
        0xba, 0x02, 0x06, 0xb8, 0x00, 0x01, 0xef,             // the power button is heard
        0xfb, 0xf4,                                           // wait for the timer
        0xba, 0x00, 0x06, 0xed, 0xf6, 0xc4, 0x01, 0x74, 0xf5, // again, unless it is pressed
        0x80, 0x3e, 0x00, 0x7d, 0x00, 0x74, 0xee,             // or it is not obeyed
        0xba, 0x04, 0x06, 0xb8, 0x00, 0x20, 0xef,             // power off
        0xf4, 0xeb, 0xfd,
    ];
    let mut disk = vec![0; 1 << 20];
    disk[..code.len()].copy_from_slice(&code);
    disk[0x100] = obeys.into();
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    disk
}

/// Set in the emulated machine.
const INSIDE: &str = "RACKFERRY_DEVICES_INSIDE";
/// How long the emulated machine may run on a busy host.
const INSIDE_LIMIT: Duration = Duration::from_secs(600);

struct Guests<'a> {
    lab: &'a Lab,
    accel: &'a str,
}

impl Guests<'_> {
    /// The spec of a guest that has a device until it is off.
    fn spec(&self, name: &str, obeys: bool) -> String {
        let path = self.lab.folder().join(format!("{name}.raw"));
        fs::write(&path, disk(obeys)).unwrap();
        let monitor =
            format!("socket,id=labmon,path=rf-monitor-{name},abstract=on,server=on,wait=off");
        format!(
            "name = '{name}'\nmemory = '64MiB'\naccel = '{accel}'\n\
             extra_args = ['-chardev', '{monitor}', '-mon', 'chardev=labmon,mode=control']\n\
             [[disk]]\npath = {path:?}\n[[device]]\nkind = 'store'\ndetach = 'off'\n",
            accel = self.accel,
        )
    }

    /// How often a guest has booted since its memory was empty.
    fn boots(&self, rack: &str, name: &str) -> u16 {
        self.number(rack, name, &format!("xp /1xb {BOOTS:#x}"))
    }

    /// Whether the power button of a guest of rack a was pressed since it booted: bit 8 of ACPI's
    /// status register.
    fn is_pressed(&self, name: &str) -> bool {
        self.number("a", name, "i /h 0x600") & 0x100 != 0
    }

    /// The number that a command of QEMU's monitor prints.
    fn number(&self, rack: &str, name: &str, command: &str) -> u16 {
        let (_, mut qmp) = self.lab.monitor(self.lab.host(rack, 1), name).unwrap();
        let said = qmp.execute("human-monitor-command", json!({"command-line": command})).unwrap();
        let digits = said.as_str().unwrap().trim().rsplit("0x").next().unwrap().to_owned();
        u16::from_str_radix(&digits, 16).unwrap()
    }

    /// Devices of its host that it has.
    fn devices(&self, rack: &str, name: &str) -> usize {
        let (_, mut qmp) = self.lab.monitor(self.lab.host(rack, 1), name).unwrap();
        let path = json!({"path": "/machine/peripheral"});
        let all = qmp.execute("qom-list", path).unwrap();
        let is_of_host =
            |one: &&serde_json::Value| one["name"].as_str().unwrap().starts_with("device");
        all.as_array().unwrap().iter().filter(is_of_host).count()
    }

    /// Has a guest of rack a heed its power button from now on.
    fn obey(&self, name: &str) {
        let (pid, _) = self.lab.monitor(self.lab.host("a", 1), name).unwrap();
        let pid = pid.as_raw_nonzero().get() as u32;
        fill::write(pid, 64 << 20, 0x7d00, &[1]).unwrap();
    }

    /// Waits until the coordinator knows of a free device for each VM: agents report every two
    /// seconds.
    fn wait_place(&self, site: &Site<'_>, from: &str, to: &str) {
        let plan = self.lab.folder().join("plan.json");
        let plan = ["plan", from, "--to", to, "--out", plan.to_str().unwrap()];
        let has_place = || site.cli_code(&plan).unwrap() == Some(0);
        assert!(WAIT.sees(has_place), "there is no place: {:?}", site.cli(&plan));
    }
}

#[test]
fn a_vm_with_a_device_is_shut_down_and_boots_where_another_is_free() {
    let Some(lab) = test_lab(1) else { return };
    let mut site = Site::up(&lab, Settings { agent: [TWO, ONE], ..Settings::default() }).unwrap();
    let guests = Guests { lab: &lab, accel: "tcg" };
    for (name, obeys) in [("obeys", true), ("late", false)] {
        site.start_spec(lab.host("a", 1), name, &guests.spec(name, obeys)).unwrap();
        WAIT.until("it boots", || guests.boots("a", name) == 1);
    }
    site.wait_listed(&["obeys", "late"]).unwrap();

    // Rack b has one device that is free.
    let refused = site.cli(&["evacuate", "a", "--to", "b", "--yes"]).unwrap();
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(said.contains("free devices of the kind store"), "{said}");
    WAIT.until("the device of rack b is known", || {
        let plan = lab.folder().join("plan.json");
        let plan = ["plan", "a", "--to", "b", "--exclude", "late", "--out", plan.to_str().unwrap()];
        // The other VM stays, which has a code of its own.
        site.cli_code(&plan).unwrap() != Some(3)
    });
    let order = ["evacuate", "a", "--to", "b", "--yes", "--exclude", "late"];
    let moved = site.cli_outcome(&order).unwrap();
    assert_eq!(moved["totals"]["done"], 1, "{moved:#}");
    WAIT.until("it boots at its target", || guests.boots("b", "obeys") == 1);
    assert_eq!((guests.devices("b", "obeys"), guests.devices("a", "late")), (1, 1));
    site.destroy_vm(lab.host("b", 1), "obeys").unwrap();

    // A move that is given up leaves a guest that shuts down later to boot again where it is.
    guests.wait_place(&site, "a", "b");
    let order = ["evacuate", "a", "--to", "b", "--yes", "--detach"];
    let id = site.cli_json(&order).unwrap()["id"].as_str().unwrap().to_owned();
    Evacuation::watch(&site, &id, LIMIT, |now| now.moves[0].phase == "copying").unwrap();
    WAIT.until("its power button is pressed", || guests.is_pressed("late"));
    site.cli_json(&["cancel", &id]).unwrap();
    Evacuation::watch(&site, &id, LIMIT, Evacuation::is_over).unwrap();
    assert_eq!(guests.boots("a", "late"), 1);
    guests.obey("late");
    WAIT.until("it boots again", || guests.boots("a", "late") == 2);
    assert_eq!(guests.devices("a", "late"), 1);

    // So does one whose agent dies meanwhile.
    assert!(!guests.is_pressed("late"));
    guests.wait_place(&site, "a", "b");
    let order = ["evacuate", "a", "--to", "b", "--yes", "--detach"];
    let id = site.cli_json(&order).unwrap()["id"].as_str().unwrap().to_owned();
    Evacuation::watch(&site, &id, LIMIT, |now| now.moves[0].phase == "copying").unwrap();
    WAIT.until("its power button is pressed", || guests.is_pressed("late"));
    site.kill_agent("a-1").unwrap();
    guests.obey("late");
    WAIT.until("it is off", || {
        let (_, mut qmp) = lab.monitor(lab.host("a", 1), "late").unwrap();
        qmp.execute("query-status", json!({})).unwrap()["status"] == "shutdown"
    });
    site.start_agent("a-1").unwrap();
    site.cli_json(&["cancel", &id]).unwrap();
    Evacuation::watch(&site, &id, LIMIT, Evacuation::is_over).unwrap();
    WAIT.until("it boots once more", || guests.boots("a", "late") == 3);

    site.destroy_vm(lab.host("a", 1), "late").unwrap();
    drop(site);
    lab.down().unwrap();
}

#[test]
fn a_guest_that_releases_its_device_moves_while_it_runs() {
    let Some(lab) = test_lab(1) else { return };
    let site = Site::up(&lab, Settings { agent: [ONE, ONE], ..Settings::default() }).unwrap();
    let def = VmDef::named("web");
    let spec = format!("{}\n[[device]]\nkind = 'store'\ndetach = 'running'\n", def.spec().unwrap());
    site.start_spec(lab.host("a", 1), "web", &spec).unwrap();
    lab.heartbeats().wait_ready(&["web"], LIMIT).unwrap();
    site.wait_listed(&["web"]).unwrap();
    let guests = Guests { lab: &lab, accel: "tcg" };
    assert_eq!(guests.devices("a", "web"), 1);
    guests.wait_place(&site, "a", "b");
    let moved = site.cli_json(&["evacuate", "a", "--to", "b", "--verify", "--yes"]).unwrap();
    assert_eq!(moved["state"], "done", "{moved:#}");
    lab.heartbeats().assert_healthy().unwrap();
    WAIT.until("it gets a device at its target", || guests.devices("b", "web") == 1);
    site.destroy_vm(lab.host("b", 1), "web").unwrap();
    drop(site);
    lab.down().unwrap();
}

#[test]
fn a_vm_that_gets_no_device_at_its_target_is_a_problem() {
    let Some(lab) = test_lab(1) else { return };
    let agent = [ONE, "devices = { store = ['nvmee,serial=one'] }"];
    let site = Site::up(&lab, Settings { agent, ..Settings::default() }).unwrap();
    let guests = Guests { lab: &lab, accel: "tcg" };
    site.start_spec(lab.host("a", 1), "web", &guests.spec("web", true)).unwrap();
    WAIT.until("it boots", || guests.boots("a", "web") == 1);
    site.wait_listed(&["web"]).unwrap();
    guests.wait_place(&site, "a", "b");
    let missing = || {
        let said = site.cli_outcome(&["doctor"]).unwrap().to_string();
        said.contains("device_missing").then_some(said)
    };
    assert_eq!(missing(), None);

    // As a member of a group it would keep the others suspended until it has booted.
    let inventory = lab.folder().join("site.yaml");
    let import = |vms: &str| {
        let racks = "racks: [{name: a, hosts: [{name: a-1}]}, {name: b, hosts: [{name: b-1}]}]";
        fs::write(&inventory, format!("version: 1\n{racks}\n{vms}")).unwrap();
        site.cli_json(&["inventory", "import", inventory.to_str().unwrap()]).unwrap();
    };
    import("vms: [{name: web, labels: {suspend_group: mpi}}]");
    assert_eq!(site.cli_json(&["vm", "show", "web"]).unwrap()["suspend_group"], "mpi");
    let said = site.cli_outcome(&["check", "web", "--to", "b"]).unwrap().to_string();
    assert!(said.contains("would stay suspended while its guest is shut down"), "{said}");
    import("");

    site.cli_json(&["migrate", "web", "--to", "b-1"]).unwrap();
    WAIT.until("doctor names it", || missing().is_some_and(|said| said.contains("nvmee")));
    site.destroy_vm(lab.host("b", 1), "web").unwrap();
    drop(site);
    lab.down().unwrap();
}

/// An emulated device: none with VFIO migration is at hand. QEMU would not load the VM without one
/// at the target.
#[test]
fn a_device_that_migrates_stays_attached_and_needs_its_like_at_the_target() {
    let Some(lab) = test_lab(1) else { return };
    let agent = [
        "devices = { same = ['virtio-mouse-pci,ats=off'], other = ['virtio-rng-pci,max-bytes=1024'] }",
        "devices = { same = ['virtio-mouse-pci'], other = ['virtio-keyboard-pci'] }",
    ];
    let site = Site::up(&lab, Settings { agent, ..Settings::default() }).unwrap();
    let guests = Guests { lab: &lab, accel: "tcg" };
    for kind in ["same", "other"] {
        // Its guest would never release a device.
        let spec = guests
            .spec(kind, false)
            .replace("'store'\ndetach = 'off'", &format!("'{kind}'\nmigrates = true"));
        site.start_spec(lab.host("a", 1), kind, &spec).unwrap();
        WAIT.until("it boots", || guests.boots("a", kind) == 1);
    }
    site.wait_listed(&["same", "other"]).unwrap();
    let refused = site.cli(&["check", "other", "--to", "b"]).unwrap();
    let said = String::from_utf8_lossy(&refused.stdout);
    assert!(said.contains("is virtio-rng-pci; this host has virtio-keyboard-pci"), "{said}");
    site.destroy_vm(lab.host("a", 1), "other").unwrap();
    guests.wait_place(&site, "a", "b");
    let moved = site.cli_json(&["evacuate", "a", "--to", "b", "--verify", "--yes"]).unwrap();
    assert_eq!(moved["state"], "done", "{moved:#}");
    assert_eq!((guests.devices("b", "same"), guests.boots("b", "same")), (1, 1));
    site.destroy_vm(lab.host("b", 1), "same").unwrap();
    drop(site);
    lab.down().unwrap();
}

/// VFIO, with a card that is emulated: no machine that builds Rackferry has virtual functions.
#[test]
#[ignore = "needs `cargo xtask setup --lab-b`"]
fn virtual_functions_are_given_to_vms_in_an_emulated_machine() {
    if std::env::var_os(INSIDE).is_some() || !lab_b::runs_here() {
        return;
    }
    let results = tempfile::tempdir().unwrap();
    let options = Options { vfs: true, ..Options::of(results.path().to_path_buf(), INSIDE_LIMIT) };
    let job = Job::own_tests(&["a_vm_gets_a_function"]).unwrap().variable(INSIDE, "1");
    assert_eq!(lab_b::run(&options, &job).unwrap(), 0, "the test inside has failed");
}

#[test]
fn a_vm_gets_a_function_of_each_host() {
    if std::env::var_os(INSIDE).is_none() {
        return;
    }
    let lab = Lab::up(&Topology::of(1)).unwrap();
    // As the cards have them.
    let agent = ["devices = { store = ['01:10.0'] }", "devices = { store = ['02:10.0'] }"];
    let site = Site::up(&lab, Settings { agent, ..Settings::default() }).unwrap();
    let guests = Guests { lab: &lab, accel: "kvm" };
    site.start_spec(lab.host("a", 1), "web", &guests.spec("web", true)).unwrap();
    WAIT.until("it boots", || guests.boots("a", "web") == 1);
    site.wait_listed(&["web"]).unwrap();
    for (from, to) in [("a", "b"), ("b", "a")] {
        guests.wait_place(&site, from, to);
        let moved = site.cli_json(&["evacuate", from, "--to", to, "--yes"]).unwrap();
        assert_eq!(moved["state"], "done", "{moved:#}");
        WAIT.until("it boots at its target", || guests.boots(to, "web") == 1);
        assert_eq!(guests.devices(to, "web"), 1);
    }
    site.destroy_vm(lab.host("a", 1), "web").unwrap();
}
