//! libvirt gives an image to root when a QEMU ends, and must not take it from the other host's QEMU.
//! Each daemon of the lab has mounts of its own, as in a container.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown};
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use rackferry_tests::image::Qemu;
use rackferry_tests::lab::hold::Point;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::{Libvirt, QEMU, QEMU_USER};
use rackferry_tests::procs::Frozen;
use rustix::process::{Pid, Signal, kill_process};

use super::guards::{prints, protect, with_domain};
use super::power::{NAME, disk, xml};
use super::{CHECK, tpm_guest, wait_for};
use crate::common::{libvirt_lab, two_libvirts};

fn image(site: &Site<'_>) -> PathBuf {
    site.lab().folder().join("stored/web.img")
}

fn owner(site: &Site<'_>) -> u32 {
    image(site).metadata().unwrap().uid()
}

fn runs_without_mirrors(host: &Libvirt<'_>, pid: Pid) {
    let nodes = ["qemu-monitor-command", NAME, "--hmp", "info block -n"];
    wait_for(|| !host.virsh(&nodes).unwrap().contains("rackferry-mirror"));
    wait_for(|| host.state_of(NAME).unwrap() == "running");
    assert_eq!(host.pid_of(NAME).unwrap(), pid);
}

#[test]
fn a_libvirt_that_restarts_while_it_ends_a_backup_leaves_the_image_to_the_primary() {
    with_domain("", |site, [primary, backup]| {
        // libvirt calls it after it has dropped the job, and before it resets the owners.
        let hook = backup.folder().join("etc/hooks/qemu");
        fs::create_dir_all(hook.parent().unwrap()).unwrap();
        let script = "#!/bin/sh\n[ $2 != stopped ] || { rm \"$0\"; kill -KILL $PPID; }\n";
        fs::write(&hook, script).unwrap();
        fs::set_permissions(&hook, Permissions::from_mode(0o755)).unwrap();
        backup.stop_daemon().unwrap();
        backup.start_daemon().unwrap();
        protect(site);

        // The primary's agent would give the image back.
        site.kill_coordinators();
        site.agent("a-1").unwrap().signal(Signal::STOP).unwrap();
        site.kill_agent("b-1").unwrap();
        wait_for(|| !hook.exists());
        backup.kill_daemon();
        let status = backup.folder().join(format!("run/qemu/{NAME}.xml"));
        assert!(!fs::read_to_string(&status).unwrap().contains("migration in"));
        // A container takes seconds to restart.
        thread::sleep(Duration::from_secs(2));
        backup.start_daemon().unwrap();
        wait_for(|| !status.exists());
        assert_eq!(owner(site), QEMU_USER);

        // Its mirror ends with its agent, and QEMU then opens the image anew.
        site.kill_agent("a-1").unwrap();
        site.start_coordinators().unwrap();
        site.start_agent("a-1").unwrap();
        site.start_agent("b-1").unwrap();
        prints(site, &["protection", "list"], "\"protected\"");
        // libvirt shows each checkpoint as a pause.
        wait_for(|| primary.state_of(NAME).unwrap() == "running");
    });
}

#[test]
fn a_loaded_backup_that_has_outlived_its_libvirt_leaves_the_image_to_the_primary() {
    with_domain("", |site, [primary, backup]| {
        protect(site);
        let hold = site.lab().arm("b-1", Point::BackupLoaded).unwrap();
        site.cli_json(&["failover", NAME, "--detach"]).unwrap();
        hold.wait(CHECK).unwrap();
        let ended = backup.pid_of(NAME).unwrap();
        backup.kill_daemon();
        backup.start_daemon().unwrap();

        wait_for(|| backup.pid_of(NAME).ok() != Some(ended));
        drop(hold);
        prints(site, &["protection", "list"], "\"protected\"");
        // libvirt shows each checkpoint as a pause.
        wait_for(|| primary.state_of(NAME).unwrap() == "running");
        assert_eq!(owner(site), QEMU_USER);
        let fallbacks = site.lab().fallbacks();
        assert!(!fallbacks.concat().contains("file_owner"), "{fallbacks:?}");
    });
}

#[test]
fn a_backup_that_gives_way_leaves_the_image_to_whoever_has_used_it() {
    with_domain("", |site, [primary, backup]| {
        protect(site);
        let hold = site.lab().arm("b-1", Point::TakeOverDue).unwrap();
        kill_process(primary.pid_of(NAME).unwrap(), Signal::KILL).unwrap();
        hold.wait(CHECK).unwrap();
        wait_for(|| primary.state_of(NAME).is_none_or(|state| state == "shut off"));
        // As a start on a third host leaves it.
        chown(image(site), Some(QEMU_USER), Some(QEMU_USER)).unwrap();
        File::options().write(true).open(image(site)).unwrap().write_all_at(b"new", 4096).unwrap();

        // The agent kills the QEMU, and libvirt notices that only later.
        let ended = backup.pid_of(NAME).unwrap();
        let daemon = fs::read_to_string(backup.folder().join("libvirtd.pid")).unwrap();
        let frozen = Frozen::new(Pid::from_raw(daemon.trim().parse().unwrap()).unwrap()).unwrap();
        drop(hold);
        wait_for(|| {
            site.lab().printed("agent-b-1").contains("last events of its QEMU are missing")
        });
        thread::sleep(Duration::from_millis(500));
        drop(frozen);
        wait_for(|| backup.pid_of(NAME).ok() != Some(ended));
        assert!(site.lab().fallbacks().concat().contains("the backup does not take over"));
        assert_eq!(owner(site), QEMU_USER);
    });
}

#[test]
#[ignore = "a further lab"]
fn a_primary_outlives_its_pair_although_its_image_has_another_owner() {
    with_domain("", |site, [primary, _]| {
        protect(site);
        let pid = primary.pid_of(NAME).unwrap();
        // Not root, because the agent would take the image back from root.
        fs::set_permissions(image(site), Permissions::from_mode(0o644)).unwrap();
        chown(image(site), Some(7), Some(7)).unwrap();
        prints(site, &["doctor"], "may no longer write");

        site.cli_json(&["unprotect", NAME]).unwrap();
        runs_without_mirrors(primary, pid);
    });
}

/// As after an upgrade of QEMU's package. The filter that keeps an image open would crash it.
#[test]
#[ignore = "a further lab"]
fn a_domain_whose_qemu_is_older_than_libvirts_default_is_known_as_such() {
    let Some(lab) = libvirt_lab(1) else { return };
    let hosts = two_libvirts(&lab);
    let [new, old] = [QEMU, Qemu::V7_2].map(|qemu| qemu.binary().display().to_string());
    let threaded = "<iothreads>1</iothreads><devices>
        <controller type='scsi' model='virtio-scsi'><driver iothread='1'/></controller>";
    let xml = xml(&lab).replace(&new, &old).replace("<devices>", threaded);
    fs::write(disk(&hosts[0]), tpm_guest::disk()).unwrap();
    hosts[0].start_xml(NAME, &xml.replace("dev='vda'", "dev='sda' bus='scsi'")).unwrap();
    let pid = hosts[0].pid_of(NAME).unwrap();
    // A host's policy allows the agent's own QEMU.
    let site =
        Site::up(&lab, Settings { qemu: [Qemu::V7_2; 2], ..Settings::with_libvirt() }).unwrap();
    site.wait_listed(&[NAME]).unwrap();
    prints(&site, &["check", NAME, "--protect"], "QEMU before 9.0");

    protect(&site);
    site.cli_json(&["unprotect", NAME]).unwrap();
    runs_without_mirrors(&hosts[0], pid);
    drop((site, hosts));
    lab.down().unwrap();
}

#[test]
fn a_stopped_source_goes_on_although_its_image_was_given_to_root() {
    with_domain("", |site, [source, _]| {
        let hold = site.lab().arm("a-1", Point::SourceStopped).unwrap();
        site.cli_json(&["migrate", NAME, "--to", "b-1", "--detach"]).unwrap();
        hold.wait(CHECK).unwrap();
        site.kill_agent("a-1").unwrap();
        site.kill_agent("b-1").unwrap();
        drop(hold);
        // As a libvirt leaves it that restarts while it ends the target.
        fs::set_permissions(image(site), Permissions::from_mode(0o644)).unwrap();
        chown(image(site), Some(0), Some(0)).unwrap();
        assert_eq!(source.state_of(NAME).unwrap(), "paused");

        site.start_agent("b-1").unwrap();
        site.start_agent("a-1").unwrap();
        wait_for(|| source.state_of(NAME).unwrap() == "running");
        assert_eq!(owner(site), QEMU_USER);
    });
}
