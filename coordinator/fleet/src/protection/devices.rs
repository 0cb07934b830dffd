//! Pairs that share block devices (decision 98).
//!
//! **Invariant:** the backup loads only when its primary is known to write no more, and a pair
//! lasts while its devices may be rolled back in part.

use rackferry_model::{
    HostName, VmName,
    protection::{DeviceWriter, ReplicaState},
};

use super::verdict::Side;
use crate::{
    hosts::vouched,
    ownership::dead::is_lost_with_its_host,
    records::{Pair, PairStage, ProtectionRecord},
    state::State,
};

/// Records that a pair has devices.
pub(super) fn learn(state: &State, record: &mut ProtectionRecord) {
    if let Some(pair) = &mut record.pair
        && state.replica(&pair.backup, &record.vm, pair.session).is_some_and(|it| it.has_devices)
    {
        pair.device_writer.get_or_insert(DeviceWriter::Active);
    }
}

/// Whether the primary's QEMU may still have the pair's devices open.
pub(super) fn are_in_use(state: &State, vm: &VmName, pair: &Pair) -> bool {
    let [primary, _] = Side::both(state, vm, pair);
    pair.device_writer.is_some()
        && primary.state != Some(ReplicaState::Died)
        && !planted!(state, DeviceTrustsSilence)
}

/// [`Pair::device_writer`] for a pair that enters this stage.
pub(super) fn writer_at(
    state: &State,
    vm: &VmName,
    pair: &Pair,
    stage: PairStage,
) -> Option<DeviceWriter> {
    let [primary, _] = Side::both(state, vm, pair);
    let is_paused = primary.state == Some(ReplicaState::HandedOver)
        || planted!(state, RollbackSkipped) && pair.stage == PairStage::HandingOver;
    pair.device_writer.map(|writer| match stage {
        PairStage::Loading if is_paused => DeviceWriter::Paused,
        PairStage::Loading => DeviceWriter::Gone,
        _ => writer,
    })
}

/// A third host that does not answer, and on which somebody may have started the VM. A device does
/// not show a guest that has not written yet, so the backup waits: for its ownership (decision 167),
/// and again before its seal (decision 202).
pub(crate) fn unheard_host<'a>(state: &'a State, pair: &Pair) -> Option<&'a HostName> {
    let is_failing_over = matches!(pair.stage, PairStage::Loading | PairStage::TakenOver);
    if !is_failing_over || pair.device_writer != Some(DeviceWriter::Gone) {
        return None;
    }
    let is_third = |host: &HostName| *host != pair.primary && *host != pair.backup;
    vouched::doubted(state).find(|host| is_third(host))
}

/// The cause and the fix of [`unheard_host`].
pub(crate) fn explain_unheard(host: &HostName) -> [String; 2] {
    [
        format!(
            "its failover waits for {host}, which does not answer; somebody may have started the VM \
             there on its block devices"
        ),
        format!(
            "bring the agent of {host} back; or make sure that the VM does not run there, then: \
             rackferry cordon {host} --vouch"
        ),
    ]
}

/// The backup's host was lost before it reported the end of its rollback.
pub(crate) fn may_be_torn(state: &State, vm: &VmName, pair: &Pair) -> bool {
    let vm = state.store.vm(vm).filter(|vm| vm.owner == pair.backup);
    pair.is_rolling_back()
        && vm.is_some_and(|vm| is_lost_with_its_host(state, vm))
        && !planted!(state, RollbackGivenUp)
}

/// The cause and the fix of [`may_be_torn`].
pub(crate) fn explain_torn(vm: &VmName, pair: &Pair) -> [String; 2] {
    let host = &pair.backup;
    [
        format!("{host} was lost while it rolled the VM's block devices back"),
        format!(
            "bring {host} back to finish that; if it is lost, follow \"A block device looks empty\" \
             in the manual's recover.md, and check the guest's data after: rackferry unprotect \
             --force {vm}"
        ),
    ]
}
