//! Domains of each kind, with their own disks, are protected and evacuated.

use std::process::Command;

use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::{self, Release};
use rackferry_tests::{Lab, Topology};

use super::list::{Boot, Kind};
use super::{GROUP, Stage, chosen, files, named, own, wait_for};

/// Kinds that cannot be protected, with words of the reason.
const REFUSED: [(&str, &str); 4] = [
    ("no-bridge", "br-here"),
    ("folder", "folder of its host"),
    ("shmem", "ivshmem"),
    ("nova", "OpenStack"),
];

#[test]
fn common_kinds_of_domains_fail_over() {
    if libvirt::is_here("common_kinds_of_domains_fail_over") {
        assert_eq!(fail_over(&named(&["local", "transient", "uefi"])), [""; 0]);
    }
}

#[test]
#[ignore = "takes minutes"]
fn every_kind_of_domain_fails_over_or_is_refused() {
    if libvirt::is_here("every_kind_of_domain_fails_over_or_is_refused") {
        let kinds = chosen();
        assert_eq!(kinds.chunks(GROUP).flat_map(fail_over).collect::<Vec<_>>(), [""; 0]);
        let refused = kinds.iter().filter(|kind| REFUSED.iter().any(|it| it.0 == kind.name));
        println!("{} of {} kinds are refused", refused.count(), kinds.len());
    }
}

/// Returns what has gone wrong.
fn fail_over(kinds: &[Kind]) -> Vec<String> {
    let lab = Lab::up(&Topology::of(1)).unwrap();
    let stage = Stage::new(&lab, libvirt::QEMU, Release::default());
    if kinds.iter().any(|kind| kind.devices.contains("<encryption")) {
        stage.files.encrypt(&stage.hosts);
    }
    let settings = Settings { may_have: &["virtio-rng-pci"], ..Settings::with_libvirt() };
    let site = Site::up(&lab, Settings { qemu: [libvirt::QEMU; 2], ..settings }).unwrap();
    let listed = || site.cli_json(&["vm", "list"]).unwrap()["vms"][0]["name"].clone();
    let mut faults = Vec::new();
    for (number, &kind) in kinds.iter().enumerate() {
        stage.start(&[kind], &[stage.xml(&kind, number)]);
        wait_for(|| listed().is_string());
        let check = site.cli_outcome(&["check", "a", "--protect"]).unwrap();
        let outcome = evacuate(&stage, &site, &kind, listed().as_str().unwrap());
        println!("{}: {outcome:?}", kind.name);
        match (outcome, REFUSED.iter().find(|(name, _)| *name == kind.name)) {
            (Ok(()), None) if check["result_code"] == 0 => {}
            (Err(why), Some((_, words)))
                if why.contains(words)
                    && check["result_code"] == 3
                    && check.to_string().contains(words) => {}
            (outcome, _) => {
                println!("FAULT {check}");
                faults.push(format!("{}: {outcome:?}", kind.name));
            }
        }
        stage.clear(&[kind]);
        wait_for(|| listed().is_null());
    }
    drop(site);
    drop(stage);
    let is_due = |line: &str| line.contains("display_on_loopback") && line.contains("vnc-here");
    faults.extend(lab.fallbacks().into_iter().filter(|line| !is_due(line)));
    lab.down().unwrap();
    faults
}

/// An error if it is refused; then it is as it was.
fn evacuate(stage: &Stage<'_>, site: &Site<'_>, kind: &Kind, vm: &str) -> Result<(), String> {
    let ([from, to], name) = (&stage.hosts, kind.name);
    let was = own(from, kind);
    if let Err(refusal) = site.cli_json(&["protect", vm]) {
        wait_for(|| own(from, kind) == was && to.state_of(name).is_none());
        return Err(refusal.to_string());
    }
    let moved = site.cli_outcome(&["evacuate", "a", "--to", "b", "--yes"]).unwrap();
    assert_eq!(moved["result_code"], 0, "{name}: {moved:#}");
    site.cli_json(&["unprotect", vm]).unwrap();
    site.cli_json(&["uncordon", "a"]).unwrap();
    assert_eq!([from.state_of(name), to.state_of(name)], [None, Some("running".into())], "{name}");
    wait_for(|| own(to, kind).1 == was.1);
    assert_eq!(own(to, kind), was, "{name}");
    if kind.boot != Boot::LocalOverlay {
        let mut stale = stage.files.disk(kind, from).into_os_string();
        stale.push(".rackferry-stale");
        files::run(
            Command::new("qemu-img")
                .args(["compare", "-U"])
                .arg(stale)
                .arg(stage.files.disk(kind, to)),
        );
    }
    Ok(())
}
