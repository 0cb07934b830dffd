//! Snapshot of the fleet for planners, so that plans that take seconds are computed by another task
//! than the one that decides. Changes made meanwhile are found when the plan starts
//! ([`Difference`](crate::Difference)).

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    ops::ControlFlow,
};

use rackferry_model::{
    AskedOptions, EvacuationOptions, HostName, LinkLimit, LinkName, MoveOptions, RackName, VmName,
};

use super::{
    definitions,
    evacuate::{self, EvacuationRequest, Move},
    left_out::{self, Plan, Sorted},
    policy::{self, Manner},
    prepared::{self, PreparedAt},
    remains, ruling, yielding,
};
use crate::{
    hosts::{capacity, cordoned, places},
    limits::Limits,
    placement::{Demand, Placer, Room, Spread, Unplaceable},
    records::{BatchRequest, LinkDirection, Route, StayingVm, VmRecord},
    refusal::Refusal,
    state::State,
};

/// More than all VMs of a batch need. The sum of a site's hosts is still a number.
const ANY_ROOM: u64 = 1 << 48;
/// VMs times targets to which one step applies a manager's rules.
const PAIRS: usize = 50_000;

/// What there is to plan.
#[derive(Clone, Debug)]
pub struct Survey {
    /// VMs that move.
    pub leaving: Vec<Leaving>,
    /// Protected VMs whose backups are on targets: they need no place, and send nothing.
    pub failovers: Vec<Move>,
    /// Hosts that take VMs, each with its rack.
    pub rooms: Vec<(RackName, Room)>,
    /// VMs that run in each rack that takes some, and stay there: what they hold is there already.
    pub residents: BTreeMap<RackName, Vec<VmName>>,
    /// VMs of the sources that stay.
    pub left_out: Vec<StayingVm>,
    /// What moves cross from each source rack to each target rack; nothing where no links are
    /// known.
    pub routes: BTreeMap<(RackName, RackName), Route>,
    /// What the moves may put on each of these lanes, bytes per second.
    pub lanes: BTreeMap<LinkDirection, u64>,
    /// How many moves may be under way.
    pub limits: Limits,
    /// CPUs of the smallest source or target, by the inventory; 0 if that lacks one.
    pub cores: u32,
    /// The ends of the routes that have a link with `compress: always`.
    pub compressed: BTreeSet<(RackName, RackName)>,
    /// The VMs that move and are prepared.
    pub prepared: BTreeMap<VmName, PreparedAt>,
}

/// A VM that moves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leaving {
    /// What it needs.
    pub demand: Demand,
    /// Bytes of disks that go along.
    pub disk_bytes: u64,
    pub source: HostName,
    /// The rack of the source.
    pub rack: RackName,
    /// How it is moved.
    pub manner: Manner,
}

impl Survey {
    /// How many of the moves are under way at a time, as far as limits and hosts allow it.
    pub fn together(&self) -> usize {
        let sources: BTreeSet<_> = self.leaving.iter().map(|one| &one.source).collect();
        let places = |hosts: usize, of_each: u32| hosts.saturating_mul(of_each.max(1) as usize);
        let leaving = places(sources.len(), self.limits.outgoing_per_host);
        let reaching = places(self.rooms.len(), self.limits.incoming_per_host);
        let most = leaving.min(reaching).min(self.leaving.len());
        most.min(self.limits.moves_total as usize).max(1)
    }

    /// A host for each VM that moves, by free memory alone.
    pub(super) fn spread(&self) -> Result<Vec<HostName>, Unplaceable> {
        let demands: Vec<_> = self.leaving.iter().map(|one| one.demand.clone()).collect();
        let rooms: Vec<_> = self.rooms.iter().map(|(_, room)| room.clone()).collect();
        Spread.place(&demands, &rooms)
    }

    /// The options with which a VM would move to a rack.
    pub fn options(&self, vm: &Leaving, to: &RackName) -> MoveOptions {
        let mut options = vm.manner.options;
        if self.compressed.contains(&(vm.rack.clone(), to.clone())) {
            options.prefer_bytes();
        }
        options
    }

    /// The plan in which VMs go to these hosts: one for each VM that moves, in the same order. They
    /// move in the order of `turns`, which has the number of each once.
    pub fn plan(self, hosts: &[HostName], turns: impl IntoIterator<Item = usize>) -> Plan {
        let moves = turns.into_iter().map(|number| {
            let Leaving { demand, source, .. } = &self.leaving[number];
            Move {
                vm: demand.vm.clone(),
                memory_bytes: demand.memory_bytes,
                source: source.clone(),
                target: hosts[number].clone(),
            }
        });
        Plan { moves: moves.chain(self.failovers).collect(), left_out: self.left_out }
    }
}

/// A survey that is being made.
#[derive(Clone, Debug)]
pub struct Surveying {
    request: EvacuationRequest,
    source_hosts: Vec<HostName>,
    target_hosts: Vec<HostName>,
    rooms: Vec<Room>,
    /// How many of the sources were looked at.
    seen: usize,
    sorted: Sorted,
}

impl Surveying {
    fn new(state: &State, request: &EvacuationRequest) -> Result<Self, Refusal> {
        let (source_hosts, target_hosts) = evacuate::plan_hosts(state, request)?;
        left_out::are_there(state, &request.evacuation_options.exclude, &source_hosts)?;
        let rooms = capacity::rooms(state, &target_hosts);
        let request = request.clone();
        let sorted = Sorted::default();
        Ok(Self { request, source_hosts, target_hosts, rooms, seen: 0, sorted })
    }

    fn finish(mut self, state: &State) -> Result<Survey, Refusal> {
        loop {
            match self.step(state, usize::MAX)? {
                ControlFlow::Continue(more) => self = more,
                ControlFlow::Break(survey) => return Ok(survey),
            }
        }
    }

    /// Looks at the next sources, with about so many VMs: one with all of a large site would keep
    /// others waiting for hundreds of milliseconds. What changes between two turns is found when
    /// the plan starts.
    pub(crate) fn step(
        mut self,
        state: &State,
        vms: usize,
    ) -> Result<ControlFlow<Survey, Self>, Refusal> {
        if self.seen == self.source_hosts.len() {
            return end_survey(state, self).map(ControlFlow::Break);
        }
        let most =
            if state.limits.manager_has_rules { PAIRS / self.rooms.len().max(1) } else { vms };
        let vms = vms.min(most.max(1));
        let begin = self.seen;
        let mut count = 0;
        while self.seen < self.source_hosts.len() && count < vms {
            count += state.store.index().vm_count(&self.source_hosts[self.seen]);
            self.seen += 1;
        }
        let hosts = &self.source_hosts[begin..self.seen];
        left_out::sort_out(state, &self.request, hosts, &self.rooms, &mut self.sorted);
        Ok(ControlFlow::Continue(self))
    }
}

/// What an evacuation has to plan; none if this request has begun it before.
pub(crate) fn new_survey(
    state: &State,
    request: &EvacuationRequest,
) -> Result<Option<Survey>, Refusal> {
    begin_survey(state, request)?.map(|surveying| surveying.finish(state)).transpose()
}

/// Begins a survey that is done in several turns.
pub(crate) fn begin_survey(
    state: &State,
    request: &EvacuationRequest,
) -> Result<Option<Surveying>, Refusal> {
    match evacuate::evacuation_by_request(state, &request.request) {
        Some(_) => Ok(None),
        None => Surveying::new(state, request).map(Some),
    }
}

/// What an evacuation has to plan.
pub(super) fn survey(state: &State, request: &EvacuationRequest) -> Result<Survey, Refusal> {
    Surveying::new(state, request)?.finish(state)
}

fn end_survey(state: &State, surveying: Surveying) -> Result<Survey, Refusal> {
    let Surveying { request, source_hosts, target_hosts, rooms, mut sorted, .. } = surveying;
    sorted.drop_surplus(&rooms, request.evacuation_options.skip_blocked);
    sorted.refuse()?;
    let Sorted { leaving, racks, left_out, .. } = sorted;
    let left_out: Vec<StayingVm> = left_out.into_values().collect();
    let options = &request.evacuation_options;
    if leaving.is_empty()
        && !remains::moves_backups(state, &request, &source_hosts)
        && !yielding::would_adopt(state, &source_hosts)
        && definitions::definitions_on(state, &source_hosts, options, &[]).is_empty()
    {
        return Err(if left_out.is_empty() {
            evacuate::nothing_to_move(state, &request.sources, &source_hosts)
        } else {
            Refusal::NoneMovable(left_out)
        });
    }
    if rooms.is_empty() {
        return Err(cordoned::no_rooms(state, &target_hosts));
    }
    let failover = |Leaving { demand, source, .. }: &Leaving| {
        let target = state.store.pair(&demand.vm)?.backup.clone();
        let vm = demand.vm.clone();
        let memory_bytes = demand.memory_bytes;
        let is_target = rooms.iter().any(|room| room.host == target);
        is_target.then(|| Move { vm, memory_bytes, source: source.clone(), target })
    };
    let failovers = leaving.values().filter_map(failover).collect();
    let leaving = leaving.into_values().filter(|one| failover(one).is_none()).collect();
    Ok(assemble(state, Chosen { leaving, failovers, left_out, racks, rooms }, options))
}

/// Bytes of disks that go along with a VM, as its agent last said.
pub(super) fn disk_bytes(state: &State, vm: &VmRecord) -> u64 {
    state.copied_disk_bytes(&vm.owner, &vm.name)
}

/// What a batch of moves has to forecast: its VMs, and every host that it names.
pub(crate) fn survey_batch(state: &State, request: &BatchRequest) -> Survey {
    let places: BTreeSet<&String> = request.wishes.iter().flat_map(|one| &one.targets).collect();
    let hosts =
        places.into_iter().flat_map(|place| places::resolve(state, std::slice::from_ref(place)));
    let vms = request.wishes.iter().map(|wish| &wish.vm);
    survey_of(state, vms, hosts.flatten().collect(), request.options, &Default::default())
}

/// What a restore has to forecast.
pub(crate) fn survey_restore(state: &State, request: &EvacuationRequest, moves: &[Move]) -> Survey {
    let homes = moves.iter().map(|step| step.target.clone()).collect();
    let vms = moves.iter().map(|step| &step.vm);
    survey_of(state, vms, homes, request.options, &request.evacuation_options)
}

/// The links that copies cross from the first host of each pair to the second. It has no VMs.
pub(crate) fn survey_ways(
    state: &State,
    ways: &[[HostName; 2]],
    own: &EvacuationOptions,
) -> Survey {
    let racks = ways.iter().map(|[source, _]| state.rack_of(source)).collect();
    let targets: BTreeSet<_> = ways.iter().map(|[_, target]| target).collect();
    let rooms = targets.into_iter().map(|host| Room::new(host.clone(), ANY_ROOM)).collect();
    let (leaving, failovers, left_out) = Default::default();
    assemble(state, Chosen { leaving, failovers, left_out, racks, rooms }, own)
}

/// Each host has room for all: which VM goes where is decided elsewhere.
fn survey_of<'a>(
    state: &State,
    vms: impl Iterator<Item = &'a VmName>,
    hosts: BTreeSet<HostName>,
    options: AskedOptions,
    own: &EvacuationOptions,
) -> Survey {
    let vms = vms.filter_map(|vm| state.store.vm(vm));
    let leaving = vms.map(|vm| Leaving {
        disk_bytes: disk_bytes(state, vm),
        demand: Demand::new(vm.name.clone(), vm.memory_bytes),
        source: vm.owner.clone(),
        rack: state.rack_of(&vm.owner),
        manner: policy::manner(state, &vm.name, options),
    });
    let leaving: Vec<_> = leaving.collect();
    let racks = leaving.iter().map(|one| one.rack.clone()).collect();
    let rooms = hosts.into_iter().map(|host| Room::new(host, ANY_ROOM)).collect();
    let (failovers, left_out) = (Vec::new(), Vec::new());
    assemble(state, Chosen { leaving, failovers, left_out, racks, rooms }, own)
}

/// The VMs and the targets of a survey.
struct Chosen {
    leaving: Vec<Leaving>,
    failovers: Vec<Move>,
    left_out: Vec<StayingVm>,
    /// The racks that VMs leave.
    racks: BTreeSet<RackName>,
    rooms: Vec<Room>,
}

/// Adds what the state says of those VMs and hosts, and of the links between them.
fn assemble(state: &State, chosen: Chosen, own: &EvacuationOptions) -> Survey {
    let Chosen { mut leaving, failovers, left_out, racks, rooms } = chosen;
    ruling::forgo_savings(state, &mut leaving, &rooms);
    let rooms: Vec<_> = rooms.into_iter().map(|room| (state.rack_of(&room.host), room)).collect();
    let from: BTreeSet<&RackName> = racks.iter().collect();
    let to: BTreeSet<&RackName> = rooms.iter().map(|(rack, _)| rack).collect();
    let topology = state.topology();
    let routes = topology.map(|known| known.routes(&from, &to)).unwrap_or_default();
    let compressed: BTreeSet<_> = routes
        .iter()
        .filter(|(_, route)| topology.is_some_and(|known| known.compresses(route)))
        .map(|(ends, _)| ends.clone())
        .collect();
    // Only then is the compression certain whichever targets are chosen.
    if own.prefer_bytes || (!routes.is_empty() && compressed.len() == routes.len()) {
        leaving.iter_mut().for_each(|one| one.manner.options.prefer_bytes());
    }
    let moving = leaving.iter().map(|one| &one.demand.vm);
    let moving: HashSet<&VmName> = moving.chain(failovers.iter().map(|it| &it.vm)).collect();
    let residents = residents(state, &to, |vm| moving.contains(vm));
    let sources = leaving.iter().map(|one| &one.source);
    let hosts = sources.chain(rooms.iter().map(|(_, room)| &room.host));
    let cores = hosts.map(|host| topology?.cpus.get(host).copied()).min().flatten().unwrap_or(0);
    Survey {
        lanes: lane_rates(state, &own.link_limits, routes.values().flat_map(Route::keys)),
        limits: limits_for(state, &leaving),
        prepared: prepared::prepared_of(state, &leaving),
        leaving,
        failovers,
        rooms,
        residents,
        left_out,
        routes,
        cores,
        compressed,
    }
}

fn limits_for(state: &State, leaving: &[Leaving]) -> Limits {
    let mut limits = state.limits;
    if leaving.iter().any(|one| state.store.is_managed(&one.demand.vm)) {
        limits.outgoing_per_host = limits.outgoing_per_host.min(limits.manager_per_host);
    }
    limits
}

fn residents(
    state: &State,
    racks: &BTreeSet<&RackName>,
    leaves: impl Fn(&VmName) -> bool,
) -> BTreeMap<RackName, Vec<VmName>> {
    let index = state.store.index();
    let of_rack = |rack: &&RackName| {
        let vms = index.hosts_of_rack(rack).flat_map(|host| index.vms_of_host(host));
        ((*rack).clone(), vms.filter(|vm| !leaves(vm)).cloned().collect())
    };
    racks.iter().map(of_rack).collect()
}

/// What moves may put on lanes: the least of the link's rate, its limit and their own.
fn lane_rates<'a>(
    state: &State,
    own: &BTreeMap<LinkName, LinkLimit>,
    lanes: impl Iterator<Item = &'a LinkDirection>,
) -> BTreeMap<LinkDirection, u64> {
    let Some(known) = state.store.inventory() else { return BTreeMap::new() };
    let lanes: BTreeSet<&LinkDirection> = lanes.collect();
    let rate = |lane: &LinkDirection| {
        let rate = known.topology.link(&lane.link)?.rate;
        let limits = [state.store.limits(), own];
        let limits = limits.into_iter().filter_map(|limits| limits.get(&lane.link));
        Some(limits.map(|limit| limit.of(rate)).fold(rate, u64::min))
    };
    lanes.into_iter().filter_map(|lane| Some((lane.clone(), rate(lane)?))).collect()
}
