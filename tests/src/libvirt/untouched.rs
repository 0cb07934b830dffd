//! Untouched hosts: machines that boot systemd and Debian's `libvirt-daemon-system` with its default
//! settings. Their agents run as the service that we ship.
//!
//! A machine has libvirt's folders in the same place as other hosts of the lab, so tests run on both.

use std::fs;
use std::io::Read;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use rustix::process::Pid;

use super::{FOLDERS, folder};
use crate::image::{self, text};
use crate::lab::Lab;
use crate::lab::machine::{self, Machine};
use crate::lab::site::Settings;
use crate::lab::topology::Host;
use crate::procs::{MARK, Process};

/// With this variable set, tests of libvirt run on untouched hosts.
pub const VARIABLE: &str = "RACKFERRY_UNTOUCHED";
const UNIT: &str = include_str!("../../../docs/examples/systemd/rackferry-agent.service");

pub(super) fn boot<'a>(lab: &'a Lab, host: &Host) -> Result<Machine<'a>> {
    let (root, folder) = (image::hypervisor_root(), folder(lab, host));
    ensure!(root.exists(), "run `cargo xtask setup --libvirts` first");
    fs::create_dir_all(folder.join("run"))?;
    let mut mounts = vec![
        format!("--bind={}", text(lab.folder())),
        format!("--bind-ro={}", text(&image::cache())),
        format!("--bind-ro={}", text(&Settings::default().programs)),
    ];
    for (own, usual) in FOLDERS {
        if own != "run" {
            let mut copy = Command::new("cp");
            copy.arg("-aT").arg(text(&root) + usual).arg(folder.join(own));
            ensure!(copy.status()?.success(), "cannot copy {usual}");
        }
        mounts.push(format!("--bind={}:{usual}", text(&folder.join(own))));
    }
    Machine::boot_from(lab, &host.name(), &host.namespace, root, mounts)
}

/// Starts the agent's service in the machine with this PID 1. The test restarts it, not systemd.
pub(super) fn start_agent(lab: &Lab, init: Pid, name: &str, agent: &Command) -> Result<Process> {
    let words = std::iter::once(agent.get_program()).chain(agent.get_args());
    let words: Vec<_> = words.map(|word| word.to_string_lossy()).collect();
    let variables = agent
        .get_envs()
        .filter_map(|(name, value)| Some(format!(" {}={}", name.display(), value?.display())));
    let unit = format!(
        "{UNIT}[Unit]\nConditionPathExists=\n[Service]\nExecStart=\nExecStart={}\nRestart=no\n\
         Environment={MARK}={}{}\nStandardOutput=append:{}\n",
        words.join(" "),
        lab.prefix(),
        variables.collect::<String>(),
        text(&lab.log_path(name)),
    );
    fs::write(format!("/proc/{init}/root/run/systemd/system/rackferry-agent.service"), unit)?;
    let start = "systemctl restart rackferry-agent; systemctl show -P MainPID rackferry-agent";
    let output = machine::shell(lab, init, start).output()?;
    let complaint = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{name}: {complaint}{}", lab.printed(name));
    Ok(Process::adopt(name, outer_pid(init, String::from_utf8(output.stdout)?.trim())?))
}

/// Our ID of a process of the machine with this PID 1.
pub(super) fn outer_pid(init: Pid, inner: &str) -> Result<Pid> {
    let namespace = fs::read_link(format!("/proc/{init}/ns/pid"))?;
    // Processes end at any time.
    let outer = |process: &Path| {
        fs::read_link(process.join("ns/pid")).ok().filter(|its| *its == namespace)?;
        let status = fs::read_to_string(process.join("status")).ok()?;
        let mut ids =
            status.lines().find_map(|line| line.strip_prefix("NSpid:"))?.split_whitespace();
        Pid::from_raw(ids.next()?.parse().ok()?).filter(|_| ids.next_back() == Some(inner))
    };
    let found = fs::read_dir("/proc")?.flatten().find_map(|entry| outer(&entry.path()));
    found.with_context(|| format!("the machine has no process {inner}"))
}

/// Keeps KSM on, as Ubuntu's hosts have it. A shell restores the setting when its input closes, so
/// also if we are killed. A second run waits for the first.
#[derive(Debug)]
pub struct Ksm(Child);

impl Ksm {
    pub fn on() -> Result<Self> {
        let hold = "trap '' INT TERM HUP; exec 9<$0; flock 9; was=$(cat $0); echo 1 >$0; echo; cat; echo $was >$0";
        let mut shell = Command::new("sh");
        shell.args(["-ec", hold, "/sys/kernel/mm/ksm/run"]);
        let mut ksm = Self(shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
        ksm.0
            .stdout
            .as_mut()
            .context("no pipe")?
            .read_exact(&mut [0])
            .context("cannot turn KSM on")?;
        Ok(ksm)
    }
}

impl Drop for Ksm {
    fn drop(&mut self) {
        if !self.0.wait().is_ok_and(|status| status.success()) {
            eprintln!("lab: KSM may still be on");
        }
    }
}
