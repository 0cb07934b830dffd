//! A write to an overlay that QEMU's mirror has missed is sent by the agent. If a manager copies the
//! overlay, the domain stays then, and only then.

use std::fs;
use std::path::PathBuf;

use rackferry_tests::Lab;
use rackferry_tests::image::text;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::bare::{disk, domain};
use rackferry_tests::libvirt::{DISKS, Libvirt, Libvirts};
use rackferry_tests::trials::carrier::wait_diverting;

use super::blocks::{MIB, noise, path};
use super::same_disks::run;
use super::wait_for;
use crate::common::{libvirt_lab, two_libvirts};

const MISSED: &str = "at offset 6291456";

/// An empty overlay with large clusters.
fn create(host: &Libvirt<'_>, vm: &str) -> PathBuf {
    fs::write(path(host, "base"), noise(1, 8 * MIB)).unwrap();
    let order = ["create", "-q", "-f", "qcow2", "-o", "cluster_size=2M", "-F", "raw", "-b", "base"];
    run("qemu-img", &order, &path(host, vm));
    path(host, vm)
}

fn as_guest(host: &Libvirt<'_>, vm: &str, request: &str) {
    let command = format!("qemu-io -d virtio-disk0/virtio-backend \"{request}\"");
    assert_eq!(host.virsh(&["qemu-monitor-command", vm, "--hmp", &command]).unwrap(), "");
}

fn start(lab: &Lab, host: &Libvirt<'_>, vm: &str) {
    run("qemu-io", &["-c", "write -P 2 64k 64k"], &create(host, vm));
    let disk = disk("vda", "type='qcow2' copy_on_read='on'", &format!("file='{DISKS}/{vm}'"), "");
    host.start_xml(vm, &domain(lab, vm, &disk)).unwrap();
}

/// QEMU keeps the table that it has read, so its mirror misses this cluster.
fn plant(host: &Libvirt<'_>, vm: &str) {
    as_guest(host, vm, "read -q 0 4k");
    let unlocked = format!("driver=qcow2,file.locking=off,file.filename={}", text(&path(host, vm)));
    run("qemu-io", &["-c", "write -z 6M 2M", "--image-opts"], unlocked.as_ref());
}

fn assert_stays(site: &Site<'_>, host: &Libvirt<'_>, vm: &str) {
    let list = || site.cli_json(&["migration", "list", "--all"]).unwrap().to_string();
    wait_for(|| list().contains("rolled_back"));
    assert!(list().contains(&format!("{vm} {MISSED}")), "{}", list());
    wait_for(|| host.state_of(vm).as_deref() == Some("running"));
}

/// Allocates clusters during the copy that the mirror need not send, or only in part.
fn assert_moves(lab: &Lab, [from, to]: [&Libvirt<'_>; 2], migrate: impl FnOnce() + Send) {
    lab.core().shape(Rate::mbit(4)).unwrap();
    let before = lab.core().bytes().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(migrate);
        wait_for(|| (lab.core().bytes().unwrap() - before).total() > MIB as u64 / 4);
        as_guest(from, "good", "read -q 2M 4k");
        as_guest(from, "good", "write -q -P 3 5M 4k");
        lab.core().shape(Rate::gbit(1)).unwrap();
    });
    assert_equal(from, to, "good");
    assert_eq!(lab.fallbacks(), [""; 0]);
}

fn assert_equal(from: &Libvirt<'_>, to: &Libvirt<'_>, vm: &str) {
    // The copy names its base by a path of its host.
    to.virsh(&["destroy", vm]).unwrap();
    run("qemu-img", &["rebase", "-u", "-F", "raw", "-b", "base"], &path(to, vm));
    run("qemu-img", &["compare", "-U", &text(&path(from, vm))], &path(to, vm));
}

#[test]
fn an_overlay_arrives_with_the_write_that_its_mirror_has_missed() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [from, to] = two_libvirts(&lab);
    create(&to, "other");
    ["good", "bad"].iter().for_each(|vm| start(&lab, &from, vm));
    let site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    site.wait_listed(&["good", "bad"]).unwrap();
    assert_moves(&lab, [&from, &to], || {
        let moved = site.cli_json(&["migrate", "good", "--to", "b-1", "--dedup", "off"]).unwrap();
        assert!(moved["phase"] == "done" && moved["attempt"] == 1, "{moved:#}");
    });
    plant(&from, "bad");
    let moved = site.cli_json(&["migrate", "bad", "--to", "b-1"]).unwrap();
    assert!(moved["phase"] == "done" && moved["attempt"] == 1, "{moved:#}");
    assert!(lab.printed("agent-a-1").contains("writes that the mirror has not copied are sent"));
    assert_equal(&from, &to, "bad");
}

#[test]
#[ignore = "a further lab"]
fn the_same_holds_if_a_manager_copies_it() {
    let Some(lab) = libvirt_lab(1) else { return };
    let libvirts = Libvirts::start(&lab).unwrap();
    let [from, to] = libvirts.all() else { panic!("two hosts") };
    for vm in ["good", "bad"] {
        create(to, vm);
        start(&lab, from, vm);
    }
    let site = Site::up(&lab, Settings::with_carriers()).unwrap();
    wait_diverting(&lab);
    let migrate = |vm| libvirts.migrate_with(vm, &from.host, &to.host, &["--copy-storage-inc"]);
    assert_moves(&lab, [from, to], || migrate("good").unwrap());
    plant(from, "bad");
    migrate("bad").unwrap_err();
    assert_stays(&site, from, "bad");
    libvirts.assert_once(&["bad"]).unwrap();
}

#[test]
#[ignore = "a further lab"]
fn a_base_that_changes_on_the_target_in_mid_copy_is_not_used() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [from, to] = two_libvirts(&lab);
    let vms = ["written", "replaced"];
    for vm in vms {
        let image = create(&from, vm);
        fs::write(lab.folder().join("data"), noise(vm.len() as u64, 2 * MIB)).unwrap();
        let write = format!("write -s {} 0 2M", text(&lab.folder().join("data")));
        run("qemu-io", &["-c", &write], &image);
    }
    for vm in vms {
        let disk = disk("vda", "type='qcow2'", &format!("file='{DISKS}/{vm}'"), "");
        from.start_xml(vm, &domain(&lab, vm, &disk)).unwrap();
    }
    let site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    site.wait_listed(&vms).unwrap();
    for vm in vms {
        fs::write(path(&to, "base"), noise(1, 8 * MIB)).unwrap();
        lab.core().shape(Rate::mbit(4)).unwrap();
        let before = lab.core().bytes().unwrap();
        let moved = std::thread::scope(|scope| {
            let moved = scope.spawn(|| site.cli(&["migrate", vm, "--to", "b-1"]).unwrap());
            wait_for(|| (lab.core().bytes().unwrap() - before).total() > MIB as u64 / 2);
            let name = if vm == "written" { "base" } else { "new" };
            fs::write(path(&to, name), noise(2, 8 * MIB)).unwrap();
            fs::rename(path(&to, name), path(&to, "base")).unwrap();
            lab.core().shape(Rate::gbit(1)).unwrap();
            moved.join().unwrap()
        });
        let said = String::from_utf8([moved.stdout, moved.stderr].concat()).unwrap();
        assert!(!moved.status.success() && said.contains("base was written or replaced"), "{said}");
        wait_for(|| from.state_of(vm).as_deref() == Some("running") && !path(&to, vm).exists());
    }
}

/// A boot sector that writes itself to the next 64 KiB of its disk at each tick of the timer.
fn appender() -> Vec<u8> {
    let mut sector = [
        &[0x31, 0xc0, 0x8e, 0xd8, 0xfb][..], // ds = 0, with interrupts
        &[0xbe, 0x00, 0x7d],                 // si = the request
        &[0xb8, 0x00, 0x43, 0xcd, 0x13],     // the BIOS writes
        &[0x66, 0x81, 0x06, 0x08, 0x7d, 0x80, 0, 0, 0], // sector += 128
        &[0xf4, 0xeb, 0xec],                 // wait, and again
    ]
    .concat();
    sector.resize(MIB, 0);
    sector[256..262].copy_from_slice(&[16, 0, 1, 0, 0x00, 0x7c]);
    sector[510..512].copy_from_slice(&[0x55, 0xaa]);
    sector
}

/// QEMU 10.0.2 misses what is written while its mirror scans the many tables of this overlay.
#[test]
#[ignore = "scans 64 GiB"]
fn a_busy_overlay_arrives_with_every_write() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [from, to] = two_libvirts(&lab);
    for host in [&from, &to] {
        fs::write(path(host, "base"), appender()).unwrap();
    }
    let image = path(&from, "db");
    let create = ["create", "-q", "-f", "qcow2", "-o", "size=64G", "-F", "raw", "-b", "base"];
    run("qemu-img", &create, &image);
    let writes = Vec::from_iter((1..128).map(|part| format!("-cwrite -q {}M 4k", part * 512)));
    run("qemu-io", &Vec::from_iter(writes.iter().map(String::as_str)), &image);
    let before = fs::metadata(&image).unwrap().len();
    let disk = disk("vda", "type='qcow2'", &format!("file='{DISKS}/db'"), "");
    from.start_xml("db", &domain(&lab, "db", &disk)).unwrap();
    let site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    site.wait_listed(&["db"]).unwrap();
    wait_for(|| fs::metadata(&image).unwrap().len() > before + MIB as u64);

    let moved = site.cli_json(&["migrate", "db", "--to", "b-1"]).unwrap();
    assert!(moved["phase"] == "done" && moved["attempt"] == 1, "{moved:#}");
    to.virsh(&["destroy", "db"]).unwrap();
    run("qemu-img", &["rebase", "-u", "-F", "raw", "-b", "base"], &path(&to, "db"));
    let records = |image: PathBuf| {
        let seen = lab.folder().join("seen");
        let [input, output] = [format!("if={}", text(&image)), format!("of={}", text(&seen))];
        run("qemu-img", &["dd", "-U", "bs=1M", "count=128", &input], output.as_ref());
        Vec::from_iter(fs::read(seen).unwrap().chunks(64 << 10).map(|it| it[510] == 0x55))
    };
    let (left, arrived) = (records(image), records(path(&to, "db")));
    let written = left.iter().take_while(|it| **it).count();
    assert!(written > 8 && arrived[..written].iter().all(|it| *it), "{written}: {arrived:?}");
}
