//! Open vSwitch on a host. It forwards in its own process, so the kernel needs no module.

use std::fs;
use std::process::Command;

use anyhow::Result;

use super::folder;
use super::san::run_in;
use crate::procs::Process;
use crate::{Host, Lab};

/// What a host's folder for Open vSwitch is called, and where its programs look for it.
pub(super) const FOLDER: (&str, &str) = ("openvswitch", "/run/openvswitch");
/// The bridge for guests.
pub const BRIDGE: &str = "tenants";

/// It ends when this is dropped.
#[derive(Debug)]
pub struct Switch<'a> {
    lab: &'a Lab,
    host: &'a Host,
    daemons: Vec<Process>,
}

impl<'a> Switch<'a> {
    /// To be done before the host's daemons start.
    pub fn start(lab: &'a Lab, host: &'a Host) -> Result<Self> {
        fs::create_dir_all(FOLDER.1)?;
        fs::create_dir_all(folder(lab, host).join(FOLDER.0))?;
        let mut switch = Self { lab, host, daemons: Vec::new() };
        let here = folder(lab, host).join(FOLDER.0).display().to_string();
        switch.run(&format!("ovsdb-tool create {here}/conf.db"))?;
        switch.spawn(&format!("ovsdb-server {here}/conf.db --remote=punix:{here}/db.sock"))?;
        switch.run("ovs-vsctl --retry --timeout=60 --no-wait init")?;
        switch.spawn("ovs-vswitchd")?;
        let bridge = format!("add-br {BRIDGE} -- set bridge {BRIDGE} datapath_type=netdev");
        switch.run(&format!("ovs-vsctl --timeout=60 {bridge}"))?;
        Ok(switch)
    }

    /// The VLAN of each port of the bridge, with the interface ID that a cloud knows it by.
    pub fn ports(&self) -> Result<Vec<(String, String)>> {
        let describe = |port: &str| {
            let id = self.run(&format!("ovs-vsctl get interface {port} external_ids:iface-id"))?;
            Ok((self.run(&format!("ovs-vsctl get port {port} tag"))?, id.replace('"', "")))
        };
        self.run(&format!("ovs-vsctl list-ports {BRIDGE}"))?.lines().map(describe).collect()
    }

    /// The host's own programs find the same folder under its usual name.
    fn command(&self, line: &str) -> Command {
        let mut words = line.split(' ');
        let mut command = Command::new(words.next().unwrap_or_default());
        command.args(words).env("OVS_RUNDIR", folder(self.lab, self.host).join(FOLDER.0));
        command
    }

    fn run(&self, line: &str) -> Result<String> {
        run_in(&self.host.namespace, &mut self.command(line))
    }

    fn spawn(&mut self, line: &str) -> Result<()> {
        let name = format!("openvswitch-{}", self.host.name());
        let daemon = self.lab.spawn(self.host, &name, &mut self.command(line))?;
        self.daemons.push(daemon);
        Ok(())
    }
}
