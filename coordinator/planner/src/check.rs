//! Independent check of solutions. It shares no code with the planner: it reads the original
//! problem and counts sample by sample.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_fleet::{
    HostName, RackName, VmName,
    placement::{Demand, Placer, Room, Spread},
};

use crate::{Cost, Problem, Solution};

/// How far a figure may be off that was counted at another threshold.
const TOLERANCE: f64 = 0.01;

/// A plan may take this much longer if it sends less.
const SLOWER: f64 = 1.03;
/// A plan must be this much faster if it sends more.
const FASTER: f64 = 1.01;

/// Something that is wrong with a solution.
#[derive(Clone, Debug, PartialEq)]
pub enum Fault {
    /// There are not as many places, or costs, as VMs.
    Incomplete {
        /// VMs of the problem.
        vms: usize,
        /// Places of the solution.
        places: usize,
        /// Costs of the solution.
        costs: usize,
    },
    /// A VM goes to a host that takes none, does not exist, or cannot run it.
    NoTarget(VmName, HostName),
    /// A host has not the memory.
    TooFull {
        host: HostName,
        /// What it can take, bytes.
        free: u64,
        /// What comes to it, bytes.
        needed: u64,
    },
    /// A host has not the devices of this kind.
    Devices(HostName, String),
    /// More VMs of a group share a host than may.
    Together(HostName, String),
    /// A VM has no turn, or two.
    Turns(VmName),
    /// A VM moves before one that should be first.
    OutOfOrder(VmName, VmName),
    /// The bytes that cross are not as the solution says.
    Bytes {
        /// What it says.
        said: f64,
        counted: f64,
    },
    /// What VMs cost one by one is not what all cost.
    Sum {
        said: f64,
        /// One by one.
        counted: f64,
    },
    /// The slowest link or host does not need as long as the solution says.
    Seconds {
        /// What it says.
        said: f64,
        counted: f64,
    },
    /// More crosses than with spread-by-memory, and that makes it no faster.
    WorseThanSpread {
        /// Bytes of the solution.
        bytes: f64,
        /// Bytes of spread-by-memory.
        spread: f64,
    },
    /// Links or hosts need longer than with spread-by-memory, and bytes are not preferred.
    SlowerThanSpread {
        /// Seconds of the solution.
        seconds: f64,
        /// Seconds of spread-by-memory.
        spread: f64,
    },
    /// Less crosses than is possible.
    BelowBound {
        /// Bytes of the solution.
        bytes: f64,
        /// The least that is possible, as it says.
        bound: f64,
    },
}

/// Everything that is wrong with a solution; nothing if it may be used.
pub fn check(problem: &Problem, solution: &Solution) -> Vec<Fault> {
    let vms = problem.vms.len();
    let places = solution.hosts.len();
    let costs = solution.costs.len();
    if places != vms || costs != vms {
        return vec![Fault::Incomplete { vms, places, costs }];
    }
    let mut faults = hosts(problem, solution);
    faults.extend(turns(problem, solution));
    faults.extend(bytes(problem, solution));
    faults
}

fn hosts(problem: &Problem, solution: &Solution) -> Vec<Fault> {
    let rooms = problem.racks.iter().flat_map(|rack| &rack.rooms);
    let rooms: BTreeMap<&HostName, &Room> = rooms.map(|room| (&room.host, room)).collect();
    let mut coming: BTreeMap<&HostName, Vec<&Demand>> = BTreeMap::new();
    let mut faults = Vec::new();
    for (vm, host) in problem.vms.iter().zip(&solution.hosts) {
        let is_barred = vm.demand.avoid.contains(host) || vm.demand.rules.barred.contains_key(host);
        if rooms.contains_key(host) && !is_barred {
            coming.entry(host).or_default().push(&vm.demand);
        } else {
            faults.push(Fault::NoTarget(vm.demand.vm.clone(), host.clone()));
        }
    }
    for (host, demands) in coming {
        let needed = demands.iter().map(|demand| demand.memory_bytes).sum();
        let free = rooms[host].free_bytes;
        if needed > free {
            faults.push(Fault::TooFull { host: host.clone(), free, needed });
        }
        let mut devices: BTreeMap<&String, u32> = BTreeMap::new();
        for (kind, count) in demands.iter().flat_map(|demand| &demand.devices) {
            *devices.entry(kind).or_default() += count;
        }
        let few = |(kind, needed): &(&String, u32)| rooms[host].devices.get(*kind) < Some(needed);
        let few = devices.into_iter().filter(few);
        faults.extend(few.map(|(kind, _)| Fault::Devices(host.clone(), kind.clone())));
        let mut members: BTreeMap<&str, u32> = BTreeMap::new();
        for quota in demands.iter().filter_map(|demand| demand.rules.quota.as_ref()) {
            let there = quota.taken.get(host).copied().unwrap_or(0);
            let count = members.entry(&quota.group).or_insert(there);
            *count += 1;
            if *count > quota.per_host {
                faults.push(Fault::Together(host.clone(), quota.group.to_string()));
            }
        }
        let mut groups: BTreeSet<&String> = rooms[host].groups.keys().collect();
        for group in demands.iter().filter_map(|demand| demand.group.as_ref()) {
            if !groups.insert(group) {
                faults.push(Fault::Together(host.clone(), group.clone()));
            }
        }
    }
    faults
}

fn turns(problem: &Problem, solution: &Solution) -> Vec<Fault> {
    let name = |vm: usize| problem.vms[vm].demand.vm.clone();
    let mut turns = vec![0; problem.vms.len()];
    for &vm in &solution.order {
        match turns.get_mut(vm) {
            Some(count) => *count += 1,
            None => return vec![Fault::Turns(format!("number {vm}").as_str().into())],
        }
    }
    let wrong = (0..turns.len()).filter(|&vm| turns[vm] != 1);
    let mut faults: Vec<Fault> = wrong.map(|vm| Fault::Turns(name(vm))).collect();
    let rank = |vm: usize| (problem.vms[vm].is_last, problem.vms[vm].priority);
    let pairs = solution.order.windows(2).filter(|pair| rank(pair[0]) > rank(pair[1]));
    faults.extend(pairs.map(|pair| Fault::OutOfOrder(name(pair[0]), name(pair[1]))));
    faults
}

fn bytes(problem: &Problem, solution: &Solution) -> Vec<Fault> {
    let said = solution.core_bytes.expected;
    let pairs = crossing(problem, &solution.hosts);
    let counted = pairs.values().sum();
    let sum = |of: fn(&Cost) -> f64| solution.costs.iter().flatten().map(of).sum::<f64>();
    let sums = [sum(|cost| cost.new_bytes.expected), sum(|cost| cost.sent_bytes.expected)];
    let differ = |a: f64, b: f64| (a - b).abs() > TOLERANCE * a.max(b) + 1.0;
    let mut faults = Vec::new();
    if differ(said, counted) {
        faults.push(Fault::Bytes { said, counted });
    }
    let wrong = sums.into_iter().filter(|&counted| differ(said, counted));
    faults.extend(wrong.map(|counted| Fault::Sum { said, counted }));
    let bound = solution.bound_bytes;
    if said < bound * (1.0 - TOLERANCE) - 1.0 {
        faults.push(Fault::BelowBound { bytes: said, bound });
    }
    let this = cost(problem, &solution.hosts, &pairs);
    if differ(solution.seconds * 1e3, this.seconds * 1e3) {
        faults.push(Fault::Seconds { said: solution.seconds, counted: this.seconds });
    }
    let demands: Vec<Demand> = problem.vms.iter().map(|vm| vm.demand.clone()).collect();
    let rooms: Vec<Room> = problem.racks.iter().flat_map(|rack| &rack.rooms).cloned().collect();
    let Ok(hosts) = Spread.place(&demands, &rooms) else { return faults };
    let pairs_of_spread = crossing(problem, &hosts);
    let spread = cost(problem, &hosts, &pairs_of_spread);
    if !problem.prefer_bytes && this.seconds > spread.seconds * SLOWER {
        faults.push(Fault::SlowerThanSpread { seconds: this.seconds, spread: spread.seconds });
    }
    // More bytes may be what makes a plan faster.
    let is_faster = !problem.prefer_bytes && this.seconds * FASTER < spread.seconds;
    let tolerance = TOLERANCE * pairs_of_spread.values().sum::<f64>() + 1.0;
    if !is_faster && this.bytes > spread.bytes + tolerance {
        faults.push(Fault::WorseThanSpread { bytes: this.bytes, spread: spread.bytes });
    }
    faults
}

/// What a placement costs.
struct Total {
    /// All that crosses between racks.
    bytes: f64,
    /// What the slowest link or host needs.
    seconds: f64,
}

/// What it costs if VMs go to these hosts and their contents need so many bytes from rack to rack.
fn cost(problem: &Problem, hosts: &[HostName], contents: &BTreeMap<Pair<'_>, f64>) -> Total {
    let pace = &problem.pace;
    let mut pairs = contents.clone();
    let mut coming: BTreeMap<&HostName, (u32, u64)> = BTreeMap::new();
    for (vm, host) in problem.vms.iter().zip(hosts) {
        let memory = vm.demand.memory_bytes;
        let (vms, bytes) = coming.entry(host).or_default();
        (*vms, *bytes) = (*vms + 1, *bytes + memory + vm.disk_bytes);
        let has = |rack: &&crate::Rack| rack.rooms.iter().any(|room| room.host == *host);
        let Some(rack) = problem.racks.iter().find(has) else { continue };
        if rack.name != vm.source {
            // A reference of 20 bytes for a page of 4 KiB.
            let memory = if vm.content.is_some() { memory / 4096 * 20 } else { memory / 4 };
            *pairs.entry((&vm.source, &rack.name)).or_default() +=
                (memory + vm.raw_disk_bytes) as f64;
        }
    }
    let bytes = pairs.values().sum();
    if pace.host_rate <= 0.0 {
        return Total { bytes, seconds: 0.0 };
    }
    let of_host = |vms: u32, bytes: u64, at_a_time: u32| {
        f64::from(vms.div_ceil(at_a_time.max(1))) * pace.fixed_seconds
            + bytes as f64 / pace.host_rate
    };
    let coming = coming.into_values().map(|(vms, bytes)| of_host(vms, bytes, pace.incoming));
    let leaving = pace.leaving.iter().map(|load| of_host(load.vms, load.bytes, pace.outgoing));
    let of_lane = |(lane, rate): (usize, &f64)| -> f64 {
        let part = |((from, to), bytes): (&Pair<'_>, &f64)| -> f64 {
            let route = pace.routes.get(&((*from).clone(), (*to).clone()));
            let lanes = route.into_iter().flatten().filter(|(number, _)| *number == lane);
            lanes.map(|(_, part)| part * bytes).sum()
        };
        pairs.iter().map(part).sum::<f64>() / rate
    };
    let of_lanes = pace.lanes.iter().enumerate().map(of_lane);
    Total { bytes, seconds: coming.chain(leaving).chain(of_lanes).fold(0.0, f64::max) }
}

/// A source rack and a target rack.
type Pair<'a> = (&'a RackName, &'a RackName);

/// Compressed bytes that cross from rack to rack if VMs go to these hosts.
fn crossing<'a>(problem: &'a Problem, hosts: &[HostName]) -> BTreeMap<Pair<'a>, f64> {
    let sketches = || {
        let vms = problem.vms.iter().filter_map(|vm| vm.content.as_ref());
        vms.map(|content| &content.sketch)
    };
    let epoch = sketches().map(|sketch| sketch.epoch()).max().unwrap_or(0);
    let served = problem.racks.iter().flat_map(|rack| &rack.served).map(|held| &held.sketch);
    let served = served.filter(|sketch| sketch.epoch() == epoch && !sketch.is_empty());
    let vms = sketches().filter(|sketch| sketch.epoch() == epoch);
    let bits = vms.chain(served).map(|sketch| sketch.threshold_bits()).max().unwrap_or(0);
    let mut contents: BTreeMap<(&RackName, &RackName, u64), u32> = BTreeMap::new();
    for (vm, host) in problem.vms.iter().zip(hosts) {
        let has = |rack: &&crate::Rack| rack.rooms.iter().any(|room| room.host == *host);
        let Some(rack) = problem.racks.iter().find(has) else { continue };
        let content = vm.content.iter().filter(|content| content.sketch.epoch() == epoch);
        for (token, bytes) in content.flat_map(|content| content.sketch.samples()) {
            if token.is_sampled(bits) && rack.name != vm.source {
                contents.entry((&vm.source, &rack.name, token.get())).or_insert(bytes);
            }
        }
    }
    for rack in &problem.racks {
        let held = rack.served.iter().map(|held| &held.sketch);
        let current = held.filter(|sketch| sketch.epoch() == epoch);
        let served: BTreeSet<u64> =
            current.flat_map(|sketch| sketch.samples()).map(|(token, _)| token.get()).collect();
        contents.retain(|&(_, to, token), _| *to != rack.name || !served.contains(&token));
    }
    let mut pairs: BTreeMap<Pair<'a>, f64> = BTreeMap::new();
    for ((from, to, _), bytes) in contents {
        *pairs.entry((from, to)).or_default() += f64::from(bytes) * (1u64 << bits) as f64;
    }
    pairs
}
