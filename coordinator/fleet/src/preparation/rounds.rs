//! When rounds begin and end.

use std::collections::BTreeSet;

use rackferry_model::{Connection, Crossing, HostName, VmName};

use super::{Preparer, obstacles::Traffic};
use crate::{
    records::{Moment, PreparationRecord, PreparedMove},
    scheduling::Scheduling,
    state::{LiveRound, Readiness, RoundFailure, RoundStage, Signal, State},
};

/// The pause after a round that has failed. It doubles with each further failure.
const FIRST_PAUSE_MS: u64 = 2000;
pub(super) const LONGEST_PAUSE_MS: u64 = 600_000;
/// A round fails if the host whose turn it is says nothing of it for so long.
const SILENCE_MS: u64 = 60_000;
/// Targets measure the age of content by their own clocks, which may be off by this much.
const DRIFT_MS: u64 = 2000;

/// How a round has ended.
enum Ending {
    Whole,
    Failed(String),
    /// Nobody is at fault, and the next round goes on where this one has stopped.
    Withdrawn,
}

impl Preparer {
    /// Ends and begins rounds. It runs in every turn after migrations have begun, so that rounds
    /// give way to them in the same turn.
    pub(crate) fn advance(&mut self, state: &mut State, scheduling: &mut Scheduling) {
        let is_due = std::mem::take(&mut self.is_due) || state.prepared.orders_due;
        if state.prepared.rounds.is_empty() && (!is_due || state.store.preparations().is_empty()) {
            return forget_others(state);
        }
        if is_due {
            learn_routes(state, scheduling);
        }
        let traffic = Traffic::of(state, scheduling);
        let gives_way = |it: &LiveRound| traffic.holds_up(state, &it.step.source, &it.step.target);
        if !is_due && !state.prepared.rounds.values().any(gives_way) {
            return;
        }
        let before = in_rack_views(state);
        self.end_rounds(state, &traffic);
        forget_others(state);
        self.begin_rounds(state, &traffic);
        let after = in_rack_views(state);
        self.crossings.retain(|_, open| after.iter().any(|(_, it)| *it == Some(*open)));
        for (host, _) in before.symmetric_difference(&after) {
            state.raise(Signal::RackChanged(host.clone()));
        }
    }

    fn end_rounds(&mut self, state: &mut State, traffic: &Traffic<'_>) {
        let rounds = state.prepared.rounds.iter();
        let ended: Vec<_> = rounds
            .filter_map(|(vm, it)| Some((vm.clone(), self.ending(state, traffic, vm, it)?)))
            .collect();
        for (vm, ending) in ended {
            let Some(round) = state.prepared.rounds.remove(&vm) else { continue };
            changed(state);
            let Some((record, _)) = state.store.prepared(&vm) else { continue };
            let (id, created) = (record.id, record.created);
            let known = state.prepared.vms.entry(vm.clone()).or_default();
            let totals = self.totals.entry((id, created)).or_default();
            totals.wire_bytes = totals.wire_bytes.saturating_add(known.figures.wire_bytes);
            match ending {
                Ending::Withdrawn => {}
                Ending::Whole => {
                    totals.rounds += 1;
                    known.fresh = known.fresh.max(Some(round.began));
                    (known.skipped_bytes, known.failure) = (known.figures.skipped_bytes, None);
                }
                Ending::Failed(why) => {
                    let longer = known.failure.as_ref().map(|it| it.pause_ms * 2);
                    let pause_ms = longer.unwrap_or(FIRST_PAUSE_MS).min(LONGEST_PAUSE_MS);
                    let text = format!("{id}: a round of VM {vm} has failed: {why}");
                    known.failure = Some(RoundFailure { why, pause_ms, at: state.now });
                    state.note(false, text);
                }
            }
        }
    }

    /// None while the round goes on.
    fn ending(
        &self,
        state: &State,
        traffic: &Traffic<'_>,
        vm: &VmName,
        round: &LiveRound,
    ) -> Option<Ending> {
        let step = &round.step;
        if state.store.prepared(vm).is_none_or(|(_, recorded)| recorded != step) {
            return Some(Ending::Withdrawn);
        }
        let fresh = state.prepared.vms.get(vm).and_then(|known| known.fresh);
        let is_held = fresh.is_some_and(|at| at.after_ms(DRIFT_MS) >= round.began);
        let silent = match &round.stage {
            RoundStage::Sent if is_held => return Some(Ending::Whole),
            _ if connections(state, step) != round.connections
                || self.obstacle(state, traffic, vm, step).is_some() =>
            {
                return Some(Ending::Withdrawn);
            }
            RoundStage::Failed(why) => return Some(Ending::Failed(why.clone())),
            RoundStage::Offered | RoundStage::Sent => &step.target,
            RoundStage::Sending => &step.source,
        };
        (state.now > round.heard.after_ms(SILENCE_MS))
            .then(|| Ending::Failed(format!("the agent of {silent} says nothing of the round")))
    }

    /// A source runs one round at a time, and the VM with the oldest content is the next.
    fn begin_rounds(&mut self, state: &mut State, traffic: &Traffic<'_>) {
        let mut due: Vec<(Option<Moment>, VmName, PreparedMove)> = Vec::new();
        let busy: BTreeSet<_> = state.prepared.rounds.values().map(|it| &it.step.source).collect();
        for record in state.store.preparations().values() {
            for (vm, step) in record.vms.iter().filter(|(_, it)| !busy.contains(&it.source)) {
                let known = state.prepared.vms.get(vm);
                if known.is_none_or(|known| is_due(record, known, state.now)) {
                    due.push((known.and_then(|known| known.fresh), vm.clone(), step.clone()));
                }
            }
        }
        due.sort_by_key(|(fresh, ..)| *fresh);
        for (_, vm, step) in due {
            let rounds = &state.prepared.rounds;
            let reaching = rounds.values().filter(|it| it.step.target == step.target).count();
            let has_turn = rounds.len() < state.limits.moves_total as usize
                && reaching < state.limits.incoming_per_host as usize
                && rounds.values().all(|it| it.step.source != step.source);
            if has_turn && self.obstacle(state, traffic, &vm, &step).is_none() {
                self.begin_round(state, vm, step);
            }
        }
    }

    fn begin_round(&mut self, state: &mut State, vm: VmName, step: PreparedMove) {
        let connections = connections(state, &step);
        let racks = (state.rack_of(&step.source), state.rack_of(&step.target));
        let known = state.prepared.vms.entry(vm.clone()).or_default();
        // Rounds share their claims, so that each content crosses once. A VM's next round begins
        // another crossing, because the claims of one that never ends would grow without bound.
        let open = self.crossings.get(&racks).copied().filter(|it| known.crossing != Some(*it));
        let crossing: Crossing = open.unwrap_or_else(|| state.store.next());
        self.crossings.insert(racks, crossing);
        (known.crossing, known.figures) = (Some(crossing), Default::default());
        let round = LiveRound {
            session: state.store.next(),
            crossing,
            step,
            connections,
            stage: RoundStage::Offered,
            began: state.now,
            heard: state.now,
            rate: None,
        };
        state.prepared.rounds.insert(vm, round);
        changed(state);
    }
}

/// Whether the target holds a whole round that began after the request.
pub(super) fn is_ready(record: &PreparationRecord, known: &Readiness) -> bool {
    known.fresh >= Some(record.created)
}

/// One failure says little: an agent may see a migration or a restart before the fleet does.
pub(super) fn has_failed(known: &Readiness) -> bool {
    known.failure.as_ref().is_some_and(|failure| failure.pause_ms > FIRST_PAUSE_MS)
}

fn is_due(record: &PreparationRecord, known: &Readiness, now: Moment) -> bool {
    let refresh = known.fresh.zip(record.request.every_ms).map(|(at, ms)| at.after_ms(ms));
    match &known.failure {
        Some(failure) => now >= failure.at.after_ms(failure.pause_ms),
        None => !is_ready(record, known) || refresh.is_some_and(|at| at <= now),
    }
}

/// A round must not begin before it is known which links it would cross.
fn learn_routes(state: &State, scheduling: &mut Scheduling) {
    for step in state.store.preparations().values().flat_map(|record| record.vms.values()) {
        scheduling.learn_route(state, &state.rack_of(&step.source), &state.rack_of(&step.target));
    }
}

fn connections(state: &State, step: &PreparedMove) -> [Option<Connection>; 2] {
    [&step.source, &step.target].map(|host| state.connection_of(host))
}

/// A round has begun or ended: links are divided anew, and agents are told.
fn changed(state: &mut State) {
    state.prepared.orders_due = true;
    state.raise(Signal::ActivityChanged);
}

/// Forgets the VMs that are prepared no more.
fn forget_others(state: &mut State) {
    if state.prepared.orders_due {
        state.prepared.vms.retain(|vm, _| state.store.prepared(vm).is_some());
    }
}

/// What racks must know of the rounds: each source's crossing, and the hosts that receive.
fn in_rack_views(state: &State) -> BTreeSet<(HostName, Option<Crossing>)> {
    let ends = |it: &LiveRound| {
        [(it.step.source.clone(), Some(it.crossing)), (it.step.target.clone(), None)]
    };
    state.prepared.rounds.values().flat_map(ends).collect()
}
