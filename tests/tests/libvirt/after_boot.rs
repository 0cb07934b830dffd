//! A host loses power, its domain goes on elsewhere, and its operator is back before its agent.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use rackferry_tests::lab::mounts;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::{self, Libvirt};
use rackferry_tests::{Lab, procs};

use super::guards::{definition, is_barred, prints, protect, saved_changes, suspend_until_barred};
use super::kinds::guest;
use super::newer_disks::with_local_disk;
use super::power::{NAME, disk, xml};
use super::wait_for;
use crate::common::{libvirt_lab, two_libvirts};

fn is_file_barred(host: &Libvirt<'_>) -> bool {
    let file = host.folder().join(format!("etc/qemu/{NAME}.xml"));
    fs::read_to_string(file).unwrap().contains("must not start")
}

/// The file by which the hook refuses a domain after a boot.
fn hook_note(host: &Libvirt<'_>, name: &str) -> PathBuf {
    host.folder().join("etc/hooks/rackferry").join(name)
}

fn has_hook(host: &Libvirt<'_>) -> bool {
    host.folder().join("etc/hooks/qemu.d/rackferry").exists()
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
        wait_for(|| !has_hook(primary));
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
#[ignore = "takes half a minute: a failover"]
fn no_way_to_start_a_primary_passes_the_hook_after_a_power_cut() {
    with_local_disk(|site, [primary, backup]| {
        let file = site.lab().folder().join("web.xml");
        fs::write(&file, definition(primary)).unwrap();
        let saved = primary.folder().join(format!("lib/qemu/save/{NAME}.save"));
        let refuses = |host: &Libvirt<'_>, command: &[&str]| {
            let why = format!("{:#}", host.virsh(command).unwrap_err());
            assert!(why.contains("delete /etc/libvirt/hooks/rackferry/web.pair"), "{why}");
        };
        site.kill_agent("a-1").unwrap();
        wait_for(|| backup.state_of(NAME).as_deref() == Some("running"));
        primary.virsh(&["managedsave", NAME]).unwrap();
        boot_again(site, primary);
        refuses(primary, &["start", NAME]);
        refuses(primary, &["restore", &format!("/var/lib/libvirt/qemu/save/{NAME}.save")]);
        assert!(saved.exists());
        primary.virsh(&["managedsave-remove", NAME]).unwrap();
        primary.virsh(&["define", file.to_str().unwrap()]).unwrap();
        refuses(primary, &["start", NAME]);
        primary.virsh(&["undefine", NAME]).unwrap();
        refuses(primary, &["create", file.to_str().unwrap()]);
        primary.start_xml("other", &libvirt::bare::domain(site.lab(), "other", "")).unwrap();

        // The host becomes that of the next backup, whose QEMU the hook must let start.
        site.start_agent("a-1").unwrap();
        wait_for(|| !has_hook(primary));
        protect(site);
    });
}

/// Its coordinator recovers a silent host without anybody's command.
fn recovering_site(lab: &Lab) -> Site<'_> {
    let fence = lab.folder().join("fence");
    fs::write(&fence, "#!/bin/sh\necho off\n").unwrap();
    fs::set_permissions(&fence, Permissions::from_mode(0o755)).unwrap();
    let coordinator = format!("[recovery]\nfence = {fence:?}\nafter_seconds = 15\n").leak();
    Site::up(lab, Settings { coordinator, ..Settings::with_libvirt() }).unwrap()
}

#[test]
#[ignore = "takes a minute: an automatic recovery"]
fn a_returning_host_starts_only_the_domains_that_were_not_restarted_by_themselves() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [stored, shared] = ["stored", "shared"].map(|it| lab.folder().join(it));
    fs::create_dir(&stored).unwrap();
    fs::write(stored.join("web.img"), guest::disk()).unwrap();
    let server = mounts::share(&lab, &stored, &shared).unwrap();
    let mut hosts = two_libvirts(&lab);
    let [old, new] = &mut hosts;
    // Without a lock on its image, as on storage that has none.
    let web = xml(&lab).replace(libvirt::DISKS, shared.to_str().unwrap());
    old.start_xml(NAME, &web.replace("</disk>", "<shareable/></disk>")).unwrap();
    let mut site = recovering_site(&lab);
    let port = [lab.host("a", 1).port()];
    wait_for(|| lab.folder().join("a-1/state/saved-disks/web.json").exists());
    assert!(hook_note(old, "web.restart").exists());
    wait_for(|| site.cli_code(&["doctor"]).unwrap() == Some(0));
    lab.management().part(&port).unwrap();
    boot_again(&mut site, old);
    wait_for(|| new.state_of(NAME).as_deref() == Some("running"));
    assert!(has_hook(new));
    assert_refused(old);
    lab.management().join(&port).unwrap();
    site.start_agent("a-1").unwrap();
    wait_for(|| old.state_of(NAME).is_none() && !has_hook(old));
    site.cli_json(&["migrate", NAME, "--to", "a-1"]).unwrap();
    assert!(has_hook(old));
    wait_for(|| !has_hook(new) && site.cli_code(&["doctor"]).unwrap() == Some(0));

    // Nothing restarts it this time, and no coordinator hears of its autostart.
    site.kill_coordinators();
    old.virsh(&["autostart", NAME]).unwrap();
    boot_again(&mut site, old);
    site.start_agent("a-1").unwrap();
    assert_refused(old);
    site.start_coordinators().unwrap();
    wait_for(|| old.state_of(NAME).as_deref() == Some("running"));

    // A domain that is known to be off is not restarted, so it needs no bar.
    old.virsh(&["autostart", "--disable", NAME]).unwrap();
    wait_for(|| has_hook(old));
    old.virsh(&["destroy", NAME]).unwrap();
    wait_for(|| !has_hook(old));
    assert_eq!(lab.fallbacks(), [""; 0]);
    drop((site, hosts, server));
    lab.down().unwrap();
}

#[test]
#[ignore = "takes a minute: an automatic recovery"]
fn a_domain_that_was_booted_from_its_kept_copy_does_not_start_on_its_old_host() {
    let Some(lab) = libvirt_lab(1) else { return };
    let mut hosts = two_libvirts(&lab);
    let [old, new] = &mut hosts;
    new.disks().unwrap();
    fs::write(disk(old), guest::disk()).unwrap();
    old.start_xml(NAME, &xml(&lab)).unwrap();
    let mut site = recovering_site(&lab);
    site.wait_listed(&[NAME]).unwrap();
    protect(&site);
    // The next backup does not get its first copy.
    lab.core().cut().unwrap();
    new.virsh(&["destroy", NAME]).unwrap();
    // The bar in the definition goes after the note, and would refuse the start before the hook does.
    wait_for(|| !hook_note(old, "web.pair").exists() && !is_file_barred(old));
    lab.management().part(&[old.host.port()]).unwrap();
    boot_again(&mut site, old);
    wait_for(|| new.state_of(NAME).as_deref() == Some("running"));
    let why = format!("{:#}", old.virsh(&["start", NAME]).unwrap_err());
    assert!(why.contains("web.restart"), "{why}");
    drop((site, hosts));
    lab.down().unwrap();
}

/// The test gets the definition of a primary that has missed its autostart, and whose pair has ended.
/// The agent of its host is down.
fn with_missed_autostart(test: impl FnOnce(&mut Site<'_>, &[Libvirt<'_>; 2], &str)) {
    with_local_disk(|site, hosts| {
        let [primary, other] = hosts;
        let defined = definition(primary);
        primary.virsh(&["autostart", NAME]).unwrap();
        // That change ends the pair, and the next one holds the autostart.
        wait_for(|| site.lab().printed("agent-a-1").matches("the first copy is sent").count() == 2);
        protect(site);
        boot_again(site, other);
        boot_again(site, primary);
        site.start_agent("b-1").unwrap();
        site.cli_json(&["unprotect", NAME, "--force"]).unwrap();
        wait_for(|| other.state_of(NAME).is_none() && !disk(other).exists());
        test(site, hosts, &defined);
    });
}

fn is_not_made_up_for(then: impl FnOnce(&Libvirt<'_>)) {
    with_missed_autostart(|site, [primary, other], defined| {
        fs::copy(disk(primary), disk(other)).unwrap();
        other.start_xml(NAME, defined).unwrap();
        prints(site, &["doctor"], "it runs here");
        then(other);

        site.start_agent("a-1").unwrap();
        prints(site, &["doctor"], "is not started here");
        let said = site.cli_outcome(&["doctor"]).unwrap().to_string();
        assert!(!said.contains("on a-1, to start it again"), "{said}");
        assert_eq!(primary.state_of(NAME).as_deref(), Some("shut off"));
        primary.virsh(&["autostart", "--disable", NAME]).unwrap();
        wait_for(|| !site.cli_outcome(&["doctor"]).unwrap().to_string().contains("autostart, and"));
    });
}

#[test]
#[ignore = "takes half a minute: the agent asks for ten seconds"]
fn a_missed_autostart_is_not_made_up_for_beside_a_copy_on_another_host() {
    is_not_made_up_for(|_| {});
}

#[test]
#[ignore = "takes half a minute: the agent asks for ten seconds"]
fn a_missed_autostart_is_not_made_up_for_beside_a_newer_copy_that_is_shut_off() {
    is_not_made_up_for(|other| drop(other.virsh(&["destroy", NAME]).unwrap()));
}

#[test]
#[ignore = "takes half a minute: the agent asks for ten seconds"]
fn a_missed_autostart_waits_for_a_silent_host() {
    with_missed_autostart(|site, [primary, _], _| {
        site.kill_agent("b-1").unwrap();
        site.start_agent("a-1").unwrap();
        prints(site, &["doctor"], "b-1 does not say which domains it has");
        assert_eq!(primary.state_of(NAME).as_deref(), Some("shut off"));
        site.start_agent("b-1").unwrap();
        wait_for(|| primary.state_of(NAME).as_deref() == Some("running"));
    });
}

/// The operator has found the domain off, and `cp` takes no lock.
#[test]
#[ignore = "takes half a minute: two backups, and a boot of both hosts"]
fn a_missed_autostart_is_not_made_up_for_once_an_image_was_restored() {
    with_missed_autostart(|site, [primary, _], _| {
        fs::write(disk(primary), guest::disk()).unwrap();
        site.start_agent("a-1").unwrap();
        prints(site, &["doctor"], "somebody has written it since then");
        assert_eq!(primary.state_of(NAME).as_deref(), Some("shut off"));
        primary.virsh(&["start", NAME]).unwrap();
        wait_for(|| site.cli_code(&["doctor"]).unwrap() == Some(0));
    });
}

#[test]
#[ignore = "takes half a minute: two backups"]
fn doctor_names_a_hook_that_cannot_be_written() {
    with_local_disk(|site, [primary, _]| {
        site.cli_json(&["unprotect", NAME]).unwrap();
        wait_for(|| !has_hook(primary));
        let in_the_way = primary.folder().join("etc/hooks/qemu.d/rackferry");
        fs::create_dir_all(&in_the_way).unwrap();
        protect(site);
        prints(site, &["doctor"], "would refuse to start domains such as web");
        fs::remove_dir(&in_the_way).unwrap();
        wait_for(|| has_hook(primary));
        wait_for(|| !site.cli_outcome(&["doctor"]).unwrap().to_string().contains("no hook"));
        let counted = site.lab().printed("agent-a-1").matches("guard_missing").count();
        assert_eq!(counted, 1, "it has been tried again since");
    });
}
