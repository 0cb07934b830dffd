//! Missing base images and the disks of shut-off domains are copied as files.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use rackferry_tests::bench::limit;
use rackferry_tests::lab::hold::Point;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::bare::{disk, domain};
use rackferry_tests::libvirt::{DISKS, Libvirts};

use super::blocks::noise;
use super::off::define;
use super::same_disks::run;
use super::{CHECK, has_ended, wait_for};
use crate::common::{libvirt_lab, two_libvirts};

const BASE_BYTES: usize = 16 << 20;

/// Makes an image on `base`; what a domain's XML has of it.
fn overlay(folder: &Path, name: &str) -> String {
    let image = folder.join(name);
    run("qemu-img", &["create", "-q", "-f", "qcow2", "-F", "raw", "-b", "base"], &image);
    run("qemu-io", &["-c", "write -P 2 1M 64k"], &image);
    disk("vda", "type='qcow2'", &format!("file='{DISKS}/{name}'"), "")
}

/// Makes a compressed image that takes more than half as much as the base.
fn compressed(image: &Path) {
    let raw = image.with_extension("raw");
    let content: Vec<u8> = noise(2, BASE_BYTES).iter().map(|byte| byte % 64).collect();
    fs::write(&raw, content).unwrap();
    run("qemu-img", &["convert", "-c", "-f", "raw", "-O", "qcow2", raw.to_str().unwrap()], image);
    fs::remove_file(raw).unwrap();
}

fn wait_checked(site: &Site<'_>, text: &str) {
    wait_for(|| site.cli_outcome(&["check", "a", "--to", "b"]).unwrap().to_string().contains(text));
}

#[test]
fn a_base_crosses_once_and_a_shut_off_domain_moves_whole_and_returns() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [here, there] = two_libvirts(&lab);
    let [from, to] = [here.disks().unwrap(), there.disks().unwrap()];
    let base = noise(1, BASE_BYTES);
    fs::write(from.join("base"), &base).unwrap();
    // The target has this disk under another name, so it does not cross.
    compressed(&from.join("cloud"));
    fs::copy(from.join("cloud"), to.join("twin")).unwrap();
    let cloud = disk("vdb", "type='qcow2'", &format!("file='{DISKS}/cloud'"), "");
    define(&lab, &here, "off", ("", &[overlay(&from, "off"), cloud].concat()));
    run("qemu-img", &["snapshot", "-c", "monday"], &from.join("off"));
    fs::set_permissions(from.join("off"), Permissions::from_mode(0o640)).unwrap();
    let image = fs::read(from.join("off")).unwrap();
    here.start_xml("web", &domain(&lab, "web", &overlay(&from, "web"))).unwrap();
    let agent = ["libvirt.left_mib = 100\n"; 2];
    let site = Site::up(&lab, Settings { agent, ..Settings::with_libvirt() }).unwrap();
    site.wait_listed(&["web"]).unwrap();
    wait_checked(&site, "off is copied whole");
    wait_checked(&site, "base is copied here");
    lab.wait_indexed(&there.host, "/twin").unwrap();

    site.import_inventory(&limit::inventory(&lab, Rate::gbit(10))).unwrap();
    let slowly = ["plan", "a", "--to", "b", "--exclude", "web", "--link-limit", "all=1Mbit"];
    let plan = site.cli_outcome(&slowly).unwrap();
    let seconds = plan["definitions"][0]["disk_bytes"].as_f64().unwrap() / 125e3;
    assert!(plan["forecast"]["seconds"]["expected"].as_f64() >= Some(seconds), "{plan:#}");

    let before = lab.core().bytes().unwrap();
    let ended = site.cli_json(&["evacuate", "a", "--to", "b", "--yes"]).unwrap();
    let bases = (lab.core().bytes().unwrap() - before).total() as f64 / BASE_BYTES as f64;
    assert!(bases < 1.5, "{bases}");
    // Whichever of both domains has brought the base.
    assert!(
        ended["totals"]["saving"]["disk_wire_bytes"].as_u64() > Some(BASE_BYTES as u64 / 2),
        "{ended:#}"
    );
    assert!(ended["definitions"][0]["disk_bytes"].as_u64() >= Some(64 << 10), "{ended:#}");
    assert_eq!(there.state_of("web").as_deref(), Some("running"));
    assert_eq!(there.state_of("off").as_deref(), Some("shut off"));
    assert!(fs::read(to.join("base")).unwrap() == base);
    assert!(fs::read(to.join("off")).unwrap() == image);
    assert!(fs::read(to.join("cloud")).unwrap() == fs::read(to.join("twin")).unwrap());
    assert_eq!(fs::metadata(to.join("off")).unwrap().mode() & 0o7777, 0o640);

    wait_for(|| ["web", "off", "cloud"].iter().all(|name| !from.join(name).exists()));
    site.cli_json(&["restore", ended["id"].as_str().unwrap(), "--yes"]).unwrap();
    assert!(fs::read(from.join("off")).unwrap() == image);
    here.virsh(&["start", "off"]).unwrap();
    assert_eq!(lab.fallbacks(), [""; 0]);
}

/// `doctor` would advise to abort it, and to restart libvirt.
#[test]
#[ignore = "waits for longer than a job may stand still"]
fn a_migration_that_waits_for_its_base_is_not_called_stuck() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [here, there] = two_libvirts(&lab);
    let [from, _] = [here.disks().unwrap(), there.disks().unwrap()];
    fs::write(from.join("base"), noise(1, BASE_BYTES)).unwrap();
    here.start_xml("web", &domain(&lab, "web", &overlay(&from, "web"))).unwrap();
    let site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    wait_checked(&site, "base is copied here");
    let hold = lab.arm("b-1", Point::LinkDue).unwrap();
    site.cli_json(&["migrate", "web", "--to", "b-1", "--detach"]).unwrap();
    hold.wait(CHECK).unwrap();
    std::thread::sleep(Duration::from_secs(45));
    let doctor = site.cli_outcome(&["doctor"]).unwrap().to_string();
    assert!(!doctor.contains("migration job"), "{doctor}");
    drop(hold);
    wait_for(|| there.state_of("web").as_deref() == Some("running"));
    assert_eq!(lab.fallbacks(), [""; 0]);
}

#[test]
#[ignore = "needs four hosts"]
fn a_base_crosses_once_for_several_hosts() {
    let Some(lab) = libvirt_lab(2) else { return };
    let libvirts = Libvirts::start(&lab).unwrap();
    let [a1, _, b1, b2] = libvirts.all() else { panic!("four hosts") };
    let [from, targets @ ..] = [a1, b1, b2].map(|host| host.disks().unwrap());
    // More than an agent keeps in memory.
    let base = noise(1, 5 * BASE_BYTES);
    fs::write(from.join("base"), &base).unwrap();
    let site = &Site::up(&lab, Settings::with_libvirt()).unwrap();
    let names = ["one", "two", "three"];
    for name in names {
        a1.start_xml(name, &domain(&lab, name, &overlay(&from, name))).unwrap();
    }
    site.wait_listed(&names).unwrap();
    let before = lab.core().bytes().unwrap();
    std::thread::scope(|scope| {
        for (name, to) in names.into_iter().zip(["b-1", "b-1", "b-2"]) {
            scope.spawn(move || site.cli_json(&["migrate", name, "--to", to]).unwrap());
        }
    });
    let bases = (lab.core().bytes().unwrap() - before).total() as f64 / base.len() as f64;
    assert!(bases < 1.25, "{bases}");
    assert!(targets.iter().all(|to| fs::read(to.join("base")).unwrap() == base));
}

#[test]
#[ignore = "takes a minute"]
fn an_interrupted_copy_leaves_the_domain_at_home_and_nothing_on_its_target() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [here, there] = two_libvirts(&lab);
    let [from, to] = [here.disks().unwrap(), there.disks().unwrap()];
    let disks = ["vda", "vdb"].map(|name| {
        fs::write(from.join(name), [1; 512]).unwrap();
        disk(name, "type='raw'", &format!("file='{DISKS}/{name}'"), "")
    });
    define(&lab, &here, "off", ("", &disks.concat()));
    let mut site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    for fault in 0..3 {
        fs::write(from.join("vda"), noise(fault, BASE_BYTES)).unwrap();
        wait_checked(&site, "vda is copied whole");
        lab.core().shape(Rate::mbit(8)).unwrap();
        let order = ["evacuate", "a", "--to", "b", "--yes", "--detach", "--no-cordon"];
        let begun = site.cli_patient(&order).unwrap();
        let id = begun["id"].as_str().unwrap();
        // The last disk goes first.
        let half = to.join(".vda.rackferry-unnamed");
        wait_for(|| to.join("vdb").exists() && fs::metadata(&half).is_ok_and(|it| it.blocks() > 0));
        match fault {
            0 => drop(site.cli_json(&["cancel", id]).unwrap()),
            1 => fs::write(from.join("vdb"), [2; 512]).unwrap(),
            _ => {
                site.kill_agent("b-1").unwrap();
                assert!(half.exists(), "it may be all that is left of that disk");
                fs::write(&half, "salvaged").unwrap();
                site.start_agent("b-1").unwrap();
            }
        }
        lab.core().shape(Rate::gbit(1)).unwrap();
        wait_for(|| has_ended(&site, id));
        assert!(here.state_of("off").is_some() && there.state_of("off").is_none(), "{fault}");
        assert!(!to.join("vda").exists() && !to.join("vdb").exists(), "{fault}");
        let kept = fs::read(&half).ok().map(|it| it == b"salvaged");
        assert_eq!(kept, (fault == 2).then_some(true), "{fault}");
    }
}
