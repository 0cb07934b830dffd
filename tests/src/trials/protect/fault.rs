//! What happens to a protected VM.

use std::str::FromStr;
use std::thread::sleep;
use std::time::Duration;
use std::{fmt, fs};

use anyhow::{Context, Error, Result};
use rustix::process::{Signal, kill_process};

use super::{Trial, wait_until};
use crate::trials::faults::strike::qemus;

/// Longer than a primary in full mode waits for a checkpoint.
pub(super) const CUT_FOR: Duration = Duration::from_secs(13);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// `rackferry failover`.
    Planned,
    /// `kill -9` on the primary's host.
    Qemu,
    Agent,
    Host,
    /// `kill -9` of the agent and the QEMUs on the backup's host.
    BackupHost,
    /// The primary's agent stands still.
    Frozen,
    /// Links by their bits: between the hosts (1), and from the coordinator to the primary (2)
    /// and to the backup (4).
    Cut(u8),
}

impl Fault {
    pub fn all() -> Vec<Self> {
        let kills =
            [Self::Planned, Self::Qemu, Self::Agent, Self::Host, Self::BackupHost, Self::Frozen];
        kills.into_iter().chain((1..8).map(Self::Cut)).collect()
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Planned => "planned",
            Self::Qemu => "kill-qemu",
            Self::Agent => "kill-agent",
            Self::Host => "kill-host",
            Self::BackupHost => "kill-backup",
            Self::Frozen => "freeze-agent",
            Self::Cut(links) => return write!(f, "cut-{links}"),
        })
    }
}

impl FromStr for Fault {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self> {
        Self::all().into_iter().find(|fault| fault.to_string() == name).context("no such fault")
    }
}

impl Trial<'_> {
    /// Lets it happen, and repairs the site afterwards.
    pub(super) fn strike(&mut self, fault: Fault) -> Result<()> {
        let (lab, vm) = (self.site.lab(), self.list()?.remove(0));
        let host = |key| lab.hosts().iter().find(|host| vm[key] == host.name()).context("no pair");
        let (primary, backup) = (host("host")?, host("backup_host")?);
        let victim = if fault == Fault::BackupHost { backup } else { primary }.name();
        let kills_agent = matches!(fault, Fault::Agent | Fault::Host | Fault::BackupHost);
        if kills_agent {
            self.site.kill_agent(&victim)?;
        }
        match fault {
            Fault::Planned => self.for_each_vm(&["failover"])?,
            Fault::Agent => {}
            Fault::Frozen => {
                let agent = self.site.agent(&victim)?;
                agent.signal(Signal::STOP)?;
                // A process that has ended has no program.
                let program = format!("/proc/{}/exe", agent.pid());
                wait_until("the watchdog has killed it", || Ok(fs::read_link(&program).is_err()))?;
                self.site.kill_agent(&victim)?;
                self.site.start_agent(&victim)?;
            }
            Fault::Qemu | Fault::Host | Fault::BackupHost => {
                for qemu in qemus(lab)?.iter().filter(|qemu| qemu.host == victim) {
                    kill_process(qemu.pid, Signal::KILL)?;
                }
            }
            Fault::Cut(links) => {
                let apart =
                    [(2, primary), (4, backup)].into_iter().filter(|(bit, _)| links & bit > 0);
                let ports: Vec<String> = apart.map(|(_, host)| host.port()).collect();
                lab.management().part(&ports)?;
                if links & 1 > 0 {
                    lab.core().cut()?;
                }
                sleep(CUT_FOR);
                lab.core().heal()?;
                lab.management().join(&ports)?;
            }
        }
        if fault == Fault::Host && !self.options.is_full {
            wait_until("the host is missed", || Ok(self.list()?[0]["state"] == "unknown"))?;
            self.for_each_vm(&["failover", "--force"])?;
        }
        if kills_agent {
            // In standby mode only the next agent resumes a VM that was in a pause.
            if self.options.is_full || fault != Fault::Agent {
                self.answered()?;
            }
            self.site.start_agent(&victim)?;
        }
        Ok(())
    }
}
