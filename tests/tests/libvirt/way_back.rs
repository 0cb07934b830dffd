//! A disk arrives as it was made, and its domain returns without an operator's help.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rackferry_tests::lab::hold::Point;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::bare::{disk, domain};
use rackferry_tests::libvirt::{DISKS, Libvirts, Release};

use super::blocks::{MIB, noise, start};
use super::same_disks::run;
use super::{CHECK, wait_for};
use crate::common::{libvirt_lab, two_libvirts};

const VM: &str = "web";

fn left(folder: &Path, image: &str) -> Option<PathBuf> {
    let name = format!("/{image}.rackferry-left-");
    let mut paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    paths.find(|path| path.to_string_lossy().contains(&name))
}

#[test]
fn left_images_make_way_and_only_those_without_snapshots_are_deleted() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [here, there] = two_libvirts(&lab);
    let [from, to] = [here.disks().unwrap(), there.disks().unwrap()];
    let agent = ["libvirt.left_mib = 1\n", "libvirt.left_mib = 100\n"];
    let site = Site::up(&lab, Settings { agent, ..Settings::with_libvirt() }).unwrap();
    let disks = ["vda", "vdb"].map(|name| {
        let image = from.join(name);
        let options = "size=32M,cluster_size=128k,preallocation=metadata";
        run("qemu-img", &["create", "-f", "qcow2", "-o", options], &image);
        run("qemu-io", &["-c", "write -P 7 0 2M"], &image);
        fs::set_permissions(&image, Permissions::from_mode(0o640)).unwrap();
        disk(name, "type='qcow2'", &format!("file='{DISKS}/{name}'"), "")
    });
    run("qemu-img", &["snapshot", "-c", "monday"], &from.join("vdb"));
    here.start_xml(VM, &domain(&lab, VM, &disks.concat())).unwrap();
    site.wait_listed(&[VM]).unwrap();
    let says = |command: &[&str], text: &str| {
        String::from_utf8(site.cli(command).unwrap().stdout).unwrap().contains(text)
    };
    let add = r#"{"execute":"block-dirty-bitmap-add","arguments":{"node":"libvirt-1-format","name":"new"}}"#;
    here.virsh(&["qemu-monitor-command", VM, add]).unwrap();
    assert!(says(&["check", VM, "--to", "b-1", "--output", "json"], "bitmap new"));

    let ended = site.cli_json(&["evacuate", "a", "--to", "b", "--yes"]).unwrap();
    wait_for(|| says(&["doctor"], "its copy lacks snapshot monday"));
    wait_for(|| left(&from, "vda").is_none());
    assert!(left(&from, "vdb").is_some());

    site.cli_json(&["restore", ended["id"].as_str().unwrap(), "--yes"]).unwrap();
    assert_eq!(here.state_of(VM).as_deref(), Some("running"));
    let image = from.join("vda");
    run("qemu-io", &["-r", "-U", "-c", "read -P 7 0 2M"], &image);
    assert!(run("qemu-img", &["info", "-U"], &image).contains("cluster_size: 131072"));
    assert!(fs::metadata(&image).unwrap().blocks() * 512 < 4 << 20, "its holes were filled");
    assert_eq!(fs::metadata(&image).unwrap().mode() & 0o7777, 0o640);
    wait_for(|| says(&["host", "show", "b-1"], "left images"));
    assert!(left(&to, "vda").is_some() && !to.join("vda").exists());
}

#[test]
#[ignore = "waits for two looks of the image collector"]
fn a_left_image_stays_once_its_domain_was_restored_and_has_moved_on() {
    let Some(lab) = libvirt_lab(2) else { return };
    let libvirts = Libvirts::start(&lab).unwrap();
    let [a1, a2, b1, _] = libvirts.all() else { panic!("four hosts") };
    let [first, second, _] = [a1, b1, a2].map(|host| host.disks().unwrap());
    let agent = ["libvirt.left_mib = 100\n", "libvirt.left_mib = 1\n"];
    let mut site = Site::up(&lab, Settings { agent, ..Settings::with_libvirt() }).unwrap();
    fs::write(first.join("vda"), vec![2; 2 << 20]).unwrap();
    let disk = disk("vda", "type='raw'", &format!("file='{DISKS}/vda'"), "");
    a1.start_xml(VM, &domain(&lab, VM, &disk)).unwrap();
    site.wait_listed(&[VM]).unwrap();
    site.cli_json(&["migrate", VM, "--to", "b-1"]).unwrap();
    wait_for(|| left(&first, "vda").is_some());

    b1.virsh(&["destroy", VM]).unwrap();
    fs::write(second.join("vda"), vec![1; 2 << 20]).unwrap();
    b1.virsh(&["start", VM]).unwrap();
    wait_for(|| site.cli_code(&["migrate", VM, "--to", "a-2"]).unwrap() == Some(0));
    wait_for(|| !second.join("vda").exists() && left(&second, "vda").is_none());

    site.set_agents([agent[1]; 2]);
    site.restart_agent("a-1").unwrap();
    wait_for(|| lab.printed("agent-a-1").contains("not known to run from a copy of it"));
    assert!(left(&first, "vda").is_some());
}

#[test]
#[ignore = "a further lab"]
fn a_left_image_stays_if_it_was_written_while_its_old_copy_waited() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [here, _there] = two_libvirts(&lab);
    let from = here.disks().unwrap();
    let agent = ["libvirt.left_mib = 1\n"; 2];
    let site = Site::up(&lab, Settings { agent, ..Settings::with_libvirt() }).unwrap();
    let disks = ["vda", "vdb"].map(|name| {
        fs::write(from.join(name), vec![2; 2 << 20]).unwrap();
        disk(name, "type='raw'", &format!("file='{DISKS}/{name}'"), "")
    });
    here.start_xml(VM, &domain(&lab, VM, &disks.concat())).unwrap();
    site.wait_listed(&[VM]).unwrap();
    let hold = lab.arm("a-1", Point::ReleaseDue).unwrap();
    site.cli_json(&["migrate", VM, "--to", "b-1", "--detach"]).unwrap();
    hold.wait(CHECK).unwrap();
    let restored = vec![1; 2 << 20];
    fs::write(from.join("vda"), &restored).unwrap();
    drop(hold);

    let doctor = || site.cli_outcome(&["doctor"]).unwrap().to_string();
    wait_for(|| doctor().contains("nothing proves that nobody has written it"));
    wait_for(|| !from.join("vdb").exists() && left(&from, "vdb").is_none());
    assert!(fs::read(left(&from, "vda").unwrap()).unwrap() == restored);
}

#[test]
#[ignore = "waits for a look of the image collector"]
fn a_host_keeps_only_the_newest_image_of_a_domain_that_comes_and_goes() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [here, there] = two_libvirts(&lab);
    let [from, _] = [here.disks().unwrap(), there.disks().unwrap()];
    let agent = ["libvirt.left_mib = 100\n"; 2];
    let site = Site::up(&lab, Settings { agent, ..Settings::with_libvirt() }).unwrap();
    fs::write(from.join("vda"), vec![2; 2 << 20]).unwrap();
    let disk = disk("vda", "type='raw'", &format!("file='{DISKS}/vda'"), "");
    here.start_xml(VM, &domain(&lab, VM, &disk)).unwrap();
    site.wait_listed(&[VM]).unwrap();
    let migrate = |to| wait_for(|| site.cli_code(&["migrate", VM, "--to", to]).unwrap() == Some(0));
    migrate("b-1");
    migrate("a-1");
    let older = left(&from, "vda").unwrap();
    migrate("b-1");
    wait_for(|| !older.exists());
    assert!(left(&from, "vda").is_some());
}

#[test]
#[ignore = "waits for two looks of the image collector"]
fn a_left_image_is_no_problem_once_virsh_has_brought_its_domain_back_onto_it() {
    let Some(lab) = libvirt_lab(1) else { return };
    let libvirts = Libvirts::start(&lab).unwrap();
    let [here, there] = libvirts.all() else { panic!("two hosts") };
    let [from, _] = [here.disks().unwrap(), there.disks().unwrap()];
    let agent = ["libvirt.left_mib = 100\n"; 2];
    let site = Site::up(&lab, Settings { agent, ..Settings::with_libvirt() }).unwrap();
    fs::write(from.join("vda"), vec![2; 2 << 20]).unwrap();
    // An overlay keeps the left image from being renamed.
    let overlay = ["create", "-f", "qcow2", "-F", "raw", "-b", "vda"];
    run("qemu-img", &overlay, &from.join("clone"));
    let disk = disk("vda", "type='raw'", &format!("file='{DISKS}/vda'"), "");
    here.start_xml(VM, &domain(&lab, VM, &disk)).unwrap();
    site.wait_listed(&[VM]).unwrap();
    let is_named = || site.cli_outcome(&["doctor"]).unwrap().to_string().contains("is not renamed");
    site.cli_json(&["migrate", VM, "--to", "b-1"]).unwrap();
    wait_for(is_named);

    libvirts.migrate_with(VM, &there.host, &here.host, &["--copy-storage-all"]).unwrap();
    wait_for(|| !is_named());
    assert!(from.join("vda").exists() && left(&from, "vda").is_none());
}

/// libvirt 11.3 does not give the XML of an arriving domain.
#[test]
#[ignore = "needs `cargo xtask setup --libvirts`"]
fn a_domain_leaves_while_another_arrives() {
    let Some(lab) = libvirt_lab(2) else { return };
    let libvirts = Libvirts::start_with(&lab, Release::V11_3).unwrap();
    let [a1, _, b1, b2] = libvirts.all() else { panic!("four hosts") };
    let [first, second, _] = [a1, b1, b2].map(|host| host.disks().unwrap());
    let agent = ["libvirt.left_mib = 1\n"; 2];
    let site = Site::up(&lab, Settings { agent, ..Settings::with_libvirt() }).unwrap();
    start(&site, a1, "slow", "qcow2", &noise(1, 32 * MIB));
    start(&site, b1, VM, "qcow2", &noise(2, 2 * MIB));
    lab.core().shape(Rate::mbit(2)).unwrap();
    site.cli_json(&["migrate", "slow", "--to", "b-1", "--detach"]).unwrap();
    wait_for(|| b1.state_of("slow").is_some());
    site.cli_json(&["migrate", VM, "--to", "b-2"]).unwrap();
    wait_for(|| !second.join(VM).exists());
    assert_eq!(b1.state_of("slow").as_deref(), Some("paused"));
    lab.core().shape(Rate::gbit(1)).unwrap();
    wait_for(|| !first.join("slow").exists() && left(&first, "slow").is_none());
    assert_eq!(lab.fallbacks(), [""; 0]);
}
