//! What strikes the database's hosts, and what the manual tells their operator to do then.

use std::fmt;
use std::thread::sleep;

use anyhow::Result;
use clap::ValueEnum;
use rustix::process::{Signal, kill_process};

use super::Trial;
use crate::real::lean::NAME;
use crate::trials::protect::fault::CUT_FOR;
use crate::trials::protect::wait_until;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Fault {
    /// `kill -9`.
    QemuPrimary,
    AgentPrimary,
    /// From the other host and the coordinator.
    CutPrimary,
    PowerPrimary,
    QemuBackup,
    AgentBackup,
    CutBackup,
    PowerBackup,
    QemuBoth,
    AgentBoth,
    CutBoth,
    /// Shared storage loses its power with them.
    PowerBoth,
    /// Only the link between the hosts.
    CutLink,
    /// Both lose power, and the primary's host stays off until the database is back.
    LosePrimary,
    /// Both lose power, and the backup's host stays off until the database is back.
    LoseBackup,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

impl Trial<'_> {
    /// Lets it happen, and repairs the site. The guest boots only if both its QEMUs have ended.
    pub(super) fn strike(&mut self, fault: Fault, primary: usize) -> Result<()> {
        use Fault::*;
        let backup = 1 - primary;
        let victims: &[usize] = match fault {
            QemuPrimary | AgentPrimary | CutPrimary | PowerPrimary => &[primary],
            QemuBackup | AgentBackup | CutBackup | PowerBackup => &[backup],
            _ => &[backup, primary],
        };
        match fault {
            QemuPrimary | QemuBackup => self.kill_qemus(victims),
            QemuBoth => {
                self.kill_qemus(victims)?;
                self.advised("virsh start")?;
                self.servers[primary].libvirt.virsh(&["start", NAME])?;
                self.reopen()
            }
            AgentPrimary | AgentBackup | AgentBoth => {
                victims
                    .iter()
                    .try_for_each(|&at| self.site.kill_agent(&self.servers[at].name()))?;
                if fault != AgentBoth {
                    self.answered()?;
                }
                victims.iter().try_for_each(|&at| self.site.start_agent(&self.servers[at].name()))
            }
            CutPrimary | CutBackup | CutBoth => {
                victims.iter().try_for_each(|&at| self.servers[at].set_connected(false))?;
                match fault {
                    CutBoth => sleep(CUT_FOR),
                    _ => self.answered()?,
                }
                victims.iter().try_for_each(|&at| self.servers[at].set_connected(true))
            }
            CutLink => {
                self.site.lab().core().cut()?;
                self.answered()?;
                self.site.lab().core().heal()
            }
            PowerPrimary | PowerBackup => {
                self.cut_power(victims)?;
                self.answered()?;
                self.boot(victims[0])
            }
            PowerBoth => {
                self.cut_power(victims)?;
                victims.iter().try_for_each(|&at| self.boot(at))?;
                self.reopen()
            }
            LosePrimary => {
                self.cut_power(victims)?;
                self.boot(backup)?;
                let host = self.servers[primary].name();
                self.advised("rackferry recover")?;
                // The agent of a lab closes its connection, as in a crash.
                self.order(&["recover", &host, "--force", "--as-saved", "--stays-off"])?;
                self.reopen()?;
                self.boot(primary)
            }
            LoseBackup => {
                self.cut_power(victims)?;
                self.boot(primary)?;
                self.advised("unprotect --force")?;
                self.order(&["unprotect", NAME, "--force"])?;
                self.reopen()?;
                self.boot(backup)?;
                self.protect()
            }
        }
    }

    fn advised(&self, command: &str) -> Result<()> {
        let is_advised = || Ok(self.site.cli_outcome(&["doctor"])?.to_string().contains(command));
        wait_until(&format!("doctor advises {command}"), is_advised)
    }

    fn kill_qemus(&self, victims: &[usize]) -> Result<()> {
        for &at in victims {
            kill_process(self.servers[at].libvirt.pid_of(NAME)?, Signal::KILL)?;
        }
        Ok(())
    }

    fn cut_power(&mut self, victims: &[usize]) -> Result<()> {
        for &at in victims {
            self.servers[at].signal(Signal::STOP)?;
        }
        for &at in victims {
            self.servers[at].cut_power()?;
            self.site.kill_agent(&self.servers[at].name())?;
        }
        let storage = self.storage.as_mut().filter(|_| victims.len() == self.servers.len());
        storage.map_or(Ok(()), |storage| storage.cycle_power())
    }

    fn boot(&mut self, server: usize) -> Result<()> {
        self.servers[server].boot()?;
        self.site.start_agent(&self.servers[server].name())
    }
}
