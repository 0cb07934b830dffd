//! Agents, QEMUs and libvirt are killed between the end of a domain's stream and the confirmation
//! of its move.

use std::time::{Duration, Instant};

use rackferry_libvirt::client::Client;
use rackferry_libvirt::wire::call;
use rackferry_tests::Lab;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::lab::vm::VmDef;
use rackferry_tests::libvirt::witness::Witness;
use rackferry_tests::libvirt::{self, Libvirt};
use rustix::process::{PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde_json::Value;

use super::{BEAT, BOOT, CHECK, GUEST, wait_for};
use crate::common::{libvirt_lab, two_libvirts};

/// What the source's agent logs when its session comes to each of these phases: everything is
/// loaded and the commit is asked for; QEMU is told that it is stopped for good; the target may
/// run.
const PHASES: [&str; 3] = ["to=Committing", "to=Stopping", "to=Handed"];
/// The same for the start of the last pass.
const LAST_PASS: &str = "requesting the commit";

/// What is killed; agents and daemons are started again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    SourceAgent,
    TargetAgent,
    SourceLibvirt,
    TargetLibvirt,
    /// By SIGTERM, while both agents are silent.
    WaitingLibvirt,
    SourceQemu,
    TargetQemu,
}

impl Victim {
    const ALL: [Self; 6] = [
        Self::SourceAgent,
        Self::TargetAgent,
        Self::SourceLibvirt,
        Self::TargetLibvirt,
        Self::SourceQemu,
        Self::TargetQemu,
    ];

    fn ends_target(self) -> bool {
        matches!(self, Self::TargetQemu | Self::TargetLibvirt)
    }
}

/// A daemon of libvirt is started again after this: meanwhile its agent is told to let the domain
/// run.
const DOWN: Duration = Duration::from_millis(300);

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
#[ignore = "takes minutes: kills each agent, QEMU and libvirtd at each step after the copy"]
fn a_domain_runs_once_whatever_is_killed_after_its_copy() {
    let Some(lab) = libvirt_lab(1) else { return };
    let (mut site, mut hosts) = start(&lab);
    for phase in [LAST_PASS].into_iter().chain(PHASES) {
        for victim in Victim::ALL {
            // It runs there, and nowhere else, or is about to. `in_doubt` has the other one.
            let may_be_late = [LAST_PASS, PHASES[2]].contains(&phase) && victim.ends_target();
            if may_be_late || (phase, victim) == (LAST_PASS, Victim::SourceQemu) {
                continue;
            }
            let witness = Witness::of(GUEST);
            let hit = strike(&mut site, &lab, &mut hosts, (phase, victim));
            lab.heartbeats().wait_beat(GUEST, CHECK).unwrap_or_else(|error| {
                panic!(
                    "{victim:?} {phase}: {error}: {:?}",
                    hosts.each_ref().map(|h| h.state_of(GUEST))
                )
            });
            let seen = witness.end().unwrap_or_else(|error| panic!("{victim:?} {phase}: {error}"));
            let runs = lab.heartbeats().host_of(GUEST).unwrap();
            println!("{victim:?} {phase}, {hit:?} after it was logged: runs on {runs}, {seen:?}");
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
    in_doubt(&mut site, &lab, &mut hosts);
}

#[test]
#[ignore = "boots a guest"]
fn a_restart_of_libvirt_does_not_resume_a_source_that_waits_for_its_target() {
    // Some daemons end without saving the migration as cancelled, and need no keeper.
    for _ in 0..5 {
        let Some(lab) = libvirt_lab(1) else { return };
        let (mut site, mut hosts) = start(&lab);
        let witness = Witness::of(GUEST);
        strike(&mut site, &lab, &mut hosts, (PHASES[1], Victim::WaitingLibvirt));
        wait_for(|| is_settled(&site, "b-1") && hosts[0].state_of(GUEST).is_none());
        lab.heartbeats().check(&[GUEST], CHECK).unwrap();
        witness.end().unwrap();
        if lab.printed("agent-a-1").contains("will not resume") {
            return;
        }
    }
    panic!("no daemon has hung");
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

/// Only without a keeper may such a command get in between the source's two locks.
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
            std::fs::create_dir(vm.join("status-keeper.lock")).unwrap();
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

/// libvirt's daemon dies as it lets the domain run, and may end the domain when it is back. Nobody
/// can tell then whether that ran: the source's copy stays, and the coordinator goes on knowing the
/// VM.
fn in_doubt(site: &mut Site<'_>, lab: &Lab, hosts: &mut [Libvirt<'_>; 2]) {
    let witness = Witness::of(GUEST);
    strike(site, lab, hosts, (PHASES[2], Victim::TargetLibvirt));
    // Agents have looked at their domains by then.
    std::thread::sleep(BEAT);
    let seen = witness.end().unwrap();
    let states = hosts.each_ref().map(|host| host.state_of(GUEST));
    println!("in doubt: {states:?}, {seen:?}");
    if states[1].as_deref() == Some("running") {
        return;
    }
    assert_eq!(states[0].as_deref(), Some("paused"), "the source's copy is all that is left");
    let list = site.cli_json(&["vm", "list"]).unwrap();
    assert_eq!(list["vms"][0]["name"], GUEST, "{list:#}");
    let doctor = site.cli(&["doctor", "--output", "json"]).unwrap();
    let told = String::from_utf8(doctor.stdout).unwrap();
    assert!(told.contains("do not resume or start it"), "{told}");
}

/// Evacuates the guest's host, kills the victim as soon as the session comes to the phase, and
/// waits for the end. How long the kill took.
fn strike(
    site: &mut Site<'_>,
    lab: &Lab,
    [from, to]: &mut [Libvirt<'_>; 2],
    (phase, victim): (&str, Victim),
) -> Duration {
    let log = format!("agent-{}", from.host.name());
    let before = lab.printed(&log).len();
    // It may end by itself, and another process may get its number.
    let source = pidfd_open(from.pid_of(GUEST).unwrap(), PidfdFlags::empty()).unwrap();
    // A process can take longer to die than this phase lasts, unless the target's agent waits.
    let holds = phase == PHASES[1] && (victim.ends_target() || victim == Victim::WaitingLibvirt);
    let mut order =
        vec!["evacuate", from.host.rack, "--to", to.host.rack, "--no-cordon", "--yes", "--detach"];
    // Else the commit is usually there before the load.
    order.extend((phase == PHASES[0] || holds).then_some("--verify"));
    let id = site.cli_json(&order).unwrap()["id"].as_str().unwrap().to_owned();
    let deadline = Instant::now() + CHECK;
    // Known before the phase comes: it lasts for some milliseconds, and then this would be the only
    // copy.
    let target = (victim == Victim::TargetQemu).then(|| {
        wait_for(|| to.pid_of(GUEST).is_ok());
        pidfd_open(to.pid_of(GUEST).unwrap(), PidfdFlags::empty()).unwrap()
    });
    let reach = |phase: &str| {
        while !lab.printed(&log)[before..].contains(phase) {
            assert!(Instant::now() < deadline, "{phase} does not come");
            std::thread::sleep(Duration::from_millis(1));
        }
    };
    if holds {
        reach(PHASES[0]);
        site.agent(&to.host.name()).unwrap().signal(Signal::STOP).unwrap();
    }
    reach(phase);
    let came = Instant::now();
    match victim {
        Victim::SourceAgent => site.kill_agent(&from.host.name()).unwrap(),
        Victim::TargetAgent => site.kill_agent(&to.host.name()).unwrap(),
        Victim::SourceLibvirt => from.kill_daemon(),
        Victim::WaitingLibvirt => {
            reach(PHASES[2]);
            let agent = site.agent(&from.host.name()).unwrap();
            agent.signal(Signal::STOP).unwrap();
            from.stop_daemon().unwrap();
            from.start_daemon().unwrap();
            std::thread::sleep(5 * DOWN);
            assert_eq!(from.state_of(GUEST).as_deref(), Some("paused"));
            assert!(!lab.printed(&log).contains("lock renewed"));
            agent.signal(Signal::CONT).unwrap();
        }
        Victim::TargetLibvirt => to.kill_daemon(),
        Victim::SourceQemu => drop(pidfd_send_signal(&source, Signal::KILL)),
        Victim::TargetQemu => drop(pidfd_send_signal(target.unwrap(), Signal::KILL)),
    }
    let took = came.elapsed();
    if holds {
        site.agent(&to.host.name()).unwrap().signal(Signal::CONT).unwrap();
    }
    match victim {
        Victim::SourceAgent => site.start_agent(&from.host.name()).unwrap(),
        Victim::TargetAgent => site.start_agent(&to.host.name()).unwrap(),
        Victim::SourceLibvirt | Victim::TargetLibvirt => {
            std::thread::sleep(DOWN);
            from.start_daemon().unwrap();
            to.start_daemon().unwrap();
        }
        Victim::WaitingLibvirt | Victim::SourceQemu | Victim::TargetQemu => {}
    }
    wait_for(|| {
        let status = site.cli(&["status", &id, "--output", "json"]).unwrap();
        let status: Result<Value, _> = serde_json::from_slice(&status.stdout);
        status.is_ok_and(|status| status["ended_unix_ms"].as_u64().is_some_and(|at| at > 0))
    });
    took
}

/// The coordinator knows that the guest runs there, and nothing is left to decide.
fn is_settled(site: &Site<'_>, host: &str) -> bool {
    let list = site.cli_json(&["vm", "list"]).unwrap();
    let vm = &list["vms"][0];
    vm["host"] == host && vm["ownership"] == "stable" && vm["condition"] == "running"
}
