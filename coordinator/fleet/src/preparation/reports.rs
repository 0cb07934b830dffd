//! What agents report of their parts in preparations.

use std::collections::BTreeMap;

use rackferry_model::{
    HostName,
    preparation::{HeldReport, PreparationReport, RoundReport},
};

use super::{Partaker, Preparer, rounds::LONGEST_PAUSE_MS};
use crate::{
    records::Moment,
    state::{RoundFailure, RoundStage, State},
};

impl Preparer {
    /// A host is believed only about the parts that it was given.
    pub(crate) fn reported(
        &mut self,
        state: &mut State,
        host: &HostName,
        report: PreparationReport,
    ) {
        let Some(connection) = state.connection_of(host) else { return };
        if !self.takes_part(state, host) {
            self.agents.insert(host.clone(), Partaker { connection, told: None });
            state.prepared.orders_due = true;
        }
        target_reported(state, host, &report.held);
        report.rounds.into_iter().for_each(|round| source_reported(state, host, round));
        self.is_due = true;
    }
}

fn target_reported(state: &mut State, host: &HostName, all: &[HeldReport]) {
    let all: BTreeMap<_, _> = all.iter().map(|held| (&held.vm, held)).collect();
    let now = state.now;
    let prepared = state.store.preparations().values().flat_map(|record| &record.vms);
    for (vm, _) in prepared.filter(|(_, step)| step.target == *host) {
        let held = all.get(vm).copied();
        let known = state.prepared.vms.entry(vm.clone()).or_default();
        let was_whole = known.fresh.is_some();
        let began = |ms: u64| Moment(now.0.saturating_sub(ms.saturating_mul(1_000_000)));
        known.fresh = held.and_then(|held| held.age_ms).map(began);
        known.held = held.map(|held| held.figures).unwrap_or_default();
        let Some(held) = held else { continue };
        let refusal = (!held.refusal.is_empty()).then(|| format!("{host}: {}", held.refusal));
        let round = state.prepared.rounds.get_mut(vm).filter(|round| round.step.target == *host);
        match (round.filter(|round| held.session == Some(round.session)), refusal) {
            (Some(round), Some(why)) => round.stage = RoundStage::Failed(why),
            (Some(round), None) if round.stage == RoundStage::Offered => {
                (round.stage, round.heard) = (RoundStage::Sending, now);
                state.prepared.orders_due = true;
            }
            // The target needed the room. To send it all again at once would be in vain.
            (None, Some(why)) if was_whole && known.fresh.is_none() => {
                let minutes = LONGEST_PAUSE_MS / 60_000;
                let why = format!("{why}; it is sent again after {minutes} min, or by `prepare`");
                known.failure = Some(RoundFailure { why, pause_ms: LONGEST_PAUSE_MS, at: now });
            }
            _ => {}
        }
    }
}

fn source_reported(state: &mut State, host: &HostName, report: RoundReport) {
    let Some(round) = state.prepared.rounds.get_mut(&report.vm) else { return };
    if (&round.step.source, round.session, &round.stage)
        != (host, report.session, &RoundStage::Sending)
    {
        return;
    }
    round.heard = state.now;
    round.stage = match report.end {
        None => RoundStage::Sending,
        Some(Ok(())) => RoundStage::Sent,
        Some(Err(why)) => RoundStage::Failed(format!("{host}: {why}")),
    };
    state.prepared.vms.entry(report.vm).or_default().figures = report.figures;
}
