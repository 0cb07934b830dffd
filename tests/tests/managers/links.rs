//! What crosses the link: whole pages only if it is free, and nothing in clear unnoticed.

use std::io::Write;
use std::net::{IpAddr, TcpListener, TcpStream};
use std::process::Command;

use rackferry_test_support::wait_until;
use rackferry_tests::Host;
use rackferry_tests::image::Qemu;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::lab::{netns, rate::Rate};
use rackferry_tests::trials::carrier::{
    DIVERTED, LIMIT, Move, STOCK, diverts, nft, wait_diverting,
};

use super::{across, boot, in_lab, migration, printed};

const MEMORY: &[u8] = b"QEVM\0\0\0\x03";
const DISK: &[u8] = b"IHAVEOPT\0\0\0\x07";

fn send(from: &Host, to: &Host, address: (IpAddr, u16), bytes: &[u8]) {
    let listener = netns::inside(&to.namespace, || TcpListener::bind(address)).unwrap().unwrap();
    let stream = netns::inside(&from.namespace, || TcpStream::connect(address)).unwrap();
    stream.unwrap().write_all(bytes).unwrap();
    std::io::copy(&mut listener.accept().unwrap().0, &mut std::io::sink()).unwrap();
}

#[test]
fn both_ends_count_each_stream_in_clear_whatever_its_cause() {
    in_lab(1, |lab| {
        let mut site = Site::up(lab, Settings::with_default_carriers()).unwrap();
        let (a, b) = (lab.host("a", 1), lab.host("b", 1));
        let ip = |host: &Host, words: &str| {
            let mut command = Command::new("ip");
            command.args(["-n", host.namespace.as_str()]).args(words.split(' '));
            assert!(command.status().unwrap().success(), "ip {words}");
        };
        ip(a, &format!("link add second type veth peer name second netns {}", b.namespace));
        for (host, number) in [(a, 1), (b, 2)] {
            let enable = || std::fs::write("/proc/sys/net/ipv6/conf/all/disable_ipv6", "0");
            netns::inside(&host.namespace, enable).unwrap().unwrap();
            ip(host, &format!("address add fd00::{number}/64 dev second nodad"));
            ip(host, "link set second up");
            wait_until("it watches", || nft(host, "list ruleset").unwrap().contains("add @"));
        }
        wait_diverting(lab);
        let known = IpAddr::from(b.address);
        send(a, b, (known, STOCK), DISK);
        send(a, b, (known, DIVERTED), b"another service");
        assert!(!printed(&site, &["doctor"]).contains("in clear"));

        site.kill_agent("a-1").unwrap();
        wait_until("its table is gone", || !diverts(a, b));
        send(a, b, (known, DIVERTED + 1), MEMORY);
        send(a, b, (known, DIVERTED + 2), DISK);
        site.start_agent("a-1").unwrap();
        wait_diverting(lab);
        // The target's agent finds no QEMU; another port; a new address.
        send(a, b, (known, DIVERTED + 3), MEMORY);
        send(a, b, (known, STOCK + 1), MEMORY);
        send(a, b, ("fd00::2".parse().unwrap(), DIVERTED), MEMORY);
        wait_until("doctor shows them", || {
            printed(&site, &["doctor", "--output", "json"]).matches("so far: 5").count() == 2
        });
        let all = lab.fallbacks();
        assert_eq!(all.iter().filter(|line| line.contains("in_clear")).count(), 10, "{all:#?}");
    });
}

#[test]
#[ignore = "a further lab; its free link needs release builds and an idle machine"]
fn only_a_free_link_gets_whole_pages() {
    in_lab(1, |lab| {
        let site = Site::up(lab, Settings::with_default_carriers()).unwrap();
        let mut vm = boot(lab, Qemu::V10_0);
        wait_diverting(lab);
        let cases = [("events", true), ("multifd", true), ("events", false), ("multifd", false)];
        // Debug builds sustain too little to show that a link is free.
        let cases = cases.into_iter().filter(|(_, is_free)| !is_free || !cfg!(debug_assertions));
        for (number, (capability, is_free)) in (1..).zip(cases) {
            if !is_free {
                lab.core().shape(Rate(300_000_000)).unwrap();
            }
            let to = across(lab, &vm);
            let mut both = Move::prepare(lab, vm, to, &["return-path", capability]).unwrap();
            both.start(DIVERTED).unwrap();
            vm = both.finish(lab).unwrap();
            let moved = migration(&site, number, "done");
            assert_eq!(moved["duplicate_bytes"] == 0, is_free, "{capability}: {moved:#}");
        }
        lab.heartbeats().check(&["web"], LIMIT).unwrap();
        assert_eq!(lab.fallbacks(), [""; 0]);

        let to = across(lab, &vm);
        let mut both = Move::prepare(lab, vm, to, &[]).unwrap();
        both.start(STOCK).unwrap();
        wait_until("doctor shows it", || printed(&site, &["doctor"]).contains("went in clear"));
    });
}
