//! Each distinct block of local disks crosses the core link once, and every disk arrives equal.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, chown};
use std::path::PathBuf;
use std::thread;

use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::bare::{disk, domain};
use rackferry_tests::libvirt::{DISKS, Libvirt, Libvirts, QEMU_USER};
use rackferry_tests::real::data::Random;
use rackferry_tests::{Lab, image};

use super::same_disks::run;
use super::wait_for;
use crate::common::libvirt_lab;

pub const MIB: usize = 1 << 20;
/// More than an agent keeps in memory.
const BYTES: usize = 80 * MIB;

pub fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut noise);
    noise
}

pub fn path(host: &Libvirt<'_>, name: &str) -> PathBuf {
    host.disks().unwrap().join(name)
}

/// Starts a domain with one disk. The lab's folder has that disk's contents under the same name.
pub fn start(site: &Site<'_>, host: &Libvirt<'_>, name: &str, format: &str, content: &[u8]) {
    let expected = site.lab().folder().join(name);
    fs::write(&expected, content).unwrap();
    run(
        "qemu-img",
        &["convert", "-f", "raw", "-O", format, &image::text(&expected)],
        &path(host, name),
    );
    chown(path(host, name), Some(QEMU_USER), Some(QEMU_USER)).unwrap();
    let disk = disk("vda", &format!("type='{format}'"), &format!("file='{DISKS}/{name}'"), "");
    host.start_xml(name, &domain(site.lab(), name, &disk)).unwrap();
    site.wait_listed(&[name]).unwrap();
}

/// Writes and flushes through the domain's device, as its guest would. `verb` is of `qemu-io`.
pub fn write(lab: &Lab, host: &Libvirt<'_>, name: &str, verb: &str, random: &mut Random) {
    let offset = random.below(16_000) * 512;
    let bytes = vec![random.below(3) as u8; (1 + random.below(64) as usize) * 512];
    let command = format!("{verb} -q -f -P {} {offset} {}", bytes[0], bytes.len());
    let command = format!("qemu-io -d virtio-disk0/virtio-backend \"{command}\"");
    assert_eq!(host.virsh(&["qemu-monitor-command", name, "--hmp", &command]).unwrap(), "");
    let expected = File::options().write(true).open(lab.folder().join(name)).unwrap();
    expected.write_all_at(&bytes, offset).unwrap();
}

pub fn assert_equal(lab: &Lab, host: &Libvirt<'_>, name: &str) {
    let expected = image::text(&lab.folder().join(name));
    run("qemu-img", &["compare", "-U", "-f", "raw", &expected], &path(host, name));
}

/// Migrates these domains at once. Returns the bytes on the core link, in disks.
fn migrate(site: &Site<'_>, moves: &[(&str, &Libvirt<'_>)]) -> f64 {
    let before = site.lab().core().bytes().unwrap();
    thread::scope(|scope| {
        for (name, to) in moves {
            scope.spawn(move || {
                let moved =
                    site.cli_json(&["migrate", name, "--to", &to.host.name(), "--verify"]).unwrap();
                assert_eq!(moved["phase"], "done", "{moved:#}");
                assert_equal(site.lab(), to, name);
            });
        }
    });
    let disks = (site.lab().core().bytes().unwrap() - before).total() as f64 / BYTES as f64;
    println!("{}: {disks:.3} disks", moves[0].0);
    disks
}

#[test]
fn blocks_that_the_target_rack_has_are_not_sent() {
    let Some(lab) = libvirt_lab(2) else { return };
    let libvirts = Libvirts::start(&lab).unwrap();
    let [a1, a2, b1, b2] = libvirts.all() else { panic!("four hosts") };
    let content = noise(1, BYTES);
    let base = noise(2, BYTES);
    fs::write(path(b2, "base"), &base).unwrap();
    b1.disks().unwrap();
    let mut site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    lab.wait_indexed(&b2.host, "/base").unwrap();
    // Its digest file outlasts the agent.
    site.restart_agent("b-2").unwrap();

    // Each needs blocks long after the other has brought them, and before that copy has ended.
    start(&site, a1, "one", "qcow2", &content);
    start(&site, a2, "two", "raw", &[&content[BYTES / 2..], &content[..BYTES / 2]].concat());
    assert!((1.0..1.2).contains(&migrate(&site, &[("one", b1), ("two", b2)])));

    start(&site, a1, "three", "qcow2", &[&base[..BYTES / 2], &content[BYTES / 2..]].concat());
    assert!(migrate(&site, &[("three", b1)]) < 0.1, "from an arrived image and a neighbour's");

    start(&site, a1, "four", "qcow2", &base[BYTES / 2..]);
    let changed = File::options().write(true).open(path(b2, "base")).unwrap();
    changed.write_all_at(&noise(3, BYTES / 4), BYTES as u64 / 2).unwrap();
    assert!((0.25..0.35).contains(&migrate(&site, &[("four", b1)])), "stale blocks are repaired");

    let mut random = Random(1);
    (0..5).for_each(|_| write(&lab, b1, "one", "write", &mut random));
    fs::remove_file(path(a2, "two")).unwrap();
    fs::rename(path(a1, "one"), path(a1, "one.old")).unwrap();
    lab.wait_indexed(&a1.host, "/one.old").unwrap();
    let digests = lab.folder().join("a-2/state/digests");
    wait_for(|| fs::read_dir(&digests).map_or(0, Iterator::count) == 0);
    assert!(migrate(&site, &[("one", a1)]) < 0.1, "the way back");
    assert_eq!(lab.fallbacks(), [""; 0]);
}
