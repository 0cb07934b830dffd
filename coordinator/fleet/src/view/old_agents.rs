//! What `doctor` says about agents of releases whose faults can harm a VM.

use std::collections::BTreeSet;

use rackferry_model::{HostName, ProblemCode, VmName};

use super::problems::{Problem, about};
use crate::{
    records::shorten,
    state::{Agent, State},
};

/// The harm that a host's agent can do to the VMs that it has now.
pub(super) fn hazard(state: &State, host: &HostName, agent: &Agent) -> Option<Problem> {
    if !agent.is_unnumbered() {
        return None;
    }
    // Dedup domains came with 0.5.
    let (cause, fix) = if agent.knows_dedup_domains {
        agent.vms.values().find(|vm| vm.is_domain())?;
        (
            "its agent is of release 0.5, which can lose a domain that leaves by post-copy".into(),
            "use no post-copy from this host until its agent is upgraded",
        )
    } else {
        let vms = Vec::from_iter(copied(state, host).into_iter().map(VmName::to_string));
        vms.first()?;
        (
            format!(
                "its agent is of release 0.4 or earlier, and stopping it now can crash the VMs \
                 whose disks it copies: {}",
                shorten(&vms)
            ),
            "before the upgrade, let their migrations end; suspend each protected one, wait a \
             minute, run rackferry unprotect VM, and resume it",
        )
    };
    Some(about(ProblemCode::AgentVersion, host, cause, fix.to_owned()))
}

/// The VMs whose disks are being copied from or to a host, by a migration or by their protection.
fn copied<'a>(state: &'a State, host: &HostName) -> BTreeSet<&'a VmName> {
    let index = state.store.index();
    let moves = index.begun_from(host).chain(index.reaching(host));
    let moving = moves.filter_map(|id| state.store.migration(id)).filter(|one| {
        state.listed_vm(&one.source, &one.vm).is_some_and(|vm| vm.copied_disk_bytes > 0)
    });
    let protected = state.store.protections().values().filter(|one| {
        one.pair.as_ref().is_some_and(|pair| [&pair.primary, &pair.backup].contains(&host))
    });
    moving.map(|one| &one.vm).chain(protected.map(|one| &one.vm)).collect()
}
