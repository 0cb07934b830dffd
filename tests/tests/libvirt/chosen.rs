//! Which VMs of a host Rackferry may move: domains by their labels, and none of other managers.

use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::{self};
use rackferry_tests::procs::MARK;
use serde_json::Value;

use super::wait_for;
use crate::common::{libvirt_lab, two_libvirts};

/// The findings of `rackferry check` for a VM or another QEMU, as text; none if it is not on that
/// list.
fn findings(site: &Site<'_>, list: &str, name: &str) -> Option<String> {
    let check = site.cli_outcome(&["check", "a", "--to", "b"]).unwrap();
    let is_it = |vm: &&Value| vm["vm"] == name;
    Some(check[list].as_array()?.iter().find(is_it)?["findings"].to_string())
}

#[test]
fn only_labelled_domains_move_and_no_vm_of_proxmox() {
    let Some(lab) = libvirt_lab(1) else { return };
    let (prefix, folder) = (lab.prefix().to_string(), lab.folder().to_path_buf());
    let [here, there] = two_libvirts(&lab);
    let settings = Settings { label: Some("batch"), ..Settings::with_libvirt() };
    let site = Site::up(&lab, settings).unwrap();
    let qemu = libvirt::QEMU.binary();
    let xml = format!(
        "<domain type='qemu' xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'><name>web</name>
         <memory unit='MiB'>64</memory><os><type machine='pc-q35-7.2'>hvm</type></os><features><acpi/></features>
         <devices><emulator>{}</emulator></devices>
         <qemu:commandline><qemu:env name='{MARK}' value='{prefix}'/></qemu:commandline></domain>",
        qemu.display()
    );
    let file = folder.join("web.xml");
    std::fs::write(&file, xml).unwrap();
    here.virsh(&["create", file.to_str().unwrap()]).unwrap();
    let label = |labels: &str| {
        let set = format!("<labels>{labels}</labels>");
        let order =
            ["metadata", "web", "urn:rackferry:labels", "--key", "rackferry", "--set", &set];
        here.virsh(&order).unwrap();
    };
    wait_for(|| findings(&site, "unmanaged", "web").is_some());
    label("front batch");
    site.wait_listed(&["web"]).unwrap();
    let verified = site.cli_outcome(&["check", "web", "--to", "b", "--verify"]).unwrap();
    assert_eq!(verified["vms"][0]["can_move"], true, "{verified:#}");
    label("front");
    wait_for(|| findings(&site, "vms", "web").is_some_and(|all| all.contains("labels")));
    assert_ne!(site.cli_code(&["migrate", "web", "--to", "b-1"]).unwrap(), Some(0));
    assert_eq!(here.state_of("web").as_deref(), Some("running"));
    label("batch");
    wait_for(|| site.cli_code(&["migrate", "web", "--to", "b-1"]).unwrap() == Some(0));
    assert_eq!(there.state_of("web").as_deref(), Some("running"));

    vms_of_proxmox_stay(&site);
    drop(site);
    drop((here, there));
    lab.down().unwrap();
}

/// A QEMU whose monitor is where Proxmox VE has it.
fn vms_of_proxmox_stay(site: &Site<'_>) {
    let (lab, host) = (site.lab(), site.lab().host("a", 1));
    let monitor = lab.folder().join("run/qemu-server/100.qmp");
    std::fs::create_dir_all(monitor.parent().unwrap()).unwrap();
    let mut command = libvirt::QEMU.command(&monitor);
    command.args(["-S", "-m", "64", "-name", "mail"]);
    let _qemu = lab.spawn(host, "proxmox", &mut command).unwrap();
    let is_recognized = |all: String| all.contains("Proxmox VE") && all.contains("its manager");
    wait_for(|| findings(site, "unmanaged", "mail").is_some_and(is_recognized));
    let spec =
        format!("name = 'mail'\nmemory = '64MiB'\n[attach]\nqmp = '{}'\n", monitor.display());
    let refused = format!("{:#}", site.start_spec(host, "mail", &spec).unwrap_err());
    assert!(refused.contains("belongs to Proxmox VE"), "{refused}");
}
