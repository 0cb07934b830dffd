//! Command-line arguments of `rackferry-agent`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand};
use rackferry_text::{manual::Manual, unit};

/// What the service reads.
pub const SETTINGS: &str = "/etc/rackferry/agent.toml";
/// What the service creates.
pub const STATE_DIR: &str = "/var/lib/rackferry/agent";

#[derive(Debug, Parser)]
#[command(version = rackferry_agent::VERSION, about = "The Rackferry agent: runs and moves the VMs of its host")]
pub struct Args {
    /// Settings file (TOML).
    #[arg(long, global = true, default_value = SETTINGS)]
    pub config: PathBuf,
    #[command(subcommand)]
    pub command: Option<Command>,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Start, list, resume, detach or destroy VMs of this host; the agent must be running.
    #[command(subcommand)]
    Vm(VmCommand),
    /// Fail if this host still needs its agent: for its own VMs, a migration, a protection or a kept
    /// copy. The agent need not be running.
    CheckRemoval,
    /// Join the site: get this host's certificate in exchange for a token from
    /// `rackferry token create`.
    Join {
        /// Token; safer in the environment, because other users can see command lines.
        #[arg(long, env = "RACKFERRY_TOKEN", hide_env_values = true)]
        token: String,
    },
    /// Add this host to a site: write its settings, join, and start the agent. `rackferry setup`
    /// prints the whole command.
    Setup(Setup),
    /// Print a sample of this host's VMs as JSON, for `rackferry assess`. It needs no settings, and
    /// changes nothing.
    Sample {
        /// Share of one CPU core to use.
        #[arg(long, default_value = "25%", value_name = "PERCENT", value_parser = unit::percent)]
        cpu: u8,
        /// Stop scanning after this time, and estimate the rest.
        #[arg(long, default_value = "10min", value_name = "TIME", value_parser = unit::duration)]
        max_time: Duration,
        /// Count the content that OpenStack's projects have in common as saved.
        #[arg(long)]
        one_dedup_domain: bool,
    },
    /// Started by the agent: guard QEMU's monitor against restarts of libvirt.
    #[command(hide = true)]
    KeepMonitor { folder: PathBuf, status: PathBuf },
    /// Started by the agent: hide the copied disks of a domain that has ended before it ran.
    #[command(hide = true)]
    KeepNames { folder: PathBuf, status: PathBuf },
    /// Started by the agent: keep a primary from being started while its backup may take over.
    #[command(hide = true)]
    KeepStart { folder: PathBuf, status: PathBuf },
    /// Started by the agent: keep a restarted libvirt from resuming a source.
    #[command(hide = true)]
    KeepStatus { folder: PathBuf, status: PathBuf },
    /// Started by the agent: keep a stopped source locked if the agent ends.
    #[command(hide = true)]
    KeepLock { folder: PathBuf, status: PathBuf },
    /// Completions and man pages.
    #[command(flatten)]
    Manual(Manual),
}

#[derive(Debug, clap::Args)]
pub struct Setup {
    /// A coordinator of the site.
    #[arg(value_name = "HOST:PORT")]
    pub coordinator: String,
    /// Token; safer in the environment, because other users can see command lines.
    #[arg(long, env = "RACKFERRY_TOKEN", hide_env_values = true)]
    pub token: String,
    /// Name of this host in the site; default: its host name without the domain.
    #[arg(long)]
    pub host: Option<String>,
    /// Its rack; default: r12 for a host r12-h01, otherwise it is asked for.
    #[arg(long)]
    pub rack: Option<String>,
    /// Its address in the network that VMs move through; default: the one that reaches the
    /// coordinator.
    #[arg(long)]
    pub address: Option<std::net::IpAddr>,
}

#[derive(Debug, Subcommand)]
pub enum VmCommand {
    /// Start a VM from its spec file, or attach to a running QEMU.
    Start {
        /// Spec file of the VM (TOML).
        spec: PathBuf,
        /// Start the VM even if another host may own it. Dangerous: two copies would write to the
        /// same disks.
        #[arg(long)]
        force: bool,
    },
    /// List the VMs of this host.
    List,
    /// Resume a VM that was paused by a user, or by QEMU after an I/O error.
    Resume {
        /// Name of the VM.
        name: String,
    },
    /// Give an attached VM or a libvirt domain back: it keeps running, and Rackferry no longer
    /// manages it.
    Detach {
        /// Name of the VM.
        name: String,
    },
    /// Manage a detached libvirt domain again.
    Attach {
        /// Name of the domain.
        name: String,
    },
    /// Power a VM off at once and remove it; what it has in memory is lost.
    Destroy {
        /// Name of the VM.
        name: String,
        /// Do not ask; without a terminal, it never asks.
        #[arg(long, short)]
        yes: bool,
        /// Destroy the VM even if it is being migrated.
        #[arg(long)]
        force: bool,
        /// Remove only remains: refuse a VM that runs or may still be needed, even with --force.
        #[arg(long)]
        unless_running: bool,
    },
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_definition_holds() {
        Args::command().debug_assert();
    }

    #[test]
    fn every_command_line_in_the_manual_is_read() {
        rackferry_manual::is_read_by::<Args>(&["rackferry-agent"]);
    }

    #[test]
    fn the_settings_are_named_before_and_behind_a_subcommand() {
        for line in [
            "rackferry-agent --config a.toml vm list",
            "rackferry-agent vm --config a.toml list",
            "rackferry-agent vm list --config a.toml",
            "rackferry-agent vm destroy web --config a.toml --yes",
            "rackferry-agent join --token t --config a.toml",
            "rackferry-agent --config a.toml",
        ] {
            let args = Args::try_parse_from(line.split(' ')).unwrap();
            assert_eq!(args.config.to_str(), Some("a.toml"), "{line}");
        }
        let args = Args::try_parse_from(["rackferry-agent", "vm", "list"]).unwrap();
        assert_eq!(args.config.to_str(), Some("/etc/rackferry/agent.toml"));
    }
}
