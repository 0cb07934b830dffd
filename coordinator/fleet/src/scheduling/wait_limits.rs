//! Time limits for queued migrations that wait for something outside Rackferry: a disconnected
//! agent, a paused VM, a full host. They end with that reason: at once if it cannot change, else
//! after an hour.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{End, HostName, MigrationId, WaitCode};

use super::{Scheduling, pause, queue::Blocker};
use crate::{
    hosts::{cordoned, rules},
    limits::WAIT_LIMIT_NS,
    ownership::reconcile,
    placement::Obstacle,
    records::{MigrationRecord, Moment},
    state::{State, Wait},
};

/// Since when moves have waited like this without a break.
#[derive(Debug, Default)]
pub(crate) struct WaitLimits {
    since: BTreeMap<MigrationId, Moment>,
    in_order: BTreeSet<(Moment, MigrationId)>,
}

impl WaitLimits {
    /// A move waits.
    pub(crate) fn wait(&mut self, id: MigrationId, blocker: &Blocker, now: Moment) {
        if !is_up_to_others(blocker) {
            return self.forget(id);
        }
        let since = *self.since.entry(id).or_insert(now);
        self.in_order.insert((since, id));
    }

    /// A move has begun, has ended, or waits for nothing but its turn.
    pub(crate) fn forget(&mut self, id: MigrationId) {
        if let Some(since) = self.since.remove(&id) {
            self.in_order.remove(&(since, id));
        }
    }

    /// Moves that have waited for too long.
    fn over(&self, now: Moment) -> Vec<MigrationId> {
        let over = self.in_order.iter().take_while(|(since, _)| now.since(*since) > WAIT_LIMIT_NS);
        over.map(|(_, id)| *id).collect()
    }
}

/// Rackferry's own work does not remove it.
fn is_up_to_others(blocker: &Blocker) -> bool {
    match blocker {
        Blocker::Host(_) | Blocker::Room(_) | Blocker::Targets(_) => true,
        Blocker::Paused(_)
        | Blocker::Batch(_)
        | Blocker::Until(_)
        | Blocker::Fleet
        | Blocker::Leaving(_)
        | Blocker::Manager(_)
        | Blocker::SlowStart
        | Blocker::Reaching(_)
        | Blocker::Corridor(..) => false,
    }
}

/// What a move has waited for, for people.
fn told(wait: &Wait) -> String {
    let Wait { code, detail, .. } = wait;
    let what = match code {
        WaitCode::SourceDisconnected | WaitCode::TargetDisconnected => {
            format!("the agent of {detail} was not connected")
        }
        WaitCode::VmNotRunning => format!("the VM did not run on {detail}"),
        WaitCode::TargetCordoned => format!("{detail} was cordoned"),
        WaitCode::Manager => format!("its manager: {detail}"),
        WaitCode::NoRoom => format!("{detail} had no memory for it"),
        WaitCode::NoDevice => format!("no free device {detail}"),
        WaitCode::TargetDiscard => format!("{detail} kept an earlier copy"),
        WaitCode::AntiAffinity => format!("anti-affinity group {detail}"),
        other => format!("{other} {detail}"),
    };
    format!("it waited for an hour: {what}")
}

impl Scheduling {
    /// Ends moves that have waited in vain.
    pub(super) fn end_long_waits(&self, state: &mut State) {
        for id in self.wait_limits.over(state.now) {
            let wait = state.live.get(&id).and_then(|live| live.wait.as_ref());
            let reason = wait.map_or_else(|| "it waited for an hour".to_owned(), told);
            reconcile::end_migration(state, id, End::RolledBack, reason);
        }
    }

    /// Why a queued move is not tried any more, as things stand. Who has paused an evacuation wants
    /// it to wait.
    pub(super) fn in_vain(
        &self,
        state: &State,
        migration: &MigrationRecord,
    ) -> Option<(End, String)> {
        if let Some(why) = self.job_window_closed(state, migration) {
            return Some((End::RolledBack, why));
        }
        let evacuation = migration.evacuation;
        if evacuation.is_some_and(|id| pause::is_paused(state, id)) {
            return None;
        }
        let hopeless = evacuation.and_then(|id| self.is_hopeless(state, id));
        let why = hopeless.or_else(|| has_no_target(state, migration))?;
        Some((End::RolledBack, why))
    }
}

/// Why no host will ever take the VM of a move.
fn has_no_target(state: &State, migration: &MigrationRecord) -> Option<String> {
    let against = |host: &HostName| {
        let barred = || rules::at(state, &migration.vm, host).barred.remove(host);
        takes_none(state, host).or_else(|| Some(Obstacle::Rule(barred()?).explain(host)))
    };
    let why = against(&migration.target)?;
    let evacuation = migration.placed_by().and_then(|id| state.store.evacuation(id));
    let mut others = evacuation.into_iter().flat_map(|record| &record.target_hosts);
    others.all(|host| against(host).is_some()).then_some(why)
}

/// Why a host will take no VM, unless an operator changes that.
fn takes_none(state: &State, host: &HostName) -> Option<String> {
    if !state.store.hosts().contains_key(host) {
        return Some(format!("{host} was forgotten"));
    }
    if state.is_declared_dead(host) {
        return Some(format!("{host} was declared dead"));
    }
    let by = cordoned::cordoned_by(state, host)?;
    let goes_on = state.store.evacuation(by).is_some_and(|one| one.ended.is_none());
    (!goes_on).then(|| format!("{by} has emptied {host}"))
}
