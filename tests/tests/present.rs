//! Contents that a rack already has do not cross again.

use std::time::Duration;

use rackferry_test_support::{Wait, wait_until};
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::lab::vm::{Profile, VmDef};

use crate::common::test_lab;

const BOOT: Duration = Duration::from_secs(300);
const CHECK: Duration = Duration::from_secs(120);

/// A guest with 256 MiB of its image in the page cache.
///
/// Batches that are queued or unresolved when a VM is paused cross whole, whatever the target's
/// rack has. By chance that is between nothing and several megabytes, for any size of VM: the image
/// must be large beside it.
fn guest(name: &str) -> VmDef {
    let mut def = VmDef::named(name).memory_mib(384).profile(Profile::Template);
    def.guest.fill_mib = 256;
    def
}

/// Moves a VM and compares its memory at both ends; the bytes that crossed the core link for it.
fn migrate(site: &Site<'_>, vm: &str, to: &str, dedup: &str) -> u64 {
    // A VM whose pages the target has fills no link, so the default would not compress the rest.
    let order = ["migrate", vm, "--to", to, "--dedup", dedup, "--verify", "--prefer=bytes"];
    let moved = site.cli_json(&order).unwrap();
    assert_eq!(moved["phase"], "done", "{moved:#}");
    let bytes = |name: &str| moved[name].as_u64().unwrap();
    let (wire, supplied) = (bytes("wire_bytes"), bytes("supplied_bytes"));
    println!("{vm} to {to}, dedup {dedup}: {wire} bytes, {supplied} of them for what was gone");
    wire
}

/// First scans of memories of this VM that a rack's agents have ended.
fn scans(site: &Site<'_>, rack: &str, vm: &str) -> usize {
    let ended = |line: &&str| line.contains("scanned for contents vm=") && line.contains(vm);
    let logs = site.lab().rack(rack).map(|h| site.lab().printed(&format!("agent-{}", h.name())));
    logs.map(|log| log.lines().filter(ended).count()).sum()
}

#[test]
fn nothing_of_a_known_image_crosses_and_a_vm_that_returns_crosses_little() {
    let Some(lab) = test_lab(2) else { return };
    lab.core().shape(Rate::mbit(100)).unwrap();
    // Rack a keeps what leaves it; rack b knows what runs there.
    let scan = ["cpu_percent = 100\nleft_mib = 1024", "cpu_percent = 100"];
    let mut site = Site::up(&lab, Settings { scan, ..Settings::default() }).unwrap();
    let all = ["web-1", "web-2", "there-3"];
    let hosts = [lab.host("a", 1), lab.host("a", 2), lab.host("b", 2)].map(Clone::clone);
    let places: Vec<_> = hosts.into_iter().zip(all.map(guest)).collect();
    site.boot(&places, 3, BOOT).unwrap();
    site.wait_listed(&all).unwrap();
    // An agent that begins anew takes all that it sees for worth knowing: there is no waiting until
    // a guest that has just booted is at rest.
    let before = scans(&site, "b", "there-3");
    site.restart_agent("b-2").unwrap();
    wait_until("a guest is scanned", || scans(&site, "b", "there-3") > before);

    // Asks nothing: as if the rack were empty.
    let empty = migrate(&site, "web-1", "b-1", "host");
    wait_until("what a VM has left is scanned", || scans(&site, "a", "web-1") == 2);
    let back = migrate(&site, "web-1", "a-1", "rack");
    assert!(back * 100 <= empty * 12, "{back} bytes for the way back, {empty} for the way there");

    // The other host of the rack runs a guest of the image.
    let known = migrate(&site, "web-2", "b-1", "rack");
    assert!(
        known * 100 <= empty * 20,
        "{known} bytes to a rack that runs the image, {empty} to an empty one"
    );

    lab.heartbeats().check(&all, CHECK).unwrap();
    lab.heartbeats().assert_healthy().unwrap();
    drop(site);
    lab.down().unwrap();
}

/// A quarter of the busy guest's working set is as at its start, which its twin keeps.
#[test]
#[ignore = "copies a guest over a slow link"]
fn another_host_of_the_rack_serves_the_missing_pages_of_a_post_copy() {
    let Some(lab) = test_lab(2) else { return };
    let scan = ["", "cpu_percent = 100"];
    let mut site = Site::up(&lab, Settings { scan, ..Settings::default() }).unwrap();
    let places = [("a", "busy", 32_768), ("b", "twin", 0)].map(|(rack, name, rate_kib)| {
        let mut def = VmDef::named(name).memory_mib(128).profile(Profile::Busy);
        let guest = &mut def.guest;
        (guest.seed, guest.fill_mib, guest.wss_mib, guest.rate_kib) = (1, 4, 24, rate_kib);
        (lab.host(rack, 2).clone(), def)
    });
    site.boot(&places, 2, BOOT).unwrap();
    site.wait_listed(&["busy", "twin"]).unwrap();
    let before = scans(&site, "b", "twin");
    site.restart_agent("b-2").unwrap();
    wait_until("a guest is scanned", || scans(&site, "b", "twin") > before);

    lab.core().shape(Rate::mbit(30)).unwrap();
    let order = ["migrate", "busy", "--to", "b-1", "--post-copy", "--compress", "off", "--detach"];
    let started = site.cli_outcome(&order).unwrap();
    site.cli_json(&["force-switchover", started["id"].as_str().unwrap()]).unwrap();
    let bytes_at = |agent, words| {
        Wait::within(CHECK).until(words, || lab.printed(agent).contains(words));
        lab.core().bytes().unwrap().forward
    };
    let before = bytes_at("agent-a-2", "post-copy begins");
    let crossed = bytes_at("agent-b-1", "post-copy is complete") - before;
    let log = lab.printed("agent-b-1");
    let figures = log
        .lines()
        .find_map(|line| line.split_once("post-copy is complete")?.1.split_once("figures="))
        .unwrap()
        .1;
    println!("{crossed} bytes on the core link for {figures}");
    let figures: serde_json::Value = serde_json::from_str(figures).unwrap();
    let [rack, source] = ["pages_rack", "pages_source"].map(|it| figures[it].as_u64().unwrap());
    assert!(rack * 5 > source, "the twin has more than that");
    assert!(crossed < (rack + source) * 4096, "its pages have crossed, too");

    lab.heartbeats().wait_on_host("busy", "b-1", CHECK).unwrap();
    lab.heartbeats().check(&["busy"], CHECK).unwrap();
    lab.heartbeats().assert_healthy().unwrap();
    drop(site);
    lab.down().unwrap();
}
