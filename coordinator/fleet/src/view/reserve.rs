//! Whether the free memory of hosts would take the VMs of those that fail.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use rackferry_model::{HostName, ProblemCode, VmName};

use super::problems::{Problem, about};
use crate::{
    hosts::{anti_affinity, places, reserve},
    records::{VmRecord, shorten},
    recovery,
    state::State,
};

/// Plays recoveries through, by memory and anti-affinity.
pub(super) struct Rehearsal<'a> {
    state: &'a State,
    largest: Vec<&'a HostName>,
    /// Free bytes, the most first.
    rooms: Vec<(u64, &'a HostName)>,
}

impl<'a> Rehearsal<'a> {
    pub(super) fn new(state: &'a State) -> Self {
        let largest: Vec<_> =
            reserve::hosts_with_share(state).into_iter().map(|it| &it.name).collect();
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
        let Down { without_memory, kept_apart } = self.play(&failed, &vms);
        let (mut causes, mut fix) = (Vec::new(), "add or uncordon hosts".to_owned());
        if !without_memory.is_empty() {
            causes.push(format!("no host has the memory for {}", shorten(&without_memory)));
            fix += ", move or shut down VMs";
        }
        if !kept_apart.is_empty() {
            let vms = shorten(&kept_apart);
            causes.push(format!("anti-affinity bars each host that has the memory for {vms}"));
            fix += ", remove the label anti_affinity";
        }
        (!causes.is_empty()).then(|| {
            let cause =
                format!("after a failure of {}, {}", shorten(&failed), causes.join(", and "));
            about(ProblemCode::ReserveShort, host, cause, fix + ", or lower recovery.reserve_hosts")
        })
    }

    /// Gives each VM in turn the host with the most free memory that its group permits.
    fn play(&self, failed: &[HostName], vms: &[&'a VmRecord]) -> Down<'a> {
        let mut barred: BTreeMap<&String, BTreeSet<HostName>> = BTreeMap::new();
        for vm in vms {
            if let Some(group) = anti_affinity::group_of(self.state, &vm.name) {
                let mates = || anti_affinity::mates_with_hosts(self.state, &vm.name).into_iter();
                barred.entry(group).or_insert_with(|| mates().flat_map(|it| it.1).collect());
            }
        }
        let needed = vms.len() + barred.values().map(BTreeSet::len).max().unwrap_or(0);
        let rooms = self.rooms.iter().filter(|(_, host)| !failed.contains(host));
        let mut rooms: BinaryHeap<_> = rooms.take(needed).copied().collect();
        let mut down = Down::default();
        for vm in vms {
            let group = anti_affinity::group_of(self.state, &vm.name);
            let barred = group.and_then(|group| barred.get_mut(group));
            let fits = |room: &(u64, &HostName)| room.0 >= vm.memory_bytes;
            let mut passed = Vec::new();
            while let Some(&room) = rooms.peek().filter(|room| fits(room))
                && barred.as_ref().is_some_and(|hosts| hosts.contains(room.1))
            {
                passed.extend(rooms.pop());
            }
            match rooms.peek_mut().filter(|room| fits(room)) {
                Some(mut room) => {
                    room.0 -= vm.memory_bytes;
                    barred.into_iter().for_each(|hosts| _ = hosts.insert(room.1.clone()));
                }
                None if passed.is_empty() => down.without_memory.push(&vm.name),
                None => down.kept_apart.push(&vm.name),
            }
            rooms.extend(passed);
        }
        down
    }
}

/// The VMs that a recovery would leave down, by cause.
#[derive(Default)]
struct Down<'a> {
    without_memory: Vec<&'a VmName>,
    kept_apart: Vec<&'a VmName>,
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
    let left = reserve::hosts_with_share(state).into_iter().map(|host| host.name.clone());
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
