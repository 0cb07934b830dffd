//! Tells each agent all its parts in preparations, whenever they change.

use std::collections::BTreeMap;

use rackferry_model::{
    DedupDomain, HostName,
    control::Order,
    preparation::{HoldOrder, Preparations, PreparedVm, Round, SendOrder},
};

use super::Preparer;
use crate::{
    ownership::racks,
    state::{LiveRound, RoundStage, State},
};

impl Preparer {
    /// An agent gets its lists once on each stream even if they are empty, so that it drops what an
    /// earlier leader has ordered.
    pub(crate) fn send_orders(&mut self, state: &mut State) {
        if !std::mem::take(&mut state.prepared.orders_due) {
            return;
        }
        self.agents.retain(|host, it| state.connection_of(host) == Some(it.connection));
        let mut all = lists(state);
        for (host, agent) in &mut self.agents {
            let mut list = all.remove(host).unwrap_or_default();
            if agent.told.as_ref() != Some(&list) {
                agent.told = Some(list.clone());
                list.holds.iter_mut().for_each(|hold| count_from_now(state, hold));
                state.tell(host, Order::Preparations(list));
            }
        }
    }
}

/// `lasts_ms` counts from the site's time 0 here, so that lists are equal while only time passes.
fn lists(state: &State) -> BTreeMap<HostName, Preparations> {
    let mut all: BTreeMap<HostName, Preparations> = BTreeMap::new();
    for record in state.store.preparations().values() {
        for (name, step) in &record.vms {
            let vm = PreparedVm {
                name: name.clone(),
                kind: step.kind,
                uuid: step.uuid.clone(),
                domain: step.domain.as_deref().map(DedupDomain::named),
            };
            let round = state.prepared.rounds.get(name);
            all.entry(step.target.clone()).or_default().holds.push(HoldOrder {
                vm: vm.clone(),
                source: step.source.clone(),
                memory_bytes: step.memory_bytes,
                lasts_ms: record.ends().map(|end| end.0 / 1_000_000),
                session: round.map(|round| round.session),
            });
            let round = round.and_then(|round| accepted(state, round));
            all.entry(step.source.clone()).or_default().sends.push(SendOrder { vm, round });
        }
    }
    all
}

fn count_from_now(state: &State, hold: &mut HoldOrder) {
    hold.lasts_ms = hold.lasts_ms.map(|end| end.saturating_sub(state.now.0 / 1_000_000));
}

/// The source hears of a round only when its target expects it.
fn accepted(state: &State, round: &LiveRound) -> Option<Round> {
    let target = racks::member(state, &round.step.target)?;
    let LiveRound { session, crossing, rate, .. } = *round;
    (round.stage != RoundStage::Offered).then_some(Round { session, crossing, target, rate })
}
