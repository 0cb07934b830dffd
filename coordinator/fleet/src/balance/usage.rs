//! Budgets of balancers over the last hour.

use std::collections::BTreeMap;

use rackferry_model::{BatchPriority, HostName, RejectionReason};

use crate::{
    limits::BalanceLimits,
    records::{BatchRecord, MigrationRecord, Moment, Rejected, Verdict},
    state::State,
};

const HOUR_NS: u64 = 3600 * 1_000_000_000;

/// Moves of balancers that count by now.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    /// Moves that are not over, by origin.
    under_way: BTreeMap<String, u32>,
    /// When each move of a host stops to count.
    hosts: BTreeMap<HostName, Vec<Moment>>,
    /// Bytes on links between racks, and when the first of them stop to count.
    core_bytes: u64,
    core_until: Option<Moment>,
}

/// What one more move takes.
pub(crate) struct Taken<'a> {
    pub(crate) origin: &'a str,
    pub(crate) ends: [&'a HostName; 2],
    pub(crate) core_bytes: u64,
    /// When it begins, or began.
    pub(crate) at: Moment,
}

/// A limit that one more move would exceed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Over<'a> {
    Origin(&'a str),
    Host(&'a HostName),
    Core { needs: u64 },
}

impl Usage {
    pub(crate) fn take(&mut self, taken: &Taken<'_>) {
        *self.under_way.entry(taken.origin.to_owned()).or_default() += 1;
        self.count(taken);
    }

    fn count(&mut self, taken: &Taken<'_>) {
        let until = taken.at.after(HOUR_NS);
        for host in taken.ends {
            self.hosts.entry(host.clone()).or_default().push(until);
        }
        if taken.core_bytes > 0 {
            self.core_bytes = self.core_bytes.saturating_add(taken.core_bytes);
            self.core_until = Some(self.core_until.map_or(until, |first| first.min(until)));
        }
    }

    /// Moves of an origin that are not over.
    pub(crate) fn under_way(&self, origin: &str) -> u32 {
        self.under_way.get(origin).copied().unwrap_or(0)
    }

    fn of_host(&self, host: &HostName) -> &[Moment] {
        self.hosts.get(host).map_or(&[], Vec::as_slice)
    }

    /// As many moves of an origin are under way as may.
    pub(crate) fn over_origin<'a>(
        &self,
        origin: &'a str,
        limits: &BalanceLimits,
    ) -> Option<Over<'a>> {
        (self.under_way(origin) >= limits.moves_per_origin).then_some(Over::Origin(origin))
    }

    /// As many moves have left or reached a host as may.
    pub(crate) fn over_host<'a>(
        &self,
        host: &'a HostName,
        limits: &BalanceLimits,
    ) -> Option<Over<'a>> {
        let moves = self.of_host(host).len();
        (moves >= limits.moves_per_host_hour as usize).then_some(Over::Host(host))
    }

    /// Links between racks may not carry so many bytes more.
    pub(crate) fn over_core<'a>(&self, needs: u64, limits: &BalanceLimits) -> Option<Over<'a>> {
        let budget = limits.core_bytes_per_hour;
        let over = budget > 0 && needs > 0 && self.core_bytes.saturating_add(needs) > budget;
        over.then_some(Over::Core { needs })
    }

    /// Why one more move must wait.
    pub(crate) fn tell(&self, over: Over<'_>, limits: &BalanceLimits) -> Rejected {
        match over {
            Over::Origin(origin) => {
                let detail =
                    format!("{} moves of {origin} are still running", self.under_way(origin));
                Rejected::new(RejectionReason::OriginBusy, detail)
            }
            Over::Host(host) => {
                let mut times = self.of_host(host).to_vec();
                times.sort_unstable();
                let detail = format!("{} moves from or to {host} within an hour", times.len());
                let full = Rejected::new(RejectionReason::HostRate, detail).by(host);
                // There is room for one more when fewer are left than may be.
                let last = times.len().saturating_sub(limits.moves_per_host_hour as usize);
                times.get(last).map_or(full.clone(), |until| full.until(*until))
            }
            Over::Core { needs } => {
                let spent = self.core_bytes >> 20;
                let budget = limits.core_bytes_per_hour >> 20;
                let detail = format!(
                    "{spent} MiB of {budget} MiB per hour are used, it needs {} MiB",
                    needs >> 20
                );
                let full = Rejected::new(RejectionReason::CoreBudget, detail);
                self.core_until.map_or(full.clone(), |until| full.until(until))
            }
        }
    }
}

/// What balancers have used.
pub(super) fn usage(state: &State) -> Usage {
    let mut usage = Usage::default();
    let begins = Moment(state.now.0.saturating_sub(HOUR_NS));
    let recent = state.store.recent().values().flat_map(|record| &record.moves);
    for one in recent.filter(|one| one.ended > begins) {
        let ends = [&one.source, &one.target];
        let origin = one.origin.as_str();
        usage.count(&Taken { origin, ends, core_bytes: one.core_bytes, at: one.ended });
    }
    let running = state.store.running_batches();
    for batch in running.filter(|batch| batch.request.priority == BatchPriority::Balance) {
        count_batch(state, batch, &mut usage);
    }
    usage
}

/// Its moves that are not over.
fn count_batch(state: &State, batch: &BatchRecord, usage: &mut Usage) {
    let ids = batch.moves.iter().flat_map(|one| one.migrations.iter().map(move |id| (one, id)));
    for (of, id) in ids {
        let Some(one) = state.store.migrations().get(id).filter(|one| one.is_active()) else {
            continue;
        };
        usage.take(&Taken {
            origin: &batch.request.origin,
            ends: [&one.source, &one.target],
            core_bytes: core_bytes(state, one, &of.verdict),
            at: state.now,
        });
    }
}

/// What a migration puts on links between racks, as far as is known.
fn core_bytes(state: &State, one: &MigrationRecord, verdict: &Verdict) -> u64 {
    match verdict {
        Verdict::Accepted(way) if way.target == one.target => way.core_bytes,
        // The VM goes by a detour, or back.
        _ if state.rack_of(&one.source) == state.rack_of(&one.target) => 0,
        _ => one.memory_bytes,
    }
}
