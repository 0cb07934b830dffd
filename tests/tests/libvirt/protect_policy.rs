//! A policy of the inventory protects a domain and a VM of the agent; a third VM is refused.

use std::fs;
use std::process::Command;

use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::Libvirt;
use rackferry_tests::trials::faults::strike::qemus;
use rackferry_tests::trials::protect::wait_until;
use rustix::process::{Signal, kill_process};

use super::kinds::guest;
use super::power::{NAME, disk, xml};
use crate::common::libvirt_lab;

#[test]
fn labelled_vms_stay_protected_and_a_refused_one_is_shown_and_evacuated() {
    let Some(lab) = libvirt_lab(1) else { return };
    let (a, b) = (lab.host("a", 1), lab.host("b", 1));
    let hosts = [a, b].map(|host| Libvirt::start(&lab, host).unwrap());
    hosts[1].disks().unwrap();
    fs::write(disk(&hosts[0]), guest::disk()).unwrap();
    let site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    let import = |protect: &str| {
        let file = lab.folder().join("site.yaml");
        let text = format!(
            "version: 1
racks: [{{name: a, hosts: [{{name: a-1}}]}}, {{name: b, hosts: [{{name: b-1}}]}}]
policies: [{{name: vital, match: {{tier: gold}}, protect: {protect}}}]
vms: [{{name: {NAME}, labels: {{tier: gold}}}}, {{name: 'own[1-2]', labels: {{tier: gold}}}}]"
        );
        fs::write(&file, text).unwrap();
        site.cli_json(&["inventory", "import", file.to_str().unwrap()]).unwrap();
    };
    let list = || site.cli_json(&["protection", "list"]).unwrap()["protections"].clone();
    let wait = |vm: &str, state: &str, host: &str| {
        let holds = || {
            let all = list().as_array().unwrap().clone();
            Ok(all.iter().any(|it| it["vm"] == vm && it["state"] == state && it["host"] == host))
        };
        let what = format!("{vm} is {state} on {host}");
        wait_until(&what, holds).unwrap_or_else(|error| panic!("{error}: {:#}", list()));
    };

    import("standby");
    hosts[0].start_xml(NAME, &xml(&lab)).unwrap();
    let spec = |name| format!("name = '{name}'\naccel = 'tcg'\nmemory = '32MiB'\n");
    site.start_spec(a, "own1", &spec("own1")).unwrap();
    let image = lab.folder().join("own2.qcow2");
    let script = "qemu-img create -qf qcow2 $0 1M; qemu-img snapshot -c old $0";
    assert!(Command::new("sh").args(["-ec", script]).arg(&image).status().unwrap().success());
    let refused = format!("{}disk = [{{ path = {image:?}, format = 'qcow2' }}]", spec("own2"));
    site.start_spec(a, "own2", &refused).unwrap();
    wait(NAME, "protected", "a-1");
    wait("own1", "protected", "a-1");
    wait_until("doctor names the refused VM", || {
        let text = String::from_utf8(site.cli(&["doctor"])?.stdout)?;
        Ok(text.contains("own2") && text.contains("no backup: on a-1"))
    })
    .unwrap();

    kill_process(hosts[0].pid_of(NAME).unwrap(), Signal::KILL).unwrap();
    wait(NAME, "protected", "b-1");

    // The domain's backup has nowhere to go, so rack a would not become empty.
    site.cli_json(&["unprotect", NAME]).unwrap();
    wait_until("its backup is gone", || Ok(hosts[0].state_of(NAME).is_none())).unwrap();
    site.cli_json(&["evacuate", "a", "--to", "b", "--yes"]).unwrap();
    wait("own2", "unprotected", "b-1");
    site.cli_json(&["uncordon", "a"]).unwrap();
    wait("own1", "protected", "b-1");
    wait(NAME, "unprotected", "b-1");

    import("none");
    wait_until("no backup is left", || {
        Ok(list()[0].is_null() && qemus(&lab)?.iter().all(|qemu| qemu.host == "b-1"))
    })
    .unwrap();
    assert_eq!(lab.fallbacks(), [""; 0]);
    drop((site, hosts));
    lab.down().unwrap();
}
