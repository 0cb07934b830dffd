//! Migrations of a group's VMs: they wait for its suspension, and it waits for them.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{
    Dedup, HostName, MigrationId, VmName, WaitCode,
    control::{Hold, Order},
};

use super::{Groups, guests, suspend_group_of, suspension::Answer};
use crate::{
    ownership::reconcile::give_up,
    records::{MigrationRecord, OwnerState, Stage, SuspensionStage},
    state::{Signal, State, Wait},
};

impl Groups {
    /// The source of a move has nothing left to do before the suspension.
    pub(crate) fn awaits_group(&mut self, state: &mut State, host: &HostName, id: MigrationId) {
        let Some((migration, live)) = state.active(id) else { return };
        if migration.source != *host || !matches!(migration.stage, Stage::Started { .. }) {
            return;
        }
        live.awaits_group = true;
        let vm = &migration.vm;
        match (guests::suspension_of(state, vm), suspend_group_of(state, vm).cloned()) {
            (Some(record), _) if record.moves.contains(&id) => {
                let is_moving = record.stage == SuspensionStage::Moving;
                // Its guest may have resumed by itself while no leader could be reached.
                match is_moving.then(|| self.answer(state, record, vm)) {
                    Some(Answer::Done(_)) => let_move(state, id),
                    Some(Answer::Failed(why)) => {
                        give_up(state, id, &format!("suspension of group {}: {why}", record.group));
                    }
                    _ => state.show_wait(id, Some(self.group_wait(state, &record.group))),
                }
            }
            (_, Some(group)) => {
                state.show_wait(id, Some(self.group_wait(state, &group)));
                self.due.insert(group);
            }
            // Its label was removed meanwhile.
            (None, None) => let_move(state, id),
            (Some(_), None) => {}
        }
    }

    /// What the moves of a group wait for: a step of some guests, or else each other.
    fn group_wait(&self, state: &State, group: &str) -> Wait {
        let step = state.store.suspensions().get(group).and_then(|record| {
            let awaited = self.awaited(state, record);
            let (first, more) = awaited.split_first()?;
            let more =
                if more.is_empty() { String::new() } else { format!(" and {} more", more.len()) };
            Some(format!("{group}: {} in {first}{more}", record.step_for(first)?))
        });
        let detail = step.unwrap_or_else(|| group.to_owned());
        Wait::new(WaitCode::GroupSuspension, detail)
    }
}

/// What the source of a move does until its VM's group is suspended; none if it has no group.
pub(crate) fn hold(state: &State, migration: &MigrationRecord) -> Option<Hold> {
    let options = state.options_between([&migration.source, &migration.target], migration.options);
    // Without dedup no page would be found again.
    let seed = state.limits.groups.seed && options.dedup != Dedup::Off;
    suspend_group_of(state, &migration.vm).map(|_| Hold { seed })
}

pub(super) fn let_move(state: &mut State, id: MigrationId) {
    let Some(migration) = state.store.migration(id) else { return };
    if can_move(state, migration) {
        state.tell(&migration.source.clone(), Order::GroupSuspended(id));
        state.show_wait(id, None);
        state.raise(Signal::ActivityChanged);
    }
}

/// A suspended group waits for this move.
pub(crate) fn keeps_suspended(state: &State, id: MigrationId) -> bool {
    state.store.suspensions().values().any(|record| record.moves.contains(&id))
}

/// Moves of these VMs that have begun and go on, and whether they wait for the suspension.
pub(super) fn moves_of(
    state: &State,
    vms: &BTreeSet<VmName>,
) -> BTreeMap<MigrationId, (VmName, bool)> {
    let of = |name: &VmName| {
        let OwnerState::Moving(id) = state.store.vm(name)?.standing else { return None };
        let migration = state.store.migration(id)?;
        let is_heard = state.is_connected(&migration.source);
        let is_ready = state.live.get(&id)?.awaits_group;
        (is_heard && can_move(state, migration)).then(|| (id, (name.clone(), is_ready)))
    };
    vms.iter().filter_map(of).collect()
}

fn can_move(state: &State, migration: &MigrationRecord) -> bool {
    let live = state.live.get(&migration.id);
    !migration.cancelled && live.is_some_and(|live| live.call_off.why().is_none())
}
