//! The host of a protected domain loses power, and its operator is back before its agent.

use std::fs;

use rackferry_tests::lab::site::Site;
use rackferry_tests::libvirt::Libvirt;
use rackferry_tests::procs;

use super::guards::{definition, is_barred, prints, protect, saved_changes, suspend_until_barred};
use super::newer_disks::with_local_disk;
use super::power::{NAME, disk};
use super::wait_for;

fn is_file_barred(host: &Libvirt<'_>) -> bool {
    let file = host.folder().join(format!("etc/qemu/{NAME}.xml"));
    fs::read_to_string(file).unwrap().contains("must not start")
}

/// No process of the host sees another one end, and no guard remains.
fn boot_again(site: &mut Site<'_>, host: &mut Libvirt<'_>) {
    let kill = r#"for signal in STOP KILL; do
        ip netns pids "$0" | xargs -r kill -$signal 2>/dev/null || true; done"#;
    procs::shell(kill, &[host.host.namespace.as_ref()]).unwrap();
    site.kill_agent(&host.host.name()).unwrap();
    host.cut_power().unwrap();
    host.boot_again().unwrap();
}

#[track_caller]
fn assert_refused(host: &Libvirt<'_>) {
    let why = format!("{:#}", host.virsh(&["start", NAME]).unwrap_err());
    assert!(why.contains("must not start"), "{why}");
}

#[test]
fn a_primary_is_not_started_beside_its_backup_after_a_power_cut() {
    with_local_disk(|site, [primary, backup]| {
        let defined = definition(primary);
        assert!(!is_barred(primary), "only the next libvirt sees the bar");
        boot_again(site, primary);
        assert_refused(primary);
        wait_for(|| backup.state_of(NAME).as_deref() == Some("running"));
        assert_refused(primary);
        site.start_agent("a-1").unwrap();
        wait_for(|| site.lab().printed("agent-a-1").contains("definition is removed"));
        wait_for(|| definition(backup) == defined);
        assert_eq!(saved_changes(site, "a-1"), []);
    });
}

#[test]
#[ignore = "takes half a minute: a pause, and a boot of both hosts"]
fn the_bar_for_a_boot_outlasts_definitions_and_ends_with_its_pair() {
    with_local_disk(|site, [primary, backup]| {
        let defined = definition(primary);
        // As a tool does that keeps definitions as they are.
        let file = site.lab().folder().join("same.xml");
        fs::write(&file, &defined).unwrap();
        primary.virsh(&["define", file.to_str().unwrap()]).unwrap();
        wait_for(|| is_file_barred(primary));
        suspend_until_barred(primary);
        primary.virsh(&["resume", NAME]).unwrap();
        wait_for(|| !is_barred(primary) && is_file_barred(primary));
        site.cli_json(&["unprotect", NAME]).unwrap();
        wait_for(|| !is_file_barred(primary) && backup.state_of(NAME).is_none());
        assert_eq!(site.lab().fallbacks(), [""; 0]);

        protect(site);
        site.kill_coordinators();
        // This ends the checkpoints, but not the pair.
        primary.virsh(&["desc", NAME, "--config", "changed"]).unwrap();
        let defined =
            defined.replace("  <memory", "  <description>changed</description>\n  <memory");
        wait_for(|| is_file_barred(primary));
        boot_again(site, backup);
        boot_again(site, primary);
        assert_refused(primary);
        site.start_coordinators().unwrap();
        ["a-1", "b-1"].into_iter().for_each(|host| site.start_agent(host).unwrap());
        wait_for(|| primary.virsh(&["start", NAME]).is_ok());
        prints(site, &["protection", "list"], "\"protected\"");
        assert_eq!(definition(primary), defined);
    });
}

#[test]
#[ignore = "takes half a minute: the agent asks for ten seconds"]
fn a_missed_autostart_is_not_made_up_for_beside_a_copy_on_another_host() {
    with_local_disk(|site, [primary, other]| {
        let defined = definition(primary);
        primary.virsh(&["autostart", NAME]).unwrap();
        // That change ends the pair, and the next one holds the autostart.
        wait_for(|| site.lab().printed("agent-a-1").matches("the first copy is sent").count() == 2);
        protect(site);
        boot_again(site, other);
        boot_again(site, primary);
        site.start_agent("b-1").unwrap();
        site.cli_json(&["unprotect", NAME, "--force"]).unwrap();
        wait_for(|| other.state_of(NAME).is_none());
        fs::copy(disk(primary), disk(other)).unwrap();
        other.start_xml(NAME, &defined).unwrap();
        prints(site, &["doctor"], "it runs here");

        site.start_agent("a-1").unwrap();
        wait_for(|| site.lab().printed("agent-a-1").contains("is not started here"));
        assert_eq!(primary.state_of(NAME).as_deref(), Some("shut off"));
    });
}
