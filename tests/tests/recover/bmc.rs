//! The manual's fence program, with Debian's `fence_ipmilan` and OpenIPMI's simulated BMC.
//!
//! Invariant: a VM is restarted only after the BMC has cut its host's power.

use std::fs;
use std::process::Command;

use rackferry_test_support::write_script;
use rackferry_tests::lab::netns;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::procs::Process;
use rackferry_tests::trials::faults::strike::qemus;

use super::{WAIT, hosts_of, lose_agent, start};
use crate::common::test_lab;

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/examples/fence/fence-ipmi");
const PASSWORD: &str = "it's-secret";
const LAN: &str = r#"name "bmc"
set_working_mc 0x20
startlan 1
addr 127.0.0.1 623
priv_limit admin
allowed_auths_admin md5
guid a123456789abcdefa123456789abcdef
endlan
chassis_control "./chassis"
"#;
const BOARD: &str = "mc_setbmc 0x20
mc_add 0x20 0 no-device-sdrs 0x23 9 8 0x9f 0x1291 0xf02
mc_enable 0x20
";
/// The host has power until its QEMU is killed.
const CHASSIS: &str = r#"case $* in
"get power") if [ -e qemu ]; then echo power:1; else echo power:0; fi ;;
"set power 0") cat /proc/[0-9]*/cmdline >commands || true
    if [ ! -e stuck ]; then kill -KILL "$(cat qemu)" && rm qemu; fi ;;
esac"#;

#[test]
#[ignore = "needs fence-agents and openipmi, and waits for their time limits"]
fn vms_restart_only_after_the_bmc_has_cut_the_power() {
    let Some(lab) = test_lab(1) else { return };
    let at = |name: &str| lab.folder().join(name);
    let write = |name: &str, text: &str| fs::write(at(name), text).unwrap();
    fs::copy(EXAMPLE, at("fence")).unwrap();
    fs::create_dir(at("fence.d")).unwrap();
    let coordinator = format!("[recovery]\nfence = {:?}\nreserve_hosts = 1\n", at("fence")).leak();
    let mut site = Site::up(&lab, Settings { coordinator, ..Settings::default() }).unwrap();
    start(&site, "web", "");
    let plan = site.cli(&["plan", "a", "--to", "b"]).unwrap();
    assert!(format!("{plan:?}").contains("64 MiB short of recovery.reserve_hosts"), "{plan:?}");
    lose_agent(&mut site);
    let is_refused = |case: &str, words: &str| {
        let why = site.cli_json(&["recover", "a-1"]).expect_err(case).to_string();
        println!("{case}: {why}");
        assert!(why.contains("not fenced") && why.contains(words), "{case}: {why}");
        assert_eq!(hosts_of(&lab, "web"), ["a-1"], "{case}");
    };
    is_refused("no settings", "cannot read");
    // The simulator does not list its cipher suites.
    write("fence.d/a-1.conf", "ip=127.0.0.1\nusername=fence\ncipher=3");
    write("fence.d/a-1.password", &format!("{PASSWORD}\n"));
    is_refused("a dead BMC", "check the BMC of a-1");

    write("lan", &format!("{LAN}user 2 true \"fence\" \"{PASSWORD}\" admin 10 md5\n"));
    write("board", BOARD);
    let qemu = qemus(&lab).unwrap().into_iter().find(|it| it.vm == "web").unwrap();
    write("qemu", &qemu.pid.as_raw_nonzero().to_string());
    write_script(&at("chassis"), CHASSIS);
    let mut simulator = Command::new("ipmi_sim");
    simulator.args(["-n", "-c", "lan", "-f", "board", "-s", "."]).current_dir(lab.folder());
    let bmc =
        Process::start(lab.prefix(), &lab.seats()[0].namespace, "bmc", &mut simulator).unwrap();
    let status = || Command::new(at("fence")).args(["a-1", "status"]).output().unwrap().stdout;
    let status = || netns::inside(&lab.seats()[0].namespace, status).unwrap();
    WAIT.until("the BMC answers", || status() == b"on\n");
    write("fence.d/a-1.password", "wrong\n");
    is_refused("a wrong password", "check the BMC of a-1");
    write("fence.d/a-1.password", &format!("{PASSWORD}\n"));
    write("stuck", "");
    is_refused("the power stays on", "the hook");
    fs::remove_file(at("stuck")).unwrap();

    site.cli_json(&["recover", "a-1"]).unwrap();
    assert_eq!(hosts_of(&lab, "web"), ["b-1"]);
    assert_eq!(status(), b"off\n");
    // ipmitool overwrites the argument of -P once it runs, so that must be empty.
    let commands = String::from_utf8_lossy(&fs::read(at("commands")).unwrap()).into_owned();
    assert!(commands.contains("\0-P\0\0") && !commands.contains(PASSWORD));
    let doctor = || site.cli_outcome(&["doctor"]).unwrap().to_string();
    WAIT.until("doctor misses a second host", || doctor().contains("reserve_short"));
    drop((bmc, site));
    lab.down().unwrap();
}
