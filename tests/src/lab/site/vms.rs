//! Starts and ends VMs through a site's agents.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::{CONNECT_WAIT, Site};
use crate::image::text;
use crate::lab::topology::Host;
use crate::lab::vm::VmDef;

impl Site<'_> {
    /// Starts a VM on a host through its agent.
    pub fn start_vm(&self, host: &Host, def: &VmDef) -> Result<()> {
        self.start_spec(host, &def.name, &def.spec()?)
    }

    /// Starts a VM on a host through its agent, by the text of a spec file.
    pub fn start_spec(&self, host: &Host, name: &str, spec: &str) -> Result<()> {
        let path = self.lab.folder().join(format!("{name}.toml"));
        fs::write(&path, spec)?;
        self.order_agent(host, &["start", &text(&path)])
    }

    /// Ends a VM for good through its agent, or removes what is left of a dead one: also of one
    /// that died in a migration.
    pub fn destroy_vm(&self, host: &Host, name: &str) -> Result<()> {
        self.order_agent(host, &["destroy", name, "--yes", "--force"])
    }

    /// Has the agent of a host leave a VM alone that it did not start.
    pub fn detach_vm(&self, host: &Host, name: &str) -> Result<()> {
        self.order_agent(host, &["detach", name])
    }

    /// Runs `rackferry-agent vm` on a host.
    pub fn order_agent(&self, host: &Host, order: &[&str]) -> Result<()> {
        let mut command = self.settings.program("rackferry-agent");
        command.arg("--config").arg(self.agent_config(host)).arg("vm").args(order);
        let output = command.output()?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{order:?}: {said}");
        Ok(())
    }

    /// Makes a host's agent take over a VM that was started outside of Rackferry, by its monitor.
    pub fn attach_vm(&self, host: &Host, def: &VmDef, monitor: &Path) -> Result<()> {
        let spec = format!("{}\n[attach]\nqmp = \"{}\"\n", def.spec()?, monitor.display());
        self.start_spec(host, &def.name, &spec)
    }

    /// Waits until the coordinator knows VMs.
    pub fn wait_listed(&self, vms: &[&str]) -> Result<()> {
        let deadline = Instant::now() + CONNECT_WAIT;
        loop {
            let list = self.cli_json(&["vm", "list"])?;
            let known: Vec<&str> = list["vms"]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(|vm| vm["name"].as_str())
                .collect();
            if vms.iter().all(|vm| known.contains(vm)) {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "the coordinator knows only {known:?}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Boots VMs through their agents, `at_once` at a time, until all are ready.
    pub fn boot(&self, vms: &[(Host, VmDef)], at_once: usize, limit: Duration) -> Result<()> {
        self.boot_by(vms, at_once, limit, |host, def| self.start_vm(host, def))
    }

    /// Boots VMs in the caller's way, `at_once` at a time, until all are ready.
    pub fn boot_by(
        &self,
        vms: &[(Host, VmDef)],
        at_once: usize,
        limit: Duration,
        start: impl Fn(&Host, &VmDef) -> Result<()>,
    ) -> Result<()> {
        for group in vms.chunks(at_once.max(1)) {
            group.iter().try_for_each(|(host, def)| start(host, def))?;
            let names: Vec<&str> = group.iter().map(|(_, def)| def.name.as_str()).collect();
            self.lab.heartbeats().wait_ready(&names, limit)?;
        }
        Ok(())
    }
}
