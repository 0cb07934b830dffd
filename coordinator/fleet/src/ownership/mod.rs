//! Ownership of VMs: reports of agents, the table that decides, and the consequences.

pub(crate) mod adopt;
pub(crate) mod agents;
pub(crate) mod astray;
mod attested;
pub(crate) mod dead;
pub(crate) mod dedup_domains;
mod first_seen;
mod forgotten;
pub(crate) mod installation;
pub(crate) mod leftovers;
pub(crate) mod post_copy;
pub(crate) mod prepare;
pub(crate) mod racks;
pub(crate) mod reconcile;
mod resources;
pub(crate) mod sessions;
pub(crate) mod spec;
pub(crate) mod starting;
mod table;
pub(crate) mod unanswered;
pub(crate) mod unmanaged;

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{HostName, RackName, RunState, VmName, control::VmReport};

use self::{first_seen::Allowance, starting::Starting};
use crate::records::Moment;

pub use crate::state::{Source, Target};
pub use table::{Passed, Verdict, decide};

/// Whether a listed VM can begin a migration. Agents that report the UUIDs of domains also move
/// those that are paused.
pub(crate) fn can_leave(vm: &VmReport) -> bool {
    let moves_paused = vm.moves_paused || vm.uuid.is_some();
    vm.run_state == RunState::Running || (vm.run_state == RunState::Paused && moves_paused)
}

/// What only the rules of ownership know.
#[derive(Debug, Default)]
pub(crate) struct Ownership {
    /// VMs that hosts are starting.
    starting: Starting,
    /// The silent hosts of backups that an operator has given up, and since when each is silent.
    given_up: BTreeMap<VmName, (HostName, Moment)>,
    /// New VMs that each host may still bring.
    first_seen: BTreeMap<HostName, Allowance>,
    /// Racks whose hosts must hear of each other again.
    racks_due: BTreeSet<RackName>,
}
