//! Migration of other machine types, devices and memory sizes.

use std::fs::File;
use std::time::Duration;

use rackferry_tests::lab::fill::fill;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::trials::faults::strike::qemus;

use crate::common::test_lab;

/// The firmware has given up looking for a disk by then.
const FIRMWARE: Duration = Duration::from_secs(6);

/// UEFI firmware, as Debian has it.
const OVMF: &str = "/usr/share/OVMF/OVMF";

const DEVICES: [&str; 7] = [
    "virtio-balloon-pci",
    "virtio-rng-pci",
    "VGA",
    "qemu-xhci",
    "usb-tablet",
    "e1000",
    "pvpanic-pci",
];

#[test]
fn other_machines_move_there_and_back() {
    let Some(lab) = test_lab(1) else { return };
    let folder = lab.folder().to_path_buf();
    let settings =
        Settings { may_have: &DEVICES, guest_memory_mib: 16 << 10, ..Settings::default() };
    let site = Site::up(&lab, settings).unwrap();
    // Open for writing at both hosts, one after the other.
    let disk = folder.join("disk.raw");
    File::create(&disk).unwrap().set_len(64 << 20).unwrap();
    let vars = folder.join("vars.fd");
    std::fs::copy(format!("{OVMF}_VARS_4M.fd"), &vars).unwrap();
    let devices = DEVICES.map(|device| format!("'-device', '{device}'")).join(", ");
    let machines = [
        (
            "old.chipset_1",
            format!("memory = '300MiB'\nmachine = 'pc'\ncpus = 4\nextra_args = [{devices}]"),
        ),
        (
            "above-4g",
            "memory = '5GiB'\nmachine = 'pc-q35-7.2'\ncpus = 3\ncpu = 'Nehalem'\n[numa]\nnodes = [0]".to_owned(),
        ),
        ("micro", "memory = '77MiB'\nmachine = 'microvm'\nserial = 'none'".to_owned()),
        ("smallest", format!("memory = '1MiB'\n[[disk]]\npath = '{}'", disk.display())),
        // With a multiple of 256 KiB, TCG can lose a write of this firmware (decision 15).
        (
            "uefi",
            format!("memory = '262152KiB'\n[uefi]\ncode = '{OVMF}_CODE_4M.fd'\nvars = '{}'", vars.display()),
        ),
    ];
    for (name, more) in &machines {
        let spec = format!("name = '{name}'\naccel = 'tcg'\n{more}\n");
        site.start_spec(lab.host("a", 1), name, &spec).unwrap();
    }
    std::thread::sleep(FIRMWARE);
    site.wait_listed(&machines.each_ref().map(|(name, _)| *name)).unwrap();
    for qemu in qemus(&lab).unwrap().iter().filter(|qemu| qemu.vm == "old.chipset_1") {
        fill(qemu.pid.as_raw_nonzero().get() as u32, 300 << 20, 100 << 20).unwrap();
    }
    for (from, to) in [("a", "b"), ("b", "a")] {
        let order = ["evacuate", from, "--to", to, "--no-cordon", "--verify", "--yes"];
        let end = site.cli_json(&order).unwrap();
        let vms = end["vms"].as_array().unwrap();
        assert_eq!(vms.len(), machines.len(), "{end:#}");
        for vm in vms {
            assert_eq!((&vm["phase"], &vm["attempt"]), (&"done".into(), &1.into()), "{vm:#}");
            assert_eq!(vm["source_memory_digest"].as_str().map(str::len), Some(64), "{vm:#}");
        }
        let qemus = qemus(&lab).unwrap();
        let in_node = qemus.iter().find(|qemu| qemu.vm == "above-4g").unwrap();
        let maps = format!("/proc/{}/numa_maps", in_node.pid.as_raw_nonzero());
        let maps = std::fs::read_to_string(maps).unwrap();
        // Of all its mappings, only guest memory has a policy.
        assert!(maps.lines().any(|line| line.contains(" bind:0 anon=")), "{maps}");
    }
    drop(site);
    lab.down().unwrap();
}
