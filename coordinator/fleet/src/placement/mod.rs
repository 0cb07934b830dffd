//! Placement of VMs; [`Spread`] spreads them by free memory, other planners implement [`Placer`].

mod admission;
mod rules;
mod surplus;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use rackferry_model::{HostName, VmName, counted_as};
use thiserror::Error;

pub use admission::{Demand, Room, lacking, take_devices};
pub use rules::{Doubt, Quota, Rules, SoftGroup};
pub use surplus::{Member, surplus};

pub(crate) use admission::{Obstacle, add_devices};
pub(crate) use rules::no_target;

/// There is no place for every VM.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Unplaceable {
    /// They have not the memory.
    #[error(transparent)]
    DoesNotFit(#[from] DoesNotFit),
    /// Hosts have the memory, and each has a VM that another one must not share it with.
    #[error(transparent)]
    KeptApart(#[from] KeptApart),
    /// Hosts have the memory, and none has a device that is free.
    #[error(transparent)]
    NoDevice(#[from] NoDevice),
    /// Hosts have the memory, and the rules of its manager keep this VM from them.
    #[error("VM {0}: {1}")]
    Ruled(VmName, String),
}

/// A VM needs a device, and no host has one that is free.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "no host with room for VM {vm} has enough free devices of the kind {kind}: name more targets, or leave VMs with such devices out"
)]
pub struct NoDevice {
    /// The first VM without a place.
    pub vm: VmName,
    pub kind: String,
}

/// VMs of one group would have to share a host.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "anti-affinity group {group}: no host is left for VM {vm}; {}, and no other host has room: name more \
     targets, or leave a VM of the group out",
    where_they_are(others)
)]
pub struct KeptApart {
    pub group: String,
    /// The first VM without a place.
    pub vm: VmName,
    /// Those that are where it would have room.
    pub others: Vec<Mate>,
}

/// Another VM of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mate {
    pub vm: VmName,
    pub host: HostName,
    /// The VM is not there yet: the same plan sends it there.
    pub comes: bool,
}

fn where_they_are(others: &[Mate]) -> String {
    let each = others.iter().map(|Mate { vm, host, comes }| {
        let is = if *comes { "goes to" } else { "is on" };
        format!("{vm} {is} {host}")
    });
    each.collect::<Vec<_>>().join(", ")
}

/// The VMs do not fit.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "not enough memory: {} {} MiB, {} {} MiB free; VM {vm} needs {} MiB, and the most that \
     one host has left is {} MiB; name more targets, or leave VMs out: --exclude",
    counted_as(vms, "VM needs", "VMs need"), mib(*needed_bytes), counted_as(hosts, "host has", "hosts have"),
    mib(*free_bytes), mib(*vm_bytes), mib(*largest_bytes)
)]
pub struct DoesNotFit {
    /// How many VMs need a place.
    pub vms: usize,
    /// How much memory they need together.
    pub needed_bytes: u64,
    /// How many hosts take VMs.
    pub hosts: usize,
    /// How much memory they have together.
    pub free_bytes: u64,
    /// The first VM without a place.
    pub vm: VmName,
    /// What it needs.
    pub vm_bytes: u64,
    /// The largest place left when its turn came.
    pub largest_bytes: u64,
}

fn mib(bytes: u64) -> u64 {
    bytes / (1 << 20)
}

/// Chooses hosts for VMs.
pub trait Placer: Send {
    /// A host for every demand, in the order of `demands`.
    fn place(&self, demands: &[Demand], rooms: &[Room]) -> Result<Vec<HostName>, Unplaceable>;
}

/// The largest VM first, each to the host with the most memory left. If that leaves no place for
/// one of a group, those of groups first: others can share what is left. VMs that their manager keeps
/// from hosts go before others, each to one of the hosts that rank best for it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Spread;

impl Placer for Spread {
    fn place(&self, demands: &[Demand], rooms: &[Room]) -> Result<Vec<HostName>, Unplaceable> {
        let mut order: Vec<&Demand> = demands.iter().collect();
        let limits = |it: &Demand| {
            it.rules.barred.len() + it.rules.doubted.len() + usize::from(it.rules.soft.is_some())
        };
        order.sort_by_key(|demand| (Reverse((limits(demand), demand.memory_bytes)), &demand.vm));
        let packed = pack(demands, rooms, &order).or_else(|refused| {
            order.sort_by_key(|it| {
                let is_single = it.group.is_none() && it.rules.quota.is_none();
                (Reverse(it.rules.barred.len()), is_single, Reverse(it.memory_bytes))
            });
            pack(demands, rooms, &order).map_err(|_| refused)
        })?;
        Ok(demands.iter().map(|demand| packed[&demand.vm].clone()).collect())
    }
}

/// Places VMs one after the other.
fn pack<'a>(
    demands: &[Demand],
    rooms: &[Room],
    order: &[&'a Demand],
) -> Result<BTreeMap<&'a VmName, HostName>, Unplaceable> {
    let mut left = rooms.to_vec();
    left.sort_by(|a, b| a.host.cmp(&b.host));
    // By what is left; of equals the first by name is the last here.
    let mut roomiest: BTreeSet<(u64, Reverse<usize>)> =
        left.iter().enumerate().map(|(n, room)| (room.free_bytes, Reverse(n))).collect();
    let mut places = BTreeMap::new();
    for demand in order {
        let with_memory = roomiest.range((demand.memory_bytes, Reverse(usize::MAX))..).rev();
        let mut fitting = with_memory.filter(|(_, Reverse(n))| left[*n].admit(demand).is_ok());
        let best = match demand.rules.ranks() {
            false => fitting.next(),
            true => fitting.min_by_key(|(_, Reverse(n))| left[*n].rank(demand)),
        };
        let Some(&found) = best else {
            return Err(refuse(demands, rooms, demand, &left));
        };
        let (_, Reverse(n)) = found;
        left[n].reserve(demand);
        roomiest.remove(&found);
        roomiest.insert((left[n].free_bytes, Reverse(n)));
        places.insert(&demand.vm, left[n].host.clone());
    }
    Ok(places)
}

fn refuse(demands: &[Demand], rooms: &[Room], first: &Demand, left: &[Room]) -> Unplaceable {
    let roomy = left.iter().filter(|room| room.free_bytes >= first.memory_bytes);
    let group = first.group.clone().unwrap_or_default();
    let was_there = |host: &HostName| {
        rooms.iter().any(|room| room.host == *host && room.groups.contains_key(&group))
    };
    let mate = |room: &Room| {
        let vm = room.groups.get(&group)?.clone();
        let host = room.host.clone();
        Some(Mate { vm, comes: !was_there(&host), host })
    };
    let others: Vec<Mate> = roomy.filter_map(mate).collect();
    if !others.is_empty() {
        return KeptApart { group, vm: first.vm.clone(), others }.into();
    }
    let roomy = left.iter().filter(|room| room.free_bytes >= first.memory_bytes);
    let rules = roomy.clone().filter_map(|room| match room.admit(first) {
        Err(Obstacle::Rule(why)) => Some(why),
        _ => None,
    });
    if let Some(why) = no_target(rules.collect()) {
        let why = format!("{why}; name other targets, or leave it where it is");
        return Unplaceable::Ruled(first.vm.clone(), why);
    }
    let mut lacks = roomy.map(|room| lacking(&room.devices, &first.devices));
    if let Some(Some(kind)) = lacks.next()
        && lacks.all(|lack| lack.is_some())
    {
        return NoDevice { vm: first.vm.clone(), kind: kind.clone() }.into();
    }
    Unplaceable::DoesNotFit(DoesNotFit {
        vms: demands.len(),
        needed_bytes: demands.iter().map(|demand| demand.memory_bytes).sum(),
        hosts: rooms.len(),
        free_bytes: rooms.iter().map(|room| room.free_bytes).sum(),
        vm: first.vm.clone(),
        vm_bytes: first.memory_bytes,
        largest_bytes: left.iter().map(|room| room.free_bytes).max().unwrap_or(0),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn demand(vm: &str, memory_bytes: u64) -> Demand {
        Demand::new(vm.into(), memory_bytes)
    }

    fn of(group: &str, vm: &str, memory_bytes: u64) -> Demand {
        Demand { group: Some(group.to_owned()), ..demand(vm, memory_bytes) }
    }

    fn room(host: &str, free_bytes: u64) -> Room {
        Room::new(host.into(), free_bytes)
    }

    #[test]
    fn spreads_over_equal_hosts() {
        let demands = [demand("a", 10), demand("b", 10), demand("c", 10), demand("d", 10)];
        let places = Spread.place(&demands, &[room("h2", 50), room("h1", 50)]);
        assert_eq!(places, Ok(vec!["h1".into(), "h2".into(), "h1".into(), "h2".into()]));
    }

    #[test]
    fn places_the_largest_first() {
        let demands = [demand("small", 10), demand("large", 40)];
        let places = Spread.place(&demands, &[room("h1", 40), room("h2", 20)]);
        assert_eq!(places, Ok(vec!["h2".into(), "h1".into()]));
    }

    #[test]
    fn says_with_numbers_what_does_not_fit() {
        let demands = [demand("a", 30 << 20), demand("b", 30 << 20)];
        let refused = Spread.place(&demands, &[room("h1", 50 << 20), room("h2", 10 << 20)]);
        let refused = refused.expect_err("60 MiB do not fit so");
        assert_eq!(
            refused.to_string(),
            "not enough memory: 2 VMs need 60 MiB, 2 hosts have 60 MiB free; VM b needs 30 MiB, \
             and the most that one host has left is 20 MiB; name more targets, or leave VMs out: --exclude"
        );
    }

    #[test]
    fn vms_of_a_group_never_share_a_host() {
        let demands = [of("db", "a", 10), of("db", "b", 10), of("web", "c", 5), of("web", "d", 5)];
        let places = Spread.place(&demands, &[room("h1", 100), room("h2", 40)]).expect("it fits");
        assert_ne!(places[0], places[1]);
        assert_ne!(places[2], places[3]);
    }

    #[test]
    fn a_group_without_hosts_is_refused_by_name() {
        let demands = [of("db", "a", 10), of("db", "b", 10), of("db", "c", 10)];
        let mut rooms = [room("h1", 50), room("h2", 50), room("h3", 5)];
        let refused = Spread.place(&demands, &rooms).expect_err("two hosts, three VMs");
        assert_eq!(
            refused.to_string(),
            "anti-affinity group db: no host is left for VM c; a goes to h1, b goes to h2, and no other host has room: name more targets, or leave a VM of the group out"
        );
        rooms[0].groups.insert("db".to_owned(), "old".into());
        let refused = Spread.place(&demands[..2], &rooms).expect_err("one of two is taken");
        assert_eq!(
            refused.to_string(),
            "anti-affinity group db: no host is left for VM b; old is on h1, a goes to h2, and no other host has room: name more targets, or leave a VM of the group out"
        );
    }

    #[test]
    fn large_vms_leave_places_for_groups() {
        // The largest first would leave h1 too little for the second of the group.
        let demands =
            [demand("x", 10), demand("y", 7), demand("z", 5), of("db", "a", 3), of("db", "b", 5)];
        let places = Spread.place(&demands, &[room("h1", 23), room("h2", 9)]).expect("it fits");
        assert_ne!(places[3], places[4]);
    }

    #[test]
    fn memory_is_what_is_missing_if_it_is() {
        let demands = [of("db", "a", 10), of("db", "b", 10)];
        let refused = Spread.place(&demands, &[room("h1", 15), room("h2", 5)]);
        assert!(matches!(refused, Err(Unplaceable::DoesNotFit(_))));
    }

    #[test]
    fn a_vm_goes_to_no_host_that_cannot_run_it() {
        let picky = Demand { avoid: ["h1".into()].into(), ..demand("a", 10) };
        let rooms = [room("h1", 100), room("h2", 20)];
        let places = Spread.place(&[picky.clone(), demand("b", 10)], &rooms);
        assert_eq!(places, Ok(vec!["h2".into(), "h1".into()]));
        assert!(Spread.place(&[picky], &rooms[..1]).is_err());
    }

    #[test]
    fn no_host_takes_nothing() {
        assert!(Spread.place(&[demand("a", 1)], &[]).is_err());
        assert_eq!(Spread.place(&[], &[]), Ok(vec![]));
    }
}
