//! The product's commands, the faults, and their repair.

use std::process::Command as Program;
use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use rackferry_test_support::Wait;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::schedule::{Command, Fault, Step};
use super::{Soak, VM};
use crate::lab::site::Site;

/// The phases of a migration that goes well, in their order.
const PHASES: [&str; 6] =
    ["queued", "preparing", "copying", "switching", "announcing", "post_copy"];

const LISTED_WITHIN: Duration = Duration::from_secs(5);

impl Soak<'_> {
    /// Says what came of a step; none if the state of the site ruled it out.
    pub(super) fn step(&mut self, step: Step) -> Result<Option<String>> {
        match step {
            Step::Product(command) => self.command(command),
            Step::Fault(fault) => Ok(self.strike(fault)?.then(|| "done".to_owned())),
            Step::Operator(act) => self.act(act),
            Step::Reach(phase) => self.reach(phase).map(|()| None),
            Step::Sleep { ms } => {
                sleep(Duration::from_millis(ms));
                Ok(None)
            }
        }
    }

    fn command(&mut self, command: Command) -> Result<Option<String>> {
        let peer = self.name(self.roles[1]);
        let migration = || unended(&self.site).ok()??["id"].as_str().map(str::to_owned);
        let line = match command {
            Command::Migrate => format!("migrate {VM} --to {peer} --detach"),
            Command::PostCopy => format!("migrate {VM} --to {peer} --detach --post-copy"),
            Command::Protect => format!("protect {VM} --to {peer} --mode full --timeout 60s"),
            Command::Failover if self.expected.was_protected => format!("failover {VM} --detach"),
            Command::Cancel => match migration() {
                Some(id) => format!("cancel {id}"),
                None => return Ok(None),
            },
            Command::Evacuate(role) => {
                let [from, to] = [self.host(role), self.roles[2]].map(|at| self.name(at));
                format!("evacuate {from} --to {to} --yes --timeout 30s")
            }
            // Only a shared disk lets another host restart the domain with all its entries.
            Command::Recover(role) if self.shared.is_some() => {
                format!("recover {} --force --detach", self.name(self.host(role)))
            }
            Command::Failover | Command::Recover(_) => return Ok(None),
        };
        self.expected.was_protected |= command == Command::Protect;
        let output = self.site.cli(&line.split(' ').collect::<Vec<_>>())?;
        let code = output.status.code();
        if matches!(command, Command::Migrate | Command::PostCopy) && code == Some(0) {
            // Lists lag behind commands, and a migration that is not listed counts as ended.
            Wait::within(LISTED_WITHIN).try_find(|| unended(&self.site))?;
        }
        match (command, code) {
            // The product has promised that this harms nothing.
            (Command::Evacuate(role), Some(0)) => self.cut_power(self.host(role))?,
            (Command::PostCopy, Some(0)) => {
                self.reach("copying")?;
                if let Some(id) = unended(&self.site)?.as_ref().and_then(|it| it["id"].as_str()) {
                    self.site.cli(&["force-switchover", id])?;
                }
            }
            _ => {}
        }
        let said = String::from_utf8_lossy(&output.stderr);
        let why = said.lines().next().filter(|_| code != Some(0)).unwrap_or_default();
        Ok(Some(format!("exit code {} {why}", code.unwrap_or(-1))))
    }

    fn reach(&self, phase: &str) -> Result<()> {
        let earlier: Vec<_> = PHASES.into_iter().take_while(|it| *it != phase).collect();
        Wait::within(super::REST_WITHIN).every_ms(50).try_until(phase, || {
            Ok(unended(&self.site)?.is_none_or(|now| !earlier.iter().any(|it| now["phase"] == *it)))
        })
    }

    fn strike(&mut self, fault: Fault) -> Result<bool> {
        match fault {
            Fault::KillAgent(role) => self.site.kill_agent(&self.name(self.host(role)))?,
            Fault::RestartAgent(role) => {
                let name = self.name(self.host(role));
                self.site.agent(&name).ok().map(|it| it.signal(Signal::CONT)).transpose()?;
                self.site.restart_agent(&name)?;
            }
            Fault::FreezeAgent(role) => match self.site.agent(&self.name(self.host(role))) {
                Ok(agent) => agent.signal(Signal::STOP)?,
                Err(_) => return Ok(false),
            },
            Fault::KillLibvirt(role) => {
                let at = self.host(role);
                self.hosts[at].kill_daemon();
                self.hosts[at].start_daemon()?;
            }
            Fault::KillCoordinator => self.site.kill_coordinators(),
            Fault::CutCore => {
                self.site.lab().core().cut()?;
                self.broken.is_core_cut = true;
            }
            Fault::CutPower(role) => {
                self.expected.may_have_ended = true;
                self.cut_power(self.host(role))?;
            }
        }
        Ok(true)
    }

    fn cut_power(&mut self, at: usize) -> Result<()> {
        let namespace = &self.hosts[at].host.namespace;
        let listed = Program::new("ip").args(["netns", "pids", namespace]).output()?.stdout;
        let listed = String::from_utf8(listed)?;
        let pids: Vec<_> =
            listed.lines().filter_map(|it| Pid::from_raw(it.parse().ok()?)).collect();
        // No process of the host may see another one end.
        for signal in [Signal::STOP, Signal::KILL] {
            // A process may have ended by itself meanwhile.
            pids.iter().for_each(|pid| _ = kill_process(*pid, signal));
        }
        self.site.kill_agent(&self.name(at))?;
        self.hosts[at].kill_daemon();
        self.broken.powerless.insert(at);
        Ok(())
    }

    /// Brings back links, hosts and daemons.
    pub(super) fn repair(&mut self) -> Result<()> {
        let broken = std::mem::take(&mut self.broken);
        if broken.is_core_cut {
            self.site.lab().core().heal()?;
        }
        self.site.start_coordinators()?;
        for at in 0..self.hosts.len() {
            if broken.powerless.contains(&at) {
                self.hosts[at].boot_again()?;
            }
            let name = self.name(at);
            let agent = self.site.agent(&name).ok();
            // The watchdog kills a frozen agent. A process that has ended has no program.
            match agent.filter(|it| std::fs::read_link(format!("/proc/{}/exe", it.id())).is_ok()) {
                Some(agent) => agent.signal(Signal::CONT)?,
                None => self.site.start_agent(&name)?,
            }
        }
        self.site.wait_connected(self.hosts.len())?;
        self.site.cli_patient(&["uncordon", "a", "b", "c"]).map(drop)
    }
}

/// The migration that is under way.
pub(super) fn unended(site: &Site<'_>) -> Result<Option<Value>> {
    let list = site.cli_json(&["migration", "list"])?;
    let has_ended =
        |it: &Value| ["done", "rolled_back", "failed"].iter().any(|p| it["phase"] == *p);
    Ok(list["migrations"].as_array().into_iter().flatten().find(|it| !has_ended(it)).cloned())
}
