//! A storage network beside the core link, with servers of Ceph, iSCSI and NBD.

mod ceph;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rackferry_test_support::Wait;

use super::{PARTS, folder};
use crate::lab::netns;
use crate::procs::{MARK, Process};
use crate::{Host, Lab, image};
pub use ceph::Ceph;

/// Where the servers listen.
pub const SERVER: &str = "172.20.0.1";
/// Another address of theirs, for a second Ceph.
pub const OTHER_SERVER: &str = "172.20.0.2";
const IQN: &str = "iqn.2026-01.org.example:lab";
const STARTED_WITHIN: Duration = Duration::from_secs(120);

/// The modules of the lab's QEMU, together with its drivers for Ceph and iSCSI.
pub fn modules() -> PathBuf {
    image::cache().join("qemu-10.0-block").join(PARTS[1].1)
}

/// Whether this machine has the servers; a test that needs them says why it does not run.
pub fn is_here() -> bool {
    let is_here = modules().exists();
    if !is_here {
        rackferry_test_support::skip("run `cargo xtask setup --network` first");
    }
    is_here
}

#[derive(Debug)]
pub struct San<'a> {
    lab: &'a Lab,
    namespace: String,
}

/// A server of iSCSI or NBD. It ends when this is dropped.
#[derive(Debug)]
pub struct Server {
    pub process: Process,
    /// The element `source` of a disk on it.
    pub source: String,
}

impl<'a> San<'a> {
    /// Connects all hosts, and gives their QEMUs the drivers. To be done before their daemons start.
    pub fn connect(lab: &'a Lab) -> Result<Self> {
        ensure!(modules().exists(), "run `cargo xtask setup --network` first");
        let namespace = format!("{}-san", lab.prefix());
        netns::ip(None, &format!("netns add {namespace}\n"))?;
        let switch = format!(
            "link set lo up\nlink add br0 up type bridge mcast_snooping 0
             addr add {SERVER}/16 dev br0\naddr add {OTHER_SERVER}/16 dev br0\n"
        );
        netns::ip(Some(&namespace), &switch)?;
        for host in lab.hosts() {
            let ([.., rack, number], port) = (host.management.octets(), host.port());
            let card = format!(
                "link add san0 up type veth peer name {port} netns {namespace}
                 addr add 172.20.{rack}.{number}/16 dev san0\n"
            );
            netns::ip(Some(&host.namespace), &card)?;
            netns::ip(Some(&namespace), &format!("link set dev {port} master br0 up\n"))?;
            fs::create_dir_all(folder(lab, host))?;
            symlink(modules(), folder(lab, host).join(PARTS[1].0))?;
        }
        Ok(Self { lab, namespace })
    }

    /// Whether the packets of a host arrive. If not, they get no answer at all.
    pub fn set_reachable(&self, host: &Host, is_reachable: bool) -> Result<()> {
        let switch = if is_reachable { "master br0" } else { "nomaster" };
        netns::ip(Some(&self.namespace), &format!("link set dev {} {switch}\n", host.port()))
    }

    /// What a host has received from the servers so far.
    pub fn received_bytes(&self, host: &Host) -> Result<u64> {
        let read = || fs::read_to_string("/proc/thread-self/net/dev");
        let cards = netns::inside(&host.namespace, read)??;
        let counters = cards.lines().find_map(|line| line.trim().strip_prefix("san0:"));
        let received = counters.and_then(|all| all.split_whitespace().next());
        Ok(received.context("the host has no card for storage")?.parse()?)
    }

    /// Starts a Ceph at one of the servers' addresses.
    pub fn ceph(&self, address: &'static str) -> Result<Ceph> {
        Ceph::start(self, address)
    }

    /// Serves a raw file as a unit of iSCSI, to any initiator.
    pub fn iscsi(&self, file: &Path) -> Result<Server> {
        let socket = self.lab.folder().join("tgt");
        let mut daemon = Command::new("tgtd");
        daemon.args(["--foreground", "--iscsi", &format!("portal={SERVER}:3260")]);
        let process = self.spawn("tgt", daemon.env("TGT_IPC_SOCKET", &socket))?;
        let order = |line: &str| {
            let mut command = Command::new("tgtadm");
            command.args(["--lld=iscsi", "--tid=1"]).args(line.split(' '));
            self.run(command.env("TGT_IPC_SOCKET", &socket))
        };
        let target = format!("--op=new --mode=target --targetname={IQN}");
        Wait::within(STARTED_WITHIN).retry(|| order(&target))?;
        order(&format!("--op=new --mode=logicalunit --lun=1 --backing-store={}", file.display()))?;
        order("--op=bind --mode=target --initiator-address=ALL")?;
        Ok(Server { process, source: source("iscsi", &format!("{IQN}/1"), SERVER, 3260, "") })
    }

    /// Serves a raw file by NBD, to any number of clients.
    pub fn nbd(&self, file: &Path) -> Result<Server> {
        let mut daemon = Command::new("qemu-nbd");
        daemon.args(["--persistent", "--shared=0", "--format=raw", "--export-name=disk"]);
        let process = self.spawn("nbd", daemon.arg(format!("--bind={SERVER}")).arg(file))?;
        let url = format!("nbd://{SERVER}/disk");
        Wait::within(STARTED_WITHIN)
            .retry(|| self.run(Command::new("qemu-img").args(["info", &url])))?;
        Ok(Server { process, source: source("nbd", "disk", SERVER, 10809, "") })
    }

    fn spawn(&self, name: &str, command: &mut Command) -> Result<Process> {
        self.lab.spawn_in(&self.namespace, name, command)
    }

    fn run(&self, command: &mut Command) -> Result<String> {
        run_in(&self.namespace, command.env(MARK, self.lab.prefix()))
    }
}

/// A raw disk with this element `source`.
pub fn disk(device: &str, cache: &str, source: &str) -> String {
    format!(
        "<disk type='network'><driver name='qemu' type='raw' cache='{cache}'/>{source}
         <target dev='{device}' bus='virtio'/></disk>"
    )
}

fn source(protocol: &str, name: &str, server: &str, port: u16, more: &str) -> String {
    format!(
        "<source protocol='{protocol}' name='{name}'><host name='{server}' port='{port}'/>{more}</source>"
    )
}

/// Returns what the command has printed.
pub(super) fn run_in(namespace: &str, command: &mut Command) -> Result<String> {
    let output = netns::inside(namespace, || command.output())?;
    let output = output.with_context(|| format!("cannot start {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
