//! Domains that are shut off, and QEMUs of domains that others have started.

use std::fs;

use rackferry_libvirt::client::Client;
use rackferry_libvirt::moves::{Arrival, Departure, Disks};
use rackferry_libvirt::phases::Copy;
use rackferry_libvirt::wire::call;
use rackferry_tests::Lab;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::{self, DISKS, Libvirt};
use rackferry_tests::procs::MARK;
use serde_json::{Value, json};

use super::{has_ended, wait_for};
use crate::common::{libvirt_lab, two_libvirts};

const UEFI: &str = "<loader readonly='yes' type='pflash'>FOLDER/code.fd</loader>\
                    <nvram template='FOLDER/vars.fd'>/var/lib/libvirt/qemu/nvram/whole_VARS.fd</nvram>";
const TPM: &str = "<tpm model='tpm-crb'><backend type='emulator' version='2.0'/></tpm>\
                   <graphics type='vnc' passwd='secret'/>";

/// Defines a domain; the file with its XML.
pub fn define(lab: &Lab, host: &Libvirt<'_>, name: &str, (os, devices): (&str, &str)) -> String {
    define_with(lab, host, name, [os, devices, ""])
}

fn define_with(
    lab: &Lab,
    host: &Libvirt<'_>,
    name: &str,
    [os, devices, more]: [&str; 3],
) -> String {
    let xml = format!(
        "<domain type='qemu' xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'><name>{name}</name>
         <memory unit='MiB'>64</memory><os><type machine='pc-q35-7.2'>hvm</type>{os}</os><features><acpi/></features>
         <devices><emulator>{}</emulator>{devices}</devices>{more}
         <qemu:commandline><qemu:env name='{MARK}' value='{}'/></qemu:commandline></domain>",
        libvirt::QEMU.binary().display(),
        lab.prefix()
    );
    let file = format!("{}/{name}.xml", lab.folder().display());
    fs::write(&file, xml.replace("FOLDER", lab.folder().to_str().unwrap())).unwrap();
    host.virsh(&["define", &file]).unwrap();
    file
}

fn disk(path: &str) -> String {
    format!("<disk type='file'><source file='{path}'/><target dev='vda' bus='virtio'/></disk>")
}

/// All that a host keeps of the domain `whole`.
fn kept(host: &Libvirt<'_>) -> (String, bool, Vec<u8>, Vec<u8>) {
    let uuid = host.virsh(&["domuuid", "whole"]).unwrap();
    let read = |path: &str| fs::read(host.folder().join(path)).unwrap();
    (
        host.virsh(&["dumpxml", "--security-info", "whole"]).unwrap(),
        host.virsh(&["list", "--all", "--autostart", "--name"]).unwrap() == "whole",
        read("lib/qemu/nvram/whole_VARS.fd"),
        read(&format!("lib/swtpm/{uuid}/tpm2/tpm2-00.permall")),
    )
}

fn names(list: &Value) -> Vec<&str> {
    list.as_array().unwrap().iter().map(|one| one["vm"].as_str().unwrap()).collect()
}

#[test]
fn a_domain_that_is_shut_off_moves_if_its_disks_can() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [here, there] = two_libvirts(&lab);
    for (name, fill) in [("code.fd", 0), ("vars.fd", 7), ("shared.img", 0)] {
        fs::write(lab.folder().join(name), vec![fill; 128 << 10]).unwrap();
    }
    for host in [&here, &there] {
        fs::write(host.disks().unwrap().join("own.img"), [0; 512]).unwrap();
    }
    define(&lab, &here, "whole", (UEFI, &(disk("FOLDER/shared.img") + TPM)));
    define(&lab, &here, "local", ("", &disk(&format!("{DISKS}/own.img"))));
    let bridge = "<interface type='bridge'><source bridge='nowhere'/></interface>";
    define(&lab, &here, "unplugged", ("", bridge));
    define(&lab, &here, "excluded", ("", ""));
    here.virsh(&["start whole --paused; destroy whole; autostart whole"]).unwrap();
    let was = kept(&here);
    let site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    let check = || site.cli_outcome(&["check", "a", "--to", "b"]).unwrap();
    wait_for(|| !names(&check()["vms"]).is_empty());
    assert_eq!(names(&check()["vms"]), ["excluded", "whole"]);
    let staying = check()["unmanaged"].clone();
    assert_eq!(names(&staying), ["local", "unplugged"]);
    assert!(staying.to_string().contains("and stays: on b-1: "), "{staying:#}");
    assert_eq!(check()["result_code"], 3);

    let plan = site.cli_outcome(&["plan", "a", "--to", "b", "--exclude", "excluded"]).unwrap();
    assert_eq!(
        (names(&plan["definitions"]), names(&plan["left_out"])),
        (vec!["whole"], vec!["excluded"])
    );

    let prepared = site.cli(&["prepare", "a", "--to", "b"]).unwrap();
    assert!(String::from_utf8_lossy(&prepared.stderr).contains("unplugged"), "{prepared:?}");

    let order = ["evacuate", "a", "--to", "b", "--yes", "--exclude", "excluded"];
    let ended = site.cli_outcome(&order).unwrap();
    let moved = json!([{"vm": "whole", "source_host": "a-1", "target_host": "b-1"}]);
    assert_eq!((&ended["definitions"], &ended["result_code"]), (&moved, &json!(4)), "{ended:#}");
    assert_eq!(names(&ended["remaining"]), ["excluded", "local", "unplugged"]);
    for (number, cause) in [(1, "own.img exists already"), (2, "network device nowhere")] {
        assert!(ended["remaining"][number]["reason"].to_string().contains(cause), "{ended:#}");
    }
    assert_eq!(there.virsh(&["list", "--all", "--name"]).unwrap(), "whole");
    assert_eq!((here.state_of("whole"), kept(&there)), (None, was.clone()));

    site.cli_json(&["restore", ended["id"].as_str().unwrap(), "--yes"]).unwrap();
    assert_eq!((there.state_of("whole"), kept(&here)), (None, was));
    here.virsh(&["undefine local; undefine unplugged; start whole --paused; destroy whole"])
        .unwrap();
    let is_off = |one: &Value| one["findings"].to_string().contains("only its definition moves");
    wait_for(|| check()["vms"].as_array().unwrap().iter().filter(|one| is_off(one)).count() == 2);
    assert_eq!(site.cli_code(&order[..5]).unwrap(), Some(0));
    assert_eq!(here.virsh(&["list", "--all", "--name"]).unwrap(), "");
    assert_eq!(lab.fallbacks(), [""; 0]);
    drop(site);
    drop((here, there));
    lab.down().unwrap();
}

#[test]
fn a_shut_off_domain_arrives_barred_and_loses_its_bar() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [here, there] = two_libvirts(&lab);
    // libvirt gives this label a model, so it takes a bar beside it.
    define_with(&lab, &here, "web", ["", "", "<seclabel type='none'/>"]);
    here.virsh(&["autostart", "web"]).unwrap();
    let defined = here.virsh(&["dumpxml", "web"]).unwrap();
    let site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    let check = || site.cli_outcome(&["check", "a", "--to", "b"]).unwrap();
    wait_for(|| !names(&check()["vms"]).is_empty());
    // libvirt writes each definition under a name of its own and renames that, so a second name
    // of this file keeps the first one.
    let (folder, first) = (there.folder().join("etc/qemu"), there.folder().join("etc/first"));
    fs::create_dir_all(&folder).unwrap();
    fs::write(&first, "").unwrap();
    fs::hard_link(&first, folder.join("web.xml.new")).unwrap();
    assert_eq!(site.cli_code(&["evacuate", "a", "--to", "b", "--yes"]).unwrap(), Some(0));
    let first = fs::read_to_string(first).unwrap();
    assert!(first.contains("must not start here"), "{first}");
    assert_eq!(there.virsh(&["list", "--all", "--autostart", "--name"]).unwrap(), "web");
    assert_eq!(there.virsh(&["dumpxml", "web"]).unwrap(), defined);
}

/// While a move is undone, its operator starts the domain on the target, or migrates it there: that
/// QEMU may be its only one.
#[test]
fn a_target_discards_no_qemu_but_its_own() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [here, there] = two_libvirts(&lab);
    let file = define(&lab, &here, "web", ("", ""));
    fs::write(&file, here.virsh(&["dumpxml", "web"]).unwrap()).unwrap();
    here.virsh(&["start", "web"]).unwrap();
    let socket = there.listening("arrives").unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = Client::connect(&here.socket()).await.unwrap();
        let domain = client.call(call::lookup("web")).await.unwrap();
        let (_locked, offer) =
            Departure::begin(client, &domain, Disks::default(), false).await.unwrap();
        let client = Client::connect(&there.socket()).await.unwrap();
        let prepared = Arrival::prepare(client, &domain, &offer, &socket, &Disks::default()).await;
        let (mut arrival, _) = prepared.unwrap();
        there.virsh(&["destroy", "web"]).unwrap();
        there.virsh(&["create", "--paused", &file]).unwrap();
        assert_eq!(arrival.discard().await, Copy::Gone);
    });
    assert_eq!(there.state_of("web").as_deref(), Some("paused"));
    drop((here, there));
    lab.down().unwrap();
}

/// The target's agent is down while its move is undone, and while an operator moves the domain
/// there and shuts it down.
#[test]
fn a_target_keeps_a_definition_that_somebody_else_has_brought() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [here, there] = two_libvirts(&lab);
    define(&lab, &here, "web", ("", ""));
    here.virsh(&["start", "web"]).unwrap();
    let mut site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    site.wait_listed(&["web"]).unwrap();
    lab.core().shape(Rate::mbit(1)).unwrap();
    let begun = site.cli_json(&["evacuate", "a", "--to", "b", "--yes", "--detach"]).unwrap();
    let id = begun["id"].as_str().unwrap();
    wait_for(|| lab.printed("agent-b-1").contains("libvirt waits for a domain"));
    site.kill_agent("b-1").unwrap();
    site.cli_json(&["cancel", id]).unwrap();
    lab.core().shape(Rate::gbit(1)).unwrap();
    wait_for(|| has_ended(&site, id) && there.state_of("web").as_deref() == Some("shut off"));
    let stream = format!("unix://{}", there.listening("stock").unwrap().display());
    let order = ["migrate", "--live", "--persistent", "--undefinesource", "web"];
    here.virsh(&[&order[..], &[&there.uri(), "--migrateuri", &stream]].concat()).unwrap();
    there.virsh(&["destroy", "web"]).unwrap();
    site.start_agent("b-1").unwrap();
    wait_for(|| !lab.folder().join("b-1/state/definitions/web.json").exists());
    assert_eq!(there.state_of("web").as_deref(), Some("shut off"));
    drop(site);
    drop((here, there));
    lab.down().unwrap();
}

/// An agent that dies while it takes a domain over leaves a folder that names no process, and
/// perhaps no UUID. The next one manages the domain if it still runs. Otherwise it lists it as
/// dead, like any that has ended while no agent ran.
#[test]
fn a_domain_that_was_half_taken_over_is_adopted_or_dead() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [here, there] = two_libvirts(&lab);
    // With whether the UUID was saved, and with what the operator does meanwhile.
    let cases: [(&str, bool, &[&str]); 5] = [
        ("runs", false, &[]),
        ("off", false, &["destroy"]),
        ("known-off", true, &["destroy"]),
        ("gone", false, &["destroy", "undefine"]),
        ("known-gone", true, &["destroy", "undefine"]),
    ];
    for (name, ..) in cases {
        define(&lab, &here, name, ("", ""));
        here.virsh(&["start", name]).unwrap();
    }
    let mut site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    site.wait_listed(&cases.map(|(name, ..)| name)).unwrap();
    site.kill_agent("a-1").unwrap();
    let file = |name: &str, file: &str| lab.folder().join(format!("a-1/state/vms/{name}/{file}"));
    let status = |name: &str| -> serde_json::Value {
        serde_json::from_slice(&fs::read(file(name, "status.json")).unwrap()).unwrap()
    };
    let process = status("runs")["process"].take();
    assert!(!process.is_null());
    for (name, has_uuid, commands) in cases {
        let mut early = status(name);
        early["process"].take();
        fs::write(file(name, "status.json"), early.to_string()).unwrap();
        if !has_uuid {
            fs::remove_file(file(name, "domain.json")).unwrap();
        }
        for command in commands {
            here.virsh(&[command, name]).unwrap();
        }
    }
    site.start_agent("a-1").unwrap();
    site.wait_connected(2).unwrap();
    let listed = |state: &str| {
        site.cli_json(&["vm", "list"]).unwrap().to_string().matches(&format!("\"{state}\"")).count()
    };
    wait_for(|| [listed("running"), listed("dead")] == [1, 4]);
    let doctor = site.cli_outcome(&["doctor"]).unwrap().to_string();
    assert!(!doctor.contains("qemu_silent"), "{doctor}");
    assert_eq!(status("runs")["process"], process);
    assert_eq!(here.state_of("off").as_deref(), Some("shut off"));
    here.virsh(&["start", "off"]).unwrap();
    wait_for(|| listed("running") == 2);
    drop(site);
    drop((here, there));
    lab.down().unwrap();
}

/// `virsh domrename`, which is the advice for namesakes, leaves the file of a domain's UEFI
/// variables as it is.
#[test]
fn a_definition_does_not_replace_the_variables_of_another_domain() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [here, there] = two_libvirts(&lab);
    fs::write(lab.folder().join("code.fd"), vec![0; 128 << 10]).unwrap();
    for (host, fill) in [(&here, 1), (&there, 2)] {
        fs::write(lab.folder().join("vars.fd"), vec![fill; 128 << 10]).unwrap();
        // libvirt chooses the file.
        let os = UEFI.replace("/var/lib/libvirt/qemu/nvram/whole_VARS.fd", "");
        define(&lab, host, "web", (&os, ""));
        host.virsh(&["start web --paused; destroy web"]).unwrap();
    }
    let variables = || fs::read(there.folder().join("lib/qemu/nvram/web_VARS.fd")).unwrap()[0];
    assert_eq!(variables(), 2);
    here.virsh(&["domrename", "web", "other"]).unwrap();
    let site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    let check = || site.cli_outcome(&["check", "a", "--to", "b"]).unwrap();
    wait_for(|| check().to_string().contains("\"other\""));
    let ended = site.cli_outcome(&["evacuate", "a", "--to", "b", "--yes"]);
    let after = variables();
    drop(site);
    drop((here, there));
    lab.down().unwrap();
    assert_eq!(after, 2, "web has the variables of another domain: {:#}", ended.unwrap());
}

#[test]
fn persistent_memory_is_neither_changed_nor_left_behind() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [here, there] = two_libvirts(&lab);
    let content = vec![b'D'; 16 << 20];
    for folder in [lab.folder().to_owned(), here.disks().unwrap(), there.disks().unwrap()] {
        fs::write(folder.join("pmem"), &content).unwrap();
    }
    for (name, folder) in [("shared", "FOLDER"), ("local", DISKS)] {
        let nvdimm = format!(
            "<memory model='nvdimm' access='shared'><source><path>{folder}/pmem</path></source>
             <target><size unit='MiB'>16</size><node>0</node></target></memory>"
        );
        let slots = "<maxMemory slots='2' unit='GiB'>1</maxMemory><cpu><numa><cell cpus='0' memory='65536'/></numa></cpu>";
        define_with(&lab, &here, name, ["", &nvdimm, slots]);
    }
    here.virsh(&["start", "shared"]).unwrap();
    let site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    site.wait_listed(&["shared"]).unwrap();

    define(&lab, &there, "shared", ("", ""));
    let checked = site.cli_outcome(&["check", "shared", "--to", "b"]).unwrap();
    assert!(checked.to_string().contains("on this host has the same name"), "{checked:#}");
    there.virsh(&["undefine", "shared"]).unwrap();

    let ended = site.cli_outcome(&["evacuate", "a", "--to", "b", "--yes", "--verify"]).unwrap();
    assert_eq!(names(&ended["remaining"]), ["local"], "{ended:#}");
    assert!(fs::read(lab.folder().join("pmem")).unwrap() == content);
    assert_eq!(lab.fallbacks(), [""; 0]);
}

#[test]
fn data_files_are_compared_and_a_copy_belongs_to_the_user_of_its_domain() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [here, there] = two_libvirts(&lab);
    let script = format!(
        "qemu-img create -q -f qcow2 -o data_file=data $0/top 1M && cp data $1 &&
         qemu-img amend -o data_file={DISKS}/data $0/top && truncate -s 1M own && chown 1235 own"
    );
    let mut make = std::process::Command::new("sh");
    make.args(["-c", &script]).arg(lab.folder()).arg(there.disks().unwrap());
    assert!(make.current_dir(here.disks().unwrap()).status().unwrap().success());
    let top = disk("FOLDER/top").replace("<source", "<driver type='qcow2'/><source");
    define(&lab, &here, "split", ("", &top));
    let own = disk(&format!("{DISKS}/own"));
    let own = own.replace("/><target", "><seclabel model='dac' relabel='no'/></source><target");
    let user =
        "<seclabel type='static' model='dac' relabel='yes'><label>+1235:+1235</label></seclabel>";
    define_with(&lab, &here, "own", ["", &own, user]);
    here.virsh(&["start", "own"]).unwrap();
    let site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    site.wait_listed(&["own"]).unwrap();

    assert_eq!(site.cli_json(&["migrate", "own", "--to", "b-1"]).unwrap()["phase"], "done");
    let checked = site.cli_outcome(&["check", "a", "--to", "b"]).unwrap();
    assert!(checked["unmanaged"].to_string().contains(&format!("{DISKS}/data")), "{checked:#}");
}

#[test]
#[ignore = "waits until libvirt counts as down"]
fn a_host_whose_libvirt_stays_down_is_reported_and_is_not_empty() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [mut here, _there] = two_libvirts(&lab);
    let site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    let doctor = || String::from_utf8(site.cli(&["doctor"]).unwrap().stdout).unwrap();
    let evacuate = || site.cli_code(&["evacuate", "a", "--to", "b", "--yes"]).unwrap();
    wait_for(|| evacuate() == Some(0));

    here.kill_daemon();
    wait_for(|| doctor().contains("libvirt has ended"));
    assert_ne!(evacuate(), Some(0));

    here.start_daemon().unwrap();
    wait_for(|| !doctor().contains("libvirt has ended"));
    assert_eq!(evacuate(), Some(0));
}
