//! Arguments of evacuate, plan, apply, restore, status, report, cancel, pause and resume.

use std::{path::PathBuf, time::Duration};

use clap::ArgAction;
use rackferry_model::{EvacuationOptions, VmName};
use rackferry_proto::v1;
use rackferry_text::{list::Names, unit};

use super::{Follow, How, WaitFor, how::Prefer, vm::selector};
use crate::limit::LinkLimit;
use crate::units::in_millis;

/// Move every VM off racks or hosts.
#[derive(Debug, clap::Args)]
pub struct Evacuate {
    /// What to move.
    #[command(flatten)]
    pub what: What,
    /// Start without asking. Only a person at a terminal is asked.
    #[arg(long, short)]
    pub yes: bool,
    /// How to wait.
    #[command(flatten)]
    pub wait: WaitFor,
}

/// Show what evacuate would do.
#[derive(Debug, clap::Args)]
pub struct Plan {
    /// What to move.
    #[command(flatten)]
    pub what: What,
    /// Plan file to write; default: plan-ID.json in the current folder.
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// Overwrite the file even if it is not a plan.
    #[arg(long)]
    pub force: bool,
    /// Explain the choice of each VM's target.
    #[arg(long)]
    pub explain: bool,
    /// Run the plan in the traffic simulator: duration, load of links, downtime of VMs.
    #[arg(long)]
    pub simulate: bool,
    /// Copy rate of your hosts: memory of a VM divided by the seconds that its migration took
    /// alone, such as 300MB.
    #[arg(long, value_name = "RATE", requires = "simulate", value_parser = unit::rate)]
    pub host_speed: Option<u64>,
}

/// Start exactly the migrations of a plan file.
#[derive(Debug, clap::Args)]
pub struct Apply {
    /// Plan file from `rackferry plan`.
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// How to wait.
    #[command(flatten)]
    pub follow: Follow,
}

/// Move VMs back.
#[derive(Debug, clap::Args)]
pub struct Restore {
    /// Racks or hosts that get their VMs back, or one evacuation to undo (evac-N).
    #[arg(required = true, value_name = "RACK|HOST|EVACUATION")]
    pub homes: Vec<Names>,
    /// Which VMs, and within which limits.
    #[command(flatten)]
    pub bounds: Bounds,
    /// How to move.
    #[command(flatten)]
    pub how: How,
    /// Show the plan and its forecast, and move nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Start without asking. Only a person at a terminal is asked.
    #[arg(long, short)]
    pub yes: bool,
    /// How to wait.
    #[command(flatten)]
    pub wait: WaitFor,
}

/// What to move, and how.
#[derive(Debug, clap::Args)]
pub struct What {
    /// Racks or hosts to empty; r12-h[01-20] stands for 20 hosts.
    #[arg(required = true, value_name = "RACK|HOST")]
    pub sources: Vec<Names>,
    /// Racks or hosts to move to; default: all other racks, without their cordoned hosts.
    #[arg(long, value_name = "RACK|HOST,...")]
    pub to: Vec<Names>,
    /// Do not cordon the sources. By default they accept no more VMs until `rackferry uncordon`.
    #[arg(long)]
    pub no_cordon: bool,
    /// Which VMs, and within which limits.
    #[command(flatten)]
    pub bounds: Bounds,
    /// How to move.
    #[command(flatten)]
    pub how: How,
}

/// The options that an evacuation shares with its way back.
#[derive(Debug, clap::Args)]
pub struct Bounds {
    /// Bandwidth limits for this evacuation, in addition to those of the links: core0=10Gbit or
    /// core0=40%.
    #[arg(long, value_delimiter = ',', value_name = "LINK=RATE|PERCENT,...")]
    pub link_limit: Vec<LinkLimit>,
    /// Time by which the evacuation should end, such as 2h. After it the work continues, but the
    /// command stops waiting (exit code 6); with --disruption allow, VMs still copying are then
    /// paused until they have moved.
    #[arg(long, value_name = "DURATION", value_parser = unit::duration)]
    pub deadline: Option<Duration>,
    /// Leave this VM in place; repeatable (exit code 4).
    #[arg(long, value_name = "VM")]
    pub exclude: Vec<Names>,
    /// Move only VMs with these labels of the inventory: tier=web,zone!=a (exit code 4 if others stay).
    #[arg(long, short = 'l', value_name = "LABEL=VALUE,...", value_parser = selector)]
    pub selector: Option<String>,
    /// Start no more migrations once N have failed, retries included (exit code 4).
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub max_failures: Option<u32>,
    /// Move the other VMs if some cannot move, and list those at the end (exit code 4).
    #[arg(long)]
    pub skip_blocked: bool,
    /// What to save, by the choice of targets and of compression.
    #[arg(long, value_enum, default_value_t)]
    pub prefer: Prefer,
    /// How long VMs wait until their job is idle, such as 2h; then they stay (exit code 4).
    /// Default: 24h.
    #[arg(long, value_name = "DURATION", value_parser = unit::duration)]
    pub job_window: Option<Duration>,
}

impl Bounds {
    pub fn options(self) -> EvacuationOptions<Vec<v1::LinkLimit>> {
        EvacuationOptions {
            link_limits: self.link_limit.into_iter().map(Into::into).collect(),
            deadline_ms: self.deadline.map_or(0, in_millis),
            exclude: Names::all(self.exclude).into_iter().map(VmName::new).collect(),
            skip_blocked: self.skip_blocked,
            selector: self.selector.unwrap_or_default(),
            max_failures: self.max_failures.unwrap_or_default(),
            no_cordon: false,
            prefer_bytes: self.prefer == Prefer::Bytes,
            // 0 is the default: who wants no wait gets the shortest.
            job_window_ms: self.job_window.map_or(0, |window| in_millis(window).max(1)),
        }
    }
}

impl What {
    /// As the coordinator takes it.
    pub fn request(self, request_id: String) -> v1::CreateEvacuationRequest {
        v1::CreateEvacuationRequest {
            sources: Names::all(self.sources),
            targets: Names::all(self.to),
            options: Some(self.how.options().into()),
            request_id,
            ..v1::CreateEvacuationRequest::default()
        }
        .with_evacuation_options(EvacuationOptions {
            no_cordon: self.no_cordon,
            ..self.bounds.options()
        })
    }
}

/// Show evacuations.
#[derive(Debug, clap::Args)]
pub struct Status {
    /// Evacuation to show (evac-N); default: all.
    pub evacuation: Option<String>,
    /// Show snapshots until the evacuation has ended.
    #[arg(long, short, action = ArgAction::SetTrue)]
    pub watch: bool,
}

/// Cancel an evacuation, a migration or a batch of moves.
#[derive(Debug, clap::Args)]
pub struct Cancel {
    /// Evacuation (evac-N), migration (mig-N) or batch of moves (batch-N).
    #[arg(value_name = "EVACUATION|MIGRATION|BATCH")]
    pub id: String,
}

/// An evacuation.
#[derive(Debug, clap::Args)]
pub struct Evacuation {
    /// The evacuation: evac-N.
    pub evacuation: String,
}

#[derive(Debug, clap::Args)]
pub struct Report {
    /// The evacuation: evac-N; default: the latest.
    pub evacuation: Option<String>,
    /// Also write one self-contained HTML file.
    #[arg(long, value_name = "FILE")]
    pub html: Option<PathBuf>,
    /// Also write a CSV file with a row per VM.
    #[arg(long, value_name = "FILE")]
    pub csv: Option<PathBuf>,
    /// Overwrite files even if they are not reports.
    #[arg(long)]
    pub force: bool,
}
