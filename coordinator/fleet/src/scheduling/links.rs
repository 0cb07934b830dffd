//! Bandwidth of links: limits, crossing migrations, and the rate of each source.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{
    EvacuationId, HostName, LinkLimit, LinkName, MigrationId, MoveOptions, PreparationId, RackName,
    WaitCode,
    control::{Activity, Order},
};

use super::{
    Scheduling,
    shares::{Pipe, divide},
};
use crate::{
    groups::moves,
    records::{
        DefinitionMove, InventoryRecord, LimitRecord, Link, LinkDirection, MigrationRecord, Pair,
        PairStage, Record, Route, Stage, Topology,
    },
    refusal::Refusal,
    state::{Session, Signal, State, Told, Wait},
};

/// A source that uses less than this part of its rate (in percent) has not enough to send, and
/// others get what it leaves.
const THRIFTY_PERCENT: u64 = 75;
/// A migration keeps as much more than it uses, in percent, so that it can show that it wants more.
const HEADROOM_PERCENT: u64 = 150;
/// A migration keeps this part of what would be fair, whatever it uses.
const KEPT: u64 = 4;
/// A source is not judged by its use before it has had its rate for so long.
const SETTLED_NS: u64 = 900_000_000;
/// A rate that rises by less than one part in so many is not worth an order.
const WORTH_TELLING: u64 = 50;

/// The owner of a budget: an evacuation, or none if all moves share it.
type Owner = Option<EvacuationId>;

/// Moves on lanes that have a budget, by whose budget it is: how many, and the parts of their bytes
/// in all.
pub(crate) type Loads = BTreeMap<(Owner, LinkDirection), (u32, f64)>;

/// A link, for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkView {
    pub name: LinkName,
    /// The link; none if the inventory has none of this name.
    pub link: Option<Link>,
    /// What was set.
    pub limit: Option<LinkLimit>,
    /// From a to b, and back.
    pub lanes: [LaneView; 2],
    /// Limits of evacuations that have not ended, bytes per second.
    pub evacuation_limits: BTreeMap<EvacuationId, u64>,
    pub in_force: Option<LimitInForce>,
}

/// What the moves on a link may send now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitInForce {
    /// In each direction.
    pub bytes_per_second: u64,
    /// The limit is the sum of their limits; empty: it is the link's own.
    pub evacuations: Vec<EvacuationId>,
}

impl LinkView {
    /// `users` has the owners of the moves in each direction. Limits of evacuations bound a link
    /// only while no other move crosses it; between their moves they hold all the same.
    fn limit_in_force(&self, users: Option<&[BTreeSet<Owner>; 2]>) -> Option<LimitInForce> {
        let rate = self.link.as_ref()?.rate;
        let sum = |owners: &BTreeSet<Owner>| {
            let mut sum = LimitInForce { bytes_per_second: 0, evacuations: Vec::new() };
            for owner in owners {
                let limit = *self.evacuation_limits.get(owner.as_ref()?)?;
                sum.bytes_per_second = sum.bytes_per_second.saturating_add(limit);
                sum.evacuations.extend(*owner);
            }
            (!owners.is_empty()).then_some(sum)
        };
        let of_evacuations = match users {
            None => sum(&self.evacuation_limits.keys().copied().map(Some).collect()),
            Some(lanes) => {
                let sums: Option<Vec<_>> =
                    lanes.iter().filter(|owners| !owners.is_empty()).map(sum).collect();
                sums.into_iter().flatten().max_by_key(|sum| sum.bytes_per_second)
            }
        };
        let own = self
            .limit
            .map(|own| LimitInForce { bytes_per_second: own.of(rate), evacuations: Vec::new() });
        own.into_iter().chain(of_evacuations).min_by_key(|limit| limit.bytes_per_second)
    }
}

/// A link in one direction, for people.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LaneView {
    /// Moves under way that cross it.
    pub moves: u32,
    /// What their sources were told that they may send over it, bytes per second; those without a
    /// limit are not in it.
    pub allotted: u64,
    /// What their sources last said that they send over it, bytes per second.
    pub sent: u64,
}

impl Scheduling {
    /// Puts an inventory in the place of the one before. True if it says anything else.
    pub(crate) fn import_inventory(
        &mut self,
        state: &mut State,
        text: String,
        topology: Topology,
    ) -> bool {
        let known = state.store.inventory();
        if known.is_some_and(|known| known.text == text && known.topology == topology) {
            return false;
        }
        let has_new_storage = |host: &&HostName| {
            let rack = state.rack_of(host);
            known.and_then(|it| it.topology.storage.get(&rack)) != topology.storage.get(&rack)
        };
        let connected = state.reports.agents.iter().map(|(host, _)| host);
        let hosts: Vec<_> = connected.filter(has_new_storage).cloned().collect();
        hosts.into_iter().for_each(|host| state.raise(Signal::RackChanged(host)));
        self.routes.clear();
        let record = InventoryRecord { text, topology, imported: state.now };
        state.store.put(Record::Inventory(Box::new(record)));

        self.look_at_all(state);
        self.rates_due = true;
        true
    }

    /// Sets limits of links, or removes them. To say the same again changes nothing.
    ///
    /// # Errors
    /// If one of the links is not known; then nothing happens.
    pub(crate) fn set_limits(
        &mut self,
        state: &mut State,
        limits: &[(LinkName, Option<LinkLimit>)],
    ) -> Result<(), Refusal> {
        // The limit of a link that the inventory has lost can still be removed.
        let set = limits.iter().filter(|(_, limit)| limit.is_some()).map(|(link, _)| link);
        check_links(state, set)?;
        let known = |link: &LinkName| state.store.limits().contains_key(link);
        let removed = limits.iter().filter(|(link, _)| !known(link)).map(|(link, _)| link);
        check_links(state, removed)?;
        for (link, limit) in limits {
            if state.store.limits().get(link).copied() == *limit {
                continue;
            }
            match *limit {
                Some(limit) => {
                    let record = LimitRecord { link: link.clone(), limit };
                    state.store.put(Record::Limit(record));
                }
                None => state.store.remove_limit(link),
            }
            self.queue.free_corridors();
            self.rates_due = true;
        }
        Ok(())
    }

    /// Every link of the inventory in its order, and limits of links it does not have.
    pub(crate) fn links(&self, state: &State) -> Vec<LinkView> {
        let links = state.store.inventory().map_or(&[][..], |known| &known.topology.links);
        let lost =
            state.store.limits().keys().filter(|name| links.iter().all(|l| l.name != **name));
        let mut views: Vec<LinkView> = links
            .iter()
            .map(|link| (link.name.clone(), Some(link.clone())))
            .chain(lost.map(|name| (name.clone(), None)))
            .map(|(name, link)| {
                let limit = state.store.limits().get(&name).copied();
                let own = |id| Some((id, budget(state, Some(id), &name)?));
                let evacuation_limits = state.store.index().running().filter_map(own).collect();
                let lanes = Default::default();
                LinkView { name, link, limit, lanes, evacuation_limits, in_force: None }
            })
            .collect();
        let mut users: BTreeMap<&LinkName, [BTreeSet<Owner>; 2]> = BTreeMap::new();
        for migration in crossing_links(state) {
            let live = state.live.get(&migration.id);
            let told = live.and_then(|live| live.told?.rate).unwrap_or(0);
            let sent = live.map_or(0, |live| live.progress.send_bytes_per_second);
            for (lane, part) in self.known_route(state, &migration.source, &migration.target) {
                if let Some(view) = views.iter_mut().find(|view| view.name == lane.link) {
                    let direction = usize::from(!lane.forward);
                    users.entry(&lane.link).or_default()[direction].insert(migration.evacuation);
                    let view = &mut view.lanes[direction];
                    view.moves += 1;
                    view.allotted += (told as f64 * part) as u64;
                    view.sent += (sent as f64 * part) as u64;
                }
            }
        }
        for view in &mut views {
            view.in_force = view.limit_in_force(users.get(&view.name));
        }
        views
    }

    /// Whether there is room for one more move on what lies between two racks.
    pub(super) fn link_room(
        &mut self,
        state: &State,
        evacuation: Option<EvacuationId>,
        from: &RackName,
        to: &RackName,
        loads: &Loads,
    ) -> Result<(), Wait> {
        self.learn_route(state, from, to);
        let racks = (from.clone(), to.clone());
        for (lane, &part) in self.routes.get(&racks).into_iter().flatten() {
            for owner in owners(evacuation) {
                let Some(budget) = budget(state, owner, &lane.link) else { continue };
                let load = loads.get(&(owner, lane.clone()));
                let (moves, parts) = load.copied().unwrap_or_default();
                let share_min = state.limits.link_share_min.max(1) as f64;
                if moves > 0 && (budget as f64) < share_min * (parts + part) {
                    let limit = ((budget as f64 / share_min / part) as u32).max(1);
                    let code = WaitCode::LinkFull;
                    return Err(Wait { code, detail: lane.link.to_string(), limit, used: moves });
                }
            }
        }
        Ok(())
    }

    /// What crosses lanes that have a budget.
    pub(super) fn loads(&mut self, state: &State) -> Loads {
        let mut loads = Loads::new();
        for migration in crossing_links(state) {
            self.add_load(state, migration, &migration.target, &mut loads);
        }
        loads
    }

    /// One more move crosses them.
    pub(super) fn add_load(
        &mut self,
        state: &State,
        migration: &MigrationRecord,
        target: &HostName,
        loads: &mut Loads,
    ) {
        let racks = (state.rack_of(&migration.source), state.rack_of(target));
        self.learn_route(state, &racks.0, &racks.1);
        for (lane, part) in self.routes.get(&racks).into_iter().flatten() {
            for owner in owners(migration.evacuation) {
                if budget(state, owner, &lane.link).is_some() {
                    let load = loads.entry((owner, lane.clone())).or_default();
                    *load = (load.0 + 1, load.1 + part);
                }
            }
        }
    }

    /// Finds out what lies between two racks, before it is asked for.
    pub(crate) fn learn_route(&mut self, state: &State, from: &RackName, to: &RackName) {
        let Some(known) = state.store.inventory() else { return };
        let learn = || known.topology.route(from, to);
        self.routes.entry((from.clone(), to.clone())).or_insert_with(learn);
    }

    /// A migration's options, with the compression that its evacuation or its links ask for.
    pub(crate) fn options(&mut self, state: &State, migration: &MigrationRecord) -> MoveOptions {
        let racks = (state.rack_of(&migration.source), state.rack_of(&migration.target));
        self.learn_route(state, &racks.0, &racks.1);
        let route = state.store.inventory().zip(self.routes.get(&racks));
        let evacuation = migration.evacuation.and_then(|id| state.store.evacuation(id));
        let mut options = migration.options;
        if evacuation.is_some_and(|it| it.evacuation_options.prefer_bytes)
            || route.is_some_and(|(known, route)| known.topology.compresses(route))
        {
            options.prefer_bytes();
        }
        state.options_between([&migration.source, &migration.target], options)
    }

    pub(crate) fn known_route<'a>(
        &'a self,
        state: &'a State,
        source: &HostName,
        target: &HostName,
    ) -> impl Iterator<Item = (&'a LinkDirection, f64)> {
        let racks = (state.rack_of(source), state.rack_of(target));
        let route: Option<&Route> = self.routes.get(&racks);
        route.into_iter().flatten().map(|(lane, part)| (lane, *part))
    }

    /// Divides the budgets of all links among the moves that send, and tells their sources.
    /// Does nothing if nothing has changed.
    pub(crate) fn divide_links_if_due(&mut self, state: &mut State) {
        if !std::mem::take(&mut self.rates_due) || state.store.inventory().is_none() {
            return;
        }
        let rates = self.rates(state);
        self.send_pair_rates(state, &rates);
        for round in state.prepared.rounds.values_mut() {
            let rate = rates.get(&round.session).copied().flatten();
            if is_worth_telling(round.rate, rate) {
                (round.rate, state.prepared.orders_due) = (rate, true);
            }
        }
        let copies = disk_copies(state).into_iter();
        self.copy_rates = copies.map(|it| (it.id, rates.get(&it.id).copied().flatten())).collect();
        for (id, rate) in rates {
            let Some(record) = state.store.migration(id) else { continue };
            let source = record.source.clone();
            if !state.is_connected(&source) {
                continue;
            }
            let since = state.now;
            let Some(live) = state.live.get_mut(&id) else { continue };
            if live.told.is_some_and(|told| !is_worth_telling(told.rate, rate)) {
                continue;
            }
            live.told = Some(Told { rate, since });
            state.tell(&source, Order::SetRate(id, rate));
        }
    }

    fn send_pair_rates(&mut self, state: &mut State, rates: &BTreeMap<MigrationId, Option<u64>>) {
        self.pair_rates.retain(|session, _| rates.contains_key(session));
        for (_, Pair { session, primary, .. }) in state.store.pairs() {
            // Before its first list of duties an agent does not know the session.
            let agent = state.reports.agents.get(primary).filter(|agent| agent.replicas.is_some());
            let (Some(agent), Some(&rate)) = (agent, rates.get(session)) else { continue };
            let sent = self.pair_rates.get(session).filter(|(over, _)| *over == agent.connection);
            if sent.is_none_or(|(_, old)| is_worth_telling(*old, rate)) {
                self.pair_rates.insert(*session, (agent.connection, rate));
                state.outbox.orders.push((agent.connection, Order::SetRate(*session, rate)));
            }
        }
    }

    /// What a copy of the disks of a shut-off domain may send.
    pub(crate) fn copy_rate(&self, id: MigrationId) -> Option<u64> {
        self.copy_rates.get(&id).copied().flatten()
    }

    /// The rate for a source that is about to be told to start.
    pub(crate) fn first_rate(&mut self, state: &mut State, id: MigrationId) -> Option<u64> {
        let rate = self.rates(state).remove(&id).flatten();
        let since = state.now;
        if let Some(live) = state.live.get_mut(&id) {
            live.told = Some(Told { rate, since });
        }
        // The others have less now.
        self.rates_due = true;
        rate
    }

    /// What every move that sends may send: a fair share, but not more than it has a use for.
    fn rates(&mut self, state: &State) -> BTreeMap<MigrationId, Option<u64>> {
        let mut started = Vec::new();
        for migration in crossing_links(state) {
            let id = migration.id;
            let is_carried = migration.managed.is_some()
                && state
                    .live
                    .get(&id)
                    .is_some_and(|live| live.session != Session::Ended && live.told.is_some());
            if is_carried
                || migration.awaits_pages()
                || matches!(migration.stage, Stage::Started { .. })
            {
                let racks = (state.rack_of(&migration.source), state.rack_of(&migration.target));
                let evacuation = migration.evacuation;
                self.learn_route(state, &racks.0, &racks.1);
                started.push(Crosser { evacuation, ..Crosser::new(id, racks) });
            }
        }
        for copy in disk_copies(state).into_iter().chain(rounds(state)) {
            self.learn_route(state, &copy.racks.0, &copy.racks.1);
            started.push(copy);
        }
        let is_seeding = |pair: &Pair| pair.stage == PairStage::Seeding;
        let is_contended = !started.is_empty() || state.store.pairs().any(|(_, it)| is_seeding(it));
        for (vm, pair) in state.store.pairs() {
            let racks = (state.rack_of(&pair.primary), state.rack_of(&pair.backup));
            self.learn_route(state, &racks.0, &racks.1);
            let report = state.replica(&pair.primary, vm, pair.session);
            let report = report.filter(|_| is_contended && pair.stage == PairStage::Protected);
            let steady = report.map(|report| report.figures.send_bytes_per_second);
            started.push(Crosser { steady, ..Crosser::new(pair.session, racks) });
        }
        let mut pipes = self.pipes(state, &started);
        let fair = divide(started.len(), &pipes);
        for (member, (crosser, fair)) in started.iter().zip(&fair).enumerate() {
            let use_of = fair.and_then(|fair| match crosser.steady {
                Some(sent) => Some(with_headroom(sent, fair)),
                None => self.use_of(state, crosser.id, fair),
            });
            pipes.extend(use_of.map(|most| Pipe::cap(member, most)));
        }
        let rates = divide(started.len(), &pipes);
        #[cfg(feature = "planted-bugs")]
        let rates = if state.has(crate::planted::PlantedBug::WholeBudgetForAll) {
            let whole = |pipe: &Pipe| divide(1, &[Pipe::cap(0, pipe.budget)])[0];
            rates.iter().map(|rate| rate.and(pipes.iter().find_map(whole))).collect()
        } else {
            rates
        };
        started.iter().map(|crosser| crosser.id).zip(rates).collect()
    }

    /// The lanes that have a budget, each with the moves that cross it.
    fn pipes(&self, state: &State, moves: &[Crosser]) -> Vec<Pipe> {
        let mut pipes: BTreeMap<(Owner, Option<PreparationId>, &LinkDirection), Pipe> =
            BTreeMap::new();
        for (member, crosser) in moves.iter().enumerate() {
            for (lane, &part) in self.routes.get(&crosser.racks).into_iter().flatten() {
                let of_moves = |owner| ((owner, None, lane), budget(state, owner, &lane.link));
                let of_rounds = |id| ((None, Some(id), lane), round_budget(state, id, &lane.link));
                let budgets = owners(crosser.evacuation).map(of_moves);
                for (whose, budget) in budgets.chain(crosser.preparation.map(of_rounds)) {
                    let Some(budget) = budget else { continue };
                    let new = || Pipe { budget, members: Vec::new() };
                    pipes.entry(whose).or_insert_with(new).members.push((member, part));
                }
            }
        }
        pipes.into_values().collect()
    }

    /// The most a source has a use for, if it is known to need less than its share. Not while it
    /// switches or wants to: its VM would be stopped for longer than was forecast. Nor while its
    /// group is suspended, or its guest waits for pages.
    fn use_of(&self, state: &State, id: MigrationId, fair: u64) -> Option<u64> {
        let live = state.live.get(&id)?;
        let told = live.told?;
        let rate = told.rate?;
        let switching = self.slots.holds(id) || self.slots.waiting().any(|waiting| waiting == id);
        if switching
            || state.store.migration(id).is_some_and(MigrationRecord::awaits_pages)
            || moves::keeps_suspended(state, id)
            || live.progress.activity != Activity::Copying
        {
            return None;
        }
        let sent = live.progress.send_bytes_per_second;
        let settled = state.now.since(told.since) >= SETTLED_NS && live.session.is_heard();
        // What was lent to others is given back as soon as there is a use for it.
        let thrifty = sent < rate / 100 * THRIFTY_PERCENT;
        (settled && thrifty).then(|| with_headroom(sent, fair))
    }
}

fn with_headroom(sent: u64, fair: u64) -> u64 {
    (sent / 100).saturating_mul(HEADROOM_PERCENT).max(fair / KEPT)
}

pub(crate) fn check_links<'a>(
    state: &State,
    mut links: impl Iterator<Item = &'a LinkName>,
) -> Result<(), Refusal> {
    let topology = state.store.inventory().map(|inventory| &inventory.topology);
    let unknown = links.find(|link| topology.and_then(|all| all.link(link)).is_none());
    unknown.map_or(Ok(()), |link| Err(Refusal::UnknownLink(link.clone())))
}

/// What an evacuation, or all moves together, may put on a lane of a link.
fn budget(state: &State, owner: Owner, link: &LinkName) -> Option<u64> {
    let limits = match owner {
        None => state.store.limits(),
        Some(evacuation) => &state.store.evacuation(evacuation)?.evacuation_options.link_limits,
    };
    let limit = limits.get(link)?;
    Some(limit.of(state.store.inventory()?.topology.link(link)?.rate))
}

/// What the rounds of a preparation may put on a lane of a link.
fn round_budget(state: &State, id: PreparationId, link: &LinkName) -> Option<u64> {
    let limit = state.store.preparations().get(&id)?.request.link_limits.get(link)?;
    Some(limit.of(state.topology()?.link(link)?.rate))
}

/// Moves under way. One whose source is silent may still send, but does not keep others away
/// for ever.
fn crossing_links(state: &State) -> impl Iterator<Item = &MigrationRecord> {
    let begun = state.store.index().begun().filter_map(|id| state.store.migration(id));
    begun.filter(|one| one.may_send() && !state.is_written_off(&one.source))
}

/// The shut-off domains whose disks are being sent.
fn disk_copies(state: &State) -> Vec<Crosser> {
    let mut copies = Vec::new();
    for record in state.store.running_evacuations() {
        for (number, one) in record.definitions.iter().enumerate() {
            copies.extend(one.copies_to().map(|target| Crosser {
                evacuation: Some(record.id),
                ..Crosser::new(
                    DefinitionMove::copy_id(record.id, number),
                    (state.rack_of(&one.source), state.rack_of(target)),
                )
            }));
        }
    }
    copies
}

/// The rounds of preparations.
fn rounds(state: &State) -> impl Iterator<Item = Crosser> {
    state.prepared.rounds.iter().map(|(vm, round)| {
        let racks = (state.rack_of(&round.step.source), state.rack_of(&round.step.target));
        let preparation = state.store.prepared(vm).map(|(record, _)| record.id);
        Crosser { preparation, ..Crosser::new(round.session, racks) }
    })
}

/// A move that sends, and what it crosses.
struct Crosser {
    id: MigrationId,
    racks: (RackName, RackName),
    evacuation: Option<EvacuationId>,
    preparation: Option<PreparationId>,
    /// What the checkpoints of a protected VM take, if others can use the rest of its share.
    steady: Option<u64>,
}

impl Crosser {
    const fn new(id: MigrationId, racks: (RackName, RackName)) -> Self {
        Self { id, racks, evacuation: None, preparation: None, steady: None }
    }
}

/// Whose budgets a move is in.
fn owners(evacuation: Option<EvacuationId>) -> impl Iterator<Item = Owner> {
    std::iter::once(None).chain(evacuation.map(Some))
}

/// A rate that falls always is: the sum of all must stay within the budget.
fn is_worth_telling(old: Option<u64>, new: Option<u64>) -> bool {
    match (old, new) {
        (Some(old), Some(new)) => new < old || new > old + old / WORTH_TELLING,
        (old, new) => old != new,
    }
}
