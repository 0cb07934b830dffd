//! A problem in, its solution out.

use rackferry_dedup_index::{Estimate, Tally};
use rackferry_fleet::{HostName, RackName, placement::Unplaceable};

use crate::{
    Problem, Vm,
    classes::Classes,
    order::{Brought, order},
    pace::{choose, shortest},
    search::{WORK, improve},
    senders::{Sent, senders},
    start,
    state::State,
};

/// In fast solutions links and hosts need at most so many times the shortest time: the more time,
/// the fewer bytes.
const SLACKS: [f64; 2] = [1.0, 1.3];
/// VMs of all fast solutions together, unless there are two: each is forecast, which takes seconds
/// at a large site.
const FORECASTS: usize = 10_000;
/// So many choices of racks are tried, or twice as many.
const CHOICES: usize = 4;

/// Where VMs go, in which order, and what that costs.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Solution {
    /// The host of each VM, in the order of the problem.
    pub hosts: Vec<HostName>,
    /// Numbers of the VMs in the order in which they move.
    pub order: Vec<usize>,
    /// What each VM costs, in the order of the problem; none if its contents are not known.
    pub costs: Vec<Option<Cost>>,
    /// Contents that cross between racks, compressed bytes. Of VMs whose contents are known, before
    /// they write anything.
    pub core_bytes: Estimate,
    /// What spread-by-memory would send in its place; none if it finds no place for every VM.
    pub spread_bytes: Option<f64>,
    /// No plan sends less: contents that no target has, each once for each source rack.
    pub bound_bytes: f64,
    /// What the slowest link or host needs at least, seconds; 0 if that is not known.
    pub seconds: f64,
}

/// What a VM costs where it goes, compressed bytes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Cost {
    /// Contents that it is the first to bring.
    pub new_bytes: Estimate,
    /// Contents that it is likely to send: what VMs on their way side by side have in common comes
    /// from each of them in part.
    pub sent_bytes: Estimate,
    /// How far that may be off for this VM, to the others' account: which of them is the first with
    /// a page is chance.
    pub chance_bytes: f64,
    /// Contents that VMs before it bring to the same rack.
    pub shared_bytes: f64,
    /// Contents that the rack has already.
    pub served_bytes: f64,
    /// The next best rack, and how many bytes more would cross if the VM went there; none if there
    /// is one rack.
    pub elsewhere: Option<(RackName, f64)>,
}

/// Plans. Takes some seconds for thousands of VMs.
pub fn plan(problem: &Problem) -> Result<Solution, Unplaceable> {
    let classes = Classes::new(problem);
    let (mut found, spread_bytes) = candidates(problem, &classes)?;
    let seconds = |state: &State<'_>| state.seconds().max(problem.pace.leaving());
    let figures: Vec<_> = found.iter().map(|state| (state.cost(), seconds(state))).collect();
    let best = found.swap_remove(choose(&figures, problem.prefer_bytes));
    Ok(solution(problem, &classes, best, spread_bytes))
}

/// Plans that are worth a forecast: one that sends little, spread-by-memory, and some that are
/// fast. At least one.
pub fn plans(problem: &Problem) -> Result<Vec<Solution>, Unplaceable> {
    let classes = Classes::new(problem);
    let (found, spread_bytes) = candidates(problem, &classes)?;
    let solutions = found.into_iter().map(|state| solution(problem, &classes, state, spread_bytes));
    Ok(solutions.collect())
}

/// Solutions to choose from, and the bytes of spread-by-memory.
fn candidates<'a>(
    problem: &'a Problem,
    classes: &'a Classes,
) -> Result<(Vec<State<'a>>, Option<f64>), Unplaceable> {
    let clusters = start::clusters(problem, classes);
    let mut spread = State::new(problem, classes);
    let spread_fits = start::spread(problem, &mut spread);
    let fits = spread_fits.is_ok();
    let mut thrifty = spread.clone();
    if fits {
        improve(&mut thrifty, &clusters, WORK);
    }
    let mut together = State::new(problem, classes);
    if start::together(&mut together, &clusters) {
        improve(&mut together, &clusters, WORK);
        if !fits || together.cost() <= thrifty.cost() {
            thrifty = together;
        }
    } else {
        spread_fits?;
    }
    start::even_out(problem, &mut thrifty);
    let mut found = vec![thrifty];
    let spread_bytes = fits.then(|| bytes_of(problem, classes, &spread));
    found.extend(fits.then_some(spread));
    if problem.pace.is_known() {
        let slowest = found.iter().map(State::seconds).fold(f64::INFINITY, f64::min);
        let mut fast = fast(problem, classes, &clusters, slowest);
        fast.sort_by(|a, b| a.seconds().total_cmp(&b.seconds()));
        fast.truncate((FORECASTS / problem.vms.len().max(1)).max(2));
        found.extend(fast);
    }
    Ok((found, spread_bytes))
}

/// Solutions in which no link or host needs much longer than it must: less than `slowest`. Some
/// leave out slow ways, on which guests may write faster than is sent.
fn fast<'a>(
    problem: &'a Problem,
    classes: &'a Classes,
    clusters: &[Vec<usize>],
    slowest: f64,
) -> Vec<State<'a>> {
    let none = State::new(problem, classes);
    let within = |deadline: f64, open: &[bool]| {
        let mut state = none.clone();
        (state.rooms.deadline, state.open) = (deadline, open.to_vec());
        start::together(&mut state, clusters).then_some(state)
    };
    let mut found = Vec::new();
    for open in choices(&none) {
        let fits = |time| within(time, &open).is_some();
        let shortest = shortest(least_seconds(problem), slowest, fits);
        for slack in SLACKS {
            let Some(mut state) = within(shortest * slack, &open) else { continue };
            improve(&mut state, clusters, WORK / 16);
            state.rooms.deadline = f64::INFINITY;
            start::even_out(problem, &mut state);
            found.push(state);
        }
    }
    found
}

/// Racks to use: all, or all but the slowest, as many of them as may be tried; and if there are
/// few, all but any one.
fn choices(state: &State<'_>) -> Vec<Vec<bool>> {
    let racks = state.racks();
    let mut order: Vec<usize> = (0..racks).collect();
    order.sort_by(|&a, &b| state.price(a).total_cmp(&state.price(b)));
    let first = |count: usize| (0..racks).map(|rack| order[..count].contains(&rack)).collect();
    let mut choices: Vec<Vec<bool>> =
        (1..=racks).rev().step_by(racks.div_ceil(CHOICES).max(1)).map(first).collect();
    if racks <= CHOICES {
        choices.extend((0..racks).map(|out| (0..racks).map(|rack| rack != out).collect()));
    }
    choices.sort();
    choices.dedup();
    choices
}

/// Seconds that hosts need if they share all work evenly.
fn least_seconds(problem: &Problem) -> f64 {
    let work: u64 = problem.vms.iter().map(Vm::work_bytes).sum();
    let hosts = problem.racks.iter().map(|rack| rack.rooms.len()).sum::<usize>();
    work as f64 / hosts.max(1) as f64 / problem.pace.host_rate
}

/// Spreads VMs by memory, whatever they hold, and says what that costs.
pub fn plan_by_memory(problem: &Problem) -> Result<Solution, Unplaceable> {
    let classes = Classes::new(problem);
    let mut spread = State::new(problem, &classes);
    start::spread(problem, &mut spread)?;
    let spread_bytes = bytes_of(problem, &classes, &spread);
    Ok(solution(problem, &classes, spread, Some(spread_bytes)))
}

/// What it costs if VMs go to these hosts, one for each; none if a host is not there or does not
/// take its VM.
pub fn assess(problem: &Problem, hosts: &[HostName]) -> Option<Solution> {
    let classes = Classes::new(problem);
    let mut state = State::new(problem, &classes);
    start::given(problem, &mut state, hosts).then(|| solution(problem, &classes, state, None))
}

/// What each VM would bring to each rack if no other one went there: compressed bytes of the
/// contents that the rack lacks, in the order of the racks. None for VMs whose contents are not
/// known.
pub fn lacking(problem: &Problem) -> Vec<Option<Vec<Estimate>>> {
    let classes = Classes::new(problem);
    let of_rack = |vm: usize, rack: usize| {
        let crossing = classes.of_vm(vm).iter().filter(|&&class| !classes.is_served(class, rack));
        let mut tally = classes.alone(vm);
        crossing.for_each(|&class| tally += classes.tally(class));
        tally.bytes(classes.bits)
    };
    let racks = 0..problem.racks.len();
    let of_vm = |(vm, one): (usize, &Vm)| {
        one.content.as_ref().map(|_| racks.clone().map(|rack| of_rack(vm, rack)).collect())
    };
    problem.vms.iter().enumerate().map(of_vm).collect()
}

/// What a VM brings, in the order in which they move.
pub(crate) fn brings(
    classes: &Classes,
    brought: &mut Brought,
    vm: usize,
    rack: usize,
) -> (Tally, f64, f64) {
    let mut tally = classes.alone(vm);
    let mut shared = 0.0;
    let mut served = 0.0;
    for &class in classes.of_vm(vm) {
        if classes.is_served(class, rack) {
            served += classes.bytes(class);
        } else if brought.bring(class, rack) {
            tally += classes.tally(class);
        } else {
            shared += classes.bytes(class);
        }
    }
    (tally, shared, served)
}

/// Bytes that cross between racks, each counted once whatever it costs.
fn bytes_of(problem: &Problem, classes: &Classes, state: &State<'_>) -> f64 {
    let mut brought = Brought::new(classes, problem.racks.len());
    let all = (0..problem.vms.len()).filter_map(|vm| Some((vm, state.place(vm)?.rack)));
    let crossing = all.filter(|&(vm, rack)| problem.racks[rack].name != problem.vms[vm].source);
    let sum: Tally = crossing.map(|(vm, rack)| brings(classes, &mut brought, vm, rack).0).sum();
    sum.bytes(classes.bits).expected
}

fn solution(
    problem: &Problem,
    classes: &Classes,
    mut state: State<'_>,
    spread_bytes: Option<f64>,
) -> Solution {
    let order = order(problem, classes, &state);
    let sent = senders(problem, classes, &state, &order);
    let mut costs = vec![None; problem.vms.len()];
    let mut brought = Brought::new(classes, problem.racks.len());
    let mut sum = Tally::default();
    for &vm in &order {
        let (Some(place), Some(_)) = (state.place(vm), &problem.vms[vm].content) else { continue };
        let stays_in_rack = problem.racks[place.rack].name == problem.vms[vm].source;
        if stays_in_rack {
            costs[vm] = Some(Cost::default());
            continue;
        }
        let (tally, shared_bytes, served_bytes) = brings(classes, &mut brought, vm, place.rack);
        sum += tally;
        let new_bytes = tally.bytes(classes.bits);
        let Sent { bytes: sent_bytes, chance: chance_bytes } = sent[vm];
        let elsewhere = elsewhere(problem, &mut state, vm);
        costs[vm] = Some(Cost {
            new_bytes,
            sent_bytes,
            chance_bytes,
            shared_bytes,
            served_bytes,
            elsewhere,
        });
    }
    let host = |vm| state.place(vm).map(|place| state.rooms.place_of(place.host));
    let hosts = (0..problem.vms.len()).filter_map(host);
    Solution {
        hosts: hosts.map(|(rack, n)| problem.racks[rack].rooms[n].host.clone()).collect(),
        order,
        costs,
        core_bytes: sum.bytes(classes.bits),
        spread_bytes,
        bound_bytes: bound(problem, classes),
        seconds: state.seconds().max(problem.pace.leaving()),
    }
}

/// The next best rack for a VM, whether it has room or not.
fn elsewhere(problem: &Problem, state: &mut State<'_>, vm: usize) -> Option<(RackName, f64)> {
    let here = state.take_out(vm)?;
    let mut costs = Vec::new();
    state.costs(vm, &mut costs);
    state.put(vm, here);
    let others = (0..costs.len()).filter(|&rack| rack != here.rack);
    let next = others.min_by(|&a, &b| costs[a].total_cmp(&costs[b]))?;
    Some((problem.racks[next].name.clone(), costs[next] - costs[here.rack]))
}

/// Contents that no target has cross at least once from each source rack, unless its VMs may stay
/// in it.
fn bound(problem: &Problem, classes: &Classes) -> f64 {
    let mut brought = Brought::new(classes, 1);
    let mut sum = Tally::default();
    for (vm, one) in problem.vms.iter().enumerate() {
        if problem.racks.iter().any(|rack| rack.name == one.source) {
            continue;
        }
        sum += classes.alone(vm);
        for &class in classes.of_vm(vm) {
            if !classes.is_served_anywhere(class) && brought.bring(class, 0) {
                sum += classes.tally(class);
            }
        }
    }
    sum.bytes(classes.bits).expected
}
