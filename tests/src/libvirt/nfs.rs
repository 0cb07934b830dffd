//! The kernel's NFS server with `root_squash`. Only for Lab B, whose exports end with it.

use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context, Result, ensure};

use super::{Libvirt, untouched};
use crate::lab_b::{self, Job, Options};
use crate::procs::Process;
use crate::{Lab, image};

const INSIDE: &str = "RACKFERRY_NFS";
/// `$0`: a root file system with the programs; `$1`: the export. Leases are short, so that tests need not wait 90 s.
const SERVE: &str = "export PATH=$PATH:$0/usr/sbin LD_LIBRARY_PATH=$0/usr/lib/x86_64-linux-gnu
mkdir -p /var/lib/nfs/v4recovery; touch /var/lib/nfs/etab
mount -t nfsd nfsd /proc/fs/nfsd
exportfs -i -o rw,root_squash,no_subtree_check,fsid=0 \"*:$1\"
rpc.nfsd --no-nfs-version 3 --grace-time 10 --lease-time 20
exec rpc.mountd --foreground --no-nfs-version 3";

/// Whether [`run_in_lab_b`] has started this test.
pub fn is_here() -> bool {
    env::var_os(INSIDE).is_some()
}

/// Runs the calling test again in Lab B, on untouched hosts with cgroup v2.
pub fn run_in_lab_b() -> Result<()> {
    let test = std::thread::current().name().context("not the thread of a test")?.to_owned();
    let program = env::current_exe()?;
    let options = Options {
        modules: ["nfsd", "nfsv4", "loop", "tun"].map(str::to_owned).into(),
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
    ensure!(is_here(), "NFS is served only in Lab B");
    fs::create_dir_all(folder)?;
    let mut server = Command::new("sh");
    server.args(["-ec", SERVE]).arg(image::hypervisor_root()).arg(folder);
    lab.spawn_in(&lab.seats()[0].namespace, "nfs", &mut server)
}

/// Mounts it on a host under the same path, and checks that root is squashed.
pub fn mount(host: &Libvirt<'_>, folder: &Path) -> Result<()> {
    let (server, folder) = (host.lab.seats()[0].address, folder.display());
    let mount = format!("mount -t nfs4 {server}:/ {folder}; ! mkdir {folder}/by-root");
    host.machine()?.run(&mount).with_context(|| host.lab.printed("nfs")).map(drop)
}
