//! A protected domain on a shared file: which copies `virsh start` boots, and what `doctor` advises.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::thread;

use rackferry_test_support::Wait;
use rackferry_tests::lab::link::Link;
use rackferry_tests::lab::mounts;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::{self, Libvirt, Libvirts};
use rackferry_tests::procs;
use rustix::process::{Pid, Signal, kill_process};

use super::blocks::{MIB, noise};
use super::newer_disks::with_local_disk;
use super::power::{NAME, disk, xml};
use super::tpm_guest::{self, shows, store};
use super::{CHECK, wait_for};
use crate::common::{libvirt_lab, two_libvirts};

pub(super) fn with_domain(devices: &str, test: impl FnOnce(&mut Site<'_>, &mut [Libvirt<'_>; 2])) {
    with_racks_of(1, devices, |site, hosts, _| test(site, hosts));
}

/// The test gets a-1 and b-1, and then the other hosts.
fn with_racks_of(
    size: u8,
    devices: &str,
    test: impl FnOnce(&mut Site<'_>, &mut [Libvirt<'_>; 2], &[Libvirt<'_>]),
) {
    let Some(lab) = libvirt_lab(size) else { return };
    let [stored, shared] = ["stored", "shared"].map(|name| lab.folder().join(name));
    fs::create_dir(&stored).unwrap();
    fs::write(stored.join("web.img"), tpm_guest::disk()).unwrap();
    let server = mounts::share(&lab, &stored, &shared).unwrap();
    let mut hosts = two_libvirts(&lab);
    let others = (2..=size).flat_map(|number| ["a", "b"].map(|rack| lab.host(rack, number)));
    let others = Vec::from_iter(others.map(|host| Libvirt::start(&lab, host).unwrap()));
    let domain = xml(&lab).replace(libvirt::DISKS, shared.to_str().unwrap());
    hosts[0]
        .start_xml(NAME, &domain.replace("</devices>", &format!("{devices}</devices>")))
        .unwrap();
    let mut site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    site.wait_listed(&[NAME]).unwrap();
    test(&mut site, &mut hosts, &others);
    drop((site, hosts, others, server));
    lab.down().unwrap();
}

pub(super) fn protect(site: &Site<'_>) {
    Wait::within(CHECK).retry(|| site.cli_json(&["protect", NAME, "--mode", "full"])).unwrap();
}

#[track_caller]
pub(super) fn prints(site: &Site<'_>, command: &[&str], words: &str) {
    let has_them = || {
        let text = site.cli_outcome(command)?.to_string();
        anyhow::ensure!(text.contains(words), "{words} is not in {text}");
        Ok(())
    };
    Wait::within(CHECK).retry(has_them).unwrap();
}

/// The files in which a host has saved changes of its domains, with their contents.
pub(super) fn saved_changes(site: &Site<'_>, host: &str) -> Vec<(String, String)> {
    let files = fs::read_dir(site.lab().folder().join(host).join("state/definitions")).unwrap();
    let files = files.map(|entry| entry.unwrap().path().display().to_string());
    let files = files.filter(|path| path.contains(".changed-"));
    files.map(|path| (path.clone(), fs::read_to_string(path).unwrap())).collect()
}

fn crash(host: &Libvirt<'_>) {
    kill_process(host.pid_of(NAME).unwrap(), Signal::KILL).unwrap();
}

pub(super) fn definition(host: &Libvirt<'_>) -> String {
    host.virsh(&["dumpxml", "--inactive", NAME]).unwrap()
}

pub(super) fn is_barred(host: &Libvirt<'_>) -> bool {
    definition(host).contains("must not start")
}

fn is_suspended(host: &Libvirt<'_>) -> bool {
    host.virsh(&["domstate", "--reason", NAME]).unwrap().contains("paused (user)")
}

/// Starts a primary without its agent, as an operator may who overrules its guard.
pub(super) fn start_despite_bar(host: &Libvirt<'_>) {
    start_without_bar(host);
    host.virsh(&["resume", NAME]).unwrap();
}

fn start_without_bar(host: &Libvirt<'_>) {
    wait_for(|| is_barred(host));
    let barred = definition(host);
    let lines = barred.lines().filter(|line| !line.contains("must not start"));
    host.start_xml(NAME, &Vec::from_iter(lines).join("\n")).unwrap();
    wait_for(|| is_suspended(host));
}

/// The operator finds the domain mute, and restarts it on a host that hears nothing of the failover.
fn is_not_started_twice(silence: impl Fn(&mut Site<'_>), mend: impl Fn(&mut Site<'_>)) {
    with_domain("", |site, hosts| {
        let defined = definition(&hosts[0]);
        protect(site);
        silence(site);
        wait_for(|| is_barred(&hosts[0]));
        hosts[0].virsh(&["destroy", NAME]).unwrap();
        let why = format!("{:#}", hosts[0].virsh(&["start", NAME]).unwrap_err());
        assert!(why.contains("must not start"), "{why}");
        wait_for(|| hosts[1].state_of(NAME).as_deref() == Some("running"));
        assert!(hosts[0].virsh(&["start", NAME]).is_err());
        mend(site);
        wait_for(|| site.lab().printed("agent-a-1").contains("definition is removed"));
        wait_for(|| definition(&hosts[1]) == defined);
        assert_eq!(saved_changes(site, "a-1"), []);
    });
}

#[test]
fn a_primary_whose_agent_is_killed_is_not_started_beside_its_backup() {
    let kill = |site: &mut Site<'_>| site.kill_agent("a-1").unwrap();
    is_not_started_twice(kill, |site| site.start_agent("a-1").unwrap());
}

#[test]
#[ignore = "takes half a minute: a failover"]
fn a_primary_whose_agent_is_frozen_is_not_started_beside_its_backup() {
    let freeze = |site: &mut Site<'_>| site.agent("a-1").unwrap().signal(Signal::STOP).unwrap();
    is_not_started_twice(freeze, |site| {
        site.kill_agent("a-1").unwrap();
        site.start_agent("a-1").unwrap();
    });
}

#[test]
#[ignore = "takes half a minute: a failover"]
fn a_primary_that_is_cut_off_is_not_started_beside_its_backup() {
    let ports = |site: &Site<'_>| [site.lab().host("a", 1).port()];
    let cut = |site: &mut Site<'_>| {
        site.lab().management().part(&ports(site)).unwrap();
        site.lab().core().cut().unwrap();
    };
    is_not_started_twice(cut, |site| {
        site.lab().management().join(&ports(site)).unwrap();
        site.lab().core().heal().unwrap();
    });
}

fn protect_on_b_1(site: &Site<'_>) {
    let order = ["protect", NAME, "--mode", "full", "--to", "b-1"];
    Wait::within(CHECK).retry(|| site.cli_json(&order)).unwrap();
}

/// `virsh migrate` is cancelled, and leaves neither a copy nor a job.
#[track_caller]
fn assert_stays(from: &Libvirt<'_>, to: &Libvirt<'_>, options: &[&str]) {
    let why = format!("{:#}", from.migrate_to(to, NAME, options).unwrap_err());
    assert!(why.contains("canceled by client"), "{why}");
    wait_for(|| to.state_of(NAME).is_none());
    wait_for(|| from.virsh(&["domjobinfo", NAME]).unwrap().contains("None"));
}

/// On a third host, nothing would hold the packets of a primary that has been replaced.
#[test]
#[ignore = "takes half a minute: a backup"]
fn a_silent_primary_is_not_migrated_beside_its_backup() {
    with_racks_of(2, "", |site, [primary, _], others| {
        primary.fill_memory(NAME, &noise(1, 48 * MIB)).unwrap();
        protect_on_b_1(site);
        // A failover would let the image's lock refuse the migration.
        site.kill_coordinators();
        site.agent("a-1").unwrap().signal(Signal::STOP).unwrap();
        // The first migration begins before the checkpoint is overdue, and must not end by then.
        assert_stays(primary, &others[0], &["--bandwidth=1"]);
        site.kill_agent("a-1").unwrap();
        assert_stays(primary, &others[0], &["--bandwidth=1"]);
    });
}

/// The test gets the hosts of a primary and its backup, and a third one with a copy of the local disk.
/// That copy is made by hand, because QEMU refuses `--copy-storage-all` while it mirrors the disk. No
/// lock helps there, so only the guard keeps the domain from running twice.
fn with_copied_disk(test: impl FnOnce(&mut Site<'_>, [&Libvirt<'_>; 3])) {
    let Some(lab) = libvirt_lab(2) else { return };
    let hosts = Libvirts::start(&lab).unwrap();
    let [primary, backup, third] =
        [("a", 1), ("b", 1), ("a", 2)].map(|(rack, at)| hosts.of(lab.host(rack, at)).unwrap());
    backup.disks().unwrap();
    fs::write(disk(primary), tpm_guest::disk()).unwrap();
    primary.start_xml(NAME, &xml(&lab)).unwrap();
    let mut site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    site.wait_listed(&[NAME]).unwrap();
    protect_on_b_1(&site);
    fs::copy(disk(primary), disk(third)).unwrap();
    test(&mut site, [primary, backup, third]);
    drop((site, hosts));
    lab.down().unwrap();
}

#[test]
#[ignore = "takes half a minute: a failover"]
fn a_silent_primary_is_not_migrated_with_its_local_disk() {
    with_copied_disk(|site, [primary, backup, third]| {
        site.kill_agent("a-1").unwrap();
        wait_for(|| backup.state_of(NAME).as_deref() == Some("running"));
        Link::of(site.lab(), &primary.host).crawl().unwrap();
        assert_stays(primary, third, &["--unsafe"]);
        site.start_agent("a-1").unwrap();
        wait_for(|| primary.state_of(NAME).is_none());
    });
}

/// The agent may fall silent in the moment in which the migration ends.
#[test]
#[ignore = "takes half a minute: a backup"]
fn a_primary_is_not_migrated_with_its_local_disk_even_while_its_agent_is_well() {
    with_copied_disk(|site, [primary, _, third]| {
        let why = format!("{:#}", primary.migrate_to(third, NAME, &["--unsafe"]).unwrap_err());
        assert!(site.lab().printed("agent-a-1").contains("told to cancel its migration"), "{why}");
        wait_for(|| third.state_of(NAME).is_none());
        wait_for(|| primary.state_of(NAME).as_deref() == Some("running"));
        site.cli_json(&["unprotect", NAME]).unwrap();
        // The guard has ended by now, and so has the last pause.
        primary.migrate_to(third, NAME, &["--unsafe"]).unwrap();
        assert_eq!(third.state_of(NAME).as_deref(), Some("running"));
    });
}

/// Nothing would hold the packets of that card.
#[test]
#[ignore = "takes half a minute: a failover"]
fn a_replaced_primary_is_suspended_when_it_gets_a_network_card() {
    with_local_disk(|site, [primary, backup]| {
        site.kill_agent("a-1").unwrap();
        wait_for(|| backup.state_of(NAME).as_deref() == Some("running"));
        assert!(!is_suspended(primary));
        primary
            .virsh(&["attach-interface", NAME, "bridge", "guests", "--model", "virtio"])
            .unwrap();
        wait_for(|| is_suspended(primary));
        site.start_agent("a-1").unwrap();
        wait_for(|| primary.state_of(NAME).is_none());
    });
}

/// libvirt resumes a domain that was suspended during a migration, when that is cancelled.
#[test]
#[ignore = "takes half a minute: a failover"]
fn a_restarted_primary_stays_suspended_after_its_cancelled_migration() {
    with_copied_disk(|site, [primary, backup, third]| {
        // The stopped guard stands for the 3 s in which it lets the operator do all this.
        let log = site.lab().printed("agent-a-1");
        let (_, rest) = log.rsplit_once("of=\"start\" pid=").unwrap();
        let guard = Pid::from_raw(rest.lines().next().unwrap().parse().unwrap()).unwrap();
        kill_process(guard, Signal::STOP).unwrap();
        site.agent("a-1").unwrap().signal(Signal::STOP).unwrap();
        primary.virsh(&["destroy", NAME]).unwrap();
        primary.virsh(&["start", NAME]).unwrap();
        // The backup is given up if the third host reports the arriving QEMU first.
        wait_for(|| backup.state_of(NAME).as_deref() == Some("running"));
        // QEMU holds itself back. On a slow link it would wait in a write, and report the cancel as a
        // broken socket.
        primary.fill_memory(NAME, &noise(1, 48 * MIB)).unwrap();
        thread::scope(|scope| {
            scope.spawn(|| assert_stays(primary, third, &["--unsafe", "--bandwidth=1"]));
            wait_for(|| primary.virsh(&["domjobinfo", NAME]).unwrap().contains("Data processed"));
            kill_process(guard, Signal::CONT).unwrap();
        });
        wait_for(|| is_suspended(primary));
        wait_for(|| backup.state_of(NAME).as_deref() == Some("running"));
        assert!(is_suspended(primary));
        site.kill_agent("a-1").unwrap();
    });
}

/// The restart may come before the bar, so it is either refused or suspended.
#[test]
#[ignore = "takes half a minute: a failover"]
fn a_primary_that_is_restarted_as_it_is_cut_off_does_not_run_beside_its_backup() {
    with_local_disk(|site, hosts| {
        site.lab().management().part(&[site.lab().host("a", 1).port()]).unwrap();
        site.lab().core().cut().unwrap();
        if hosts[0].virsh(&[&format!("destroy {NAME}; start {NAME}")]).is_ok() {
            wait_for(|| is_suspended(&hosts[0]));
        }
        wait_for(|| hosts[1].state_of(NAME).as_deref() == Some("running"));
        assert_ne!(hosts[0].state_of(NAME).as_deref(), Some("running"));
    });
}

#[test]
#[ignore = "takes half a minute: a backup"]
fn a_start_that_passes_the_bar_is_suspended_until_the_backup_is_given_up() {
    with_local_disk(|site, hosts| {
        site.kill_coordinators();
        site.kill_agent("a-1").unwrap();
        hosts[0].virsh(&["destroy", NAME]).unwrap();
        start_without_bar(&hosts[0]);
        site.start_agent("a-1").unwrap();
        wait_for(|| hosts[0].state_of(NAME).as_deref() == Some("running"));
        wait_for(|| site.lab().printed("agent-b-1").contains("shut down or started anew"));
    });
}

/// A suspended primary takes no checkpoints.
pub(super) fn suspend_until_barred(host: &Libvirt<'_>) {
    let suspend = || {
        host.virsh(&["suspend", NAME])?;
        anyhow::ensure!(is_suspended(host), "the suspension has fallen into a checkpoint");
        Ok(())
    };
    Wait::within(CHECK).retry(suspend).unwrap();
    wait_for(|| is_barred(host));
}

#[test]
#[ignore = "takes half a minute: a failover"]
fn a_guard_that_waits_for_the_disk_still_notices_the_end_of_its_agent() {
    with_local_disk(|site, [primary, backup]| {
        suspend_until_barred(primary);
        // The guard syncs this folder after it has lifted the bar. A pipe there hangs as a disk may.
        let folder = primary.folder().join("etc/qemu/autostart");
        procs::shell(r#"rm -rf "$0" && mkfifo "$0""#, &[&folder]).unwrap();
        primary.virsh(&["resume", NAME]).unwrap();
        wait_for(|| !is_barred(primary));
        site.kill_agent("a-1").unwrap();
        primary.virsh(&[&format!("destroy {NAME}; start {NAME}")]).unwrap();
        wait_for(|| is_suspended(primary));
        let log = site.lab().printed("agent-a-1");
        assert!(!log.contains("its guard must wait"), "it has first given up the disk: {log}");
        wait_for(|| backup.state_of(NAME).as_deref() == Some("running"));
        assert!(is_suspended(primary));
    });
}

#[test]
#[ignore = "takes half a minute: a pause and two backups"]
fn a_primary_is_barred_only_while_its_checkpoint_is_overdue() {
    with_domain("", |site, hosts| {
        let defined = definition(&hosts[0]);
        protect(site);
        suspend_until_barred(&hosts[0]);
        hosts[0].virsh(&["resume", NAME]).unwrap();
        wait_for(|| definition(&hosts[0]) == defined);
        assert!(!site.cli_outcome(&["events"]).unwrap().to_string().contains("backup-lost"));

        hosts[0].virsh(&[&format!("destroy {NAME}; start {NAME}")]).unwrap();
        protect(site);
        site.cli_json(&["unprotect", NAME]).unwrap();
        wait_for(|| hosts[1].state_of(NAME).is_none());
        assert_eq!((definition(&hosts[0]), site.lab().fallbacks()), (defined, vec![]));
    });
}

#[test]
#[ignore = "waits for a failover and for doctor"]
fn what_a_primary_got_after_its_last_checkpoint_is_saved_and_named() {
    with_domain("", |site, hosts| {
        protect(site);
        site.kill_agent("a-1").unwrap();
        wait_for(|| is_barred(&hosts[0]));
        let changes = [("--live", "only-live"), ("--config", "only-defined")];
        for (which, text) in changes {
            hosts[0].virsh(&["desc", NAME, which, text]).unwrap();
        }
        wait_for(|| hosts[1].state_of(NAME).as_deref() == Some("running"));
        site.start_agent("a-1").unwrap();
        wait_for(|| site.lab().printed("agent-a-1").contains("definition is removed"));
        let saved = saved_changes(site, "a-1");
        assert_eq!(saved.len(), changes.len(), "{saved:?}");
        for (_, text) in changes {
            let (path, _) = saved.iter().find(|(_, xml)| xml.contains(text)).unwrap();
            prints(site, &["doctor"], path);
        }
    });
}

#[test]
fn a_suspension_that_falls_into_a_checkpoint_holds() {
    suspends_in_checkpoints("");
}

#[test]
#[ignore = "protects a domain with a TPM"]
fn a_suspension_holds_with_a_tpm_too() {
    suspends_in_checkpoints(tpm_guest::DEVICE);
}

fn suspends_in_checkpoints(devices: &str) {
    with_domain(devices, |site, hosts| {
        let virsh = |words: &[&str]| hosts[0].virsh(words).unwrap();
        let state = || virsh(&["domstate", "--reason", NAME]);
        site.cli_json(&["protect", NAME]).unwrap();
        for _ in 0..3 {
            // `event` returns at the start of the next pause, and the same virsh acts at once.
            virsh(&[&format!("event {NAME} lifecycle --timeout 20; suspend {NAME}")]);
            assert_eq!(state().trim(), "paused (user)");
            virsh(&["resume", NAME]);
        }
    });
}

#[test]
fn no_dead_copy_starts_before_the_pair_has_ended_and_the_loss_of_both_is_reported() {
    with_domain("", |site, hosts| {
        let defined = definition(&hosts[0]);
        protect(site);
        site.kill_coordinators();
        for host in hosts.iter().rev() {
            crash(host);
            wait_for(|| host.state_of(NAME).is_some_and(|it| it.starts_with("shut")));
            wait_for(|| definition(host) != defined);
            let why = format!("{:#}", host.virsh(&["start", NAME]).unwrap_err());
            assert!(why.contains("must not start"), "{why}");
        }
        site.start_coordinators().unwrap();
        prints(site, &["doctor"], "virsh start");
        assert_eq!(definition(&hosts[0]), defined);
        prints(site, &["events"], "vm-lost");
        hosts[0].virsh(&["start", NAME]).unwrap();
        prints(site, &["protection", "list"], "\"protected\"");
        hosts[0].virsh(&["destroy", NAME]).unwrap();
        prints(site, &["protection", "list"], "\"protections\":[]");
        prints(site, &["doctor"], "was shut down, destroyed or saved");
        assert_eq!(site.lab().fallbacks(), [""; 0]);
    });
}

#[test]
fn a_backup_harms_no_domain_that_others_handle_while_agents_are_away() {
    with_domain("", |site, hosts| {
        protect(site);
        site.kill_coordinators();
        site.kill_agent("a-1").unwrap();
        hosts[0].virsh(&["destroy", NAME]).unwrap();
        start_despite_bar(&hosts[0]);
        site.start_coordinators().unwrap();
        prints(site, &["events"], "the backup does not take over");
        site.start_agent("a-1").unwrap();
        prints(site, &["protection", "list"], "\"protected\"");

        // As libvirt leaves it after a start that has failed on another host.
        let image = site.lab().folder().join("stored/web.img");
        fs::set_permissions(&image, Permissions::from_mode(0o644)).unwrap();
        chown(&image, Some(0), Some(0)).unwrap();
        wait_for(|| image.metadata().unwrap().uid() == libvirt::QEMU_USER);

        let daemon = fs::read_to_string(hosts[1].folder().join("libvirtd.pid")).unwrap();
        let mounts = || fs::read_to_string(format!("/proc/{}/mountinfo", daemon.trim())).unwrap();
        assert!(mounts().contains("web.img.rackferry-copy-"));
        let shared = site.lab().folder().join("shared/web.img");
        let covered = format!("/proc/{}/root{}", daemon.trim(), shared.display());
        let opened = fs::File::options().write(true).open(covered).map(drop);
        assert_eq!(opened.map_err(|it| it.kind()), Err(std::io::ErrorKind::ReadOnlyFilesystem));
        site.kill_agent("b-1").unwrap();
        wait_for(|| !mounts().contains("web.img"));
    });
}

#[test]
#[ignore = "takes a minute: two restores, and a silent host"]
fn restored_coordinators_release_a_primary_unless_it_was_replaced() {
    // libvirt wants a model in each of several labels, and the backup gets a second one.
    with_domain("</devices><seclabel type='none'/><devices>", |site, hosts| {
        protect(site);
        site.restore_coordinator().unwrap();
        wait_for(|| hosts[1].state_of(NAME).is_none());
        protect(site);
        site.kill_agent("a-1").unwrap();
        prints(site, &["protection", "list"], "\"unprotected\"");
        assert_eq!(hosts[1].state_of(NAME).unwrap(), "running");
        site.kill_agent("b-1").unwrap();
        site.restore_coordinator().unwrap();
        site.start_agent("a-1").unwrap();
        prints(site, &["doctor"], "may have failed over");
        site.start_agent("b-1").unwrap();
        wait_for(|| hosts[0].state_of(NAME).is_none());
        protect(site);
        prints(site, &["protection", "list"], "\"host\":\"b-1\"");
    });
}

#[test]
#[ignore = "takes a minute: both hosts lose power"]
fn a_domain_with_a_tpm_is_recovered_as_doctor_says() {
    with_domain(tpm_guest::DEVICE, |site, hosts| {
        store(&hosts[0], NAME, 3);
        protect(site);
        for host in hosts.iter_mut().rev() {
            site.kill_agent(&host.host.name()).unwrap();
        }
        hosts.iter_mut().for_each(|host| host.cut_power().unwrap());
        hosts[1].boot_again().unwrap();
        site.start_agent("b-1").unwrap();
        prints(site, &["doctor"], "state of its TPM on b-1");
        // The agent of a lab closes its connection, as in a crash.
        site.cli_json(&["recover", "a-1", "--force", "--as-saved"]).unwrap();
        wait_for(|| shows(&hosts[1], NAME, 3));
    });
}

/// Shows that two limits of decision 123 are libvirt's, and that the manual's work-arounds help.
#[test]
#[ignore = "waits 30 s for libvirt's lock"]
fn libvirt_refuses_the_guest_agent_in_any_pause_and_queries_in_any_arrival() {
    const AGENT: &str =
        "<channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>";
    with_domain(AGENT, |site, hosts| {
        let refusal = |host: usize, command| {
            format!("{:#}", hosts[host].virsh(&[command, NAME]).unwrap_err())
        };
        // The guest has no agent, so a call that passes libvirt's test of the state fails later.
        for (command, is_refused) in [("stop", true), ("cont", false)] {
            hosts[0].virsh(&["qemu-monitor-command", "--hmp", NAME, command]).unwrap();
            let why = refusal(0, "domfsthaw");
            assert_eq!(why.contains("domain is not running"), is_refused, "{why}");
        }
        protect(site);
        assert!(hosts[1].virsh(&["domstats", "--nowait"]).unwrap().contains(NAME));
        let why = refusal(1, "dommemstat");
        assert!(why.contains("MigratePrepare"), "{why}");
    });
}
