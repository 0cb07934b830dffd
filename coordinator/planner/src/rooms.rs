//! Free capacity of hosts.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_fleet::{
    Devices, HostName,
    placement::{Demand, Room, lacking, take_devices},
};

use crate::{Load, Pace, Problem};

/// All hosts of all racks.
#[derive(Clone, Debug)]
pub(crate) struct Rooms {
    /// What each host can still take, by itself: it is looked through for every attempt.
    free_bytes: Vec<u64>,
    /// Numbers of groups that have a VM on each host.
    groups: Vec<BTreeSet<u32>>,
    /// How many more VMs of each group with a quota each host takes.
    quotas: Vec<Vec<u32>>,
    /// The hosts of each rack: from, to.
    racks: Vec<(usize, usize)>,
    /// What each VM needs.
    needs: Vec<Need>,
    /// Hosts that cannot run each VM, ascending.
    avoided: Vec<Vec<usize>>,
    /// Devices that each host has free.
    free_devices: Vec<Devices>,
    /// Devices that each VM needs.
    devices: Vec<Devices>,
    /// What comes to each host.
    coming: Vec<Load>,
    pace: Pace,
    /// No host takes more VMs than it can in this time, seconds.
    pub(crate) deadline: f64,
}

#[derive(Clone, Copy, Debug)]
struct Need {
    bytes: u64,
    work_bytes: u64,
    group: Option<u32>,
    quota: Option<u32>,
}

impl Rooms {
    pub(crate) fn new(problem: &Problem) -> Self {
        let mut numbers: BTreeMap<&str, u32> = BTreeMap::new();
        let mut limited: BTreeMap<&str, u32> = BTreeMap::new();
        let mut quotas: Vec<Vec<u32>> = Vec::new();
        let needs = problem.vms.iter().map(|vm| {
            let group = vm.demand.group.as_deref().map(|group| {
                let next = numbers.len() as u32;
                *numbers.entry(group).or_insert(next)
            });
            let quota = vm.demand.rules.quota.as_ref().map(|quota| {
                *limited.entry(&quota.group).or_insert_with(|| {
                    let rooms = problem.racks.iter().flat_map(|rack| &rack.rooms);
                    let left = |room: &Room| {
                        let placed = room.placed.get(&quota.group).copied().unwrap_or(0);
                        quota.left(&room.host).saturating_sub(placed)
                    };
                    quotas.push(rooms.map(left).collect());
                    quotas.len() as u32 - 1
                })
            });
            Need { bytes: vm.demand.memory_bytes, work_bytes: vm.work_bytes(), group, quota }
        });
        let needs = needs.collect();
        let mut free_bytes = Vec::new();
        let mut groups = Vec::new();
        let mut racks = Vec::new();
        for rack in &problem.racks {
            let from = free_bytes.len();
            free_bytes.extend(rack.rooms.iter().map(|room| room.free_bytes));
            let known = |group: &String| numbers.get(&**group).copied();
            groups.extend(
                rack.rooms.iter().map(|room| room.groups.keys().filter_map(known).collect()),
            );
            racks.push((from, free_bytes.len()));
        }
        let rooms = problem.racks.iter().flat_map(|rack| &rack.rooms);
        let free_devices = rooms.map(|room| room.devices.clone()).collect();
        let avoided = problem.vms.iter().map(|vm| avoided(problem, &vm.demand)).collect();
        let devices = problem.vms.iter().map(|vm| vm.demand.devices.clone()).collect();
        let coming = vec![Load::default(); free_bytes.len()];
        let pace = problem.pace.clone();
        let deadline = f64::INFINITY;
        Self {
            free_bytes,
            groups,
            quotas,
            racks,
            needs,
            avoided,
            free_devices,
            devices,
            coming,
            pace,
            deadline,
        }
    }

    /// The host of a rack that takes a VM and has the most memory left.
    pub(crate) fn find(&self, rack: usize, vm: usize) -> Option<usize> {
        let (from, to) = self.racks[rack];
        let free_bytes = &self.free_bytes[from..to];
        let need = self.needs[vm];
        // Most VMs may go anywhere, and this is where plans spend their time.
        let anywhere = need.group.is_none()
            && need.quota.is_none()
            && self.avoided[vm].is_empty()
            && self.devices[vm].is_empty()
            && self.deadline == f64::INFINITY;
        if anywhere {
            let most = free_bytes.iter().copied().max().filter(|most| *most >= need.bytes)?;
            return free_bytes.iter().position(|free| *free == most).map(|number| from + number);
        }
        let mut best: Option<(u64, usize)> = None;
        for (host, &free) in (from..to).zip(free_bytes) {
            let is_more = free >= need.bytes && best.is_none_or(|(most, _)| free > most);
            if is_more && self.admits(host, vm) {
                best = Some((free, host));
            }
        }
        best.map(|(_, host)| host)
    }

    /// A host has room for a VM, and none of its group.
    pub(crate) fn takes(&self, host: usize, vm: usize) -> bool {
        self.free_bytes[host] >= self.needs[vm].bytes && self.admits(host, vm)
    }

    /// A host can run a VM, has its devices, none of its group, and time for it.
    fn admits(&self, host: usize, vm: usize) -> bool {
        self.needs[vm].group.is_none_or(|group| !self.groups[host].contains(&group))
            && self.needs[vm].quota.is_none_or(|quota| self.quotas[quota as usize][host] > 0)
            && self.avoided[vm].binary_search(&host).is_err()
            && lacking(&self.free_devices[host], &self.devices[vm]).is_none()
            && (self.deadline == f64::INFINITY
                || self.pace.taking(self.coming[host].with(self.needs[vm].work_bytes))
                    <= self.deadline)
    }

    /// A VM comes to a host that takes it.
    pub(crate) fn take(&mut self, host: usize, vm: usize) {
        debug_assert!(self.takes(host, vm), "VM {vm} on host {host}");
        let need = self.needs[vm];
        self.free_bytes[host] -= need.bytes;
        self.groups[host].extend(need.group);
        if let Some(quota) = need.quota {
            self.quotas[quota as usize][host] -= 1;
        }
        take_devices(&mut self.free_devices[host], &self.devices[vm]);
        self.coming[host] = self.coming[host].with(need.work_bytes);
    }

    /// A VM leaves a host.
    pub(crate) fn give_back(&mut self, host: usize, vm: usize) {
        let need = self.needs[vm];
        self.free_bytes[host] += need.bytes;
        self.coming[host].vms -= 1;
        self.coming[host].bytes -= need.work_bytes;
        if let Some(group) = need.group {
            self.groups[host].remove(&group);
        }
        if let Some(quota) = need.quota {
            self.quotas[quota as usize][host] += 1;
        }
        for (kind, count) in &self.devices[vm] {
            *self.free_devices[host].entry(kind.clone()).or_default() += count;
        }
    }

    /// Memory of a rack that is left.
    pub(crate) fn free_bytes(&self, rack: usize) -> u64 {
        let (from, to) = self.racks[rack];
        self.free_bytes[from..to].iter().sum()
    }

    /// Seconds that the busiest host of a rack needs.
    pub(crate) fn seconds(&self, rack: usize) -> f64 {
        let (from, to) = self.racks[rack];
        let hosts = self.coming[from..to].iter().map(|load| self.pace.taking(*load));
        hosts.fold(0.0, f64::max)
    }

    /// Seconds that the hosts of a rack would need at least if it were evenly shared.
    pub(crate) fn even_seconds(&self, rack: usize) -> f64 {
        let (from, to) = self.racks[rack];
        let bytes: u64 = self.coming[from..to].iter().map(|load| load.bytes).sum();
        bytes as f64 / (to - from) as f64 / self.pace.host_rate
    }

    /// Memory that a VM needs.
    pub(crate) fn need(&self, vm: usize) -> u64 {
        self.needs[vm].bytes
    }

    /// The rack of a host, and its number in it.
    pub(crate) fn place_of(&self, host: usize) -> (usize, usize) {
        let rack = self.racks.partition_point(|&(_, to)| to <= host);
        (rack, host - self.racks[rack].0)
    }
}

/// Numbers of the hosts that cannot run a VM.
fn avoided(problem: &Problem, demand: &Demand) -> Vec<usize> {
    if demand.avoid.is_empty() && demand.rules.barred.is_empty() {
        return Vec::new();
    }
    let rooms = problem.racks.iter().flat_map(|rack| &rack.rooms).enumerate();
    let is_out =
        |host: &HostName| demand.avoid.contains(host) || demand.rules.barred.contains_key(host);
    rooms.filter(|(_, room)| is_out(&room.host)).map(|(number, _)| number).collect()
}
