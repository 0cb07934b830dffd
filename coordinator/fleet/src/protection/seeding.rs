//! When the VMs of policies get new backups: in turns, a few at a time.

use std::collections::BTreeMap;

use rackferry_model::{HostName, VmName};

use super::{Protector, moves, place, policy};
use crate::{
    records::{MINUTE_NS, Pair, PairStage, ProtectionRecord},
    state::State,
};

const SEEDINGS: usize = 16;
/// As primary and as backup together.
const SEEDINGS_PER_HOST: usize = 2;
/// A seeding that takes longer keeps no other waiting.
const TURN_NS: u64 = 30 * MINUTE_NS;
/// Each search looks at all hosts.
const SEARCHES_PER_TICK: usize = 8;
/// Failures in a row in other racks, after which the VM's own rack is tried.
const FAR_FAILURES: usize = 3;

#[derive(Default)]
struct Seedings {
    all: usize,
    by_host: BTreeMap<HostName, usize>,
}

impl Seedings {
    fn count(&mut self, state: &State, pair: &Pair) {
        if pair.stage == PairStage::Seeding && state.now.since(pair.since) < TURN_NS {
            self.all += 1;
            for host in [&pair.primary, &pair.backup] {
                *self.by_host.entry(host.clone()).or_default() += 1;
            }
        }
    }

    fn admits(&self, host: &HostName) -> bool {
        self.all < SEEDINGS && self.by_host.get(host).is_none_or(|it| *it < SEEDINGS_PER_HOST)
    }
}

impl Protector {
    /// Begins with the VMs whose last turn is longest ago.
    pub(super) fn seed(&mut self, state: &mut State) {
        self.turns.retain(|vm, _| state.store.protections().contains_key(vm));
        let mut seedings = Seedings::default();
        state.store.pairs().for_each(|(_, pair)| seedings.count(state, pair));
        let due = state.store.protections().values().filter(|record| is_due(state, record));
        let mut due: Vec<(_, _, VmName)> = due
            .map(|it| (self.turns.get(&it.vm).copied(), it.pair.is_some(), it.vm.clone()))
            .collect();
        due.sort();
        let mut searches = 0;
        for (.., vm) in due {
            let owner = state.store.vms()[&vm].owner.clone();
            if searches == SEARCHES_PER_TICK {
                return;
            }
            if seedings.admits(&owner)
                && let Some(mut record) = policy::record(state, &vm)
            {
                searches += 1;
                self.turns.insert(vm, state.now);
                take_turn(state, &mut record, &owner, &seedings);
                record.pair.iter().for_each(|pair| seedings.count(state, pair));
                self.save(state, record);
            }
        }
    }
}

fn is_due(state: &State, record: &ProtectionRecord) -> bool {
    let Some(policy) = policy::of(state, &record.vm) else { return false };
    let needs_backup = match &record.pair {
        None => !place::pauses(state, record),
        Some(pair) => {
            // Each attempt leaves the VM without a backup for a while.
            let failures = record.failure.as_ref().map_or(0, |it| it.hosts.len());
            let has_rested = state.now.since(pair.since) >= MINUTE_NS << failures;
            pair.stage == PairStage::Protected
                && (record.mode != policy.mode || has_rested && policy::is_too_near(state, record))
                && moves::may_replace(state, record)
        }
    };
    needs_backup && policy::obstacle(state, record).is_none()
}

fn take_turn(
    state: &mut State,
    record: &mut ProtectionRecord,
    owner: &HostName,
    seedings: &Seedings,
) {
    let new_mode = policy::of(state, &record.vm).filter(|it| it.mode != record.mode).cloned();
    if let (Some(policy), Some(pair)) = (new_mode, record.pair.clone()) {
        if seedings.admits(&pair.backup) {
            moves::replace(state, record, pair.backup, "its policy has another mode");
            policy::apply(&policy, record);
        }
        return;
    }
    match search(state, record, owner, seedings) {
        Ok(Some(backup)) => moves::replace(state, record, backup, "it moves to another rack"),
        Ok(None) => {}
        Err(why) => place::explain(state, record, why),
    }
}

/// None if the VM has to wait: a busy host in another rack is better than an idle one in its own.
fn search(
    state: &State,
    record: &ProtectionRecord,
    owner: &HostName,
    seedings: &Seedings,
) -> Result<Option<HostName>, String> {
    let rack = state.rack_of(owner);
    let is_far = |host: &HostName| state.rack_of(host) != rack;
    let mut hosts = place::allowed(state, record);
    hosts.retain(|host| record.pair.is_none() || is_far(host));
    let best = place::choose(state, record, &hosts)?;
    if seedings.admits(&best) {
        return Ok(Some(best));
    }
    hosts.retain(|host| seedings.admits(host) && is_far(host) == is_far(&best));
    Ok(place::choose(state, record, &hosts).ok())
}

/// Chooses the next host after a failed seeding, within the same turn.
pub(super) fn failed(
    state: &mut State,
    record: &mut ProtectionRecord,
    pair: &Pair,
    is_refusal: bool,
) {
    if policy::obstacle(state, record).is_some() {
        return;
    }
    let rack = state.rack_of(&pair.primary);
    let is_far = |host: &HostName| state.rack_of(host) != rack;
    let last = record.failure.as_ref().and_then(|it| it.hosts.get(..FAR_FAILURES));
    if last.is_some_and(|hosts| hosts.iter().all(is_far)) {
        let mut hosts = place::allowed(state, record);
        hosts.retain(|host| !is_far(host));
        if let Ok(backup) = place::choose(state, record, &hosts) {
            record.pair = Some(place::pair_with(state, &record.vm, backup));
            return;
        }
    }
    if is_refusal {
        place::try_next(state, record);
    }
}
