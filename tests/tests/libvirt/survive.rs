//! A domain with autostart outlives its host: by its backup, or by a restart.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use rackferry_tests::Lab;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::{self, Libvirt};
use rackferry_tests::trials::faults::strike::qemus;
use rustix::process::{Signal, kill_process};
use serde_json::Value;

use super::guards::saved_changes;
use super::kinds::guest;
use super::power::{NAME, disk, is_settled, running, xml};
use super::wait_for;
use crate::common::libvirt_lab;

fn up<'a>(lab: &'a Lab, coordinator: &'static str) -> ([Libvirt<'a>; 2], Site<'a>) {
    let hosts = [lab.host("a", 1), lab.host("b", 1)].map(|host| Libvirt::start(lab, host).unwrap());
    hosts[1].disks().unwrap();
    fs::write(disk(&hosts[0]), guest::disk()).unwrap();
    let settings = Settings { coordinator, ..Settings::with_libvirt() };
    (hosts, Site::up(lab, settings).unwrap())
}

fn cut_power(site: &mut Site<'_>, host: &mut Libvirt<'_>) {
    site.kill_agent(&host.host.name()).unwrap();
    host.cut_power().unwrap();
}

fn autostarts(host: &Libvirt<'_>) -> bool {
    host.virsh(&["list", "--all", "--autostart", "--name"]).unwrap() == NAME
}

fn definition(host: &Libvirt<'_>) -> Option<String> {
    host.virsh(&["dumpxml", "--inactive", NAME]).ok()
}

/// libvirt refuses to undefine a domain with a snapshot, unless it is told to forget that.
fn describe_snapshot(lab: &Lab, host: &Libvirt<'_>) {
    let file = lab.folder().join("snapshot.xml");
    let head = "<name>monday</name><state>shutoff</state><creationTime>1</creationTime>";
    let xml = format!("<domainsnapshot>{head}{}</domainsnapshot>", definition(host).unwrap());
    fs::write(&file, xml).unwrap();
    host.virsh(&["snapshot-create", NAME, file.to_str().unwrap(), "--redefine"]).unwrap();
}

fn is_protected_on(site: &Site<'_>, host: &str) -> bool {
    let vm = &site.cli_json(&["protection", "list"]).unwrap()["protections"][0];
    vm["state"] == "protected" && vm["host"] == host
}

#[test]
fn a_protected_domain_survives_crashes_but_not_its_operator() {
    let Some(lab) = libvirt_lab(1) else { return };
    let (mut hosts, mut site) = up(&lab, "");
    hosts[0].start_xml(NAME, &xml(&lab)).unwrap();
    hosts[0].virsh(&["autostart", NAME]).unwrap();
    site.wait_listed(&[NAME]).unwrap();
    site.cli_json(&["protect", NAME, "--mode", "full"]).unwrap();
    assert!(site.detach_vm(lab.host("a", 1), NAME).is_err());
    hosts[0].virsh(&["desc", NAME, "--config", "--title", "changed"]).unwrap();
    let changed = definition(&hosts[0]);
    let without_bar = |xml: String| {
        Vec::from_iter(xml.lines().filter(|it| !it.contains("must not start"))).join("\n")
    };
    wait_for(|| definition(&hosts[1]).map(without_bar) == changed && is_protected_on(&site, "a-1"));

    cut_power(&mut site, &mut hosts[0]);
    wait_for(|| running(&hosts)[1] && autostarts(&hosts[1]));
    hosts[0].boot_again().unwrap();
    assert_eq!(running(&hosts), [false, true]);
    site.start_agent("a-1").unwrap();
    wait_for(|| is_protected_on(&site, "b-1"));

    kill_process(hosts[1].pid_of(NAME).unwrap(), Signal::KILL).unwrap();
    wait_for(|| is_protected_on(&site, "a-1"));

    hosts[0].virsh(&["destroy", NAME]).unwrap();
    wait_for(|| hosts[1].state_of(NAME).is_none() && autostarts(&hosts[0]));
    assert_eq!((running(&hosts), definition(&hosts[0])), ([false; 2], changed));
    assert_eq!(fs::read(disk(&hosts[0])).unwrap(), guest::disk());
    assert_eq!(lab.fallbacks(), [""; 0]);
    drop((site, hosts));
    lab.down().unwrap();
}

#[test]
fn a_fenced_hosts_vms_are_restarted_and_its_autostart_is_undone() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [fence, shared, own] = ["fence", "web.img", "own.img"].map(|it| lab.folder().join(it));
    fs::write(&fence, "#!/bin/sh\ncat \"$0.$1.$2\"\n").unwrap();
    fs::set_permissions(&fence, Permissions::from_mode(0o755)).unwrap();
    let (mut hosts, mut site) = up(&lab, format!("[recovery]\nfence = {fence:?}\n").leak());
    [&shared, &own].iter().for_each(|image| fs::write(image, guest::disk()).unwrap());
    // Without a lock on its image, as on storage that has none.
    let web = xml(&lab).replace(libvirt::DISKS, lab.folder().to_str().unwrap());
    site.kill_agent("a-1").unwrap();
    let more = "<shareable/></disk><graphics type='vnc' passwd='hunter2'/>";
    hosts[0].start_xml(NAME, &web.replace("</disk>", more)).unwrap();
    hosts[0].virsh(&["autostart", NAME]).unwrap();
    hosts[0].start_xml("local", &xml(&lab).replace(">web<", ">local<")).unwrap();
    site.start_agent("a-1").unwrap();
    site.wait_listed(&[NAME, "local"]).unwrap();
    let spec =
        format!("name = 'own'\naccel = 'tcg'\nmemory = '64MiB'\ndisk = [{{ path = {own:?} }}]");
    site.start_spec(lab.host("a", 1), "own", &spec).unwrap();
    wait_for(|| lab.printed("agent-a-1").matches("saved for a restart").count() >= 3);
    assert_eq!(site.cli_code(&["recover", "a-1", "--force"]).unwrap(), Some(3));

    let was = definition(&hosts[0]);
    describe_snapshot(&lab, &hosts[0]);
    cut_power(&mut site, &mut hosts[0]);
    for qemu in qemus(&lab).unwrap().iter().filter(|qemu| qemu.vm == "own") {
        kill_process(qemu.pid, Signal::KILL).unwrap();
    }
    wait_for(|| site.cli_json(&["recover", "a-1"]).unwrap_err().to_string().contains("not fenced"));
    assert_eq!(hosts[1].state_of(NAME), None);
    fs::write(lab.folder().join("fence.a-1.off"), "off\n").unwrap();
    // The agent of a lab closes its connection, as in a crash.
    let restarts = site.cli_outcome(&["recover", "a-1", "--as-saved"]).unwrap()["restarts"].take();
    assert!(restarts[2].to_string().contains("--stays-off"), "{restarts:#}");
    assert_eq!(hosts[1].state_of(NAME), None);
    // The operator breaks this word below.
    let restarts = site.cli_outcome(&["recover", "a-1", "--stays-off"]).unwrap()["restarts"].take();
    let states: Vec<&Value> = (0..3).map(|at| &restarts[at]["state"]).collect();
    assert_eq!(states, ["failed", "started", "started"], "{restarts:#}");
    assert!(running(&hosts)[1] && autostarts(&hosts[1]) && definition(&hosts[1]) == was);
    let secure = hosts[1].virsh(&["dumpxml", "--security-info", NAME]).unwrap();
    let has = |text| secure.contains(text);
    assert!(has(" passwd=") && !has("hunter2") && !has("withheld"), "{secure}");
    assert_eq!(lab.fallbacks(), [""; 0]);

    hosts[0].boot_again().unwrap();
    wait_for(|| hosts[0].state_of(NAME).as_deref() == Some("running"));
    site.start_agent("a-1").unwrap();
    wait_for(|| hosts[0].state_of(NAME).is_none());
    assert!(running(&hosts)[1] && lab.fallbacks().concat().contains("ran_twice"));
    assert!(lab.printed("agent-a-1").contains("web.snapshots-"));
    // The restarted domain lacks the snapshot, so `doctor` is not clean while this file is there.
    let saved = saved_changes(&site, "a-1");
    let [(path, text)] = &saved[..] else { panic!("{saved:?}") };
    assert!(text.contains("It had snapshots"), "{text}");
    fs::remove_file(path).unwrap();
    hosts[0].virsh(&["start", "local"]).unwrap();
    wait_for(|| is_settled(&site, &hosts[0]));
    drop((site, hosts));
    lab.down().unwrap();
}

#[test]
#[ignore = "takes half a minute"]
fn a_returning_host_keeps_its_operators_only_qemu_and_pauses_a_second_one() {
    const VMS: [&str; 2] = ["only", "second"];
    let Some(lab) = libvirt_lab(1) else { return };
    let fence = lab.folder().join("fence");
    fs::write(&fence, "#!/bin/sh\necho off\n").unwrap();
    fs::set_permissions(&fence, Permissions::from_mode(0o755)).unwrap();
    let (mut hosts, mut site) = up(&lab, format!("[recovery]\nfence = {fence:?}\n").leak());
    site.kill_agent("a-1").unwrap();
    for vm in VMS {
        hosts[0].start_xml(vm, &libvirt::bare::domain(&lab, vm, "")).unwrap();
    }
    site.start_agent("a-1").unwrap();
    site.wait_listed(&VMS).unwrap();
    wait_for(|| lab.printed("agent-a-1").matches("saved for a restart").count() >= VMS.len());
    cut_power(&mut site, &mut hosts[0]);
    wait_for(|| site.cli_patient(&["host", "list"]).unwrap()["hosts"][0]["connected"] == false);
    site.cli_json(&["recover", "a-1", "--as-saved"]).unwrap();

    let runs_on = |site: &Site<'_>, host: &str| {
        let list = site.cli_json(&["vm", "list"]).unwrap();
        let is_it =
            |vm: &Value| vm["name"] == "only" && vm["host"] == host && vm["condition"] == "running";
        list["vms"].as_array().unwrap().iter().any(is_it)
    };
    wait_for(|| runs_on(&site, "b-1"));
    hosts[1].virsh(&["destroy", "only"]).unwrap();
    wait_for(|| !runs_on(&site, "b-1"));
    hosts[0].boot_again().unwrap();
    for vm in VMS {
        hosts[0].virsh(&["start", vm]).unwrap();
    }
    let qemus = VMS.map(|vm| hosts[0].pid_of(vm).unwrap());
    site.start_agent("a-1").unwrap();
    wait_for(|| runs_on(&site, "a-1") && hosts[0].state_of("second").as_deref() == Some("paused"));
    assert_eq!(VMS.map(|vm| hosts[0].pid_of(vm).unwrap()), qemus);
    assert_eq!(hosts[1].state_of("second").as_deref(), Some("running"));

    hosts[0].virsh(&["destroy", "second"]).unwrap();
    wait_for(|| hosts[0].state_of("second").is_none());
    assert_eq!(hosts[0].state_of("only").as_deref(), Some("running"));
    drop((site, hosts));
    lab.down().unwrap();
}
