//! Arguments of protect, unprotect, failover, recover and protection.

use rackferry_model::protection::{BUDGET_PERCENT, ProtectionMode};
use rackferry_text::list::Names;

use super::how::{Follow, word};

#[derive(Debug, clap::Args)]
pub struct Protect {
    /// The VM. If it is already protected, options that are left out keep their values.
    pub vm: String,
    /// Racks or hosts for the backup; default: any host, in another rack if possible.
    #[arg(long, value_name = "RACK|HOST")]
    pub to: Vec<Names>,
    /// What a failover may lose; default: standby.
    #[arg(long, value_parser = word::<ProtectionMode>())]
    pub mode: Option<ProtectionMode>,
    /// Share of its time that the VM may be paused for checkpoints; default: 5%, in full mode 50%.
    #[arg(long, value_name = "PERCENT", value_parser = budget)]
    pub budget: Option<u32>,
    #[command(flatten)]
    pub follow: Follow,
}

#[derive(Debug, clap::Args)]
pub struct Unprotect {
    /// The VM.
    pub vm: String,
    /// Discard the backup even if it may be the only copy.
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, clap::Args)]
pub struct Failover {
    /// The VM.
    pub vm: String,
    /// Take over from a host that does not answer, and lose what the VM has done since its last
    /// checkpoint. Power that host off first, or the VM may run twice.
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub follow: Follow,
}

#[derive(Debug, clap::Args)]
pub struct Recover {
    /// The host. Its agent must not be connected.
    pub host: String,
    /// Racks or hosts for its VMs; default: any.
    #[arg(long, value_name = "RACK|HOST")]
    pub to: Vec<Names>,
    /// Do not fence the host. Power it off first, or its VMs may run twice, and bring no domain there
    /// before its agent is back.
    #[arg(long)]
    pub force: bool,
    /// Nobody has changed the disks of its domains while its agent was down.
    #[arg(long)]
    pub as_saved: bool,
    /// libvirt will not start on the host until you have removed its autostart links.
    #[arg(long)]
    pub stays_off: bool,
    #[command(flatten)]
    pub follow: Follow,
}

#[derive(Debug, clap::Subcommand)]
pub enum Protection {
    /// List protected VMs with the age of their backups.
    List,
}

fn budget(text: &str) -> Result<u32, &'static str> {
    let percent = text.strip_suffix('%').unwrap_or(text).trim().parse().ok();
    percent
        .filter(|percent| BUDGET_PERCENT.contains(percent))
        .ok_or("write a whole percentage from 1% to 50%")
}
