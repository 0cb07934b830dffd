//! Plans keep the targets that were prepared, as far as these still take their VMs.

use std::collections::BTreeMap;

use rackferry_model::{Dedup, HostName, VmName};

use super::survey::{Leaving, Survey};
use crate::state::State;

/// Where the content of a VM has been sent ahead to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreparedAt {
    pub target: HostName,
    /// The time since its last whole round began; none if the target has no whole one.
    pub age_ms: Option<u64>,
    /// The memory that this round has left to the evacuation.
    pub skipped_bytes: u64,
}

impl PreparedAt {
    /// All content of a VM, as it was so long ago.
    pub const fn whole(target: HostName, age_ms: u64) -> Self {
        Self { target, age_ms: Some(age_ms), skipped_bytes: 0 }
    }
}

/// The prepared target of each VM of a survey that gets it.
#[derive(Clone, Debug)]
pub struct KeptTargets(Vec<Option<HostName>>);

impl KeptTargets {
    /// The hosts of all VMs, given those of the others.
    pub fn with(&self, others: Vec<HostName>) -> Vec<HostName> {
        let mut others = others.into_iter();
        self.0.iter().filter_map(|kept| kept.clone().or_else(|| others.next())).collect()
    }
}

/// What is prepared of these VMs. A migration without deduplication has no use for it.
pub(super) fn prepared_of(state: &State, vms: &[Leaving]) -> BTreeMap<VmName, PreparedAt> {
    let vms = vms.iter().filter(|one| one.manner.options.dedup != Dedup::Off);
    let of = |one: &Leaving| {
        let vm = &one.demand.vm;
        let mut at = prepared_at(state, vm)?;
        // A round is whole without the disks that it may not read, such as encrypted ones.
        let holds_blocks = state.prepared.vms.get(vm).is_some_and(|it| it.held.disk_bytes > 0);
        at.age_ms = at.age_ms.filter(|_| one.disk_bytes == 0 || holds_blocks);
        Some((vm.clone(), at))
    };
    vms.filter_map(of).collect()
}

/// None also if rounds fail, and have brought nothing to the target.
pub(super) fn prepared_at(state: &State, vm: &VmName) -> Option<PreparedAt> {
    let (_, step) = state.store.prepared(vm)?;
    let known = state.prepared.vms.get(vm);
    if known.is_some_and(|it| it.failure.is_some() && it.held == Default::default()) {
        return None;
    }
    let age_ms = known.and_then(|it| it.fresh).map(|at| state.now.since(at) / 1_000_000);
    let skipped_bytes = known.map_or(0, |it| it.skipped_bytes);
    Some(PreparedAt { target: step.target.clone(), age_ms, skipped_bytes })
}

impl Survey {
    /// Gives VMs their prepared targets, and returns the survey of the others. If those would find
    /// no place, fewer VMs keep theirs: a preparation never makes an evacuation impossible. None if
    /// no VM keeps its target.
    pub fn around_prepared(&self) -> Option<(KeptTargets, Self)> {
        let mut most = self.prepared.len();
        while most > 0 {
            let (kept, rest) = self.keeping(most);
            let count = self.leaving.len() - rest.leaving.len();
            if count > 0 && rest.spread().is_ok() {
                return Some((kept, rest));
            }
            most = count * 3 / 4;
        }
        None
    }

    /// A host for each VM: the prepared one, or else one by free memory.
    pub(super) fn spread_around_prepared(&self) -> Option<Vec<HostName>> {
        let (kept, rest) = self.around_prepared()?;
        Some(kept.with(rest.spread().ok()?))
    }

    /// At most so many VMs keep their targets.
    fn keeping(&self, mut most: usize) -> (KeptTargets, Self) {
        let numbers: BTreeMap<&HostName, usize> =
            self.rooms.iter().enumerate().map(|(number, (_, room))| (&room.host, number)).collect();
        let mut rest = self.clone();
        rest.prepared.clear();
        let mut kept = Vec::new();
        for one in std::mem::take(&mut rest.leaving) {
            let at = self.prepared.get(&one.demand.vm).filter(|_| most > 0);
            let number = at.and_then(|at| numbers.get(&at.target)).copied();
            match number.filter(|&number| rest.rooms[number].1.admit(&one.demand).is_ok()) {
                Some(number) => {
                    let (rack, room) = &mut rest.rooms[number];
                    room.reserve(&one.demand);
                    kept.push(Some(room.host.clone()));
                    rest.residents.entry(rack.clone()).or_default().push(one.demand.vm);
                    most -= 1;
                }
                None => {
                    kept.push(None);
                    rest.leaving.push(one);
                }
            }
        }
        (KeptTargets(kept), rest)
    }
}
