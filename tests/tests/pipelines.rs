//! VMs that leave by several connections.

use rackferry_test_support::wait_until;
use rackferry_tests::image::Qemu;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::lab::vm::{Profile, VmDef};
use rackferry_tests::libvirt::{self, Libvirts};
use rackferry_tests::procs;
use rackferry_tests::trials::carrier::LIMIT;
use rackferry_tests::trials::connections::Disturbed;

use crate::common::test_lab;

fn with_guest(settings: Settings, test: impl FnOnce(&mut Site)) {
    let Some(lab) = test_lab(1) else { return };
    let libvirts = settings.libvirt.then(|| Libvirts::start(&lab).unwrap());
    let mut def = VmDef::named("db").memory_mib(128).profile(Profile::Hot);
    (def.guest.wss_mib, def.guest.rate_kib) = (2, 2048);
    // With other sizes that QEMU loses writes under emulation (decision 15).
    def.uneven = settings.qemu[0] == Qemu::V7_2;
    let mut site = Site::up(&lab, settings).unwrap();
    libvirt::boot(libvirts.as_ref(), &site, &[(lab.host("a", 1).clone(), def)], 1, LIMIT).unwrap();
    test(&mut site);
    lab.heartbeats().check(&["db"], LIMIT).unwrap();
    wait_until("no guard is left", || {
        !procs::marked(lab.prefix()).unwrap().iter().any(|(pid, _)| {
            std::fs::read_to_string(format!("/proc/{}/cmdline", pid.as_raw_nonzero()))
                .is_ok_and(|line| line.contains("rackferry-channel"))
        })
    });
}

fn there_and_back(site: &Site, channels: [u8; 2]) {
    for ((from, to), channels) in [("a", "b-1"), ("b", "a-1")].into_iter().zip(channels) {
        let migrate = || site.cli_json(&["migrate", "db", "--to", to, "--verify"]);
        let mut disturbed = Disturbed::default();
        let moved = disturbed.beside(site.lab(), from, false, migrate).unwrap();
        assert!(disturbed.stalls > 0 || channels == 0);
        assert_eq!(moved["attempt"], 1, "{moved:#}");
        let log = site.lab().printed(&format!("agent-{from}-1"));
        assert!(
            log.rsplit_once("channels=").unwrap().1.starts_with(&format!("{channels} ")),
            "{log}"
        );
    }
}

/// QEMU may hang if its channels are closed, and could then never migrate again.
fn kill_in_the_copy(site: &mut Site, agent: &str) {
    site.lab().core().shape(Rate(20_000_000)).unwrap();
    let id = site
        .cli_json(&["migrate", "db", "--to", "b-1", "--dedup", "off", "--detach"])
        .unwrap()["id"]
        .take();
    let show =
        |site: &Site| site.cli_outcome(&["migration", "show", id.as_str().unwrap()]).unwrap();
    wait_until("pages leave", || show(site)["wire_bytes"].as_u64() > Some(1 << 20));
    site.kill_agent(agent).unwrap();
    site.lab().core().unshape().unwrap();
    site.start_agent(agent).unwrap();
    wait_until("it has ended", || show(site)["phase"] == "rolled_back");
    site.wait_connected(2).unwrap();
}

fn survives(libvirt: bool) {
    with_guest(Settings { libvirt, ..Settings::with_pipelines([8, 2]) }, |site| {
        for to in ["b-1", "a-1"] {
            site.cli_json(&["migrate", "db", "--to", to]).unwrap();
        }
        assert_eq!(site.lab().fallbacks(), [""; 0]);
        kill_in_the_copy(site, "a-1");
        kill_in_the_copy(site, "b-1");
        there_and_back(site, [8, 2]);
    });
}

#[test]
fn a_vm_survives_stalled_connections_and_killed_agents() {
    survives(false);
}

#[test]
fn a_domain_survives_stalled_connections_and_killed_agents() {
    survives(true);
}

#[test]
#[ignore = "a further lab"]
fn qemu_7_2_survives_killed_agents() {
    with_guest(Settings { qemu: [Qemu::V7_2; 2], ..Settings::with_pipelines([8, 3]) }, |site| {
        (0..8).for_each(|_| kill_in_the_copy(site, "a-1"));
        there_and_back(site, [8, 3]);
    });
}

#[test]
#[ignore = "a further lab"]
fn a_target_that_refuses_pipelines_gets_one_connection() {
    let agent = ["multifd_channels = 16", "admission = { connections_per_identity = 4 }"];
    with_guest(Settings { agent, ..Settings::default() }, |site| {
        there_and_back(site, [0, 0]);
        assert!(site.lab().fallbacks().concat().contains("one_connection"));
    });
}
