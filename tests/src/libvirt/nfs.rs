//! The kernel's NFS server with `root_squash`. Only for Lab B, whose exports end with it.

use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context, Result, ensure};

use super::{Libvirt, QEMU_USER, untouched};
use crate::lab::netns;
use crate::lab_b::{self, Job, Options};
use crate::procs::Process;
use crate::{Lab, image};

const INSIDE: &str = "RACKFERRY_NFS";
/// So that tests need not wait 90 s.
const SHORT_LEASE_SECONDS: u32 = 20;
/// `$0`: a root file system with the programs; `$1`: the export; `$2`: the lease.
const SERVE: &str = "export PATH=$PATH:$0/usr/sbin LD_LIBRARY_PATH=$0/usr/lib/x86_64-linux-gnu
mkdir -p /var/lib/nfs/v4recovery; touch /var/lib/nfs/etab
mount -t nfsd nfsd /proc/fs/nfsd
exportfs -i -o rw,root_squash,no_subtree_check,fsid=0 \"*:$1\"
rpc.nfsd --no-nfs-version 3 --grace-time 10 --lease-time $2
exec rpc.mountd --foreground --no-nfs-version 3";
/// `$0`: the client's name; `$1`: the server, which may not listen yet; `$2`: the mount point.
const MOUNT_AS: &str = "hostname $0
for try in $(seq 60); do
    mount -i -t nfs4 -o vers=4.2,addr=$1,clientaddr=0.0.0.0 $1:/ $2 && break; sleep 1
done
! mkdir $2/by-root";
/// In the folders of the lab and of each host.
pub(super) const MOUNT: &str = "nfs-images";

/// Whether [`run_in_lab_b`] has started this test.
pub fn is_here() -> bool {
    env::var_os(INSIDE).is_some()
}

/// Runs the calling test again in Lab B, on untouched hosts with cgroup v2.
pub fn run_in_lab_b() -> Result<()> {
    let test = std::thread::current().name().context("not the thread of a test")?.to_owned();
    let program = env::current_exe()?;
    let options = Options {
        modules: ["nfsd", "nfsv4", "loop", "tun", "vhost_net"].map(str::to_owned).into(),
        ..Options::of(program.with_extension("lab-b"), Duration::from_secs(3000))
    };
    let job = Job::own_tests(&[&test, "--exact", "--ignored"])?
        .variable(INSIDE, "1")
        .variable(untouched::VARIABLE, "1");
    ensure!(lab_b::run(&options, &job)? == 0, "{test} has failed in Lab B");
    Ok(())
}

/// Exports a folder from the coordinator's address.
pub fn serve(lab: &Lab, folder: &Path) -> Result<Process> {
    serve_with(lab, folder, SHORT_LEASE_SECONDS)
}

fn serve_with(lab: &Lab, folder: &Path, lease_seconds: u32) -> Result<Process> {
    ensure!(is_here(), "NFS is served only in Lab B");
    fs::create_dir_all(folder)?;
    let mut server = Command::new("sh");
    server.args(["-ec", SERVE]).arg(image::lab_b_nfs()).arg(folder).arg(lease_seconds.to_string());
    lab.spawn_in(&lab.seats()[0].namespace, "nfs", &mut server)
}

/// Mounts it on a host under the same path, and checks that root is squashed.
pub fn mount(host: &Libvirt<'_>, folder: &Path) -> Result<()> {
    let (server, folder) = (host.lab.seats()[0].address, folder.display());
    let mount = format!("mount -t nfs4 {server}:/ {folder}; ! mkdir {folder}/by-root");
    host.machine()?.run(&mount).with_context(|| host.lab.printed("nfs")).map(drop)
}

/// Where hosts that are no machines find their [`Mounts`].
pub fn mount_point(lab: &Lab) -> PathBuf {
    lab.folder().join(MOUNT)
}

/// An export that belongs to QEMU's user. Each host is a client of its own.
#[derive(Debug)]
pub struct Mounts {
    /// In the order of the lab's hosts.
    pub points: Vec<PathBuf>,
    _server: Process,
}

impl Mounts {
    /// Before their daemons start.
    pub fn on_all_hosts(lab: &Lab) -> Result<Self> {
        Self::with_lease(lab, SHORT_LEASE_SECONDS)
    }

    pub fn with_lease(lab: &Lab, seconds: u32) -> Result<Self> {
        let server = serve_with(lab, &mount_point(lab), seconds)?;
        let mut mounts = Self { points: Vec::new(), _server: server };
        chown(mount_point(lab), Some(QEMU_USER), Some(QEMU_USER))?;
        for host in lab.hosts() {
            let point = super::folder(lab, host).join(MOUNT);
            fs::create_dir_all(&point)?;
            let mut mount = Command::new("unshare");
            mount.args(["--uts", "sh", "-ec", MOUNT_AS, &host.name()]);
            mount.arg(lab.seats()[0].address.to_string()).arg(&point);
            let output = netns::inside(&host.namespace, || mount.output())??;
            ensure!(output.status.success(), "{output:?}\n{}", lab.printed("nfs"));
            mounts.points.push(point);
        }
        Ok(mounts)
    }
}

impl Drop for Mounts {
    fn drop(&mut self) {
        let ended = Command::new("umount").arg("-lic").args(&self.points).status();
        if !ended.is_ok_and(|status| status.success()) {
            eprintln!("lab: NFS may still be mounted");
        }
    }
}
