//! The kernel's NFS server, with its default lease, keeps the locks of a host that has died.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Command;
use std::time::Instant;

use rackferry_tests::lab::netns;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::nfs;
use rackferry_tests::procs::Process;
use rackferry_tests::trials::faults::strike::qemus;
use rackferry_tests::{Lab, Topology, image, lab_b};
use rustix::process::{Signal, kill_process};

use super::{WAIT, hosts_of, lose_agent, start};

const DEFAULT_LEASE_SECONDS: u32 = 90;
const NFS_3: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/recover/nfs3.sh");

#[test]
#[ignore = "takes many minutes in Lab B"]
fn a_vm_on_nfs_restarts_once_the_lease_of_its_dead_host_has_ended() {
    if nfs::is_here() {
        run();
    } else if lab_b::runs_here() {
        nfs::run_in_lab_b().unwrap();
    }
}

fn run() {
    let lab = Lab::up(&Topology::of(1)).unwrap();
    let mounts = nfs::Mounts::with_lease(&lab, DEFAULT_LEASE_SECONDS).unwrap();
    // Each agent finds its own mount as the folder of local disks.
    for (host, point) in lab.hosts().iter().zip(&mounts.points) {
        let folder = lab.folder().join(host.name());
        fs::create_dir_all(&folder).unwrap();
        symlink(point, folder.join("local")).unwrap();
    }
    let image = nfs::mount_point(&lab).join("web.img");
    // A boot sector that halts.
    fs::write(&image, [&[0xfa, 0xf4][..], &[0; 508], &[0x55, 0xaa]].concat().repeat(2048)).unwrap();
    fs::set_permissions(&image, Permissions::from_mode(0o666)).unwrap();
    let mut site = Site::up(&lab, Settings { local_disks: true, ..Settings::default() }).unwrap();
    // This waits for the end of the server's grace period.
    fs::read(mounts.points[0].join("web.img")).unwrap();
    let image = site.local_disks().unwrap().join("web.img");
    start(&site, "web", &format!("disk = [{{ path = {image:?} }}]"));

    lose_agent(&mut site);
    // Nothing of a-1 reaches the server any more: no renewal, and no unlock.
    let link = |to| netns::ip(Some(&lab.host("a", 1).namespace), &format!("link set mgmt0 {to}\n"));
    link("down").unwrap();
    let signal = |it| qemus(&lab).unwrap().iter().try_for_each(|qemu| kill_process(qemu.pid, it));
    signal(Signal::STOP).unwrap();
    let began = Instant::now();
    let recovered = site.cli_json(&["recover", "a-1", "--force"]);
    println!("after {:?}: {recovered:?}", began.elapsed());
    let hosts = hosts_of(&lab, "web");
    // Neither QEMU nor Lab B can end without the server.
    link("up").unwrap();
    signal(Signal::KILL).unwrap();
    WAIT.until("the QEMUs have ended", || hosts_of(&lab, "web").is_empty());
    recovered.unwrap();
    assert!(hosts.contains(&"b-1".to_owned()), "{hosts:?}");
    assert!(lab.printed("agent-b-1").contains("recovery has failed"), "no start had to wait");
    drop((site, mounts));
    lab.down().unwrap();
}

#[test]
#[ignore = "takes many minutes in Lab B"]
fn a_vm_that_still_runs_on_nfs_3_is_not_started_again() {
    if nfs::is_here() {
        run_on_nfs_3();
    } else if lab_b::runs_here() {
        nfs::run_in_lab_b().unwrap();
    }
}

fn run_on_nfs_3() {
    let lab = Lab::up(&Topology::of(1)).unwrap();
    let mut server = Command::new("unshare");
    server.args(["--mount", "sh", NFS_3, "serve"]).arg(image::hypervisor_root());
    let seat = &lab.seats()[0];
    let server = Process::start(lab.prefix(), &seat.namespace, "nfs", &mut server).unwrap();
    let mut site = Site::up(&lab, Settings { local_disks: true, ..Settings::default() }).unwrap();
    let folder = site.local_disks().unwrap();
    for (host, agent) in site.agents() {
        let mut mount = Command::new("nsenter");
        mount.args(["--mount", "--net", "--target", &agent.id().to_string()]);
        mount.args(["unshare", "--uts", "sh", NFS_3, "mount"]).arg(image::hypervisor_root());
        mount.args([host.name(), seat.address.to_string()]).arg(&folder);
        assert!(mount.status().unwrap().success());
    }
    start(&site, "web", &format!("disk = [{{ path = {:?} }}]", folder.join("web.img")));
    let end_all = || {
        qemus(&lab).unwrap().iter().for_each(|it| kill_process(it.pid, Signal::KILL).unwrap());
    };

    lose_agent(&mut site);
    site.cli_json(&["recover", "a-1", "--force", "--detach"]).unwrap();
    let logged = |words| lab.printed("agent-b-1").contains(words);
    WAIT.until("a start is tried", || logged("is locked by another") || logged("restarted, as"));
    let hosts = hosts_of(&lab, "web");
    end_all();
    assert_eq!(hosts, ["a-1"]);
    WAIT.until("the VM is restarted", || logged("restarted, as"));
    // Neither QEMU nor Lab B can end without the server.
    end_all();
    WAIT.until("its QEMU has ended", || hosts_of(&lab, "web").is_empty());
    drop((site, server));
    lab.down().unwrap();
}
