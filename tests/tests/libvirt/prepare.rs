//! Domains are prepared: one that runs on a base which the target lacks, and one that is shut off.

use std::fs;

use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::lab::vm::VmDef;
use rackferry_tests::libvirt::bare::disk;
use rackferry_tests::libvirt::{self, DISKS};
use serde_json::json;

use super::blocks::{MIB, noise};
use super::off::define;
use super::same_disks::run;
use super::{BEAT, BOOT, CHECK, GUEST, wait_for};
use crate::common::{libvirt_lab, two_libvirts};

const IMAGE_BYTES: usize = 16 * MIB;

#[test]
#[ignore = "boots a guest"]
fn prepared_domains_are_left_alone_and_leave_without_their_content() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [here, there] = two_libvirts(&lab);
    let [from, to] = [here.disks().unwrap(), there.disks().unwrap()];
    let [base, archive] = [1, 2].map(|seed| noise(seed, IMAGE_BYTES));
    fs::write(from.join("base"), &base).unwrap();
    fs::write(from.join("archive"), &archive).unwrap();
    run("qemu-img", &["create", "-q", "-f", "qcow2", "-F", "raw", "-b", "base"], &from.join("top"));
    run("qemu-io", &["-c", "write -P 2 1M 64k"], &from.join("top"));
    let raw = disk("vda", "type='raw'", &format!("file='{DISKS}/archive'"), "");
    define(&lab, &here, "off", ("", &raw));
    let def = VmDef { qemu: libvirt::QEMU, ..VmDef::named(GUEST).memory_mib(128) };
    let overlay = disk("vdb", "type='qcow2'", &format!("file='{DISKS}/top'"), "");
    here.start_domain_with(&def, &overlay).unwrap();
    let site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    lab.heartbeats().wait_ready(&[GUEST], BOOT).unwrap();
    site.wait_listed(&[GUEST]).unwrap();
    let checked = || site.cli_outcome(&["check", "a", "--to", "b"]).unwrap().to_string();
    wait_for(|| checked().contains("archive is copied whole"));

    let crossed = || lab.core().bytes().unwrap().total();
    let (start, definition) = (crossed(), here.virsh(&["dumpxml", GUEST]).unwrap());
    let prepared = site.prepare(&[]).unwrap();
    assert_eq!(prepared["vms"].as_array().unwrap().len(), 2, "{prepared:#}");
    assert_eq!(here.virsh(&["dumpxml", GUEST]).unwrap(), definition);
    // A domain that was paused and resumed has another reason.
    assert_eq!(here.virsh(&["domstate", "--reason", GUEST]).unwrap().trim(), "running (booted)");
    assert_eq!(there.virsh(&["list", "--all", "--name"]).unwrap().trim(), "");
    assert!(!to.join("top").exists() && !to.join("archive").exists());

    let window = crossed();
    site.cli_json(&["evacuate", "a", "--to", "b", "--yes", "--verify"]).unwrap();
    let (ahead, sent) = (window - start, crossed() - window);
    println!("{ahead} bytes ahead, {sent} in the window");
    assert!(ahead > 2 * IMAGE_BYTES as u64 && sent < IMAGE_BYTES as u64 / 2, "{ahead}, {sent}");
    lab.heartbeats().wait_on_host(GUEST, "b-1", BEAT).unwrap();
    lab.heartbeats().check(&[GUEST], CHECK).unwrap();
    assert!(fs::read(to.join("base")).unwrap() == base);
    assert!(fs::read(to.join("archive")).unwrap() == archive);
    // Its base has another path outside the host.
    let top = json!({"driver": "qcow2", "backing": null, "file": {"filename": to.join("top")}});
    run("qemu-io", &["-r", "-U", "-c", "read -P 2 1M 64k"], format!("json:{top}").as_ref());
    wait_for(|| site.preparation().unwrap().is_null() && fs::read_dir(&to).unwrap().count() == 3);
    assert_eq!(lab.fallbacks(), [""; 0]);
}
