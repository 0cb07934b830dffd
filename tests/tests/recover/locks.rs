//! The kernel's NFS server, with its default lease, keeps the locks of a host that has died.

use std::process::Command;
use std::time::{Duration, Instant};

use rackferry_test_support::Wait;
use rackferry_tests::lab::netns;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::nfs;
use rackferry_tests::trials::faults::strike::qemus;
use rackferry_tests::{Lab, Topology, image, lab_b};
use rustix::process::{Signal, kill_process};

use super::{WAIT, hosts_of, lose_agent, serve, start};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/recover/nfs.sh");

#[test]
#[ignore = "takes many minutes in Lab B"]
fn locks_on_nfs_4_are_outwaited_and_those_on_nfs_3_named() {
    if nfs::is_here() {
        run();
    } else if lab_b::runs_here() {
        nfs::run_in_lab_b().unwrap();
    }
}

fn run() {
    let lab = Lab::up(&Topology::of(1)).unwrap();
    let mut server = Command::new("unshare");
    server.args(["--mount", "sh", SCRIPT, "serve"]).arg(image::hypervisor_root());
    let server = serve(&lab, "nfs", &mut server);
    // Each agent has its own mounts.
    let mut site = Site::up(&lab, Settings { local_disks: true, ..Settings::default() }).unwrap();
    let folder = site.local_disks().unwrap();
    for (host, agent) in site.agents() {
        let mut mount = Command::new("nsenter");
        mount.args(["--mount", "--net", "--target", &agent.id().to_string()]);
        mount.args(["unshare", "--uts", "sh", SCRIPT, "mount"]).arg(image::hypervisor_root());
        mount.args([host.name(), lab.seats()[0].address.to_string()]).arg(&folder);
        assert!(mount.status().unwrap().success());
    }
    for vm in ["v3", "v4"] {
        start(&site, vm, &format!("disk = [{{ path = {:?} }}]", folder.join(vm).join(vm)));
    }

    lose_agent(&mut site);
    // Nothing of a-1 reaches the server any more: no renewal, and no unlock.
    let link = |to| netns::ip(Some(&lab.host("a", 1).namespace), &format!("link set mgmt0 {to}\n"));
    link("down").unwrap();
    qemus(&lab).unwrap().iter().for_each(|it| kill_process(it.pid, Signal::STOP).unwrap());
    let began = Instant::now();
    site.cli_json(&["recover", "a-1", "--force", "--detach"]).unwrap();
    let doctor = || site.cli_outcome(&["doctor"]).unwrap()["problems"].take();
    let is_retried =
        |it: &serde_json::Value| it["vm"] == "v4" && it.to_string().contains("retried");
    WAIT.every_ms(5000).until("v4 waits", || doctor().as_array().unwrap().iter().any(is_retried));
    println!("{:#}", doctor());
    for (vm, words) in [("v4", "from a-1 on b-1"), ("v3", "locks of NFS 3 never expire")] {
        let end = Wait::within(Duration::from_secs(600)).every_ms(2000).find(|| {
            let log = lab.printed(&lab.seats()[0].name());
            log.lines().find(|it| it.contains(&format!("restart of VM {vm}"))).map(str::to_owned)
        });
        println!("after {:?}: {end:?}", began.elapsed());
        assert!(end.unwrap().contains(words));
        assert_eq!(hosts_of(&lab, vm).contains(&"b-1".to_owned()), vm == "v4");
    }
    // QEMUs cannot end without their server.
    link("up").unwrap();
    drop((site, server));
    lab.down().unwrap();
}
