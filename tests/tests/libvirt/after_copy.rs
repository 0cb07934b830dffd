//! A Linux guest goes on, and finds its memory whole, whatever is killed during its move or acts on
//! it at the end of that.

use std::fs;

use rackferry_libvirt::client::Client;
use rackferry_libvirt::status::outgoing_job;
use rackferry_libvirt::wire::call;
use rackferry_tests::Lab;
use rackferry_tests::lab::hold::{Occasion, Point, Role};
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::lab::vm::VmDef;
use rackferry_tests::libvirt::witness::Witness;
use rackferry_tests::libvirt::{self, Libvirt};
use rackferry_tests::procs::Frozen;
use rustix::process::{PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use super::strikes::{Fault, Strike, strikes};
use super::{BEAT, BOOT, CHECK, GUEST, has_ended, wait_for};
use crate::common::{libvirt_lab, two_libvirts};

fn start(lab: &Lab) -> (Site<'_>, [Libvirt<'_>; 2]) {
    start_with(lab, "")
}

fn start_with<'a>(lab: &'a Lab, devices: &str) -> (Site<'a>, [Libvirt<'a>; 2]) {
    let def = VmDef { qemu: libvirt::QEMU, ..VmDef::named(GUEST).memory_mib(96) };
    let hosts = two_libvirts(lab);
    let settings =
        Settings { log: "info,rackferry_migrator=debug".into(), ..Settings::with_libvirt() };
    let site = Site::up(lab, settings).unwrap();
    hosts[0].start_domain_with(&def, devices).unwrap();
    lab.heartbeats().wait_ready(&[GUEST], BOOT).unwrap();
    site.wait_listed(&[GUEST]).unwrap();
    (site, hosts)
}

#[test]
fn a_domain_of_the_agents_runs_once_whatever_is_killed() {
    let is_daemon = |it: Strike| matches!(it.fault, Fault::Agent | Fault::Libvirtd);
    survives(&strikes(|it| it.point == Point::Copying && is_daemon(it)), &[]);
}

#[test]
#[ignore = "takes minutes"]
fn a_domain_runs_once_whatever_is_killed_after_its_copy() {
    let has_other_copy = |it: Strike| match (it.fault, it.victim) {
        (Fault::PowerCut, _) => false,
        // The commit is requested during the last pass.
        (Fault::Qemu, Role::Source) => it.point > Point::CommitDue,
        _ => true,
    };
    let is_in_handover = |it: Strike| {
        it.point.occasion() == Occasion::Migration
            && (Point::CommitDue..=Point::ResumeDue).contains(&it.point)
            || it.point == Point::FinishSent
    };
    survives(&strikes(|it| is_in_handover(it) && has_other_copy(it)), &[]);
}

/// With `--verify` the commit is requested only when the target has everything.
#[test]
#[ignore = "takes a minute"]
fn a_domain_runs_once_whatever_is_killed_between_its_load_and_its_commit() {
    let strikes = strikes(|it| it.point == Point::CommitDue && it.fault != Fault::PowerCut);
    survives(&strikes, &["--verify"]);
}

/// Evacuates the guest's host once for each strike.
fn survives(strikes: &[Strike], options: &[&str]) {
    let Some(lab) = libvirt_lab(1) else { return };
    let (mut site, mut hosts) = start(&lab);
    for strike in strikes {
        let witness = Witness::of(GUEST);
        let racks = hosts.each_ref().map(|it| it.host.rack);
        let id = strike.hit(&mut site, &mut hosts, GUEST, |site| evacuate(site, racks, options));
        wait_for(|| has_ended(&site, &id));
        lab.heartbeats().wait_beat(GUEST, CHECK).unwrap();
        witness.end().unwrap();
        let runs = lab.heartbeats().host_of(GUEST).unwrap();
        if runs != hosts[0].host.name() {
            hosts.swap(0, 1);
        }
        // libvirt 9.0 can crash when a QEMU dies in mid-move.
        hosts.iter_mut().for_each(|host| host.start_daemon().unwrap());
        wait_for(|| hosts[0].state_of(GUEST).as_deref() == Some("running"));
        wait_for(|| hosts[1].state_of(GUEST).is_none());
        lab.heartbeats().check(&[GUEST], CHECK).unwrap();
        lab.heartbeats().wait_beat(GUEST, BEAT).unwrap();
        wait_for(|| is_settled(&site, &runs));
        let back = ["check", GUEST, "--to", hosts[1].host.rack];
        wait_for(|| site.cli(&back).unwrap().status.success());
    }
}

/// Gives the evacuation's id.
fn evacuate(site: &Site<'_>, [from, to]: [&str; 2], options: &[&str]) -> String {
    let order = ["evacuate", from, "--to", to, "--no-cordon", "--yes", "--detach"];
    site.cli_json(&[&order[..], options].concat()).unwrap()["id"].as_str().unwrap().to_owned()
}

#[test]
#[ignore = "boots a guest"]
fn a_restart_of_libvirt_does_not_resume_a_source_that_waits_for_its_target() {
    let Some(lab) = libvirt_lab(1) else { return };
    let (site, [mut from, _to]) = start(&lab);
    let witness = Witness::of(GUEST);
    let hold = lab.arm("b-1", Point::ResumeDue).unwrap();
    evacuate(&site, ["a", "b"], &[]);
    hold.wait(CHECK).unwrap();
    let agent = Frozen::new(site.agent("a-1").unwrap().pid()).unwrap();
    from.stop_daemon().unwrap();
    let is_corrected = || lab.printed("agent-a-1").contains("will not resume");
    if !is_corrected() {
        save_as_cancelled(&from);
    }
    wait_for(is_corrected);
    from.start_daemon().unwrap();
    // This waits for the daemon's recovery of the domain.
    from.virsh(&["qemu-monitor-command", GUEST, "--hmp", "info status"]).unwrap();
    assert_eq!(from.state_of(GUEST).as_deref(), Some("paused"));
    assert!(!lab.printed("agent-a-1").contains("lock renewed"));
    drop((agent, hold));
    wait_for(|| is_settled(&site, "b-1") && from.state_of(GUEST).is_none());
    lab.heartbeats().check(&[GUEST], CHECK).unwrap();
    witness.end().unwrap();
}

/// Does what a daemon does at its end, unless it wins a race among its own threads.
fn save_as_cancelled(host: &Libvirt<'_>) {
    let file = host.folder().join(format!("run/qemu/{GUEST}.xml"));
    let status = fs::read_to_string(&file).unwrap();
    let (_, job) = outgoing_job(&status).unwrap();
    let phase = job.split(' ').find(|word| word.starts_with("phase=")).unwrap();
    let new = file.with_extension("new");
    fs::write(&new, status.replacen(phase, "phase='confirm3_cancelled'", 1)).unwrap();
    fs::rename(new, file).unwrap();
}

#[test]
#[ignore = "boots a guest"]
fn a_guest_that_stops_itself_during_its_migration_runs_on_its_target() {
    let Some(lab) = libvirt_lab(1) else { return };
    let (site, [from, to]) = start_with(&lab, "<watchdog model='ib700' action='pause'/>");
    lab.core().shape(Rate(50_000_000)).unwrap();
    let racks = ["evacuate", from.host.rack, "--to", to.host.rack];
    site.cli_json(&[&racks[..], &["--yes", "--detach"]].concat()).unwrap();
    wait_for(|| from.virsh(&["domjobinfo", GUEST]).unwrap().contains("Memory processed"));
    // Sets the watchdog to 0 s.
    from.virsh(&["qemu-monitor-command", GUEST, "--hmp", "o /b 0x443 15"]).unwrap();
    wait_for(|| from.virsh(&["domstate", GUEST, "--reason"]).unwrap().contains("watchdog"));
    wait_for(|| is_settled(&site, &to.host.name()) && from.state_of(GUEST).is_none());
    lab.heartbeats().check(&[GUEST], CHECK).unwrap();
}

/// Only without a guard may such a command get in between the source's two locks.
#[test]
#[ignore = "boots a guest"]
fn a_command_that_waits_for_a_migration_fails_or_rolls_it_back() {
    let Some(lab) = libvirt_lab(1) else { return };
    let (site, mut hosts) = start(&lab);
    let [live, saved] = ["--live", "--config"].map(|which| ["desc", GUEST, which, "changed"]);
    let changes = [&["resume", GUEST][..], &live, &saved, &["autostart", GUEST]];
    let reboots = [true, false].map(|post_copy| (&["reboot", GUEST][..], post_copy, true));
    for (command, post_copy, is_kept) in
        reboots.into_iter().chain(changes.map(|it| (it, true, false)))
    {
        let [from, to] = &hosts;
        if !is_kept {
            let vm = lab.folder().join(from.host.name()).join("state/vms").join(GUEST);
            fs::create_dir(vm.join("status-keeper.lock")).unwrap();
        }
        let witness = Witness::of(GUEST);
        let log = format!("agent-{}", from.host.name());
        let before = lab.printed(&log).len();
        lab.core().shape(Rate(50_000_000)).unwrap();
        let racks = ["evacuate", from.host.rack, "--to", to.host.rack, "--post-copy"];
        let begun = site.cli_json(&[&racks[..], &["--no-cordon", "--yes", "--detach"]].concat());
        wait_for(|| from.virsh(&["domjobinfo", GUEST]).unwrap().contains("Memory processed"));
        if post_copy {
            site.cli_json(&["force-switchover", begun.unwrap()["vms"][0]["id"].as_str().unwrap()])
                .unwrap();
        }
        let done = from.virsh(command);
        println!("{command:?}: {done:?}");
        assert!(!is_kept || done.is_err(), "it has reached only the old copy");
        wait_for(|| is_settled(&site, &to.host.name()) && from.state_of(GUEST).is_none());
        assert_eq!(lab.printed(&log)[before..].contains("was resumed or changed"), done.is_ok());
        lab.heartbeats().check(&[GUEST], CHECK).unwrap();
        witness.end().unwrap();
        let back = ["check", GUEST, "--to", from.host.rack];
        wait_for(|| site.cli(&back).unwrap().status.success());
        hosts.swap(0, 1);
    }
}

#[test]
#[ignore = "waits 30 s for libvirt's time-out"]
fn a_resume_that_is_under_way_leaves_the_state_unknown() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [host, _] = two_libvirts(&lab);
    let def = VmDef { qemu: libvirt::QEMU, ..VmDef::named(GUEST).memory_mib(96) };
    host.start_domain_with(&def, "").unwrap();
    host.virsh(&["suspend", GUEST]).unwrap();
    let qemu = pidfd_open(host.pid_of(GUEST).unwrap(), PidfdFlags::empty()).unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = Client::connect(&host.socket()).await.unwrap();
        let domain = client.call(call::lookup(GUEST)).await.unwrap();
        pidfd_send_signal(&qemu, Signal::STOP).unwrap();
        let (other, resume) = (client.clone(), call::resume(&domain));
        tokio::spawn(async move { other.call(resume).await });
        wait_for(|| host.virsh(&["domcontrol", GUEST]).unwrap().contains("occupied"));
        let waited = client.wait_for_commands(&domain).await;
        pidfd_send_signal(&qemu, Signal::CONT).unwrap();
        assert!(waited.is_err());
        client.wait_for_commands(&domain).await.unwrap();
        host.virsh(&["destroy", GUEST]).unwrap();
        client.wait_for_commands(&domain).await.unwrap();
    });
}

/// The coordinator knows that the guest runs there, and nothing is left to decide.
fn is_settled(site: &Site<'_>, host: &str) -> bool {
    let list = site.cli_json(&["vm", "list"]).unwrap();
    let vm = &list["vms"][0];
    vm["host"] == host && vm["ownership"] == "stable" && vm["condition"] == "running"
}
