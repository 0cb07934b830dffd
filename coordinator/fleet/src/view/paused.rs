//! A protected domain that libvirt has left paused (decision 129).
//!
//! libvirt takes a checkpoint for its user's pause. So a migration, save, snapshot or dump that begins
//! in one leaves the domain paused, and reports success.

use rackferry_model::{ProblemCode, RunState};

use super::problems::{Problem, about};
use crate::{
    ownership::astray,
    records::{PairStage, ProtectionRecord},
    state::State,
};

/// A domain whose pair has a checkpoint is reported when that is outdated.
pub(super) fn problem(state: &State, record: &ProtectionRecord) -> Option<Problem> {
    let vm = &record.vm;
    let has_checkpoint = record.pair.as_ref().is_some_and(|pair| pair.stage != PairStage::Seeding);
    let host = &state.store.vm(vm).filter(|_| record.is_wanted && !has_checkpoint)?.owner;
    let copy = state.listed_vm(host, vm)?;
    // Another copy, or a backup that may have taken over, is a problem with its own advice.
    let is_alone = || {
        astray::alive_beside(state, vm, &[host]).is_none() && record.open_orphans().next().is_none()
    };
    if !copy.is_domain()
        || copy.run_state != RunState::Paused
        || copy.migration.is_some()
        || !is_alone()
    {
        return None;
    }
    let cause = "it is paused, and cannot get a backup until it runs. virsh migrate, save, dump and \
                 snapshot-create leave a protected domain paused if they begin in a checkpoint";
    let fix = format!(
        "unless somebody has suspended it on purpose, or virsh domblkerror {vm} shows an error, on \
         {host}: virsh resume {vm}"
    );
    let problem = about(ProblemCode::Unprotected, host, cause.to_owned(), fix);
    Some(Problem { vm: Some(vm.clone()), ..problem })
}
