//! What all rules work on: the records, what agents report, the time, and what leaves at the end of
//! the turn. It holds none of the concerns, so a rule reaches only those that it is handed.

pub(crate) mod audit;
pub(crate) mod clocks;
mod dedup_domains;
mod live;
mod lookup;
mod manager;
mod prepared;
mod reports;
mod rules;
mod savings;
mod signal;
mod trust;
mod unpublished;

use std::collections::{BTreeMap, VecDeque};

use rackferry_model::{Connection, HostName, MigrationId, control::Order};

use self::{audit::Audit, reports::Reports};
use crate::{
    limits::Limits,
    message::Notice,
    records::{Moment, Store, log_version},
};

pub use audit::{Done, Refused};
pub use live::{Source, Target, Wait};

pub(crate) use live::{Live, Session, Setback, Told};
pub(crate) use manager::{HARMED, Harm, KnownHost, Manager};
pub(crate) use prepared::{LiveRound, Prepared, Readiness, RoundFailure, RoundStage};
pub(crate) use reports::Agent;
pub(crate) use rules::Reading;
pub(crate) use signal::Signal;
pub(crate) use trust::{Trust, Work};
pub(crate) use unpublished::Unpublished;

#[derive(Default)]
pub(crate) struct State {
    pub(crate) limits: Limits,
    pub(crate) store: Store,
    /// The latest [`log_version`] that every coordinator reads.
    pub(crate) log_version: u32,
    pub(crate) live: BTreeMap<MigrationId, Live>,
    pub(crate) reports: Reports,
    pub(crate) manager: Manager,
    pub(crate) prepared: Prepared,
    pub(crate) now: Moment,
    pub(crate) outbox: Outbox,
    pub(crate) unpublished: Unpublished,
    audit: Audit,
    /// Empty between two events.
    signals: VecDeque<Signal>,
    #[cfg(feature = "planted-bugs")]
    pub(crate) planted: Option<crate::planted::PlantedBug>,
}

impl State {
    pub(crate) fn new(limits: Limits, store: Store, now: Moment) -> Self {
        let unfinished = store.migrations().values().filter(|migration| migration.is_active());
        Self {
            limits,
            live: unfinished.map(|migration| (migration.id, Live::default())).collect(),
            reports: Reports::new(&store, now),
            manager: Manager::new(&store),
            store,
            log_version: log_version::LATEST,
            now,
            ..Self::default()
        }
    }

    pub(crate) fn next_signal(&mut self) -> Option<Signal> {
        self.signals.pop_front()
    }

    /// Other concerns hear of it when the rule that raises it has returned.
    pub(crate) fn raise(&mut self, signal: Signal) {
        self.signals.push_back(signal);
    }

    pub(crate) fn begin(&mut self, now: Moment) {
        let wall = || Moment(self.store.calendar().present().unix_ns(now));
        let now = if planted!(self, TimeByWallClock) { wall() } else { now };
        self.now = self.now.max(now);
    }

    /// Tells a host's agent, if it is connected.
    pub(crate) fn tell(&mut self, host: &HostName, order: Order) {
        if let Some(agent) = self.reports.agents.get(host) {
            self.outbox.orders.push((agent.connection, order));
        }
    }

    pub(crate) fn note(&mut self, urgent: bool, text: String) {
        self.outbox.notices.push(Notice { urgent, text });
    }

    #[cfg(feature = "planted-bugs")]
    pub(crate) fn has(&self, bug: crate::planted::PlantedBug) -> bool {
        self.planted == Some(bug)
    }

    pub(crate) fn show_wait(&mut self, id: MigrationId, wait: Option<Wait>) {
        if let Some(live) = self.live.get_mut(&id)
            && live.wait != wait
        {
            live.wait = wait;
            self.touch(id);
        }
    }
}

/// What leaves at the end of the turn, after the records.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    pub(crate) orders: Vec<(Connection, Order)>,
    pub(crate) notices: Vec<Notice>,
    pub(crate) publish: bool,
}
