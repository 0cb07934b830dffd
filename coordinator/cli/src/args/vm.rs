//! Arguments of vm.

use clap::Subcommand;
use rackferry_model::label;

/// VMs.
#[derive(Debug, Subcommand)]
pub enum Vm {
    /// List VMs and their owners.
    List {
        /// Only VMs of this rack.
        #[arg(long, default_value = "", hide_default_value = true)]
        rack: String,
        /// Only VMs of this host.
        #[arg(long, default_value = "", hide_default_value = true)]
        host: String,
        /// Only VMs with these labels of the inventory: tier=web,zone!=a.
        #[arg(long, short = 'l', value_name = "LABEL=VALUE,...", value_parser = selector)]
        selector: Option<String>,
    },
    /// Show a VM: its copies, migration, registered spec and problems.
    Show {
        /// The VM.
        vm: String,
    },
    /// Remove the records of VMs whose QEMU is gone, and their files on their hosts.
    Forget {
        #[command(flatten)]
        vms: SomeVms,
        /// With --all or --host, do not ask; needed without a terminal, and with JSON.
        #[arg(long, short)]
        yes: bool,
    },
    /// Print the registered spec of a VM, and how the spec that its agent reports differs.
    Spec {
        /// The VM.
        vm: String,
    },
    /// Accept the spec that a VM's agent reports as its registered spec.
    AcceptSpec {
        #[command(flatten)]
        vms: SomeVms,
        /// Do not ask; needed without a terminal, and with JSON.
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub struct SomeVms {
    /// The VMs; web-[01-20] stands for 20.
    #[arg(value_name = "VM")]
    pub names: Vec<String>,
    /// All VMs of the site that the command applies to.
    #[arg(long)]
    pub all: bool,
    /// All those of this host.
    #[arg(long)]
    pub host: Option<String>,
}

/// Refuses an empty one: an unset variable of a script must not select every VM.
pub(super) fn selector(text: &str) -> Result<String, &'static str> {
    if label::is_selector(text) { Ok(text.to_owned()) } else { Err(label::NOT_A_SELECTOR) }
}
