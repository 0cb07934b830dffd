//! A domain gets onto no network disk that may be another one than its own: a copy at the same address,
//! or an image that has got the name of its own.

use std::fs;

use rackferry_test_support::Wait;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::Libvirt;
use rackferry_tests::libvirt::bare::domain;
use rackferry_tests::libvirt::san::{self, Ceph, SERVER, San};
use rackferry_tests::{Lab, procs};
use serde_json::Value;

use super::blocks::{MIB, noise};
use super::network::{file, network_lab, said, start};
use super::{CHECK, wait_for};
use crate::common::two_libvirts;

const REFUSED: &str = "this host refuses unproved disks";

/// Waits until a-1 has saved a domain's definition, or an obstacle with these words.
#[track_caller]
fn await_saved(lab: &Lab, name: &str, obstacle: Option<&str>) {
    let is_of_it = |it: &&str| it.contains("saved for a restart") && it.contains(name);
    let words = obstacle.unwrap_or("obstacle=\"\"");
    wait_for(|| {
        lab.printed("agent-a-1").lines().rfind(is_of_it).is_some_and(|it| it.contains(words))
    });
}

/// Settings with which only b-1 refuses unproved disks.
fn strict() -> Settings {
    Settings { agent: ["", "unproved_disks = 'refuse'\n"], ..Settings::with_libvirt() }
}

/// Cuts the power of a-1, and gives the ends of its restarts.
fn recover(site: &mut Site<'_>, dead: &mut Libvirt<'_>) -> impl Fn(&str) -> Value + use<> {
    site.kill_agent("a-1").unwrap();
    dead.cut_power().unwrap();
    let order = ["recover", "a-1", "--force", "--as-saved"];
    // The coordinator may not have noticed the agent's end yet.
    let ended =
        || Some(site.cli_outcome(&order).unwrap()["restarts"].take()).filter(Value::is_array);
    let restarts = Wait::within(CHECK).find(ended).unwrap();
    move |name| restarts.as_array().unwrap().iter().find(|it| it["vm"] == name).unwrap().clone()
}

#[track_caller]
fn assert_down(restart: &Value, why: &str) {
    assert!(restart["state"] == "failed" && restart.to_string().contains(why), "{restart:#}");
}

/// Makes a host's only secret private. It keeps its value.
fn hide_secret(lab: &Lab, host: &Libvirt<'_>) {
    let script = r#"uuid=$(virsh -q -c "$0" secret-list | awk '{print $1}')
        virsh -c "$0" secret-dumpxml "$uuid" | sed "s/private='no'/private='yes'/" >"$1"
        virsh -c "$0" secret-define "$1""#;
    procs::shell(script, &[host.uri().as_ref(), &lab.folder().join("private.xml")]).unwrap();
}

#[test]
#[ignore = "needs `cargo xtask setup --network`"]
fn a_strict_host_takes_no_domain_whose_network_disks_are_unproved() {
    let Some(lab) = network_lab() else { return };
    let san = San::connect(&lab).unwrap();
    let ceph = san.ceph(SERVER).unwrap();
    let [mut here, there] = two_libvirts(&lab);
    [&here, &there].into_iter().for_each(|host| ceph.give_secret(host).unwrap());
    let disk = file(&lab, "disk", &noise(1, MIB));
    let (nbd, iscsi) = (san.nbd(&disk).unwrap(), san.iscsi(&disk).unwrap());
    let mut site = Site::up(&lab, strict()).unwrap();
    for name in ["proved", "hidden"] {
        ceph.import(&disk, name).unwrap();
    }
    for (name, source) in [
        ("proved", ceph.source("proved")),
        ("hidden", ceph.source("hidden")),
        ("medium", format!("{}<readonly/>", nbd.source)),
        ("on-nbd", nbd.source.clone()),
        ("on-iscsi", iscsi.source.clone()),
    ] {
        start(&site, &here, name, &san::disk("vda", "none", &source), &[1]);
        await_saved(&lab, name, None);
    }
    start(&site, &here, "next-start", "", &[1]);
    let later = file(&lab, "later.xml", san::disk("vda", "none", &nbd.source).as_bytes());
    here.virsh(&["attach-device", "next-start", later.to_str().unwrap(), "--config"]).unwrap();
    let off = domain(&lab, "shut-off", &san::disk("vda", "none", &nbd.source));
    fs::write(lab.folder().join("off.xml"), off).unwrap();
    here.virsh(&["define", lab.folder().join("off.xml").to_str().unwrap()]).unwrap();

    for name in ["proved", "medium"] {
        assert_eq!(site.cli_json(&["migrate", name, "--to", "b-1"]).unwrap()["phase"], "done");
    }
    hide_secret(&lab, &there);
    for (name, fix) in [
        ("next-start", "unproved_disks"),
        ("on-nbd", "unproved_disks"),
        ("on-iscsi", "unproved_disks"),
        ("hidden", "same_ceph"),
    ] {
        assert_eq!(site.cli_code(&["check", name, "--to", "b-1"]).unwrap(), Some(3), "{name}");
        let why = said(&site, &["migrate", name, "--to", "b-1"]);
        assert!(why.contains(REFUSED) && why.contains(fix), "{why}");
        assert_eq!(there.state_of(name), None);
    }
    wait_for(|| {
        let checked = site.cli_outcome(&["check", "a-1", "--to", "b-1"]).unwrap();
        checked["unmanaged"].to_string().contains(REFUSED)
    });
    assert_eq!(lab.fallbacks(), [""; 0]);

    let restart = recover(&mut site, &mut here);
    ["on-nbd", "on-iscsi", "hidden"].into_iter().for_each(|it| assert_down(&restart(it), REFUSED));
    site.stop_agent("b-1").unwrap();
    site.set_agents(["", "unproved_disks = 'warn'\n"]);
    site.start_agent("b-1").unwrap();
    wait_for(|| {
        site.cli(&["recover", "a-1"]).unwrap();
        there.state_of("on-nbd").as_deref() == Some("running")
    });
}

/// An overlay on NBD, whose base is the snapshot `s` of an image at Ceph.
fn on_snapshot(ceph: &Ceph, overlay: &str, image: &str) -> String {
    let base = ceph.source(image).replace("<host", "<snapshot name='s'/><host");
    format!(
        "<disk type='network'><driver name='qemu' type='qcow2' cache='none'/>{overlay}
         <backingStore type='network'><format type='raw'/>{base}<backingStore/></backingStore>
         <target dev='vda' bus='virtio'/></disk>"
    )
}

#[test]
#[ignore = "needs `cargo xtask setup --network`"]
fn no_domain_is_restarted_from_an_image_that_has_got_the_name_of_its_own() {
    let Some(lab) = network_lab() else { return };
    let san = San::connect(&lab).unwrap();
    let ceph = san.ceph(SERVER).unwrap();
    let [mut dead, new] = two_libvirts(&lab);
    [&dead, &new].into_iter().for_each(|host| ceph.give_secret(host).unwrap());
    let mut site = Site::up(&lab, strict()).unwrap();
    let disk = file(&lab, "disk", &noise(1, MIB));
    let rbd = |line: String| drop(ceph.run(&format!("rbd {line}")).unwrap());
    let rename = |name: &str| rbd(format!("rename vms/{name} vms/{name}-old"));
    let begin = |host: &Libvirt<'_>, name: &str| {
        ceph.import(&disk, name).unwrap();
        let devices = san::disk("vda", "none", &ceph.source(name));
        host.start_xml(name, &domain(&lab, name, &devices)).unwrap();
    };
    ["untouched", "before-save", "after-save"].into_iter().for_each(|name| begin(&dead, name));
    let overlay = lab.folder().join("overlay");
    procs::shell(r#"qemu-img create -q -f qcow2 "$0" 1M; truncate -s 4M "$0""#, &[&overlay])
        .unwrap();
    let nbd = san.nbd(&overlay).unwrap();
    ceph.import(&disk, "base").unwrap();
    rbd("snap create vms/base@s".to_owned());
    start(&site, &dead, "on-snapshot", &on_snapshot(&ceph, &nbd.source, "base"), &[1]);
    for name in ["untouched", "before-save", "after-save", "on-snapshot"] {
        await_saved(&lab, name, None);
    }

    // The next agent has only the notes of this one, and nothing of the domains that start now.
    site.stop_agent("a-1").unwrap();
    ["never-seen", "nameless"].into_iter().for_each(|name| begin(&dead, name));
    ["before-save", "never-seen", "nameless"].into_iter().for_each(rename);
    ["before-save", "never-seen"].into_iter().for_each(|name| ceph.import(&disk, name).unwrap());
    rbd("snap create vms/base@backup".to_owned());
    site.start_agent("a-1").unwrap();
    let why = "does not lead to the image that it runs on";
    ["never-seen", "nameless"].into_iter().for_each(|name| await_saved(&lab, name, Some(why)));
    // The coordinator asks again only when it has stored the last answer.
    dead.start_xml("last", &domain(&lab, "last", "")).unwrap();
    await_saved(&lab, "last", None);
    site.kill_agent("a-1").unwrap();
    rename("after-save");
    ["nameless", "after-save"].into_iter().for_each(|name| ceph.import(&disk, name).unwrap());
    rbd("snap rename vms/base@s vms/base@old".to_owned());
    rbd("snap create vms/base@s".to_owned());

    let restart = recover(&mut site, &mut dead);
    assert_eq!(restart("untouched")["state"], "started");
    assert_down(&restart("before-save"), "is another image here");
    assert_down(&restart("never-seen"), why);
    assert_down(&restart("nameless"), why);
    assert_down(&restart("after-save"), "is another image here");
    assert_down(&restart("on-snapshot"), "another snapshot has got the name");
    let listed = new.virsh(&["list", "--all", "--name"]).unwrap();
    assert_eq!(Vec::from_iter(listed.split_whitespace().filter(|it| *it != "last")), ["untouched"]);

    rbd("rm --no-progress vms/before-save".to_owned());
    rbd("rename vms/before-save-old vms/before-save".to_owned());
    site.cli(&["recover", "a-1"]).unwrap();
    assert_eq!(new.state_of("before-save").as_deref(), Some("running"));
}
