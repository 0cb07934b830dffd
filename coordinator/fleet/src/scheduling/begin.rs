//! Start of migrations: the VM is reserved, the target prepares, the source starts.

use rackferry_model::{
    Crossing, EvacuationId, HostName, MigrationId,
    control::{Order, StartSource},
};

use super::Scheduling;
use crate::{
    groups::moves,
    hosts::anti_affinity,
    ownership::{prepare, racks},
    records::{Delegation, OwnerState, Stage},
    state::{Session, Signal, Source, State, Target},
};

impl Scheduling {
    /// Reserves the VM for a target and tells that to prepare.
    pub(super) fn prepare(&mut self, state: &mut State, id: MigrationId, target: HostName) {
        let (Some(target_boot), Some((migration, _))) = (state.boot_of(&target), state.active(id))
        else {
            return;
        };
        let crossing = if target == migration.target {
            migration.crossing
        } else {
            crossing(state, migration.evacuation, &migration.source, &target)
        };
        let stage = match migration.managed {
            Some(_) => Stage::Managed(Delegation::Due),
            None => Stage::Preparing { target_boot },
        };
        let generation = state.store.next();
        let now = state.now;
        let elsewhere = target != migration.target;
        state.store.change_migration(id, |record| {
            record.target = target.clone();
            record.crossing = crossing;
            (record.generation, record.stage) = (generation, stage);
            record.started = Some(now);
        });
        if elsewhere {
            self.free_room(&migration.target);
        }
        if elsewhere || anti_affinity::group_of(state, &migration.vm).is_some() {
            self.tighten(state, &target);
        }
        if let Some(live) = state.live.get_mut(&id) {
            live.source = Source::Runs;
        }
        state.show_wait(id, None);
        if migration.managed.is_none() {
            state.store.change_vm(&migration.vm, |vm| vm.standing = OwnerState::Moving(id));
            prepare::order_prepare(state, id);
        }
    }

    /// Tells the source to start, once the target waits and the source is there.
    pub(super) fn start_source(&mut self, state: &mut State, id: MigrationId) {
        let Some((migration, live)) = state.active(id) else { return };
        let Stage::Preparing { target_boot } = migration.stage.clone() else { return };
        if !live.ready || live.source != Source::Runs || live.target != Target::Paused {
            return;
        }
        let (Some(source_boot), Some(target)) =
            (state.boot_of(&migration.source), racks::member(state, &migration.target))
        else {
            return;
        };
        if let Some(live) = state.live.get_mut(&id) {
            live.source = Source::Moving;
            live.session = Session::Unheard;
        }
        let stage = Stage::Started { source_boot, target_boot };
        state.store.change_migration(id, |record| record.stage = stage);
        let rate = self.first_rate(state, id);
        let options = self.options(state, &migration);
        let hold = moves::hold(state, &migration);
        state.raise(Signal::SourceStarted(migration.vm.clone()));
        let order = Order::StartSource(StartSource {
            migration: id,
            vm: migration.vm,
            generation: migration.generation,
            crossing: migration.crossing,
            target,
            options,
            rate,
            hold,
        });
        state.tell(&migration.source, order);
    }
}

/// The crossing between two hosts' racks in an evacuation; a single move has its own.
pub(crate) fn crossing(
    state: &mut State,
    evacuation: Option<EvacuationId>,
    source: &HostName,
    target: &HostName,
) -> Crossing {
    let from = state.rack_of(source);
    let to = state.rack_of(target);
    let known = evacuation.and_then(|id| state.store.index().crossing(id, from, to));
    known.unwrap_or_else(|| state.store.next())
}
