//! Rackferry itself in the lab: coordinators, an agent on every host, the command line.

mod agents;
mod cli;
mod options;
mod prepare;
mod vms;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use rackferry_test_support::Wait;
use rackferry_test_support::settings;

use crate::lab::Lab;
use crate::lab::certificates::{self, CA};
use crate::lab::coordinators::Coordinators;
use crate::lab::topology::Host;
use crate::procs::Process;
pub use options::Settings;

/// An agent connects within this, also when 24 guests boot beside it or its machine is emulated.
const CONNECT_WAIT: Duration = Duration::from_secs(90);

/// A daemon that is told to end has ended by then.
const END_WAIT: Duration = Duration::from_secs(10);

/// Lines of each daemon's log that a failed test shows.
const SHOWN_LINES: usize = 40;

/// A running site. Its processes end with it; the VMs too.
#[derive(Debug)]
pub struct Site<'a> {
    lab: &'a Lab,
    settings: Settings,
    coordinators: Coordinators<'a>,
    agents: Vec<(Host, Option<Process>)>,
}

impl<'a> Site<'a> {
    /// Starts the coordinators and an agent on every host, and waits until all know each other.
    pub fn up(lab: &'a Lab, settings: Settings) -> Result<Self> {
        let agents = lab.hosts().iter().map(|host| (host.clone(), None)).collect();
        let mut site = Self { lab, settings, coordinators: Coordinators::of(lab), agents };
        if site.settings.tls {
            certificates::init(&site.settings, &site.folder(CA)?)?;
        }
        site.start_coordinators()?;
        for index in 0..site.agents.len() {
            site.start_agent_at(index)?;
        }
        site.wait_connected(site.agents.len()).inspect_err(|_| site.show_logs())?;
        Ok(site)
    }

    /// Deletes the certificates, the state and the logs of a site that has ended, so that the lab's
    /// next site is a new one.
    pub fn erase(lab: &Lab) -> Result<()> {
        let mut folders = vec![CA.to_owned()];
        let mut logs = ["prepare", "plan", "apply"].map(str::to_owned).to_vec();
        for seat in lab.seats() {
            folders.push(seat.name());
            logs.push(seat.name());
        }
        for host in lab.hosts() {
            folders.push(format!("{}/state", host.name()));
            logs.push(format!("agent-{}", host.name()));
        }
        let folders = folders.iter().map(|name| lab.folder().join(name));
        folders.filter(|folder| folder.exists()).try_for_each(fs::remove_dir_all)?;
        let logs = logs.iter().map(|name| lab.log_path(name));
        Ok(logs.filter(|log| log.exists()).try_for_each(fs::remove_file)?)
    }

    /// The lab it lives in.
    pub fn lab(&self) -> &'a Lab {
        self.lab
    }

    /// How it was set up.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    fn folder(&self, name: &str) -> Result<PathBuf> {
        let folder = self.lab.folder().join(name);
        fs::create_dir_all(&folder)?;
        Ok(folder)
    }

    /// The folder of local disks, as specs name it.
    pub fn local_disks(&self) -> Result<PathBuf> {
        self.folder("local")
    }

    /// What one host has there.
    pub fn disks_of(&self, host: &str) -> Result<PathBuf> {
        self.folder(&format!("{host}/local"))
    }

    /// Where the certificates of a holder are, if there is TLS.
    fn certificates(&self, whose: &str) -> Option<PathBuf> {
        self.settings.tls.then(|| self.lab.folder().join(CA).join(whose))
    }

    /// The site's coordinators.
    pub fn coordinators(&self) -> &Coordinators<'a> {
        &self.coordinators
    }

    /// Starts the coordinators that do not run.
    pub fn start_coordinators(&mut self) -> Result<()> {
        let tls = settings::tls(self.certificates("coordinator").as_deref());
        self.coordinators.start(&self.settings, &tls)
    }

    pub fn kill_coordinator(&mut self, id: u8) -> Result<()> {
        self.coordinators.kill(id)
    }

    /// Kills the coordinator that leads. Its number.
    pub fn kill_leader(&mut self) -> Result<u8> {
        let leader = self.leader()?;
        self.coordinators.kill(leader)?;
        Ok(leader)
    }

    /// The number of the coordinator that leads, as soon as one does.
    pub fn leader(&self) -> Result<u8> {
        Wait::within(CONNECT_WAIT).retry(|| {
            let cluster = self.cli_json(&["cluster", "status"]).context("no coordinator leads")?;
            let id = cluster["leader_id"].as_u64().and_then(|id| u8::try_from(id).ok());
            let running = id.filter(|id| self.coordinators.runs(*id));
            running.with_context(|| format!("no coordinator leads: {cluster}"))
        })
    }

    /// Kills every coordinator at once, as a power failure would.
    pub fn kill_coordinators(&mut self) {
        self.coordinators.kill_all();
    }

    /// Has the only coordinator begin anew, as after a restore. It knows no VM then.
    pub fn restore_coordinator(&mut self) -> Result<()> {
        self.kill_coordinators();
        let name = self.coordinators.names().next().context("there is no coordinator")?;
        let mut command = self.settings.program("rackferry-coordinator");
        command.arg("--config").arg(self.lab.folder().join(name).join("coordinator.toml"));
        let output = command.args(["recover", "--force-single", "--yes"]).output()?;
        anyhow::ensure!(output.status.success(), "{output:?}");
        self.start_coordinators()?;
        self.leader().map(drop)
    }

    /// Has whatever is started from now on taken from another folder of programs.
    pub fn use_programs(&mut self, folder: &Path) {
        self.settings.programs = folder.to_path_buf();
    }

    /// Has coordinators that are started from now on take other [`Settings::coordinator`].
    pub fn set_coordinator(&mut self, sections: &'static str) {
        self.settings.coordinator = sections;
    }

    /// Ends a coordinator in order, and starts it again from the folder of programs of now.
    pub fn restart_coordinator(&mut self, id: u8) -> Result<()> {
        self.coordinators.end(id, END_WAIT)?;
        self.start_coordinators()
    }
}

impl Drop for Site<'_> {
    /// A test that fails shows what the daemons said last.
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.show_logs();
        }
    }
}

impl Site<'_> {
    /// Prints what the daemons have logged last. Failures come first: CI cuts long output.
    pub fn show_logs(&self) {
        let agents = self.agents.iter().map(|(host, _)| format!("agent-{}", host.name()));
        let names: Vec<String> = self.coordinators.names().chain(agents).collect();
        for marks in [&[" WARN ", " ERROR ", "outcome=RolledBack"][..], &[""]] {
            for name in &names {
                let printed = self.lab.printed(name);
                let is_marked = |line: &&str| marks.iter().any(|mark| line.contains(mark));
                let lines: Vec<&str> = printed.lines().filter(is_marked).collect();
                for line in &lines[lines.len().saturating_sub(SHOWN_LINES)..] {
                    eprintln!("{name}: {line}");
                }
            }
        }
    }
}
