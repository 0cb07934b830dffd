//! Runs the command line against a site.

use std::process::{Command, ExitStatus, Output};

use anyhow::{Context, Result, ensure};
use rackferry_test_support::Wait;
use serde_json::Value;

use super::{CONNECT_WAIT, Site};
use crate::lab::netns;
use crate::lab::topology;
use crate::procs::MARK;

impl Site<'_> {
    /// Runs the command line for its JSON, again and again while the coordinator has not come up.
    pub fn cli_patient(&self, arguments: &[&str]) -> Result<Value> {
        Wait::within(CONNECT_WAIT).retry(|| self.cli_json(arguments))
    }

    /// Runs the command line on the management network.
    pub fn cli(&self, arguments: &[&str]) -> Result<Output> {
        let mut command = self.command(arguments);
        let namespace = topology::management(self.lab.prefix());
        Ok(netns::inside(&namespace, || command.output())??)
    }

    /// Imports the inventory that this text describes.
    pub fn import_inventory(&self, text: &str) -> Result<()> {
        let file = self.lab.folder().join("inventory.yaml");
        std::fs::write(&file, text)?;
        self.cli_json(&["inventory", "import", &crate::image::text(&file)]).map(drop)
    }

    /// The exit code of the command line; none if a signal ended it.
    pub fn cli_code(&self, arguments: &[&str]) -> Result<Option<i32>> {
        Ok(self.cli(arguments)?.status.code())
    }

    /// Runs the command line for the terminal of the caller: with progress, if it is one.
    pub fn cli_shown(&self, arguments: &[&str]) -> Result<ExitStatus> {
        let mut command = self.command(arguments);
        let namespace = topology::management(self.lab.prefix());
        Ok(netns::inside(&namespace, || command.status())??)
    }

    /// Runs the command line for its JSON, whatever the exit code: of an evacuation that left VMs
    /// behind too.
    pub fn cli_outcome(&self, arguments: &[&str]) -> Result<Value> {
        let output = self.cli(&[arguments, &["--output", "json"]].concat())?;
        let said = String::from_utf8_lossy(&output.stdout);
        let complained = String::from_utf8_lossy(&output.stderr);
        let value: Value = serde_json::from_str(&said)
            .with_context(|| format!("rackferry {arguments:?}: not JSON: {said}{complained}"))?;
        ensure!(value["error"].is_null(), "rackferry {arguments:?}: {}", value["error"]);
        Ok(value)
    }

    fn command(&self, arguments: &[&str]) -> Command {
        self.command_as("admin", arguments)
    }

    pub(crate) fn command_as(&self, holder: &str, arguments: &[&str]) -> Command {
        let mut command = self.settings.program("rackferry");
        // One that waits for an evacuation ends with the lab, too.
        command
            .env(MARK, self.lab.prefix())
            .args(["--coordinator", &self.coordinators.addresses()])
            .arg("--tls")
            .arg(self.certificates(holder).unwrap_or_else(|| "off".into()))
            .args(arguments);
        if arguments.contains(&"plan") {
            // Without `--out`, the plan file would land in the source tree.
            command.current_dir(self.lab.folder());
        }
        command
    }

    /// Runs the command line for its JSON; an exit code other than 0 is an error that shows what it
    /// said.
    pub fn cli_json(&self, arguments: &[&str]) -> Result<Value> {
        let output = self.cli(&[arguments, &["--output", "json"]].concat())?;
        let said = String::from_utf8_lossy(&output.stdout);
        let complained = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "rackferry {arguments:?}: {}: {said}{complained}",
            output.status
        );
        serde_json::from_str(&said).with_context(|| format!("not JSON: {said}{complained}"))
    }
}
