//! Shared storage serves a rack for as long as the inventory names it.

use std::fs;

use rackferry_tests::image;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::DISKS;
use rackferry_tests::libvirt::bare::{disk, domain};

use super::wait_for;
use crate::common::{libvirt_lab, two_libvirts};

const BYTES: u64 = 8 << 20;

#[test]
fn the_storage_of_the_inventory_is_read_and_reported() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [here, there] = two_libvirts(&lab);
    let [from, _] = [here.disks().unwrap(), there.disks().unwrap()];
    let mut noise = vec![0; BYTES as usize];
    blake3::Hasher::new().finalize_xof().fill(&mut noise);
    let shared = lab.folder().join("near");
    fs::create_dir(&shared).unwrap();
    fs::write(shared.join("template"), &noise).unwrap();
    fs::write(from.join("vda"), &noise).unwrap();
    let site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    let import = |storage: &str| {
        let file = lab.folder().join("inventory.yaml");
        let a = "{name: a, hosts: [{name: a-1}]}";
        let b = format!("{{name: b, hosts: [{{name: b-1}}], storage: [{storage}]}}");
        fs::write(&file, format!("version: 1\nracks: [{a}, {b}]\n")).unwrap();
        site.cli_json(&["inventory", "import", &image::text(&file)]).unwrap();
    };
    import(&image::text(&shared));
    let disk = disk("vda", "type='raw'", &format!("file='{DISKS}/vda'"), "");
    here.start_xml("web", &domain(&lab, "web", &disk)).unwrap();
    site.wait_listed(&["web"]).unwrap();
    lab.wait_indexed(&there.host, "/template").unwrap();
    let digests = fs::read_dir(lab.folder().join("b-1/state/digests")).unwrap();
    let digests: Vec<_> = digests.map(|entry| entry.unwrap().path()).collect();

    let moved = site.cli_json(&["migrate", "web", "--to", "b-1"]).unwrap();
    let bytes = |key: &str| moved["saving"][key].as_u64().unwrap();
    assert!(
        bytes("storage_bytes") > BYTES / 2 && bytes("disk_wire_bytes") < BYTES / 2,
        "{moved:#}"
    );

    import("");
    wait_for(|| !digests.iter().any(|file| file.exists()));
}
