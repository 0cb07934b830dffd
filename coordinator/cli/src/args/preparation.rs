//! Arguments of prepare and unprepare.

use std::time::Duration;

use rackferry_text::{list::Names, unit};

use super::{WaitFor, vm::selector};
use crate::limit::LinkLimit;

#[derive(Debug, clap::Args)]
pub struct Prepare {
    /// Racks or hosts that are to be emptied later.
    #[arg(required = true, value_name = "RACK|HOST")]
    pub sources: Vec<Names>,
    /// Racks or hosts that their VMs will move to; default: all other racks, without their
    /// cordoned hosts.
    #[arg(long, value_name = "RACK|HOST,...")]
    pub to: Vec<Names>,
    /// Send what has changed whenever the content of a VM is so old, such as 1h.
    #[arg(long, value_name = "DURATION", value_parser = unit::duration)]
    pub every: Option<Duration>,
    /// End the preparation after this time, such as 2d; default: when its VMs have left.
    #[arg(long = "for", value_name = "DURATION", value_parser = unit::duration)]
    pub lasts: Option<Duration>,
    /// Bandwidth limits for this preparation, in addition to those of the links: core0=1Gbit or
    /// all=10%.
    #[arg(long, value_delimiter = ',', value_name = "LINK=RATE|PERCENT,...")]
    pub link_limit: Vec<LinkLimit>,
    /// Do not prepare this VM; repeatable (exit code 4).
    #[arg(long, value_name = "VM")]
    pub exclude: Vec<Names>,
    /// Prepare only VMs with these labels of the inventory: tier=web,zone!=a (exit code 4 if there
    /// are others).
    #[arg(long, short = 'l', value_name = "LABEL=VALUE,...", value_parser = selector)]
    pub selector: Option<String>,
    /// How to wait.
    #[command(flatten)]
    pub wait: WaitFor,
}

#[derive(Debug, clap::Args)]
pub struct Unprepare {
    /// Racks or hosts that were prepared, or preparations (prep-N).
    #[arg(required = true, value_name = "RACK|HOST|PREPARATION")]
    pub sources: Vec<Names>,
}
