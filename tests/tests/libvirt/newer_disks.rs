//! Somebody starts, saves or overwrites a copy of a protected domain with a local disk. Its backup
//! does not take over, or `doctor` names the newer disk.

use std::fs;
use std::os::unix::fs::FileExt;
use std::thread::sleep;
use std::time::Duration;

use rackferry_test_support::Wait;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::Libvirt;

use super::guards::{prints, protect, start_despite_bar};
use super::kinds::guest;
use super::power::{NAME, disk, xml};
use super::{CHECK, wait_for};
use crate::common::{libvirt_lab, two_libvirts};

const NEWER: &[u8] = b"written after the last checkpoint";

pub(super) fn with_local_disk(test: impl FnOnce(&mut Site<'_>, &mut [Libvirt<'_>; 2])) {
    let Some(lab) = libvirt_lab(1) else { return };
    let mut hosts = two_libvirts(&lab);
    let mut site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    hosts[1].disks().unwrap();
    fs::write(disk(&hosts[0]), guest::disk()).unwrap();
    hosts[0].start_xml(NAME, &xml(&lab)).unwrap();
    site.wait_listed(&[NAME]).unwrap();
    protect(&site);
    test(&mut site, &mut hosts);
    drop((site, hosts));
    lab.down().unwrap();
}

fn start_by_hand(site: &mut Site<'_>, host: &Libvirt<'_>) {
    site.kill_coordinators();
    site.kill_agent(&host.host.name()).unwrap();
    host.virsh(&["destroy", NAME]).unwrap();
    // As long as a guest takes to boot.
    sleep(Duration::from_secs(4));
    fs::write(disk(host), [&guest::disk()[..], NEWER].concat()).unwrap();
    start_despite_bar(host);
}

fn recover_and_return(site: &mut Site<'_>, host: &mut Libvirt<'_>) -> String {
    let name = host.host.name();
    let said = Wait::within(CHECK).retry(|| site.cli_json(&["recover", &name, "--force"]));
    host.boot_again().unwrap();
    site.start_agent(&name).unwrap();
    said.unwrap().to_string()
}

#[test]
#[ignore = "takes a minute: two power cuts"]
fn a_returned_primarys_disk_is_named_only_if_somebody_else_may_have_written_it() {
    with_local_disk(|site, hosts| {
        site.kill_agent("a-1").unwrap();
        hosts[0].cut_power().unwrap();
        prints(site, &["protection", "list"], "\"host\":\"b-1\"");
        // Only its programs have ended, so the times of its files are right.
        hosts[0].start_daemon().unwrap();
        site.start_agent("a-1").unwrap();
        protect(site);
        wait_for(|| site.cli_code(&["doctor"]).unwrap() == Some(0));
        let names = fs::read_dir(hosts[0].disks().unwrap()).unwrap().flatten();
        let names = Vec::from_iter(names.map(|it| it.file_name().into_string().unwrap()));
        assert!(names.iter().all(|it| !it.contains(".rackferry-stale-")), "{names:?}");

        start_by_hand(site, &hosts[1]);
        hosts[1].cut_power().unwrap();
        site.start_coordinators().unwrap();
        recover_and_return(site, &mut hosts[1]);
        prints(site, &["doctor"], "web.img.rackferry-stale-");
        let stale = hosts[1].disks().unwrap().join("web.img.rackferry-stale");
        assert!(fs::read(stale).unwrap().ends_with(NEWER));
    });
}

#[test]
#[ignore = "takes half a minute: a power cut"]
fn a_write_whose_time_a_power_cut_has_lost_is_kept_and_named() {
    with_local_disk(|site, hosts| {
        site.kill_agent("a-1").unwrap();
        hosts[0].cut_power().unwrap();
        let image = fs::File::options().write(true).open(disk(&hosts[0])).unwrap();
        let modified = image.metadata().unwrap().modified().unwrap();
        image.write_all_at(NEWER, 0).unwrap();
        image.set_modified(modified).unwrap();
        drop(image);
        prints(site, &["protection", "list"], "\"host\":\"b-1\"");
        hosts[0].boot_again().unwrap();
        site.start_agent("a-1").unwrap();
        prints(site, &["doctor"], "web.img.rackferry-stale-");
        let stale = hosts[0].disks().unwrap().join("web.img.rackferry-stale");
        assert!(fs::read(stale).unwrap().starts_with(NEWER));
    });
}

#[test]
#[ignore = "takes half a minute: a power cut"]
fn a_restarted_agent_revokes_the_checkpoint_without_a_coordinator() {
    with_local_disk(|site, hosts| {
        start_by_hand(site, &hosts[0]);
        site.start_agent("a-1").unwrap();
        wait_for(|| site.lab().printed("agent-b-1").contains("shut down or started anew"));
        site.kill_agent("a-1").unwrap();
        hosts[0].cut_power().unwrap();
        site.start_coordinators().unwrap();
        prints(site, &["doctor"], "it can boot from the copy of its disks on b-1");

        let said = recover_and_return(site, &mut hosts[0]);
        assert!(said.contains("booted from the copy"), "{said}");
        prints(site, &["doctor"], "is its disk from before");
        // The image keeps its name if the agent had found the new QEMU before the power cut.
        let advice = site.cli_outcome(&["doctor"]).unwrap().to_string();
        let named = advice.split(" is its disk from before").next().unwrap();
        let named = hosts[0].disks().unwrap().join(named.rsplit('/').next().unwrap());
        assert!(fs::read(named).unwrap().ends_with(NEWER));
    });
}

#[test]
#[ignore = "takes a minute: three backups"]
fn a_domain_that_is_saved_without_its_agent_stays_or_is_removed_with_its_memory_kept() {
    with_local_disk(|site, hosts| {
        let standby = ["protect", NAME, "--mode", "standby"];
        let save = |site: &mut Site<'_>| {
            site.cli_json(&["unprotect", NAME]).unwrap();
            Wait::within(CHECK).retry(|| site.cli_json(&standby)).unwrap();
            site.kill_agent("a-1").unwrap();
            hosts[0].virsh(&["managedsave", NAME]).unwrap();
        };
        save(site);
        site.start_agent("a-1").unwrap();
        prints(site, &["events"], "its own disks are the newest");
        wait_for(|| hosts[1].state_of(NAME).is_none());
        hosts[0].virsh(&["start", NAME]).unwrap();
        // A checkpoint may have paused it when its agent was killed.
        if hosts[0].state_of(NAME).as_deref() == Some("paused") {
            hosts[0].virsh(&["resume", NAME]).unwrap();
        }

        save(site);
        Wait::within(CHECK).retry(|| site.cli_json(&["failover", NAME, "--force"])).unwrap();
        site.start_agent("a-1").unwrap();
        prints(site, &["doctor"], "web.img.rackferry-stale-");
        assert!(site.lab().printed("agent-a-1").contains("web.save.rackferry-stale"));
        assert!(hosts[0].virsh(&["start", NAME]).is_err());
    });
}

#[test]
#[ignore = "takes half a minute: a backup"]
fn a_backup_whose_image_is_overwritten_ends_and_leaves_no_kept_copy() {
    with_local_disk(|site, hosts| {
        fs::write(disk(&hosts[1]), guest::disk()).unwrap();
        prints(site, &["doctor"], "another program has written an image of its backup");
        wait_for(|| hosts[1].state_of(NAME).is_none());
        assert!(disk(&hosts[1]).exists());
        assert!(!hosts[1].disks().unwrap().join("web.img.rackferry-backup").exists());
    });
}
