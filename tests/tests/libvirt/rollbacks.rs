//! What a rollback leaves of a domain that others act on meanwhile.

use std::time::Duration;

use rackferry_tests::Lab;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::lab::vm::VmDef;
use rackferry_tests::libvirt::{self, Libvirt};

use super::{GUEST, has_ended, status, wait_for};
use crate::common::{libvirt_lab, two_libvirts};

/// Begins an evacuation that takes minutes, and waits until memory is being sent.
fn begin(lab: &Lab, site: &Site<'_>, [from, to]: &[Libvirt<'_>; 2]) -> String {
    lab.core().shape(Rate::mbit(1)).unwrap();
    let order = ["evacuate", from.host.rack, "--to", to.host.rack, "--no-cordon", "--yes"];
    let begun = site.cli_json(&[&order[..], &["--detach"]].concat()).unwrap();
    wait_for(|| from.virsh(&["domjobinfo", GUEST]).unwrap().contains("Memory processed"));
    let id = begun["id"].as_str().unwrap().to_owned();
    // After the shaper's first burst the forecast shows that the end is far off.
    wait_for(|| status(site, &id)["vms"][0]["pass1_ratio"].as_f64() > Some(0.0));
    std::thread::sleep(Duration::from_secs(2));
    id
}

#[test]
fn a_rollback_keeps_a_suspension_and_needs_no_agent_to_undo_its_changes() {
    let Some(lab) = libvirt_lab(1) else { return };
    let hosts = two_libvirts(&lab);
    let from = &hosts[0];
    let mut site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    let def = VmDef { qemu: libvirt::QEMU, ..VmDef::named(GUEST).memory_mib(96) };
    from.start_domain_with(&def, "").unwrap();
    lab.heartbeats().wait_ready(&[GUEST], super::BOOT).unwrap();
    site.wait_listed(&[GUEST]).unwrap();
    let virsh = |command| from.virsh(&[command, GUEST]).unwrap();
    from.virsh(&["migrate-setmaxdowntime", GUEST, "450"]).unwrap();
    virsh("autostart");
    // All that a migration changes on its source, and libvirt shows.
    let changes = || {
        let job = virsh("domjobinfo").split_whitespace().nth(2).unwrap_or_default().to_owned();
        [
            job,
            from.virsh(&["domstate", GUEST, "--reason"]).unwrap(),
            virsh("migrate-getmaxdowntime"),
            from.virsh(&["list", "--autostart", "--name"]).unwrap(),
            from.virsh(&["dumpxml", "--inactive", GUEST]).unwrap(),
        ]
    };
    let defined = changes()[4].clone();
    let expected = ["None", "paused (user)", "450", GUEST, &defined];

    let id = begin(&lab, &site, &hosts);
    virsh("suspend");
    let log = format!("agent-{}", from.host.name());
    let suspensions = || lab.printed(&log).matches("somebody else has paused the VM").count();
    wait_for(|| suspensions() > 0);
    site.cli_json(&["cancel", &id]).unwrap();
    wait_for(|| has_ended(&site, &id));
    wait_for(|| changes() == expected);

    virsh("resume");
    wait_for(|| site.cli(&["check", GUEST, "--to", hosts[1].host.rack]).unwrap().status.success());
    begin(&lab, &site, &hosts);
    wait_for(|| virsh("migrate-getmaxdowntime") == "1");
    let before = suspensions();
    virsh("suspend");
    wait_for(|| suspensions() > before);
    site.kill_agent(&from.host.name()).unwrap();
    wait_for(|| changes() == expected);

    // The next agent finds nothing to restore.
    let held = lab.folder().join(from.host.name()).join(format!("state/definitions/{GUEST}.json"));
    wait_for(|| !held.exists());
}
