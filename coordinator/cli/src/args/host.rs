//! Arguments of host, cordon and uncordon.

use clap::Subcommand;
use rackferry_text::list::Names;

/// Hosts.
#[derive(Debug, Subcommand)]
pub enum Host {
    /// List hosts, and whether their agents are connected.
    List {
        /// Only hosts of this rack.
        #[arg(long, default_value = "", hide_default_value = true)]
        rack: String,
    },
    /// Show a host: its cordon, VMs and problems.
    Show {
        /// The host.
        host: String,
    },
    /// Declare a host dead for good, so that its VMs can be started elsewhere.
    ///
    /// Power the host off first: a VM that still runs there would run twice. Bring no domain there
    /// while it has no agent. The dead host's agent can never reconnect; a new installation may use
    /// its name.
    DeclareDead {
        /// The host.
        host: String,
        /// Do not ask; needed without a terminal, and with JSON.
        #[arg(long, short)]
        yes: bool,
    },
    /// Remove the record of a host that was declared dead and owns no VM.
    Forget {
        /// The host.
        host: String,
    },
}

/// Racks or hosts.
#[derive(Debug, clap::Args)]
pub struct Places {
    /// Racks or hosts.
    #[arg(required = true, value_name = "RACK|HOST")]
    pub places: Vec<Names>,
}

#[derive(Debug, clap::Args)]
pub struct Cordon {
    #[command(flatten)]
    pub places: Places,
    /// Why; `host list` and `host show` print it.
    #[arg(long, value_name = "TEXT")]
    pub reason: Option<String>,
    /// Nobody has moved or started a domain there without its agent, or will until that is back.
    ///
    /// Restarts and failovers of VMs without locks then no longer wait for these hosts. Their
    /// agents must not be connected.
    #[arg(long)]
    pub vouch: bool,
}
