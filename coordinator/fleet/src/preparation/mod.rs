//! Preparations: the content of VMs is sent to their planned targets before an evacuation
//! ([decision 179]).
//!
//! The log says only which VM is prepared for which host. Everything else follows from that and
//! from the agents' reports, so no step has to be undone, and no rule of ownership looks here.
//!
//! [decision 179]: ../../../../docs/decisions/0179-prepared-evacuations.md

mod obstacles;
mod orders;
mod reports;
pub(crate) mod requests;
mod rounds;
mod upkeep;
pub(crate) mod view;

use std::collections::BTreeMap;

use rackferry_model::{
    Connection, Crossing, HostName, PreparationId, RackName, preparation::Preparations,
};

use crate::{records::Moment, state::State};

/// State of preparations that is not persisted, and that no lower layer needs.
#[derive(Debug, Default)]
pub(crate) struct Preparer {
    /// The agents that have reported on preparations. No other gets an order about them.
    agents: BTreeMap<HostName, Partaker>,
    /// The crossing that the next round between two racks joins.
    crossings: BTreeMap<(RackName, RackName), Crossing>,
    /// A repeated request keeps its ID, and is counted anew.
    totals: BTreeMap<(PreparationId, Moment), Totals>,
    /// A round may end or begin.
    is_due: bool,
}

#[derive(Debug)]
struct Partaker {
    connection: Connection,
    /// What it was told last over this connection.
    told: Option<Preparations>,
}

/// What the rounds of a preparation have done under this leader.
#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    rounds: u64,
    wire_bytes: u64,
}

impl Preparer {
    /// Time has passed, or the site has changed.
    pub(crate) fn review(&mut self, state: &mut State) {
        upkeep::tidy(state);
        let all = state.store.preparations();
        self.totals.retain(|(id, created), _| all.get(id).is_some_and(|it| it.created == *created));
        self.is_due = true;
    }

    fn takes_part(&self, state: &State, host: &HostName) -> bool {
        self.agents.get(host).is_some_and(|it| Some(it.connection) == state.connection_of(host))
    }
}
