//! Whether the free memory of hosts would take the VMs of those that fail.

use std::{cmp::Reverse, collections::BinaryHeap};

use rackferry_model::{HostName, ProblemCode};

use super::problems::{Problem, about};
use crate::{
    hosts::{anti_affinity, places, reserve},
    records::{VmRecord, shorten},
    recovery,
    state::State,
};

/// Plays recoveries through, by memory alone.
pub(super) struct Rehearsal<'a> {
    state: &'a State,
    largest: Vec<&'a HostName>,
    /// Free bytes, the most first.
    rooms: Vec<(u64, &'a HostName)>,
}

impl<'a> Rehearsal<'a> {
    pub(super) fn new(state: &'a State) -> Self {
        let largest: Vec<_> = reserve::keepers(state).into_iter().map(|it| &it.name).collect();
        let rooms = largest.iter().map(|&it| (anti_affinity::room_bytes(state, it, None), it));
        let mut rooms: Vec<_> = rooms.collect();
        rooms.sort_by_key(|(bytes, _)| Reverse(*bytes));
        Self { state, largest, rooms }
    }

    /// If this host fails, and the largest others with it.
    pub(super) fn problem(&self, host: &HostName) -> Option<Problem> {
        let state = self.state;
        let more = (state.limits.recovery.reserve_hosts as usize).checked_sub(1)?;
        let others = self.largest.iter().copied().filter(|it| *it != host).take(more);
        let failed: Vec<HostName> = [host].into_iter().chain(others).cloned().collect();
        let mut vms = to_restart(state, &failed);
        vms.sort_by_cached_key(|vm| recovery::rank(state, &vm.name));
        let rooms = self.rooms.iter().filter(|(_, host)| !failed.contains(host));
        let mut rooms: BinaryHeap<u64> = rooms.take(vms.len()).map(|(bytes, _)| *bytes).collect();
        let mut down = Vec::new();
        for vm in vms {
            match rooms.peek_mut().filter(|most| **most >= vm.memory_bytes) {
                Some(mut most) => *most -= vm.memory_bytes,
                None => down.push(&vm.name),
            }
        }
        (!down.is_empty()).then(|| {
            let (failed, down) = (shorten(&failed), shorten(&down));
            let cause = format!("after a failure of {failed}, no host has the memory for {down}");
            let fix =
                "add or uncordon hosts, move or shut down VMs, or lower recovery.reserve_hosts";
            about(ProblemCode::ReserveShort, host, cause, fix.to_owned())
        })
    }
}

/// A backup has its memory already.
fn to_restart<'a>(state: &'a State, failed: &[HostName]) -> Vec<&'a VmRecord> {
    let mut vms = state.owned_by(failed);
    vms.retain(|vm| {
        vm.is_restartable()
            && state.store.pair(&vm.name).is_none_or(|pair| failed.contains(&pair.backup))
    });
    vms
}

/// A warning if the site is short of its reserve once these racks and hosts are emptied.
pub(crate) fn warning_without(state: &State, sources: &[String]) -> Option<String> {
    let failures = Some(state.limits.recovery.reserve_hosts as usize).filter(|it| *it > 0)?;
    // The request itself is refused for an unknown place.
    let emptied = places::resolve(state, sources).ok()?;
    let left = reserve::keepers(state).into_iter().map(|host| host.name.clone());
    let left: Vec<_> = left.filter(|host| !emptied.contains(host)).collect();
    let (failed, others) = left.split_at(failures.min(left.len()));
    let vms = state.owned_by(&emptied).into_iter().chain(to_restart(state, failed));
    let needed = vms.map(|vm| vm.memory_bytes).fold(0, u64::saturating_add);
    let rooms = others.iter().map(|host| anti_affinity::room_bytes(state, host, None));
    let mib = rooms.fold(needed, u64::saturating_sub).div_ceil(1 << 20);
    (mib > 0).then(|| {
        format!(
            "without {}, the site is {mib} MiB short of recovery.reserve_hosts: VMs may stay down \
             if another host fails",
            shorten(sources)
        )
    })
}
