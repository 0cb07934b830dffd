//! What a domain has on its host beside plain disks comes along: read-only files, folders, the
//! contents of a base that differs, and volumes.

use std::fs::{self, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};

use rackferry_tests::image::text;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::lab::volume::attach;
use rackferry_tests::libvirt::DISKS;
use rackferry_tests::libvirt::bare::{disk, domain};

use super::blocks::{MIB, noise, path};
use super::same_disks::run;
use super::wait_for;
use crate::common::{libvirt_lab, two_libvirts};

fn checked(site: &Site<'_>, vm: &str) -> String {
    site.cli_outcome(&["check", vm, "--to", "b-1"]).unwrap().to_string()
}

#[track_caller]
fn assert_moves(site: &Site<'_>, vm: &str, to: &str) {
    let moved = site.cli_json(&["migrate", vm, "--to", to]).unwrap();
    assert!(moved["phase"] == "done" && moved["attempt"] == 1, "{moved:#}");
}

#[test]
#[ignore = "a further lab"]
fn a_domain_brings_its_iso_its_folder_and_what_its_base_has() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [from, to] = two_libvirts(&lab);
    let (base, theirs, iso) = (noise(1, 4 * MIB), noise(2, 4 * MIB), noise(3, MIB / 2));
    fs::write(path(&from, "base"), &base).unwrap();
    fs::write(path(&to, "base"), &theirs).unwrap();
    fs::create_dir(path(&from, "web")).unwrap();
    fs::write(path(&from, "web/seed.iso"), &iso).unwrap();
    fs::set_permissions(path(&from, "web/seed.iso"), Permissions::from_mode(0o444)).unwrap();
    let order = ["create", "-q", "-f", "qcow2", "-u", "-F", "raw", "-b", &format!("{DISKS}/base")];
    run("qemu-img", &[&order[..], &[&text(&path(&from, "web/disk"))]].concat(), "4M".as_ref());
    let devices = [
        disk("vda", "type='qcow2'", &format!("file='{DISKS}/web/disk'"), ""),
        disk("vdb", "type='raw'", &format!("file='{DISKS}/web/seed.iso'"), "<readonly/>"),
    ];
    from.start_xml("web", &domain(&lab, "web", &devices.concat())).unwrap();
    let agent = ["libvirt.left_images_mib = 100\n"; 2];
    let site = Site::up(&lab, Settings { agent, ..Settings::with_libvirt() }).unwrap();
    site.wait_listed(&["web"]).unwrap();
    wait_for(|| checked(&site, "web").contains("its disks are copied whole"));
    assert!(checked(&site, "web").contains("seed.iso is copied here"));

    assert_moves(&site, "web", "b-1");
    assert!(fs::read(path(&to, "web/seed.iso")).unwrap() == iso);
    assert_eq!(fs::metadata(path(&to, "web/seed.iso")).unwrap().mode() & 0o777, 0o444);
    assert!(fs::read(path(&to, "base")).unwrap() == theirs);
    let compare = ["compare", "-U", &text(&path(&from, "base"))];
    run("qemu-img", &compare, &path(&to, "web/disk"));

    wait_for(|| !path(&from, "web/disk").exists());
    assert_moves(&site, "web", "a-1");
    run("qemu-img", &compare, &path(&from, "web/disk"));
    assert_eq!(lab.fallbacks(), [""; 0]);
}

#[test]
#[ignore = "a further lab"]
fn a_volume_is_copied_only_into_zeros_and_boots_only_when_it_is_whole() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [from, to] = two_libvirts(&lab);
    let content = noise(1, 8 * MIB);
    let [own, blank] = ["own", "blank"].map(|name| lab.folder().join(name));
    fs::write(&own, &content).unwrap();
    fs::write(&blank, vec![0; 8 * MIB]).unwrap();
    let _source = attach(&own, &path(&from, "lv")).unwrap();
    let device = format!(
        "<disk type='block'><driver name='qemu' type='raw' cache='none'/><source dev='{DISKS}/lv'/>\
         <target dev='vda' bus='virtio'/></disk>"
    );
    from.start_xml("db", &domain(&lab, "db", &device)).unwrap();
    let agent = [&*format!("libvirt.local_volumes = ['{DISKS}']\n").leak(); 2];
    let node = path(&to, "lv");
    let site = Site::up(&lab, Settings { agent, ..Settings::with_libvirt() }).unwrap();
    site.wait_listed(&["db"]).unwrap();
    assert!(checked(&site, "db").contains("lvcreate -L 8388608b -n lv"));

    let put = |offset: usize, bytes: &[u8]| {
        let volume = fs::File::options().write(true).open(&node).unwrap();
        volume.write_all_at(bytes, offset as u64).and_then(|()| volume.sync_all()).unwrap();
    };
    let _target = attach(&blank, &node).unwrap();
    put(8 * MIB - 1, &[1]);
    assert!(checked(&site, "db").contains("has data"));
    assert!(!site.cli(&["migrate", "db", "--to", "b-1"]).unwrap().status.success());
    assert_eq!(fs::read(&blank).unwrap().iter().filter(|it| **it != 0).count(), 1);
    put(8 * MIB - 1, &[0]);

    lab.core().shape(Rate::mbit(4)).unwrap();
    let begun = site.cli_json(&["migrate", "db", "--to", "b-1", "--detach"]).unwrap();
    wait_for(|| fs::read(&blank).unwrap()[MIB / 4..MIB / 2] == content[MIB / 4..MIB / 2]);
    site.cli_json(&["cancel", begun["id"].as_str().unwrap()]).unwrap();
    lab.core().shape(Rate::gbit(1)).unwrap();
    wait_for(|| to.state_of("db").is_none() && checked(&site, "db").contains("has data"));
    assert!(fs::read(&blank).unwrap()[..128 << 10].iter().all(|it| *it == 0), "it does not boot");

    put(0, &vec![0; 8 * MIB]);
    assert_moves(&site, "db", "b-1");
    assert!(fs::read(&blank).unwrap() == content);
    let doctor = || site.cli_outcome(&["doctor"]).unwrap().to_string();
    wait_for(|| doctor().contains("its domain has left with a copy of this volume"));
    let left = fs::read(&own).unwrap();
    assert!(left[..128 << 10].iter().all(|it| *it == 0), "the outdated volume does not boot");
    assert!(left[128 << 10..] == content[128 << 10..] && doctor().contains("volume-heads/db-"));
}
