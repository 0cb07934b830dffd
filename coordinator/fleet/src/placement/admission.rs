//! The one rule for "may this VM go to that host?". Dispatch, placement, plan files, restores and
//! batches differ only in what they count as promised to others, and in how they name an obstacle.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use rackferry_model::{HostName, VmName, control::Devices};

use super::Rules;

/// A VM that needs a place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Demand {
    pub vm: VmName,
    /// Guest memory.
    pub memory_bytes: u64,
    /// The group whose VMs must not share a host, if it is in one.
    pub group: Option<String>,
    /// Hosts that cannot run it: a network or a disk is missing there.
    pub avoid: BTreeSet<HostName>,
    /// Devices of its host that it has.
    pub devices: Devices,
    /// Those of its manager.
    pub rules: Rules,
}

impl Demand {
    /// A VM that needs nothing but memory.
    pub fn new(vm: VmName, memory_bytes: u64) -> Self {
        Self {
            vm,
            memory_bytes,
            group: None,
            avoid: BTreeSet::new(),
            devices: Devices::new(),
            rules: Rules::default(),
        }
    }
}

/// A host that takes VMs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Room {
    pub host: HostName,
    /// What it can still take: reservations of moves in flight and its headroom are off already.
    pub free_bytes: u64,
    /// Groups that have a VM there, or on its way to it.
    pub groups: BTreeMap<String, VmName>,
    /// Devices that no VM has, nor one on its way to it.
    pub devices: Devices,
    /// How many VMs of each of a manager's groups the plan at hand has placed there.
    pub placed: BTreeMap<Arc<str>, u32>,
}

/// A kind of which there are not as many free as are needed.
pub fn lacking<'a>(free: &Devices, needed: &'a Devices) -> Option<&'a String> {
    let few = |(kind, needed): &(&String, &u32)| free.get(*kind).unwrap_or(&0) < *needed;
    needed.iter().find(few).map(|(kind, _)| kind)
}

/// What keeps a VM from a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// The host is among those that cannot run it.
    Unfit,
    /// This rule of its manager.
    Rule(Arc<str>),
    /// Another VM of its anti-affinity group is there, or comes there.
    KeptApart { group: String, mate: VmName },
    /// In bytes.
    Memory { needed: u64, left: u64 },
    /// Too few of this kind are free.
    Devices(String),
}

impl Obstacle {
    pub(crate) fn explain(&self, host: &HostName) -> String {
        match self {
            Self::Unfit => format!("{host} cannot run it"),
            Self::Rule(why) => format!("its manager would refuse {host}: {why}"),
            Self::KeptApart { group, mate } => {
                format!("anti-affinity group {group}: VM {mate} is on {host}")
            }
            Self::Memory { needed, left } => {
                format!("it needs {} MiB, {host} has {} MiB left", needed >> 20, left >> 20)
            }
            Self::Devices(kind) => format!("{host} has too few devices of the kind {kind} left"),
        }
    }
}

pub(crate) fn add_devices(sum: &mut Devices, more: Devices) {
    for (kind, count) in more {
        let sum = sum.entry(kind).or_default();
        *sum = sum.saturating_add(count);
    }
}

/// Takes devices off those that are free.
pub fn take_devices(free: &mut Devices, needed: &Devices) {
    for (kind, count) in needed {
        if let Some(free) = free.get_mut(kind) {
            *free = free.saturating_sub(*count);
        }
    }
}

impl Room {
    /// A host without devices or VMs of anti-affinity groups.
    pub fn new(host: HostName, free_bytes: u64) -> Self {
        Self {
            host,
            free_bytes,
            groups: BTreeMap::new(),
            devices: Devices::new(),
            placed: BTreeMap::new(),
        }
    }

    fn mates_placed(&self, demand: &Demand) -> u32 {
        demand.rules.group().and_then(|group| self.placed.get(group)).copied().unwrap_or(0)
    }

    /// See [`Rules::rank`].
    pub(crate) fn rank(&self, demand: &Demand) -> (u64, i64) {
        demand.rules.rank(&self.host, self.mates_placed(demand))
    }

    /// Whether the host takes a VM beside all that is reserved there.
    pub(crate) fn admit(&self, demand: &Demand) -> Result<(), Obstacle> {
        if demand.avoid.contains(&self.host) {
            return Err(Obstacle::Unfit);
        }
        if let Some(why) = demand.rules.against(&self.host, self.mates_placed(demand)) {
            return Err(Obstacle::Rule(why));
        }
        if let Some(group) = &demand.group
            && let Some(mate) = self.groups.get(group).filter(|mate| **mate != demand.vm)
        {
            return Err(Obstacle::KeptApart { group: group.clone(), mate: mate.clone() });
        }
        if self.free_bytes < demand.memory_bytes {
            return Err(Obstacle::Memory { needed: demand.memory_bytes, left: self.free_bytes });
        }
        lacking(&self.devices, &demand.devices)
            .map_or(Ok(()), |kind| Err(Obstacle::Devices(kind.clone())))
    }

    /// Promises a VM what it needs, as far as that is there.
    pub(crate) fn reserve(&mut self, demand: &Demand) {
        self.free_bytes = self.free_bytes.saturating_sub(demand.memory_bytes);
        take_devices(&mut self.devices, &demand.devices);
        if let Some(group) = demand.rules.group() {
            *self.placed.entry(group.clone()).or_default() += 1;
        }
        if let Some(group) = &demand.group {
            self.groups.entry(group.clone()).or_insert_with(|| demand.vm.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_reserved_is_not_promised_again() {
        let gpu = || Devices::from([("gpu".to_owned(), 1)]);
        let mut room = Room { devices: gpu(), ..Room::new("h".into(), 3) };
        let mut demand = Demand {
            vm: "a".into(),
            memory_bytes: 2,
            group: Some("db".into()),
            avoid: BTreeSet::new(),
            devices: gpu(),
            rules: Rules::default(),
        };
        assert_eq!(room.admit(&demand), Ok(()));
        room.reserve(&demand);
        demand.vm = "b".into();
        let apart = Obstacle::KeptApart { group: "db".into(), mate: "a".into() };
        assert_eq!(room.admit(&demand), Err(apart));
        demand.group = None;
        assert_eq!(room.admit(&demand), Err(Obstacle::Memory { needed: 2, left: 1 }));
        demand.memory_bytes = 1;
        assert_eq!(room.admit(&demand), Err(Obstacle::Devices("gpu".into())));
        demand.devices.clear();
        assert_eq!(room.admit(&demand), Ok(()));
    }
}
