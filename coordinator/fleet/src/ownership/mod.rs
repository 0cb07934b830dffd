//! Ownership of VMs: reports of agents, the table that decides, and the consequences.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    HostName, Installation, Moment, RackName, RunState, VmReport, agents::Agents, store::Store,
};

mod adopt;
pub(crate) mod agents;
mod astray;
mod attested;
mod dead;
mod forgotten;
mod installation;
mod leftovers;
mod newcomers;
mod racks;
mod reconcile;
mod resources;
mod sessions;
mod spec;
mod starting;
mod strangers;
mod table;
mod unanswered;

use astray::Astray;
use newcomers::Allowance;
use starting::Starting;

pub(crate) use reconcile::POWERED_OFF;
pub use spec::VmSpecs;
pub use starting::OwnedElsewhere;
pub(crate) use strangers::differ;
pub use table::*;

/// What agents have said, and what follows from it. Others read it.
#[derive(Debug)]
pub(crate) struct Ownership {
    agents: Agents,
    /// When this leader began: every host was silent then.
    began: Moment,
    /// Since when a host is without agent, as far as this process has seen.
    silent_since: BTreeMap<HostName, Moment>,
    /// VMs that run where they should not.
    astray: Astray,
    /// Copies of VMs that other hosts own, and whose QEMUs do not say whether they run.
    unclear: Astray,
    /// Domains that run under the name of another one.
    namesakes: Astray,
    /// QEMUs that no agent manages, and no other manager is known to.
    unmanaged: Astray,
    /// Domains that are shut off.
    shut_off: Astray,
    /// VMs that hosts are starting.
    starting: Starting,
    /// New VMs that each host may still bring.
    newcomers: BTreeMap<HostName, Allowance>,
    /// Installations that wanted to speak for a host and were refused, and when they were last.
    refused_installations: BTreeMap<HostName, (Installation, Moment)>,
    /// Racks whose hosts must hear of each other again.
    racks_due: BTreeSet<RackName>,
}

/// Whether a listed VM can begin a migration. Agents that report the UUIDs of domains also move
/// those that are paused.
pub(crate) fn can_leave(vm: &VmReport) -> bool {
    let moves_paused = vm.moves_paused || vm.uuid.is_some();
    vm.run_state == RunState::Running || (vm.run_state == RunState::Paused && moves_paused)
}

impl Ownership {
    /// Every host is silent until its agent connects.
    pub(crate) fn new(store: &Store, now: Moment) -> Self {
        Self {
            agents: Agents::default(),
            began: now,
            silent_since: store.hosts().keys().map(|host| (host.clone(), now)).collect(),
            astray: Astray::default(),
            unclear: Astray::default(),
            namesakes: Astray::default(),
            unmanaged: Astray::default(),
            shut_off: Astray::default(),
            starting: Starting::default(),
            newcomers: BTreeMap::new(),
            refused_installations: BTreeMap::new(),
            racks_due: BTreeSet::new(),
        }
    }

    pub(crate) const fn agents(&self) -> &Agents {
        &self.agents
    }

    pub(crate) const fn astray(&self) -> &Astray {
        &self.astray
    }

    pub(crate) const fn namesakes(&self) -> &Astray {
        &self.namesakes
    }
}
