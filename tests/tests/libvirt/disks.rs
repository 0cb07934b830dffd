//! Disks that hosts do not share go along with their domain.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt, chown};
use std::path::Path;
use std::process::Command;

use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::lab::vm::VmDef;
use rackferry_tests::libvirt::{self, DISKS, QEMU_USER};
use serde_json::Value;

use super::{BEAT, BOOT, CHECK, GUEST, has_ended, wait_for};
use crate::common::{libvirt_lab, two_libvirts};

const MIB: usize = 1 << 20;
/// The bytes that are written to each disk; the rest is empty.
const WRITTEN: usize = 16 * MIB;
/// Each by its format.
const IMAGES: [(&str, &str); 2] = [("raw", "vdb"), ("qcow2", "vdc")];

fn qemu_img(arguments: &[&str], images: &[&Path]) {
    let output = Command::new("qemu-img").args(arguments).args(images).output().unwrap();
    assert!(output.status.success(), "{arguments:?}: {output:?}");
}

/// Makes the disks; what a domain's XML has of them.
fn make(folder: &Path) -> String {
    let content: Vec<u8> =
        (0..WRITTEN as u32 / 4).flat_map(|n| (n ^ n << 13).to_le_bytes()).collect();
    let written = folder.join("written");
    fs::write(&written, content).unwrap();
    fs::File::options().write(true).open(&written).unwrap().set_len(64 * MIB as u64).unwrap();
    let devices = IMAGES.map(|(format, name)| {
        let image = folder.join(format);
        qemu_img(&["convert", "-f", "raw", "-O", format], &[&written, &image]);
        chown(&image, Some(QEMU_USER), Some(QEMU_USER)).unwrap();
        format!(
            "<disk type='file' device='disk'><driver name='qemu' type='{format}' discard='unmap'/>\
             <source file='{DISKS}/{format}'/><target dev='{name}' bus='virtio'/></disk>"
        )
    });
    devices.concat()
}

#[test]
fn disks_that_are_not_shared_go_along_with_a_domain() {
    copies_disks(Settings::default());
}

#[test]
#[ignore = "a further lab"]
fn disks_are_copied_beside_pipelines() {
    copies_disks(Settings::with_pipelines([4; 2]));
}

fn copies_disks(settings: Settings) {
    let Some(lab) = libvirt_lab(1) else { return };
    let def = VmDef { qemu: libvirt::QEMU, ..VmDef::named(GUEST).memory_mib(96) };
    let [here, there] = two_libvirts(&lab);
    let settings = Settings { qemu: [libvirt::QEMU; 2], libvirt: true, ..settings };
    let site = Site::up(&lab, settings).unwrap();
    let [from, to] = [here.disks().unwrap(), there.disks().unwrap()];
    here.start_domain_with(&def, &make(&from)).unwrap();
    lab.heartbeats().wait_ready(&[GUEST], BOOT).unwrap();
    site.wait_listed(&[GUEST]).unwrap();

    // What is there already is somebody's.
    let in_the_way = to.join("raw");
    fs::write(&in_the_way, "mine").unwrap();
    let check = || -> Value {
        let said = site.cli(&["check", GUEST, "--to", "b-1", "--output", "json"]).unwrap();
        serde_json::from_slice(&said.stdout).unwrap()
    };
    let found = check();
    assert_eq!(found["vms"][0]["can_move"], false, "{found:#}");
    assert!(found.to_string().contains("exists already, and is not overwritten"), "{found:#}");
    site.cli(&["migrate", GUEST, "--to", "b-1"]).unwrap();
    assert_eq!(fs::read(&in_the_way).unwrap(), b"mine");
    fs::remove_dir_all(&to).unwrap();
    let found = check();
    assert_eq!(found["vms"][0]["can_move"], false, "{found:#}");
    assert!(found.to_string().contains("create that folder"), "{found:#}");
    there.disks().unwrap();
    let found = check();
    assert_eq!(found["vms"][0]["can_move"], true, "{found:#}");
    assert!(found.to_string().contains("is copied to the target"), "{found:#}");

    let planned = site
        .cli_json(&["plan", "a", "--to", "b", "--out", to.join("plan").to_str().unwrap()])
        .unwrap();
    let bytes = planned["forecast"]["core_bytes"]["expected"].as_f64().unwrap();
    assert!(bytes >= (IMAGES.len() * WRITTEN) as f64, "disks count: {planned:#}");

    // A move that is undone leaves nothing.
    lab.core().shape(Rate::mbit(20)).unwrap();
    let order = ["evacuate", "a", "--to", "b", "--no-cordon", "--yes", "--detach"];
    let begun = site.cli_json(&order).unwrap();
    let id = begun["id"].as_str().unwrap();
    // Only a blank file has the name of a disk while that is copied.
    let has_data = |name: &str| {
        let mut start = [0; 512];
        let read = fs::File::open(to.join(name)).and_then(|it| it.read_exact_at(&mut start, 0));
        read.is_ok() && start != [0; 512]
    };
    wait_for(|| has_data(".raw.rackferry-new"));
    assert!(in_the_way.exists() && !has_data("raw"));
    site.cli_json(&["cancel", id]).unwrap();
    wait_for(|| has_ended(&site, id));
    wait_for(|| fs::read_dir(&to).unwrap().all(|it| it.unwrap().file_name() == "plan"));
    lab.core().shape(Rate::gbit(1)).unwrap();

    let moved = site.cli_json(&["migrate", GUEST, "--to", "b-1"]).unwrap();
    assert_eq!(moved["phase"], "done", "{moved:#}");
    lab.heartbeats().wait_beat(GUEST, BEAT).unwrap();
    assert_eq!(lab.heartbeats().host_of(GUEST), Some(there.host.name()));
    for (format, _) in IMAGES {
        let images = [from.join(format), to.join(format)];
        qemu_img(
            &["compare", "-U", "-f", format, "-F", format],
            &images.each_ref().map(|path| &**path),
        );
    }
    let taken = fs::metadata(to.join("raw")).unwrap().blocks() * 512;
    assert!(taken < 2 * WRITTEN as u64, "the raw copy keeps its holes: {taken}");
    lab.heartbeats().check(&[GUEST], CHECK).unwrap();
}
