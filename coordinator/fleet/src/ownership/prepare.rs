//! The order to prepare a target, and its repetition.

use rackferry_model::{
    MigrationId,
    control::{Order, PrepareTarget},
};

use super::spec;
use crate::{records::Stage, state::State};

/// Tells the target again what it may not have heard, or may have forgotten.
pub(super) fn repeat_prepare(state: &mut State, id: MigrationId) {
    let Some((migration, _)) = state.active(id) else { return };
    let Stage::Preparing { target_boot } = &migration.stage else { return };
    let Some(boot) = state.boot_of(&migration.target) else { return };
    if boot != *target_boot {
        let stage = Stage::Preparing { target_boot: boot };
        state.store.change_migration(id, |record| record.stage = stage);
    }
    order_prepare(state, id);
}

pub(crate) fn order_prepare(state: &mut State, id: MigrationId) {
    let Some((migration, _)) = state.active(id) else { return };
    let Some(vm) = state.listed_vm(&migration.source, &migration.vm) else { return };
    let order = Order::PrepareTarget(PrepareTarget {
        migration: id,
        vm: migration.vm,
        generation: migration.generation,
        source: Some(migration.source.clone()),
        spec_toml: spec::spec_for_target(state, vm),
        cpu_properties: vm.cpu_properties.to_vec(),
        memory_bytes: migration.memory_bytes,
        options: state.options_between([&migration.source, &migration.target], migration.options),
    });
    state.tell(&migration.target, order);
}
