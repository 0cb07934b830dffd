//! What `virsh` and a shell show of the hosts. Nothing here asks the product.

use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Pid;

use super::VM;
use super::patience::Patience;
use crate::Lab;
use crate::libvirt::Libvirt;
use crate::procs::MARK;

/// The operator gives up on a command after this.
const PATIENCE: Patience = Patience::seconds(60);
/// The operator presses Ctrl-C if a migration takes so long, whatever the machine's load.
pub const INTERRUPTED_AFTER: Duration = Duration::from_secs(60);

#[derive(Clone, Debug)]
pub struct Console {
    pub name: String,
    pub uri: String,
    pub management: Ipv4Addr,
    pub has_power: bool,
    pub is_isolated: bool,
    /// The domain that the questions about a domain mean.
    domain: &'static str,
    folder: PathBuf,
    prefix: String,
}

impl Console {
    pub fn of(lab: &Lab, libvirt: &Libvirt<'_>) -> Self {
        Self {
            name: libvirt.host.name(),
            uri: libvirt.uri(),
            management: libvirt.host.management,
            has_power: true,
            is_isolated: false,
            domain: VM,
            folder: libvirt.folder().to_owned(),
            prefix: lab.prefix().to_owned(),
        }
    }

    pub fn showing(&self, domain: &'static str) -> Self {
        Self { domain, ..self.clone() }
    }

    pub fn virsh(&self, line: &str) -> Result<String> {
        self.virsh_within(&PATIENCE.limit().as_secs().to_string(), line)
    }

    /// Ctrl-C has `virsh` abort its job. That may hang too, and then the operator kills `virsh`.
    pub fn virsh_until_interrupted(&self, line: &str) -> Result<String> {
        let limit = format!("--signal INT --kill-after 30 {}", INTERRUPTED_AFTER.as_secs());
        self.virsh_within(&limit, line)
    }

    fn virsh_within(&self, limit: &str, line: &str) -> Result<String> {
        let virsh = ["virsh", "--quiet", "--connect", &self.uri];
        self.run(limit, virsh.into_iter().chain(line.split_whitespace()))
    }

    /// Runs a program that sees the files as libvirt does, and that ends with the host's power.
    pub fn program(&self, words: &[&str]) -> Result<String> {
        let daemon = fs::read_to_string(self.folder.join("libvirtd.pid"))?;
        let enter = ["nsenter", "--mount", "--net", "--target", daemon.trim()];
        self.run(&PATIENCE.limit().as_secs().to_string(), enter.iter().chain(words).copied())
    }

    pub fn shell(&self, script: &str) -> Result<String> {
        self.program(&["sh", "-ec", script])
    }

    /// `limit` has the arguments of `timeout`.
    fn run<'a>(&self, limit: &str, words: impl Iterator<Item = &'a str>) -> Result<String> {
        ensure!(self.has_power, "{} has no power", self.name);
        let mut command = Command::new("timeout");
        command.args(limit.split(' '));
        command.args(words).env("LC_ALL", "C.UTF-8").env(MARK, &self.prefix);
        let output = command.output()?;
        let said = String::from_utf8_lossy(&output.stderr).trim().replace('\n', " ");
        ensure!(output.status.success(), "on {}, {}: {said}", self.name, output.status);
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// The domain's QEMU. This and [`Self::is_defined`] read files, which costs less than `virsh`.
    pub fn qemu(&self) -> Option<Pid> {
        let pid =
            fs::read_to_string(self.folder.join(format!("run/qemu/{}.pid", self.domain))).ok()?;
        let pid = Pid::from_raw(pid.trim().parse().ok()?)?;
        (self.has_power && lives(pid)).then_some(pid)
    }

    pub fn is_defined(&self) -> bool {
        self.has_power && self.folder.join(format!("etc/qemu/{}.xml", self.domain)).exists()
    }

    /// With its reason; none without a QEMU.
    pub fn state(&self) -> Option<String> {
        self.qemu()?;
        let state = self.virsh(&format!("domstate {} --reason", self.domain));
        Some(state.unwrap_or_else(|why| format!("unknown ({why})")))
    }

    /// The file of one of the domain's disks. `which` is empty, or `--inactive` for the next boot.
    pub fn source(&self, device: &str, which: &str) -> Result<Option<String>> {
        let list = self.virsh(&format!("domblklist {} {which}", self.domain))?;
        Ok(list.lines().find_map(|it| Some(it.trim().strip_prefix(device)?.trim().to_owned())))
    }

    /// The file that the ledger is written to.
    pub fn image(&self, which: &str) -> Result<String> {
        self.source("vdb", which)?.context("the domain has lost its disk")
    }

    /// On the page network.
    pub fn sent_bytes(&self) -> Result<u64> {
        let daemon = fs::read_to_string(self.folder.join("libvirtd.pid"))?;
        let cards = fs::read_to_string(format!("/proc/{}/net/dev", daemon.trim()))?;
        let counters = cards.lines().find_map(|line| line.trim().strip_prefix("eth0:"));
        let sent = counters.and_then(|all| all.split_whitespace().nth(8));
        Ok(sent.context("the host has no card")?.parse()?)
    }

    pub fn has_job(&self) -> Result<bool> {
        Ok(!self.virsh(&format!("domjobinfo {}", self.domain))?.contains("None"))
    }
}

/// A process that has ended has no program, also before its parent has waited for it.
pub fn lives(pid: Pid) -> bool {
    fs::read_link(format!("/proc/{pid}/exe")).is_ok()
}

/// The hosts on which the domain has a QEMU, with its state.
#[derive(Debug)]
pub struct Copies(pub Vec<(usize, String)>);

impl Copies {
    pub fn on(hosts: &[Console]) -> Self {
        Self(hosts.iter().enumerate().filter_map(|(at, it)| Some((at, it.state()?))).collect())
    }

    pub fn that_are(&self, state: &str) -> Vec<usize> {
        self.0.iter().filter(|(_, it)| it.starts_with(state)).map(|(at, _)| *at).collect()
    }

    pub fn running(&self) -> Vec<usize> {
        self.that_are("running")
    }
}
