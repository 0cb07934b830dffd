//! Domains of real libvirt daemons move in phases that are driven by hand, while the daemons are
//! killed.

mod advice;
mod after_boot;
mod after_copy;
mod assess;
mod blocks;
mod chosen;
mod cpu;
mod defaults;
mod disk_faults;
mod disks;
mod endings;
mod files;
mod guards;
mod handover;
mod hook;
mod kinds;
mod last_copy;
mod luks;
mod mixed_disks;
mod network;
mod newer_disks;
mod off;
mod overlays;
mod own_files;
mod owners;
mod power;
mod prepare;
mod protect_policy;
mod real;
mod relay;
mod restarts;
mod rollbacks;
mod same_disks;
mod shared_devices;
mod shared_files;
mod spoilt;
mod storage;
mod strikes;
mod survive;
mod tpm_guest;
mod unproved;
mod way_back;
mod weights;
mod witness;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hook::Hook;
use rackferry_libvirt::client::Client;
use rackferry_libvirt::moves::{Arrival, Departure, Disks};
use rackferry_libvirt::phases::Copy;
use rackferry_libvirt::wire::call;
use rackferry_test_support::Wait;
use rackferry_tests::Lab;
use rackferry_tests::lab::hold::{Point, Role};
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::lab::vm::{Profile, VmDef};
use rackferry_tests::libvirt::witness::Witness;
use rackferry_tests::libvirt::{self, Libvirt, Release};
use relay::Relay;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use crate::common::{libvirt_lab, two_libvirts};

const GUEST: &str = "ordinary";
const BOOT: Duration = Duration::from_secs(300);
const BEAT: Duration = Duration::from_secs(20);
const CHECK: Duration = Duration::from_secs(120);
/// The target's last word is kept for so long.
const HELD: Duration = Duration::from_secs(1);
/// A lost connection is noticed within this.
const NOTICED: Duration = Duration::from_millis(500);

/// The step at which a daemon is killed, and whose. No agent runs, so the test itself stops there.
type Kill = Option<(Point, Role)>;

/// Each kill, and whether the guest moves all the same.
const KILLS: [(Kill, bool); 7] = [
    (None, true),
    (Some((Point::Committed, Role::Source)), false),
    (Some((Point::Committed, Role::Target)), false),
    (Some((Point::Performed, Role::Source)), true),
    (Some((Point::Performed, Role::Target)), false),
    (Some((Point::Finished, Role::Source)), true),
    (Some((Point::Finished, Role::Target)), true),
];

/// Kills a daemon if this is the step, and starts it again as its host would.
fn pass(point: Point, kill: Kill, hosts: [&mut Libvirt<'_>; 2]) {
    if let Some((_, victim)) = kill.filter(|(at, _)| *at == point) {
        hosts[strikes::side(victim)].kill_daemon();
        hosts[strikes::side(victim)].start_daemon().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes six minutes: kills each libvirtd at each step of a move"]
async fn a_domain_runs_once_whichever_daemon_is_killed() {
    let Some(lab) = libvirt_lab(1) else { return };
    let def = VmDef { qemu: libvirt::QEMU, ..VmDef::named(GUEST).memory_mib(96) };
    let def = def.profile(Profile::Template);
    let mut here = Libvirt::start(&lab, lab.host("a", 1)).unwrap();
    let mut there = Libvirt::start(&lab, lab.host("b", 1)).unwrap();
    here.start_domain(&def).unwrap();
    lab.heartbeats().wait_ready(&[GUEST], BOOT).unwrap();
    for (strike, moves) in KILLS {
        let witness = Witness::of(GUEST);
        let copies = attempt(&lab, [&mut here, &mut there], strike).await;
        let expected = if moves { [Copy::Gone, Copy::Runs] } else { [Copy::Runs, Copy::Gone] };
        assert_eq!(copies, expected, "{strike:?}");
        lab.heartbeats().wait_beat(GUEST, BEAT).unwrap();
        let seen = witness.end().unwrap_or_else(|error| panic!("{strike:?}: {error}"));
        println!("{strike:?}: {copies:?}, {seen:?}");
        if moves {
            std::mem::swap(&mut here, &mut there);
        }
        assert_eq!(here.state_of(GUEST).as_deref(), Some("running"), "{strike:?}");
        assert_eq!(there.state_of(GUEST), None, "{strike:?}: no definition is left");
        assert_eq!(lab.heartbeats().host_of(GUEST), Some(here.host.name()), "{strike:?}");
        lab.heartbeats().check(&[GUEST], CHECK).unwrap();
    }
    drop((here, there));
    lab.down().unwrap();
}

/// Nothing was made for Rackferry: not the domain, nor its definition.
#[test]
fn an_ordinary_domain_is_moved_and_evacuated_by_the_agents() {
    let Some(lab) = libvirt_lab(1) else { return };
    let def = VmDef { qemu: libvirt::QEMU, ..VmDef::named(GUEST).memory_mib(128) };
    let [here, there] = two_libvirts(&lab);
    let hook = Hook::new(&lab);
    let settings = Settings::with_libvirt();
    let site = Site::up(&lab, Settings { agent: [hook.setting(); 2], ..settings }).unwrap();
    here.start_domain(&def).unwrap();
    here.virsh(&["autostart", GUEST]).unwrap();
    lab.heartbeats().wait_ready(&[GUEST], BOOT).unwrap();
    site.wait_listed(&[GUEST]).unwrap();

    let check = site.cli_json(&["check", GUEST, "--to", "b-1"]).unwrap();
    assert_eq!(check["vms"][0]["can_move"], true, "{check:#}");
    for (order, [from, to]) in [
        (["migrate", GUEST, "--to", "b-1"].as_slice(), [&here, &there]),
        (&["evacuate", "b", "--to", "a", "--no-cordon", "--yes"], [&there, &here]),
    ] {
        let witness = Witness::of(GUEST);
        let moved = site.cli_json(order).unwrap();
        let vm = moved["vms"].get(0).unwrap_or(&moved);
        assert_eq!(vm["phase"], "done", "{moved:#}");
        lab.heartbeats().wait_beat(GUEST, BEAT).unwrap();
        witness.end().unwrap();
        assert_eq!(lab.heartbeats().host_of(GUEST), Some(to.host.name()));
        assert_eq!(to.state_of(GUEST).as_deref(), Some("running"));
        // No definition is left either.
        wait_for(|| from.state_of(GUEST).is_none());
        assert!(to.virsh(&["list", "--autostart"]).unwrap().contains(GUEST));
        assert!(!to.virsh(&["dumpxml", GUEST]).unwrap().contains("memfd"));
        let log = std::fs::read_to_string(from.folder().join(format!("log/qemu/{GUEST}.log")));
        let log = log.unwrap();
        let end = log.lines().rfind(|line| line.contains("shutting down"));
        assert!(end.is_some_and(|end| end.ends_with("reason=migrated")), "not confirmed: {log}");
        lab.heartbeats().check(&[GUEST], CHECK).unwrap();
        let [from, to] = [from, to].map(|host| host.host.name());
        let arrives = ["begin", "end"].map(|step| format!("{to}: {GUEST} arrive {step} {from}"));
        let leaves = ["begin", "end"].map(|step| format!("{from}: {GUEST} leave {step} {to}"));
        wait_for(|| hook.told() == BTreeSet::from_iter(arrives.iter().chain(&leaves).cloned()));
        hook.forget();
    }
    assert_eq!(lab.fallbacks(), [""; 0]);
    is_migrated_by_others(&lab, &site, [&here, &there]);
    drop(site);
    drop((here, there));
    lab.down().unwrap();
}

/// From an older libvirt to a newer one, between two newer ones, and back.
#[test]
#[ignore = "needs `cargo xtask setup --libvirts` and some minutes"]
fn a_domain_moves_between_releases_of_libvirt() {
    let Some(lab) = libvirt_lab(2) else { return };
    let def = VmDef { qemu: libvirt::QEMU, ..VmDef::named(GUEST).memory_mib(96) };
    let hosts = [
        ("a", 1, Release::V9_0),
        ("b", 1, Release::V11_3),
        ("a", 2, Release::V11_3),
        ("b", 2, Release::V9_0),
    ];
    let hosts = hosts.map(|(rack, number, release)| {
        Libvirt::start_with(&lab, lab.host(rack, number), release, libvirt::QEMU).unwrap()
    });
    let site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    hosts[0].start_domain(&def).unwrap();
    lab.heartbeats().wait_ready(&[GUEST], BOOT).unwrap();
    site.wait_listed(&[GUEST]).unwrap();
    for (from, to) in [(0, 1), (1, 2), (2, 1), (1, 0)] {
        let (from, to) = (&hosts[from], &hosts[to]);
        let witness = Witness::of(GUEST);
        let moved = site.cli_json(&["migrate", GUEST, "--to", &to.host.name()]).unwrap();
        assert_eq!(moved["phase"], "done", "{moved:#}");
        lab.heartbeats().wait_beat(GUEST, BEAT).unwrap();
        witness.end().unwrap();
        assert_eq!(to.state_of(GUEST).as_deref(), Some("running"));
        wait_for(|| from.state_of(GUEST).is_none());
        lab.heartbeats().check(&[GUEST], CHECK).unwrap();
    }
}

/// A domain is given back after a move that was undone, and its operator moves it.
fn is_migrated_by_others(lab: &Lab, site: &Site<'_>, [from, to]: [&Libvirt<'_>; 2]) {
    from.virsh(&["migrate-setmaxdowntime", GUEST, "450"]).unwrap();
    lab.core().shape(Rate::mbit(40)).unwrap();
    let order = ["evacuate", from.host.rack, "--to", to.host.rack, "--no-cordon", "--yes"];
    let begun = site.cli_json(&[&order[..], &["--detach"]].concat()).unwrap();
    let id = begun["id"].as_str().unwrap();
    wait_for(|| is_copied(site, id));
    site.cli_json(&["cancel", id]).unwrap();
    wait_for(|| has_ended(site, id));
    lab.core().shape(Rate::gbit(1)).unwrap();
    site.detach_vm(&from.host, GUEST).unwrap();
    let owner = || site.cli_json(&["vm", "list"]).unwrap()["vms"][0]["host"].clone();
    wait_for(|| owner() == Value::Null);
    assert_eq!(from.virsh(&["migrate-getmaxdowntime", GUEST]).unwrap(), "450");

    let uri = format!("qemu:///system?socket={}", to.socket().display());
    let stream = format!("unix://{}", to.listening("stock").unwrap().display());
    let flags = ["migrate", "--live", "--persistent", "--undefinesource", GUEST];
    let order = [&flags[..], &["--desturi", &uri, "--migrateuri", &stream]].concat();
    // Its new host may still be ending the copy of the move that was undone.
    wait_for(|| to.state_of(GUEST).is_none());
    from.virsh(&order).unwrap();
    lab.heartbeats().wait_beat(GUEST, BEAT).unwrap();
    lab.heartbeats().check(&[GUEST], CHECK).unwrap();
    // There it is one like any other.
    wait_for(|| owner() == to.host.name());
}

fn status(site: &Site<'_>, id: &str) -> Value {
    let status = site.cli(&["status", id, "--output", "json"]).unwrap();
    serde_json::from_slice(&status.stdout).unwrap()
}

#[tokio::test]
async fn a_closed_connection_leaves_no_error_in_libvirts_log() {
    let Some(lab) = libvirt_lab(1) else { return };
    let host = Libvirt::start(&lab, lab.host("a", 1)).unwrap();
    let errors = || lab.printed("libvirtd-a-1").matches("End of file").count();
    for _ in 0..10 {
        Client::connect(&host.socket()).await.unwrap();
    }
    // The one error that shows that libvirt does log them.
    drop(std::os::unix::net::UnixStream::connect(host.socket()).unwrap());
    wait_for(|| errors() > 0);
    assert_eq!(errors(), 1);
    drop(host);
    lab.down().unwrap();
}

fn has_ended(site: &Site<'_>, id: &str) -> bool {
    status(site, id)["ended_unix_ms"].as_u64().is_some_and(|at| at > 0)
}

fn is_copied(site: &Site<'_>, id: &str) -> bool {
    status(site, id)["vms"][0]["pass1_ratio"].as_f64().is_some_and(|ratio| ratio > 0.1)
}

/// Waits until it is so.
#[track_caller]
fn wait_for(is_so: impl Fn() -> bool) {
    // Lab B emulates the hosts, too.
    let slower: u32 = if libvirt::nfs::is_here() { 10 } else { 1 };
    Wait::within(CHECK * slower).every_ms(100 * u64::from(slower)).until("the state", is_so);
}

/// Moves the guest, or tries to; what becomes of both copies. In the place of the coordinator's
/// log: the order of these lines.
async fn attempt(lab: &Lab, [from, to]: [&mut Libvirt<'_>; 2], strike: Kill) -> [Copy; 2] {
    let (leaves, arrives) = (lab.folder().join("leaves"), to.listening("arrives").unwrap());
    let client = Client::connect(&from.socket()).await.unwrap();
    let domain = client.call(call::lookup(GUEST)).await.unwrap();
    let (mut departure, offer) =
        Departure::begin(client, &domain, Disks::default(), false).await.unwrap();
    let client = Client::connect(&to.socket()).await.unwrap();
    let prepared = Arrival::prepare(client, &domain, &offer, &arrives, &Disks::default()).await;
    let (mut arrival, cookie) = prepared.unwrap();
    let mut relay = Relay::new(&leaves, arrives);
    let shut = departure.shut();
    let stream = tokio::spawn(async move {
        let performed = departure.perform(&leaves, &cookie).await;
        (departure, performed)
    });
    relay.loaded().await;
    let last = lab.heartbeats().last_beat(GUEST).unwrap();
    sleep(HELD).await;
    assert_eq!(lab.heartbeats().last_beat(GUEST).unwrap().number, last.number, "nobody runs");

    pass(Point::Committed, strike, [&mut *from, &mut *to]);
    let lost = timeout(NOTICED, arrival.connection().closed()).await.is_ok();
    if lost || stream.is_finished() {
        drop(relay);
    } else {
        shut.store(true, Ordering::SeqCst);
        relay.release();
    }
    let (mut departure, performed) = stream.await.unwrap();
    pass(Point::Performed, strike, [&mut *from, &mut *to]);

    let source = departure.settle().await;
    let target = match &performed {
        // What the source's libvirt has said is lost with its agent: the target's does without.
        Ok(_) if strike == Some((Point::Finished, Role::Source)) => {
            arrival.finish(None, async { false }).await
        }
        Ok(cookie) if source == Copy::Stopped => {
            arrival.finish(Some(cookie.clone()), async { false }).await
        }
        _ => arrival.discard().await,
    };
    pass(Point::Finished, strike, [from, to]);
    let source = match (source, target) {
        (Copy::Stopped, Copy::Runs) => departure.moved().await,
        (Copy::Stopped, Copy::Gone) => departure.stays().await,
        _ => source,
    };
    assert!(departure.unconfirmed().is_none(), "{strike:?}: {:?}", departure.unconfirmed());
    [source, target]
}
