//! Arguments of check and doctor.

use rackferry_model::protection::ProtectionMode;
use rackferry_text::list::Names;

use super::how::word;

/// Check whether VMs can move.
#[derive(Debug, clap::Args)]
pub struct Check {
    /// VMs to check; a host or a rack stands for all its VMs.
    #[arg(required = true, value_name = "VM|HOST|RACK")]
    pub places: Vec<Names>,
    /// Racks or hosts to move to; default: check the sources only.
    #[arg(long, value_name = "RACK|HOST,...")]
    pub to: Vec<Names>,
    /// Check for migrations with `--verify`.
    #[arg(long)]
    pub verify: bool,
    /// Check for migrations with `--post-copy`; default: as each VM's policy says.
    #[arg(long, conflicts_with = "protect")]
    pub post_copy: bool,
    /// Check for `protect` instead; `--to` then limits the hosts for backups.
    #[arg(long, conflicts_with = "verify")]
    pub protect: bool,
    /// The mode of that protection; default: as it is, or standby.
    #[arg(long, requires = "protect", value_parser = word::<ProtectionMode>())]
    pub mode: Option<ProtectionMode>,
}

/// List problems of the site.
#[derive(Debug, clap::Args)]
pub struct Doctor {
    /// First remove leftovers of VMs that are known to run elsewhere.
    #[arg(long)]
    pub repair: bool,
}
