//! Migrations of a group's VMs: they wait for its suspension, and it waits for them.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::control::Hold;

use super::SuspensionStage;
use super::suspension::Answer;
use crate::{
    Dedup, Fleet, HostName, MigrationId, MigrationRecord, Order, Stage, Standing, VmName, Wait,
    WaitCode,
};

impl Fleet {
    /// What the source of a move does until its VM's group is suspended; none if it has no group.
    pub(crate) fn hold(&self, migration: &MigrationRecord) -> Option<Hold> {
        // Without dedup no page would be found again.
        let seed = self.limits.groups.seed && migration.options.dedup != Dedup::Off;
        self.suspend_group_of(&migration.vm).map(|_| Hold { seed })
    }

    /// The source of a move has nothing left to do before the suspension.
    pub(crate) fn awaits_group(&mut self, host: &HostName, id: MigrationId) {
        let Some((migration, live)) = self.active(id) else { return };
        if migration.source != *host || !matches!(migration.stage, Stage::Started { .. }) {
            return;
        }
        live.awaits_group = true;
        let vm = &migration.vm;
        match (self.suspension_of(vm), self.suspend_group_of(vm).cloned()) {
            (Some(record), _) if record.moves.contains(&id) => {
                let is_moving = record.stage == SuspensionStage::Moving;
                // Its guest may have resumed by itself while no leader could be reached.
                match is_moving.then(|| self.answer(record, vm)) {
                    Some(Answer::Done(_)) => self.let_move(id),
                    Some(Answer::Failed(why)) => {
                        self.give_up(id, &format!("suspension of group {}: {why}", record.group));
                    }
                    _ => self.show_wait(id, Some(self.group_wait(&record.group))),
                }
            }
            (_, Some(group)) => {
                self.show_wait(id, Some(self.group_wait(&group)));
                self.groups.due.insert(group);
            }
            // Its label was removed meanwhile.
            (None, None) => self.let_move(id),
            (Some(_), None) => {}
        }
    }

    /// What the moves of a group wait for: a step of some guests, or else each other.
    fn group_wait(&self, group: &str) -> Wait {
        let step = self.store.suspensions().get(group).and_then(|record| {
            let awaited = self.awaited(record);
            let (first, more) = awaited.split_first()?;
            let more =
                if more.is_empty() { String::new() } else { format!(" and {} more", more.len()) };
            Some(format!("{group}: {} in {first}{more}", record.step_for(first)?))
        });
        let detail = step.unwrap_or_else(|| group.to_owned());
        Wait { code: WaitCode::GroupSuspension, detail, limit: 0, used: 0 }
    }

    pub(super) fn let_move(&mut self, id: MigrationId) {
        let Some(migration) = self.store.migrations().get(&id) else { return };
        if self.can_move(migration) {
            self.tell(&migration.source.clone(), Order::GroupSuspended(id));
            self.show_wait(id, None);
            self.scheduling.review_rates();
        }
    }

    /// A suspended group waits for this move.
    pub(crate) fn keeps_suspended(&self, id: MigrationId) -> bool {
        self.store.suspensions().values().any(|record| record.moves.contains(&id))
    }

    /// Moves of these VMs that have begun and go on, and whether they wait for the suspension.
    pub(super) fn moves_of(&self, vms: &BTreeSet<VmName>) -> BTreeMap<MigrationId, (VmName, bool)> {
        let of = |name: &VmName| {
            let Standing::Moving(id) = self.store.vms().get(name)?.standing else { return None };
            let migration = self.store.migrations().get(&id)?;
            let is_heard = self.ownership.agents().contains_key(&migration.source);
            let is_ready = self.live.get(&id)?.awaits_group;
            (is_heard && self.can_move(migration)).then(|| (id, (name.clone(), is_ready)))
        };
        vms.iter().filter_map(of).collect()
    }

    fn can_move(&self, migration: &MigrationRecord) -> bool {
        let live = self.live.get(&migration.id);
        !migration.cancelled && live.is_some_and(|live| live.call_off.why().is_none())
    }

    /// Ends a move that has not committed.
    pub(super) fn give_up(&mut self, id: MigrationId, why: &str) {
        let Some((migration, live)) = self.active(id) else { return };
        match migration.stage {
            Stage::Preparing { .. } => {
                live.reason = Some(why.to_owned());
                self.roll_back(id);
            }
            Stage::Started { .. } => {
                let standing = self.store.vms().get(&migration.vm).map(|vm| vm.standing);
                if standing == Some(Standing::Moving(id)) {
                    self.call_off(id, why);
                }
            }
            _ => {}
        }
    }
}
