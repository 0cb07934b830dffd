//! Arguments of migrate, force-switchover and migration.

use clap::Subcommand;

use super::{HowSingly, WaitFor};

/// Single migrations.
#[derive(Debug, Subcommand)]
pub enum Migration {
    /// List running migrations.
    List {
        /// Include finished migrations.
        #[arg(long)]
        all: bool,
        /// Only those of this VM, including finished ones.
        #[arg(long)]
        vm: Option<String>,
    },
    /// Show a migration (exit code 6: still running).
    Show {
        /// The migration: mig-N.
        #[arg(value_name = "MIGRATION")]
        id: String,
        /// Show snapshots until the migration has ended.
        #[arg(long, short)]
        watch: bool,
    },
}

/// Move one VM.
#[derive(Debug, clap::Args)]
pub struct Migrate {
    /// The VM.
    pub vm: String,
    /// The target host.
    #[arg(long, value_name = "HOST")]
    pub to: String,
    /// How to move.
    #[command(flatten)]
    pub how: HowSingly,
    /// How to wait.
    #[command(flatten)]
    pub wait: WaitFor,
}

/// Complete a migration whatever the VM's downtime.
#[derive(Debug, clap::Args)]
pub struct ForceSwitchover {
    /// The migration: mig-N.
    pub migration: String,
}
