//! A site's agents: their settings, their starts and their ends.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rackferry_test_support::settings::{self, AgentSettings};

use super::{CONNECT_WAIT, END_WAIT, Site};
use crate::image::{self, Qemu};
use crate::lab::topology::Host;
use crate::lab::{Lab, certificates, machine, shares};
use crate::libvirt;
use crate::procs::Process;

const PAGE_PORT: u16 = 7401;

impl Site<'_> {
    fn index(&self, host: &str) -> Result<usize> {
        self.agents.iter().position(|(h, _)| h.name() == host).context("no such host in the lab")
    }

    /// The settings file of a host's agent.
    pub fn agent_config(&self, host: &Host) -> PathBuf {
        self.lab.folder().join(host.name()).join("agent.toml")
    }

    /// Starts the agent of a host (again).
    pub fn start_agent(&mut self, host: &str) -> Result<()> {
        self.start_agent_at(self.index(host)?)
    }

    pub(super) fn start_agent_at(&mut self, index: usize) -> Result<()> {
        let host = self.agents[index].0.clone();
        let folder = self.folder(&host.name())?;
        let rack = usize::from(host.rack != "a");
        let qemu = self.settings.qemu[rack];
        let scan = match self.settings.scan[rack] {
            "" => String::new(),
            settings => format!("\n[scan]\n{settings}\n"),
        };
        let libvirt = if self.settings.libvirt {
            let labels = self.settings.label.map(|label| format!("libvirt.labels = [{label:?}]\n"));
            let labels = labels.unwrap_or_default();
            format!("libvirt.local_disks = [\"{}\"]\n{labels}", libvirt::DISKS)
        } else {
            String::new()
        };
        let own = self.certificates(&host.name());
        // TCG of that age loses writes of its guests now and then; what tests look for is something
        // else.
        let lossy = if qemu == Qemu::V7_2 { "allow_lost_writes = true\n" } else { "" };
        let rdma = self.settings.rdma.as_ref().map_or_else(String::new, |device| {
            let core = if self.settings.rdma_core {
                "core = \"trusted\"\ncore_disks = true\n"
            } else {
                ""
            };
            format!("[rdma]\nfabric = \"trusted\"\n{core}device = \"{device}\"\narena_mib = 64\n")
        });
        let agent = AgentSettings {
            host: &host.name(),
            rack: host.rack,
            coordinator: &self.coordinators.addresses(),
            listen: &format!("{}:{PAGE_PORT}", host.address),
            state_dir: &folder.join("state"),
            guest_memory_mib: self.settings.guest_memory_mib,
        };
        let tls = settings::tls(own.as_deref());
        let qemu = settings::qemu(&qemu.binary(), &qemu.firmware());
        let path = self.agent_config(&host);
        agent.write(
            &path,
            &[lossy, &libvirt, self.settings.agent[rack], &tls, &qemu, &rdma, &scan],
        )?;
        // Earlier agents do not know it, and do not read it either.
        fs::write(path.with_file_name("policy.toml"), self.policy())?;
        if let Some(own) = &own {
            certificates::join(self, &host, own)?;
        }
        let mut command = self.settings.program("rackferry-agent");
        if self.settings.local_disks {
            let agent = std::mem::replace(&mut command, Command::new("unshare"));
            // The agent finds its taps in the sysfs of its own namespace.
            let mounts = r#"mount -t sysfs sys /sys; mount --bind "$0" "$1"; shift; exec "$@""#;
            command.args(["--mount", "sh", "-ec", mounts]);
            command.args([self.disks_of(&host.name())?, self.local_disks()?]);
            command.arg(agent.get_program());
        }
        if machine::init_of(self.lab, &host.name()).is_none() {
            command = shares::as_service(&command);
        }
        command.arg("--config").arg(&path).env("RACKFERRY_LOG", &self.settings.log);
        command.env(rackferry_hold::VARIABLE, self.lab.holds(&host.name()));
        command.envs(self.settings.random_rungs.then_some(("RACKFERRY_RANDOM_RUNGS", "1")));
        let name = format!("agent-{}", host.name());
        let sees_libvirt = self.settings.libvirt || self.settings.sees_libvirt;
        let spawn = if sees_libvirt { libvirt::spawn_agent } else { Lab::spawn };
        self.agents[index].1 = Some(spawn(self.lab, &host, &name, &mut command)?);
        Ok(())
    }

    /// What the lab's VMs may have on every host: images and firmware, and a serial line and a
    /// monitor for the lab.
    fn policy(&self) -> String {
        let mut extra_args = ["-chardev socket", "-device isa-serial", "-mon labmon", "-bios *"]
            .map(str::to_owned)
            .to_vec();
        extra_args.extend(self.settings.may_have.iter().map(|device| format!("-device {device}")));
        extra_args.extend(self.settings.may_use.iter().map(|option| (*option).to_owned()));
        // Earlier agents do not know the key.
        let domains = if self.settings.libvirt { "domains = true\n" } else { "" };
        format!(
            "paths = [{:?}, {:?}, {:?}]\nextra_args = {extra_args:?}\n{domains}",
            image::cache(),
            self.lab.folder(),
            libvirt::DISKS,
        )
    }

    /// Kills the agent of a host, as a power failure would; its VMs go on.
    pub fn kill_agent(&mut self, host: &str) -> Result<()> {
        let index = self.index(host)?;
        if let Some(process) = self.agents[index].1.take() {
            process.kill();
        }
        Ok(())
    }

    /// Has agents that are started from now on take other [`super::Settings::agent`].
    pub fn set_agents(&mut self, lines: [&'static str; 2]) {
        self.settings.agent = lines;
    }

    /// Ends the agent of a host in order; its VMs go on.
    pub fn stop_agent(&mut self, host: &str) -> Result<()> {
        let index = self.index(host)?;
        if let Some(process) = self.agents[index].1.take() {
            process.terminate(END_WAIT)?;
        }
        Ok(())
    }

    /// Ends the agent of a host in order, and starts it again from the folder of programs of now.
    pub fn restart_agent(&mut self, host: &str) -> Result<()> {
        self.stop_agent(host)?;
        self.start_agent_at(self.index(host)?)
    }

    /// The agents that run.
    pub fn agents(&self) -> impl Iterator<Item = (&Host, &Process)> {
        self.agents.iter().filter_map(|(host, process)| Some((host, process.as_ref()?)))
    }

    /// The agent of a host.
    pub fn agent(&self, host: &str) -> Result<&Process> {
        let found = self.agents().find(|(other, _)| other.name() == host);
        found.map(|(_, process)| process).with_context(|| format!("no agent runs on {host}"))
    }

    /// Waits until `count` agents are connected.
    pub fn wait_connected(&self, count: usize) -> Result<()> {
        let deadline = Instant::now() + CONNECT_WAIT;
        let mut last = String::from("nothing");
        while Instant::now() < deadline {
            match self.cli_json(&["host", "list"]) {
                Ok(list) => {
                    let hosts = list["hosts"].as_array().cloned().unwrap_or_default();
                    let live = hosts.iter().filter(|h| h["connected"] == true).count();
                    if live >= count {
                        return Ok(());
                    }
                    last = format!("{live} of {count} agents connected");
                }
                Err(error) => last = format!("{error:#}"),
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        bail!("the site does not come up: {last}")
    }
}
