//! Invariant: whatever becomes of an agent, that is no worse than a broken connection, and the next
//! migration succeeds.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use rackferry_test_support::wait_until;
use rackferry_tests::Lab;
use rackferry_tests::image::Qemu;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::lab::{netns, rate::Rate, vm::Vm};
use rackferry_tests::procs::Frozen;
use rackferry_tests::trials::carrier::{DIVERTED, LIMIT, Move, diverts, nft, wait_diverting};
use rustix::process::Signal;
use serde_json::json;

use super::{across, boot, in_lab, migration};

const AS_LIBVIRT: [&str; 3] = ["return-path", "pause-before-switchover", "late-block-activate"];

#[derive(Clone, Copy, Debug, PartialEq)]
enum When {
    Accepting,
    Copying,
    /// Before the last pages.
    Paused,
    /// The source has sent them, and waits for the target's word.
    Sent,
}

fn start(lab: &Lab, vm: Vm, capabilities: &[&str]) -> Move {
    let to = across(lab, &vm);
    let mut both = Move::prepare(lab, vm, to, capabilities).unwrap();
    both.start(DIVERTED).unwrap();
    both
}

fn wait_copying(both: &mut Move) {
    wait_until("pages leave", || {
        both.source.qmp.execute("query-migrate", json!({})).unwrap()["ram"]["normal"].as_u64()
            > Some(500)
    });
}

fn switch_over(both: &mut Move) {
    // A migration that has failed refuses it.
    let _ = both.source.qmp.execute("migrate-continue", json!({ "state": "pre-switchover" }));
}

/// The migration from a-1 fails, and the VM runs there.
fn strike(site: &mut Site, vm: Vm, (agent, signal, when): (&str, Signal, When)) -> Vm {
    let lab = site.lab();
    wait_diverting(lab);
    let mut both = Move::prepare(lab, vm, lab.host("b", 1), &AS_LIBVIRT).unwrap();
    // What is left at the pause fits between the QEMUs.
    both.source
        .qmp
        .execute(
            "migrate-set-parameters",
            json!({ "max-bandwidth": 60 << 20, "downtime-limit": 50 }),
        )
        .unwrap();
    if when == When::Accepting {
        site.agent(agent).unwrap().signal(Signal::STOP).unwrap();
    }
    both.start(DIVERTED).unwrap();
    match when {
        When::Accepting => both.reaches("active").unwrap(),
        When::Copying => wait_copying(&mut both),
        When::Paused | When::Sent => both.reaches("pre-switchover").unwrap(),
    }
    if when == When::Sent {
        let mut sockets = std::process::Command::new("ss");
        sockets.args(["-N", &lab.host("a", 1).namespace, "-tno", &format!("dport = :{DIVERTED}")]);
        wait_until("QEMU would notice a dead agent whose last packet is lost", || {
            String::from_utf8_lossy(&sockets.output().unwrap().stdout).contains("keepalive")
        });
    }
    let frozen = (when == When::Sent).then(|| Frozen::new(both.target.process.pid()).unwrap());
    if when == When::Sent {
        switch_over(&mut both);
        wait_until("all is sent", || {
            both.source.qmp.execute("query-migrate", json!({})).unwrap()["ram"]["remaining"] == 0
        });
        // As a reload of the firewall does.
        nft(lab.host("a", 1), "flush ruleset").unwrap();
        wait_until("the anchor is back", || {
            nft(lab.host("a", 1), "list ruleset").unwrap().contains("anchor")
        });
    }
    site.agent(agent).unwrap().signal(signal).unwrap();
    switch_over(&mut both);
    both.reaches("failed").unwrap_or_else(|error| panic!("{agent} {signal:?} {when:?}: {error}"));
    drop(frozen);
    site.kill_agent(agent).unwrap();
    site.start_agent(agent).unwrap();
    lab.heartbeats().check(&["web"], LIMIT).unwrap();
    assert_eq!(lab.heartbeats().host_of("web").unwrap(), "a-1");
    both.source
}

fn strike_all(lab: &Lab, qemu: Qemu, faults: &[(&str, Signal, When)]) {
    let mut site = Site::up(lab, Settings::with_default_carriers()).unwrap();
    let vm = faults.iter().fold(boot(lab, qemu), |vm, fault| strike(&mut site, vm, *fault));
    wait_diverting(lab);
    let mut both = start(lab, vm, &["return-path"]);
    both.reaches("completed").unwrap();
    for host in lab.hosts() {
        site.kill_agent(&host.name()).unwrap();
        let only_notes = |rule: &str| rule.contains("jump note_") || rule.contains("add @");
        wait_until("no rule is left that changes a packet's way", || {
            nft(host, "list ruleset")
                .unwrap()
                .lines()
                .filter(|it| it.contains("tcp"))
                .all(only_notes)
        });
    }
    let _back = start(lab, both.finish(lab).unwrap(), &["return-path"]).finish(lab).unwrap();
    lab.heartbeats().check(&["web"], LIMIT).unwrap();
}

#[test]
fn a_killed_agent_leaves_the_vm_running_and_no_rule() {
    in_lab(1, |lab| {
        strike_all(
            lab,
            Qemu::V10_0,
            &[("b-1", Signal::KILL, When::Copying), ("a-1", Signal::KILL, When::Sent)],
        )
    });
}

#[test]
#[ignore = "waits for the watchdog"]
fn agents_are_killed_or_hang_at_every_moment() {
    let moments = [
        (Signal::KILL, When::Copying),
        (Signal::KILL, When::Paused),
        (Signal::KILL, When::Sent),
        (Signal::STOP, When::Paused),
    ];
    let mut faults = vec![("a-1", Signal::KILL, When::Accepting)];
    faults.extend(
        moments
            .into_iter()
            .flat_map(|(signal, when)| ["a-1", "b-1"].map(|agent| (agent, signal, when))),
    );
    for qemu in [Qemu::V10_0, Qemu::V7_2] {
        in_lab(1, |lab| strike_all(lab, qemu, &faults));
    }
}

#[test]
#[ignore = "a further lab"]
fn migrations_succeed_while_agents_stop_or_hang_and_without_a_coordinator() {
    in_lab(1, |lab| {
        let mut site = Site::up(lab, Settings::with_carriers()).unwrap();
        let (vm, a, b) = (boot(lab, Qemu::V10_0), lab.host("a", 1), lab.host("b", 1));
        wait_diverting(lab);
        let mut both = start(lab, vm, &AS_LIBVIRT);
        wait_copying(&mut both);
        site.agents().for_each(|(_, agent)| agent.signal(Signal::TERM).unwrap());
        wait_until("it takes no more", || !diverts(b, a));
        assert!(diverts(a, b), "the migration may need another connection");
        both.reaches("pre-switchover").unwrap();
        switch_over(&mut both);
        let mut vm = both.finish(lab).unwrap();
        for host in ["a-1", "b-1"] {
            wait_until("it ends", || {
                lab.printed(&format!("agent-{host}")).contains("the VMs keep running")
            });
            site.kill_agent(host).unwrap();
            site.start_agent(host).unwrap();
        }
        // First it is the target that hangs, then the source.
        for _ in 0..2 {
            wait_diverting(lab);
            site.agent("a-1").unwrap().signal(Signal::STOP).unwrap();
            wait_until("its lease ends", || !diverts(a, b));
            vm = start(lab, vm, &["return-path"]).finish(lab).unwrap();
            site.kill_agent("a-1").unwrap();
            site.start_agent("a-1").unwrap();
        }
        wait_diverting(lab);
        let mut both = start(lab, vm, &["return-path"]);
        wait_copying(&mut both);
        site.kill_coordinators();
        vm = both.finish(lab).unwrap();
        wait_until("nothing is diverted", || !diverts(a, b));
        let _vm = start(lab, vm, &["return-path"]).finish(lab).unwrap();
        lab.heartbeats().check(&["web"], LIMIT).unwrap();
    });
}

#[test]
#[ignore = "a further lab"]
fn post_copy_resumes_the_stock_way_after_its_agent_was_killed() {
    in_lab(1, |lab| {
        let mut site = Site::up(
            lab,
            Settings { agent: ["carrier = { divert = \"all\" }"; 2], ..Settings::default() },
        )
        .unwrap();
        let vm = boot(lab, Qemu::V10_0);
        wait_diverting(lab);
        lab.core().shape(Rate(10_000_000)).unwrap();
        let mut both = start(lab, vm, &["return-path", "postcopy-ram"]);
        wait_copying(&mut both);
        migration(&site, 1, "copying");
        both.source.qmp.execute("migrate-start-postcopy", json!({})).unwrap();
        wait_until("the devices are loaded", || {
            both.target.qmp.execute("query-status", json!({})).unwrap()["status"] == "paused"
        });
        site.kill_agent("a-1").unwrap();
        both.reaches("postcopy-paused").unwrap();
        both.target.qmp.event(LIMIT, |it| it["data"]["status"] == "postcopy-paused").unwrap();
        wait_until("no rule is left", || !diverts(&both.source.host, &both.target.host));
        lab.core().unshape().unwrap();
        let uri = format!("tcp:{}:{}", both.target.host.address, DIVERTED + 1);
        both.target.qmp.execute("migrate-recover", json!({ "uri": uri })).unwrap();
        both.source.qmp.execute("migrate", json!({ "uri": uri, "resume": true })).unwrap();
        let _vm = both.finish(lab).unwrap();
        lab.heartbeats().check(&["web"], LIMIT).unwrap();
    });
}

#[test]
fn a_connection_to_something_else_is_passed_on_or_rejected_as_the_site_chooses() {
    in_lab(1, |lab| {
        let agent = [
            "carrier = { divert = \"pre-copy\" }",
            "carrier = { divert = \"pre-copy\", undiverted = \"reject\" }",
        ];
        let mut site = Site::up(lab, Settings { agent, ..Settings::default() }).unwrap();
        let (a, b) = (lab.host("a", 1), lab.host("b", 1));
        for host in [a, b] {
            let listener =
                netns::inside(&host.namespace, || TcpListener::bind((host.address, DIVERTED)))
                    .unwrap()
                    .unwrap();
            std::thread::spawn(move || listener.accept()?.0.write_all(b"hello"));
        }
        let hears = |from: &rackferry_tests::Host, to: &rackferry_tests::Host| {
            let stream =
                netns::inside(&from.namespace, || TcpStream::connect((to.address, DIVERTED)))
                    .unwrap();
            stream.and_then(|mut stream| stream.read_exact(&mut [0; 5])).is_ok()
        };
        wait_diverting(lab);
        assert!(hears(a, b) && !hears(b, a));
        assert!(
            lab.fallbacks().iter().filter(|line| line.contains("no QEMU awaits")).count() == 2,
            "{:?}",
            lab.fallbacks()
        );
        site.kill_agent("b-1").unwrap();
        wait_until("its table is gone", || !diverts(b, a));
        assert!(!hears(b, a));
        site.set_agents([""; 2]);
        site.start_agent("b-1").unwrap();
        wait_until("nothing is left", || nft(b, "list ruleset").unwrap().is_empty());
        assert!(hears(b, a));
    });
}
