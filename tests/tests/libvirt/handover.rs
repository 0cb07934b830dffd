//! What an operator can do to a domain that was handed over, while its source's agent is away and
//! libvirt restarts.

use std::fs;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::Command;
use std::thread;
use std::time::Duration;

use rackferry_tests::Lab;
use rackferry_tests::lab::hold::Point;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::{Libvirt, QEMU, Release};
use rustix::process::{Signal, kill_process};

use super::kinds::guest;
use super::power::{NAME, disk, is_settled, running, xml};
use super::{CHECK, wait_for};
use crate::common::{libvirt_lab, two_libvirts};

/// Gives the domain's definition, too.
fn start(lab: &Lab) -> (Site<'_>, [Libvirt<'_>; 2], String) {
    let hosts = two_libvirts(lab);
    let site = Site::up(lab, Settings::with_libvirt()).unwrap();
    hosts[1].disks().unwrap();
    fs::write(disk(&hosts[0]), guest::disk()).unwrap();
    hosts[0].start_xml(NAME, &xml(lab)).unwrap();
    hosts[0].virsh(&["autostart", NAME]).unwrap();
    wait_for(|| is_settled(&site, &hosts[0]));
    let defined = definition(&hosts[0]);
    (site, hosts, defined)
}

/// The domain without its disk, which `virsh migrate` would have to copy.
fn diskless(lab: &Lab) -> String {
    xml(lab).lines().filter(|line| !line.contains("<disk ")).collect()
}

/// Runs `virsh migrate`, and cuts its connection to the source instead of passing Confirm on.
fn cut_virsh_migrate([from, to]: &[Libvirt<'_>; 2]) {
    const CONFIRM: [u8; 4] = 307_u32.to_be_bytes();
    let relay = from.folder().join("cut");
    let listener = UnixListener::bind(&relay).unwrap();
    let mut daemon = UnixStream::connect(from.socket()).unwrap();
    let source = format!("qemu+unix:///system?socket={}", relay.display());
    let stream = format!("unix://{}", to.listening("stock").unwrap().display());
    let mut virsh = Command::new("virsh");
    virsh.args(["--connect", &source, "migrate", "--live", "--persistent", "--undefinesource"]);
    let target = format!("qemu:///system?socket={}", to.socket().display());
    let mut virsh = virsh.args([NAME, &target, "--migrateuri", &stream]).spawn().unwrap();
    let mut client = listener.accept().unwrap().0;
    let (mut answers, mut asker) = (daemon.try_clone().unwrap(), client.try_clone().unwrap());
    thread::spawn(move || io::copy(&mut answers, &mut asker));
    loop {
        // A packet begins with its length, its program, its version and its procedure.
        let mut packet = vec![0; 16];
        client.read_exact(&mut packet).expect("virsh comes to Confirm");
        if packet[12..] == CONFIRM {
            break;
        }
        packet.resize(u32::from_be_bytes(packet[..4].try_into().unwrap()) as usize, 0);
        client.read_exact(&mut packet[16..]).unwrap();
        daemon.write_all(&packet).unwrap();
    }
    virsh.kill().unwrap();
    virsh.wait().unwrap();
    daemon.shutdown(Shutdown::Both).unwrap();
    let states = [from, to].map(|host| host.state_of(NAME).unwrap());
    assert_eq!(states, ["paused", "running"]);
}

fn definition(host: &Libvirt<'_>) -> String {
    host.virsh(&["dumpxml", "--inactive", NAME]).unwrap()
}

fn migrate(site: &Site<'_>) {
    site.cli_json(&["migrate", NAME, "--to", "b-1", "--detach"]).unwrap();
}

/// Kills the source's agent at a point, and then its libvirt, whose lock ends with it.
fn abandon(site: &mut Site<'_>, source: &mut Libvirt<'_>, point: Point) {
    let hold = site.lab().arm("a-1", point).unwrap();
    migrate(site);
    hold.wait(CHECK).unwrap();
    site.kill_agent("a-1").unwrap();
    if point != Point::Performed {
        wait_for(|| definition(source).contains("must not start"));
    }
    source.kill_daemon();
    source.start_daemon().unwrap();
    // libvirt answers this when it has taken the domain over.
    source.virsh(&["dommemstat", NAME]).unwrap();
    assert_eq!(source.state_of(NAME).as_deref(), Some("paused"));
}

#[track_caller]
fn refuses(host: &Libvirt<'_>, command: &[&str], words: &str) {
    let why = format!("{:#}", host.virsh(command).unwrap_err());
    assert!(why.contains(words), "{why}");
}

/// Waits until the domain runs on this host alone, as it was defined.
fn ends_on(site: &Site<'_>, hosts: &[Libvirt<'_>; 2], at: usize, defined: &str) {
    wait_for(|| running(hosts)[at] && hosts[1 - at].state_of(NAME).is_none());
    wait_for(|| is_settled(site, &hosts[at]));
    wait_for(|| hosts[at].virsh(&["list", "--autostart", "--name"]).unwrap() == NAME);
    assert_eq!(definition(&hosts[at]), defined);
}

/// The snapshot waits for the migration's lock, so it is taken just as the agent lifts the bar.
#[test]
#[ignore = "migrates eight times"]
fn a_snapshot_that_waits_for_an_arrival_stays_in_the_definition() {
    let Some(lab) = libvirt_lab(1) else { return };
    let hosts = two_libvirts(&lab);
    let site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    hosts[1].disks().unwrap();
    let definition_of = |name: &str| hosts[1].virsh(&["dumpxml", "--inactive", name]).unwrap();
    let mut defined = String::new();
    for number in 0..8 {
        let name = format!("vm{number}");
        fs::write(hosts[0].disks().unwrap().join(format!("{name}.img")), guest::disk()).unwrap();
        hosts[0].start_xml(&name, &xml(&lab).replace(NAME, &name)).unwrap();
        site.wait_listed(&[&name]).unwrap();
        defined = hosts[0].virsh(&["dumpxml", "--inactive", &name]).unwrap();
        let hold = lab.arm("b-1", Point::FinishDue).unwrap();
        site.cli_json(&["migrate", &name, "--to", "b-1", "--detach"]).unwrap();
        hold.wait(CHECK).unwrap();
        thread::scope(|scope| {
            let order = ["snapshot-create-as", &name, "top", "--disk-only", "--no-metadata"];
            let there = &hosts[1];
            scope.spawn(move || there.virsh(&order).unwrap());
            thread::sleep(Duration::from_millis(500));
            drop(hold);
        });
        wait_for(|| !definition_of(&name).contains("must not start"));
        assert!(definition_of(&name).contains(".top'"), "{}", definition_of(&name));
        if number < 7 {
            wait_for(|| hosts[0].state_of(&name).is_none());
            hosts[1].virsh(&["suspend", &name]).unwrap();
        }
    }
    // The agent cannot exclude every such loss, so `doctor` must name its result.
    let file = lab.folder().join("earlier.xml");
    fs::write(&file, defined).unwrap();
    hosts[1].virsh(&["define", file.to_str().unwrap()]).unwrap();
    super::guards::prints(&site, &["doctor"], "its next start would lose");
}

/// The manual names this hazard of `virsh migrate`, which the next test shows to be closed.
#[test]
#[ignore = "restarts libvirt"]
fn without_rackferry_too_a_source_that_loses_power_before_confirm_can_start_a_second_copy() {
    let Some(lab) = libvirt_lab(1) else { return };
    let mut hosts = two_libvirts(&lab);
    hosts[0].start_xml(NAME, &diskless(&lab)).unwrap();
    cut_virsh_migrate(&hosts);
    hosts[0].cut_power().unwrap();
    hosts[0].boot_again().unwrap();
    hosts[0].virsh(&["start", NAME]).unwrap();
    assert_eq!(hosts.each_ref().map(|host| host.state_of(NAME).unwrap()), ["running"; 2]);
}

#[test]
#[ignore = "restarts an agent and libvirt"]
fn a_source_that_loses_power_as_its_target_may_run_cannot_be_started() {
    let Some(lab) = libvirt_lab(1) else { return };
    let (mut site, mut hosts, _) = start(&lab);
    let hold = lab.arm("a-1", Point::SourceStopped).unwrap();
    migrate(&site);
    hold.wait(CHECK).unwrap();
    // This does not wait, because the guard would bar the definition a moment later.
    let file = hosts[0].folder().join(format!("etc/qemu/{NAME}.xml"));
    assert!(fs::read_to_string(file).unwrap().contains("must not start"));
    site.kill_agent("a-1").unwrap();
    hosts[0].cut_power().unwrap();
    hosts[0].boot_again().unwrap();
    refuses(&hosts[0], &["start", NAME], "must not start");
    assert_eq!(lab.fallbacks(), [""; 0]);
}

/// libvirt can take seconds for a definition while it ends another domain. Its release 9.0 cannot
/// hold QEMU.
#[test]
fn a_quiet_guest_runs_until_its_definition_is_barred() {
    let Some(lab) = libvirt_lab(1) else { return };
    let start = |rack| Libvirt::start_with(&lab, lab.host(rack, 1), Release::V11_3, QEMU).unwrap();
    let hosts = ["a", "b"].map(start);
    let site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    let _listener = hosts[0].listen().unwrap();
    hosts[0].start_xml(NAME, &diskless(&lab)).unwrap();
    wait_for(|| is_settled(&site, &hosts[0]));
    site.cli_json(&["migrate", NAME, "--to", "b-1"]).unwrap();
    wait_for(|| hosts[0].events().contains("Stopped Migrated"));
    let events = hosts[0].events();
    let (running, paused) = events.split_once("Suspended Migrated").unwrap();
    assert!(running.contains("Defined Updated") && !paused.contains("Defined"), "{events}");
    assert_eq!(lab.fallbacks(), [""; 0]);
}

#[test]
#[ignore = "restarts an agent and libvirt"]
fn a_copy_whose_agents_have_died_lets_neither_its_target_nor_a_later_source_run() {
    // An agent of 0.5 does not note that its stream is incomplete.
    [true, false].into_iter().for_each(virsh_migrate_follows_dead_agents);
}

fn virsh_migrate_follows_dead_agents(has_note: bool) {
    let Some(lab) = libvirt_lab(1) else { return };
    let mut hosts = two_libvirts(&lab);
    let mut site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    hosts[0].start_xml(NAME, &diskless(&lab)).unwrap();
    wait_for(|| is_settled(&site, &hosts[0]));
    let hold = lab.arm("a-1", Point::Copying).unwrap();
    migrate(&site);
    hold.wait(CHECK).unwrap();
    site.kill_agent("b-1").unwrap();
    site.kill_agent("a-1").unwrap();
    drop(hold);
    wait_for(|| hosts[1].state_of(NAME).as_deref() == Some("shut off"));
    refuses(&hosts[1], &["start", NAME], "must not start");
    hosts[1].cut_power().unwrap();
    hosts[1].boot_again().unwrap();
    refuses(&hosts[1], &["start", NAME], "must not start");

    wait_for(|| hosts[0].virsh(&["domjobinfo", NAME]).unwrap().contains("None"));
    cut_virsh_migrate(&hosts);
    let folder = lab.folder().join("a-1/state/vms").join(NAME);
    if !has_note {
        fs::remove_file(folder.join("incomplete")).unwrap();
    }
    site.start_agent("a-1").unwrap();
    // An agent that took the pause for its own would forget the migration only after a resume.
    wait_for(|| !fs::read_to_string(folder.join("status.json")).unwrap().contains("mig-"));
    assert_eq!(running(&hosts), [false, true]);
    assert!(folder.join("incomplete").exists(), "it would be reported as stopped by our stream");
    wait_for(|| hosts[0].virsh(&["domjobinfo", NAME]).unwrap().contains("None"));
    let dump = hosts[0].virsh(&["qemu-monitor-command", NAME, "query-dump"]).unwrap();
    assert!(!dump.contains("active"), "its operator could not resume it: {dump}");
    assert!(!definition(&hosts[1]).contains("must not start"));
}

#[test]
#[ignore = "restarts an agent and libvirt"]
fn no_command_runs_the_old_copy_while_its_agent_and_its_lock_are_gone() {
    for is_destroyed in [false, true] {
        let Some(lab) = libvirt_lab(1) else { return };
        let (mut site, mut hosts, defined) = start(&lab);
        abandon(&mut site, &mut hosts[0], Point::ReleaseDue);
        let source = &hosts[0];
        let file = "/var/lib/libvirt/qemu/web.saved";
        for command in [
            &["resume", NAME][..],
            &["managedsave", NAME],
            &["save", NAME, file],
            &["dump", NAME, file, "--memory-only"],
        ] {
            refuses(source, command, "dump");
            assert_eq!(source.state_of(NAME).as_deref(), Some("paused"), "{command:?}");
        }
        let said = source.virsh(&["qemu-monitor-command", NAME, "--hmp", "cont"]).unwrap();
        assert!(said.contains("dump in process"), "{said}");
        if is_destroyed {
            source.virsh(&["destroy", NAME]).unwrap();
            refuses(source, &["start", NAME], "must not start");
            hosts[0].cut_power().unwrap();
            hosts[0].boot_again().unwrap();
            refuses(&hosts[0], &["start", NAME], "must not start");
        }
        site.start_agent("a-1").unwrap();
        ends_on(&site, &hosts, 1, &defined);
        assert_eq!(lab.fallbacks(), [""; 0]);
    }
}

#[test]
#[ignore = "restarts an agent and libvirt"]
fn a_guarded_source_goes_on_if_its_target_never_ran() {
    let Some(lab) = libvirt_lab(1) else { return };
    let (mut site, mut hosts, defined) = start(&lab);
    let kill_target = |host: &Libvirt<'_>| {
        kill_process(host.pid_of(NAME).unwrap(), Signal::KILL).unwrap();
        wait_for(|| host.pid_of(NAME).is_err());
    };
    for is_abandoned in [false, true] {
        if is_abandoned {
            abandon(&mut site, &mut hosts[0], Point::SourceStopped);
            kill_target(&hosts[1]);
            site.start_agent("a-1").unwrap();
        } else {
            let hold = lab.arm("b-1", Point::ResumeDue).unwrap();
            migrate(&site);
            hold.wait(CHECK).unwrap();
            wait_for(|| definition(&hosts[0]) != defined);
            kill_target(&hosts[1]);
        }
        // The source's daemon would crash if it had no job when the latch is lifted.
        ends_on(&site, &hosts, 0, &defined);
    }
}

#[test]
#[ignore = "restarts an agent and libvirt"]
fn a_source_goes_on_if_its_target_boots_after_the_death_of_its_agent() {
    let Some(lab) = libvirt_lab(1) else { return };
    let (mut site, mut hosts, defined) = start(&lab);
    let qemu = hosts[0].pid_of(NAME).unwrap();
    let hold = lab.arm("b-1", Point::ResumeDue).unwrap();
    migrate(&site);
    hold.wait(CHECK).unwrap();
    site.kill_agent("b-1").unwrap();
    drop(hold);
    wait_for(|| lab.folder().join("b-1/state/vms").join(NAME).join("ended-unrun.json").exists());
    hosts[1].cut_power().unwrap();
    hosts[1].boot_again().unwrap();
    site.start_agent("b-1").unwrap();
    ends_on(&site, &hosts, 0, &defined);
    assert_eq!(hosts[0].pid_of(NAME).unwrap(), qemu);
}

#[test]
#[ignore = "restarts an agent and libvirt"]
fn a_suspended_domain_can_be_resumed_after_a_rollback_that_was_cut_short() {
    let Some(lab) = libvirt_lab(1) else { return };
    let (mut site, mut hosts, defined) = start(&lab);
    hosts[0].virsh(&["suspend", NAME]).unwrap();
    wait_for(|| site.cli_json(&["vm", "list"]).unwrap()["vms"][0]["condition"] == "paused");
    abandon(&mut site, &mut hosts[0], Point::SourceStopped);
    kill_process(hosts[1].pid_of(NAME).unwrap(), Signal::KILL).unwrap();
    // As an agent leaves it that began its rollback while libvirt was away.
    fs::remove_file(lab.folder().join("a-1/state/vms").join(NAME).join("sent")).unwrap();
    refuses(&hosts[0], &["resume", NAME], "dump in process");
    site.start_agent("a-1").unwrap();
    wait_for(|| hosts[0].virsh(&["resume", NAME]).is_ok());
    ends_on(&site, &hosts, 0, &defined);
}

#[test]
#[ignore = "restarts an agent and libvirt"]
fn a_suspended_source_that_is_reset_still_counts_as_handed_over() {
    let Some(lab) = libvirt_lab(1) else { return };
    let (mut site, mut hosts, defined) = start(&lab);
    hosts[0].virsh(&["suspend", NAME]).unwrap();
    wait_for(|| site.cli_json(&["vm", "list"]).unwrap()["vms"][0]["condition"] == "paused");
    abandon(&mut site, &mut hosts[0], Point::ReleaseDue);
    hosts[0].virsh(&["reset", NAME]).unwrap();
    site.start_agent("a-1").unwrap();
    wait_for(|| hosts[0].state_of(NAME).is_none());
    hosts[1].virsh(&["resume", NAME]).unwrap();
    ends_on(&site, &hosts, 1, &defined);
}

#[test]
#[ignore = "starts two libvirts for one rare fault"]
fn a_source_that_cannot_note_its_handover_does_not_complete_it() {
    let Some(lab) = libvirt_lab(1) else { return };
    let (site, hosts, defined) = start(&lab);
    let hold = lab.arm("a-1", Point::Committed).unwrap();
    migrate(&site);
    hold.wait(CHECK).unwrap();
    let note = lab.folder().join("a-1/state/vms").join(NAME).join("incomplete");
    fs::remove_file(&note).unwrap();
    fs::create_dir(&note).unwrap();
    // A migration that went on would wait here for ever.
    let _stopped = lab.arm("a-1", Point::Performed).unwrap();
    drop(hold);
    ends_on(&site, &hosts, 0, &defined);
}

#[test]
#[ignore = "restarts an agent and libvirt"]
fn the_next_agent_guards_a_source_before_its_target_runs() {
    let Some(lab) = libvirt_lab(1) else { return };
    let (mut site, mut hosts, defined) = start(&lab);
    abandon(&mut site, &mut hosts[0], Point::Performed);
    let hold = lab.arm("a-1", Point::ReleaseDue).unwrap();
    site.start_agent("a-1").unwrap();
    hold.wait(CHECK).unwrap();
    site.kill_agent("a-1").unwrap();
    hosts[0].kill_daemon();
    hosts[0].start_daemon().unwrap();
    refuses(&hosts[0], &["resume", NAME], "dump in process");
    drop(hold);
    site.start_agent("a-1").unwrap();
    ends_on(&site, &hosts, 1, &defined);
}

#[test]
#[ignore = "restarts an agent and libvirt"]
fn a_source_keeps_a_definition_that_its_operator_has_given_it_since() {
    let Some(lab) = libvirt_lab(1) else { return };
    let (mut site, mut hosts, defined) = start(&lab);
    abandon(&mut site, &mut hosts[0], Point::ReleaseDue);
    hosts[0].virsh(&["destroy", NAME]).unwrap();
    let file = lab.folder().join("web.xml");
    fs::write(&file, &defined).unwrap();
    hosts[0].virsh(&["define", file.to_str().unwrap()]).unwrap();
    site.start_agent("a-1").unwrap();
    wait_for(|| lab.fallbacks().iter().any(|line| line.contains("definition_stays")));
    assert_eq!(definition(&hosts[0]), defined);
}

#[test]
#[ignore = "restarts an agent and libvirt"]
fn a_change_of_a_definition_after_its_handover_is_saved() {
    let Some(lab) = libvirt_lab(1) else { return };
    let (mut site, mut hosts, defined) = start(&lab);
    abandon(&mut site, &mut hosts[0], Point::ReleaseDue);
    let file = lab.folder().join("web.xml");
    let changed = defined.replacen("</uuid>", "</uuid>\n  <description>late</description>", 1);
    fs::write(&file, &changed).unwrap();
    hosts[0].virsh(&["define", file.to_str().unwrap()]).unwrap();
    site.start_agent("a-1").unwrap();
    ends_on(&site, &hosts, 1, &defined);
    assert!(lab.fallbacks().iter().any(|line| line.contains("definition_changed")));
    let files = fs::read_dir(lab.folder().join("a-1/state/definitions")).unwrap();
    let mut files = files.map(|entry| entry.unwrap().path().display().to_string());
    let saved = files.find(|path| path.contains(".changed-")).unwrap();
    let is_named = || site.cli_outcome(&["doctor"]).unwrap().to_string().contains(".changed-");
    wait_for(is_named);
    hosts[1].virsh(&["define", &saved]).unwrap();
    assert_eq!(definition(&hosts[1]), changed);
    fs::remove_file(saved).unwrap();
    wait_for(|| !is_named());
}

#[test]
#[ignore = "waits for every attempt of a migration"]
fn a_domain_stays_if_its_bar_fails_and_loses_a_bar_that_comes_late() {
    let Some(lab) = libvirt_lab(1) else { return };
    let (site, hosts, defined) = start(&lab);
    // libvirt writes a definition under this name first.
    let obstacle = hosts[0].folder().join(format!("etc/qemu/{NAME}.xml.new"));
    fs::create_dir(&obstacle).unwrap();
    let ended = site.cli_outcome(&["migrate", NAME, "--to", "b-1"]).unwrap();
    assert!(ended.to_string().contains("cannot bar its definition"), "{ended:#}");
    ends_on(&site, &hosts, 0, &defined);

    fs::remove_dir(obstacle).unwrap();
    assert_bar_is_lifted(&lab, &hosts[0], &defined, "was handed over to");
}

/// `whereabouts` tells the kinds of bar apart.
fn assert_bar_is_lifted(lab: &Lab, host: &Libvirt<'_>, defined: &str, whereabouts: &str) {
    let bar = format!(
        "<seclabel type='none' model='rackferry: this domain {whereabouts} another host and must \
         not start here, see rackferry doctor'/></domain>"
    );
    let file = lab.folder().join("web.xml");
    fs::write(&file, defined.replace("</domain>", &bar)).unwrap();
    host.virsh(&["define", file.to_str().unwrap()]).unwrap();
    wait_for(|| definition(host) == defined);
}

/// `virsh edit` and `attach-disk --persistent` write back the definition that they have begun with.
#[test]
fn a_domain_that_has_arrived_loses_a_bar_that_comes_back() {
    let Some(lab) = libvirt_lab(1) else { return };
    let (site, hosts, defined) = start(&lab);
    site.cli_json(&["migrate", NAME, "--to", "b-1"]).unwrap();
    ends_on(&site, &hosts, 1, &defined);
    assert_bar_is_lifted(&lab, &hosts[1], &defined, "may still be on");
}

/// The manual names this hazard of `virsh migrate`.
#[test]
#[ignore = "shows a limit of libvirt"]
fn without_rackferry_too_a_definition_is_lost_that_comes_during_a_migration() {
    let Some(lab) = libvirt_lab(1) else { return };
    let hosts = two_libvirts(&lab);
    let [from, to] = &hosts;
    from.start_xml(NAME, &diskless(&lab)).unwrap();
    let file = lab.folder().join("late.xml");
    let changed = definition(from).replacen("</uuid>", "</uuid><title>too late</title>", 1);
    fs::write(&file, changed).unwrap();
    // QEMU cannot complete within these limits.
    from.virsh(&["migrate-setspeed", NAME, "1"]).unwrap();
    from.virsh(&["migrate-setmaxdowntime", NAME, "1"]).unwrap();
    let stream = format!("unix://{}", to.listening("stock").unwrap().display());
    let mut virsh = Command::new("virsh");
    virsh.args(["--connect", &from.uri(), "migrate", "--live", "--persistent", "--undefinesource"]);
    let mut virsh = virsh.args([NAME, &to.uri(), "--migrateuri", &stream]).spawn().unwrap();
    wait_for(|| from.virsh(&["domjobinfo", NAME]).unwrap().contains("Memory processed"));
    from.virsh(&["define", file.to_str().unwrap()]).unwrap();
    assert!(definition(from).contains("too late"));
    // The migration may have ended by now.
    let _ = from.virsh(&["migrate-setspeed", NAME, "1000"]);
    let _ = from.virsh(&["migrate-setmaxdowntime", NAME, "1000"]);
    assert!(virsh.wait().unwrap().success());
    assert_eq!((from.state_of(NAME), definition(to).contains("too late")), (None, false));
}
