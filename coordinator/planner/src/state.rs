//! A solution during the search: the placement of every VM, its cost and its time.

use rackferry_fleet::RackName;

use crate::{Pace, Problem, classes::Classes, rooms::Rooms};

/// A change that saves a smaller part is none: it may be rounding.
const LEAST_GAIN: f64 = 1e-9;

/// A byte on the slowest way seems to cost this part more than one on a way that takes no time,
/// when a VM looks for a rack. That decides where nothing else does, and is no gain by itself.
pub(crate) const SLOW: f64 = 0.005;

/// Where a VM goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) rack: usize,
    pub(crate) host: usize,
}

/// Where every VM goes. Its cost is the bytes that cross between racks.
#[derive(Clone, Debug)]
pub(crate) struct State<'a> {
    classes: &'a Classes,
    pace: &'a Pace,
    /// What a byte of a VM costs in each rack: a row a VM's source.
    prices: Vec<Vec<f64>>,
    /// The lanes from there to each rack.
    ways: Vec<Vec<&'a [(usize, f64)]>>,
    /// Racks that the search may use.
    pub(crate) open: Vec<bool>,
    source_of: Vec<usize>,
    racks: usize,
    /// Bytes on each lane.
    lanes: Vec<f64>,
    /// How many VMs with a class go to a rack: a row a class.
    pins: Vec<u32>,
    places: Vec<Option<Place>>,
    /// VMs of each rack, in no order, and where each VM is in its list.
    members: Vec<Vec<u32>>,
    position: Vec<u32>,
    pub(crate) rooms: Rooms,
    cost: f64,
    /// Cells that were looked at.
    pub(crate) work: u64,
}

impl<'a> State<'a> {
    /// No VM has a place.
    pub(crate) fn new(problem: &'a Problem, classes: &'a Classes) -> Self {
        let mut sources: Vec<_> = problem.vms.iter().map(|vm| &vm.source).collect();
        sources.sort();
        sources.dedup();
        let pace = &problem.pace;
        let way = |source: &RackName, rack: &crate::Rack| {
            let way = pace.routes.get(&(source.clone(), rack.name.clone()));
            way.filter(|_| *source != rack.name).map_or(&[][..], Vec::as_slice)
        };
        let ways = |source: &RackName| problem.racks.iter().map(|rack| way(source, rack)).collect();
        let ways: Vec<Vec<_>> = sources.iter().map(|source| ways(source)).collect();
        let seconds = |way: &[(usize, f64)]| -> f64 {
            way.iter().map(|&(lane, part)| part / pace.lanes[lane].max(1.0)).sum()
        };
        let slowest =
            ways.iter().flatten().map(|way| seconds(way)).fold(f64::MIN_POSITIVE, f64::max);
        let price = |(source, ways): (&&RackName, &Vec<&[(usize, f64)]>)| {
            let racks = problem.racks.iter().zip(ways);
            let price = |(rack, way): (&crate::Rack, &&[(usize, f64)])| {
                if rack.name == **source { 0.0 } else { 1.0 + SLOW * seconds(way) / slowest }
            };
            racks.map(price).collect()
        };
        let find = |vm: &crate::Vm| sources.partition_point(|source| **source < vm.source);
        let racks = problem.racks.len();
        Self {
            classes,
            pace,
            prices: sources.iter().zip(&ways).map(price).collect(),
            ways,
            open: vec![true; racks],
            source_of: problem.vms.iter().map(find).collect(),
            racks,
            lanes: vec![0.0; pace.lanes.len()],
            pins: vec![0; classes.len() * racks],
            places: vec![None; problem.vms.len()],
            members: vec![Vec::new(); racks],
            position: vec![0; problem.vms.len()],
            rooms: Rooms::new(problem),
            cost: 0.0,
            work: 0,
        }
    }

    /// What all places cost.
    pub(crate) fn cost(&self) -> f64 {
        self.cost
    }

    pub(crate) fn racks(&self) -> usize {
        self.racks
    }

    pub(crate) fn vms(&self) -> usize {
        self.places.len()
    }

    pub(crate) fn place(&self, vm: usize) -> Option<Place> {
        self.places[vm]
    }

    /// What a VM without a place would add to the cost of each rack.
    pub(crate) fn costs(&mut self, vm: usize, costs: &mut Vec<f64>) {
        costs.clear();
        costs.resize(self.racks, self.classes.bytes_alone(vm));
        let classes = self.classes.of_vm(vm);
        self.work += (classes.len() * self.racks + self.racks) as u64;
        for &class in classes {
            let row = class as usize * self.racks;
            let bytes = self.classes.bytes(class);
            let served = self.classes.is_served_anywhere(class);
            for (rack, (cost, pins)) in
                costs.iter_mut().zip(&self.pins[row..row + self.racks]).enumerate()
            {
                let crosses = *pins == 0 && !(served && self.classes.is_served(class, rack));
                *cost += if crosses { bytes } else { 0.0 };
            }
        }
        let prices = &self.prices[self.source_of[vm]];
        costs.iter_mut().zip(prices).for_each(|(cost, price)| *cost *= price);
    }

    /// A VM goes to a host of a rack that takes it.
    pub(crate) fn put(&mut self, vm: usize, place: Place) {
        self.rooms.take(place.host, vm);
        let bytes = self.pin(vm, place.rack, true);
        self.send(vm, place.rack, bytes);
        self.places[vm] = Some(place);
        self.position[vm] = self.members[place.rack].len() as u32;
        self.members[place.rack].push(vm as u32);
    }

    /// A VM goes to a rack if one of its hosts takes it, and the lanes carry what it sends, before
    /// the deadline.
    pub(crate) fn put_in_rack(&mut self, vm: usize, rack: usize) -> bool {
        let host = self.rooms.find(rack, vm).filter(|_| self.open[rack]);
        let Some(host) = host else { return false };
        self.put(vm, Place { rack, host });
        let mut way = self.ways[self.source_of[vm]][rack].iter();
        let is_late = way.any(|&(lane, _)| self.of_lane(lane) > self.rooms.deadline);
        if is_late {
            self.take_out(vm);
        }
        !is_late
    }

    /// A VM has no place any more; returns the one it had.
    pub(crate) fn take_out(&mut self, vm: usize) -> Option<Place> {
        let place = self.places[vm].take()?;
        self.rooms.give_back(place.host, vm);
        let at = self.position[vm] as usize;
        self.members[place.rack].swap_remove(at);
        if let Some(&moved) = self.members[place.rack].get(at) {
            self.position[moved as usize] = at as u32;
        }
        let bytes = self.pin(vm, place.rack, false);
        self.send(vm, place.rack, -bytes);
        Some(place)
    }

    /// Finds other hosts in their racks for VMs, each of which takes what comes to it in this time.
    /// False if there are none: then all is as before.
    pub(crate) fn place_anew(&mut self, vms: &[usize], deadline: f64) -> bool {
        let old: Vec<Place> = vms.iter().filter_map(|&vm| self.places[vm]).collect();
        vms.iter().zip(&old).for_each(|(&vm, place)| self.rooms.give_back(place.host, vm));
        let before = std::mem::replace(&mut self.rooms.deadline, deadline);
        let mut new = Vec::new();
        for (&vm, &Place { rack, .. }) in vms.iter().zip(&old) {
            let Some(host) = self.rooms.find(rack, vm) else { break };
            self.rooms.take(host, vm);
            new.push(Place { rack, host });
        }
        self.rooms.deadline = before;
        let all_placed = new.len() == vms.len();
        if !all_placed {
            vms.iter().zip(&new).for_each(|(&vm, place)| self.rooms.give_back(place.host, vm));
            vms.iter().zip(&old).for_each(|(&vm, place)| self.rooms.take(place.host, vm));
        }
        let places = if all_placed { new } else { old };
        vms.iter().zip(places).for_each(|(&vm, place)| self.places[vm] = Some(place));
        all_placed
    }

    /// What a byte costs to a rack, from all sources together.
    pub(crate) fn price(&self, rack: usize) -> f64 {
        self.prices.iter().map(|prices| prices[rack]).sum()
    }

    /// VMs that go to a rack, in no order.
    pub(crate) fn members(&self, rack: usize) -> &[u32] {
        &self.members[rack]
    }

    /// Takes VMs out, lets `change` find other places for them, and keeps these if all have one and
    /// it costs less. Else everything is as it was.
    pub(crate) fn attempt(
        &mut self,
        vms: &[usize],
        change: impl FnOnce(&mut Self) -> bool,
    ) -> bool {
        let before = self.cost;
        let old: Vec<Option<Place>> = vms.iter().map(|&vm| self.take_out(vm)).collect();
        if change(self) && self.cost < before * (1.0 - LEAST_GAIN) {
            return true;
        }
        for &vm in vms {
            self.take_out(vm);
        }
        for (&vm, place) in vms.iter().zip(old) {
            place.into_iter().for_each(|place| self.put(vm, place));
        }
        // Not what rounding has made of it.
        self.cost = before;
        false
    }

    /// So many bytes more cross for a VM.
    fn send(&mut self, vm: usize, rack: usize, bytes: f64) {
        let source = self.source_of[vm];
        self.cost += if self.prices[source][rack] > 0.0 { bytes } else { 0.0 };
        for &(lane, part) in self.ways[source][rack] {
            self.lanes[lane] += bytes * part;
        }
    }

    /// Seconds that a lane needs.
    fn of_lane(&self, lane: usize) -> f64 {
        self.lanes[lane] / self.pace.lanes[lane].max(1.0)
    }

    /// Seconds that the slowest lane needs.
    pub(crate) fn of_lanes(&self) -> f64 {
        (0..self.lanes.len()).map(|lane| self.of_lane(lane)).fold(0.0, f64::max)
    }

    /// Seconds that the slowest lane or target host needs; 0 if that is not known.
    pub(crate) fn seconds(&self) -> f64 {
        if !self.pace.is_known() {
            return 0.0;
        }
        (0..self.racks).map(|rack| self.rooms.seconds(rack)).fold(self.of_lanes(), f64::max)
    }

    /// A VM comes to a rack or leaves it; returns the bytes that cross for it alone.
    fn pin(&mut self, vm: usize, rack: usize, comes: bool) -> f64 {
        let mut bytes = self.classes.bytes_alone(vm);
        let classes = self.classes.of_vm(vm);
        self.work += classes.len() as u64;
        for &class in classes {
            let pins = &mut self.pins[class as usize * self.racks + rack];
            let others = if comes { *pins } else { *pins - 1 };
            *pins = others + u32::from(comes);
            if others == 0 && !self.classes.is_served(class, rack) {
                bytes += self.classes.bytes(class);
            }
        }
        bytes
    }
}
