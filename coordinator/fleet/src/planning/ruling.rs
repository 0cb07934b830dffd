//! A manager's rules in checks and plans.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::zip;

use rackferry_model::{Compress, Dedup, HostName, LinkLimit, LinkName, VmName, rules::GroupPolicy};

use super::{
    evacuate::Move,
    survey::{Leaving, Survey},
};
use crate::{
    hosts::rules,
    placement::{Obstacle, Quota, Room, Rules, SoftGroup, no_target},
    records::{MigrationRecord, Unsaved, VmRecord},
    state::State,
};

/// What a check says of a manager's rules for one VM.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ruling {
    /// For the targets that the check names.
    pub rules: Rules,
    /// If it names none: the rules that keep the VM from every other host.
    pub nowhere: Option<String>,
    /// What is not known of the rules.
    pub gaps: Vec<String>,
    pub shortfalls: Vec<Shortfall>,
}

/// What the carriers will not do for a migration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortfall {
    /// None if it holds for every target in another rack.
    pub target: Option<HostName>,
    /// A link limit would not hold. Otherwise the migration only saves nothing.
    pub blocks: bool,
    pub cause: String,
    pub fix: String,
}

fn shortfalls(state: &State, vm: &VmName, targets: &[HostName]) -> Vec<Shortfall> {
    let Some(source) = state.manager.vms().get(vm).map(|it| &it.host) else { return Vec::new() };
    let unsaved = |target: Option<&HostName>, why: Unsaved| {
        let lost = if why.escapes_limits() { ", limited or encrypted by Rackferry" } else { "" };
        let cause = format!("nothing will be saved{lost}, because {}", why.cause());
        Shortfall { target: target.cloned(), blocks: false, cause, fix: why.fix().to_owned() }
    };
    let crosses =
        targets.is_empty() || targets.iter().any(|it| state.unsaved(source, it).is_some());
    let of_source = state.unsaved_from(source);
    let of_target = |target: &HostName| match state.over_limit(source, target, &BTreeMap::new()) {
        Some((cause, fix)) => {
            Some(Shortfall { target: Some(target.clone()), blocks: true, cause, fix })
        }
        None => {
            let why = state.unsaved(source, target).filter(|_| state.lacks_carrier(target, source));
            why.map(|why| unsaved(Some(target), why))
        }
    };
    let of_source = of_source.filter(|_| crosses).map(|why| unsaved(None, why));
    of_source.into_iter().chain(targets.iter().filter_map(of_target)).collect()
}

/// Why a manager's VM stays if its migration to each of these hosts would exceed a link limit.
pub(super) fn over_limits<'a>(
    state: &State,
    vm: &VmRecord,
    hosts: impl Iterator<Item = &'a HostName>,
    own: &BTreeMap<LinkName, LinkLimit>,
) -> Option<String> {
    state.manager.vms().get(&vm.name)?;
    // One host stands for its rack, because a route takes long to find.
    let mut racks = BTreeSet::new();
    let mut found = None;
    for host in hosts.filter(|host| !state.manager.closed.contains(*host)) {
        state.unsaved(&vm.owner, host).filter(|why| why.escapes_limits())?;
        if racks.insert(state.rack_of(host)) {
            found = Some(state.over_limit(&vm.owner, host, own)?);
        }
    }
    found.map(|(cause, fix)| format!("{cause}: {fix}"))
}

/// The rules for a VM, which also bar the hosts that its manager has closed.
pub(crate) fn rules_among(state: &State, vm: &VmName, hosts: &[HostName]) -> Rules {
    let mut rules = rules::of(state, vm, hosts, MigrationRecord::is_active);
    if state.store.is_managed(vm) {
        for host in hosts.iter().filter(|host| state.manager.closed.contains(*host)) {
            rules.barred.insert(host.clone(), state.explain(&Obstacle::Unfit, host).into());
        }
    }
    rules
}

/// The VMs whose moves go against the wish of their soft groups, each with a warning.
pub(crate) fn against_soft_groups(state: &State, moves: &[Move]) -> BTreeMap<VmName, String> {
    let targets: BTreeMap<_, _> = moves.iter().map(|step| (&step.vm, &step.target)).collect();
    let now = |vm: &VmName| state.manager.vms().get(vm).map(|it| &it.host);
    let against = |step: &Move| {
        let group = state.manager.rules.read.get(&step.vm)?.rules.group.as_ref()?;
        let mates = || group.members.iter().filter(|mate| **mate != step.vm);
        let had_mate = mates().any(|mate| now(mate) == Some(&step.source));
        let has_mate = mates().any(|it| targets.get(it).copied().or(now(it)) == Some(&step.target));
        let why = match group.policy {
            GroupPolicy::RatherApart if has_mate => SoftGroup::joins(&group.name),
            GroupPolicy::RatherTogether if had_mate && !has_mate => {
                format!("it would no longer share a host with a member of its {}", group.name)
            }
            _ => return None,
        };
        Some((step.vm.clone(), why))
    };
    moves.iter().filter_map(against).collect()
}

pub(crate) fn ruling(state: &State, vm: &VmName, targets: &[HostName]) -> Ruling {
    let shortfalls = shortfalls(state, vm, targets);
    let Some(reading) = state.manager.rules.read.get(vm) else {
        let is_late = state.limits.manager_has_rules && state.manager.silence().is_none();
        let gaps = Vec::from_iter(is_late.then(|| "they were not read in time".to_owned()));
        return Ruling { gaps, shortfalls, ..Ruling::default() };
    };
    let nowhere = || {
        let home = &state.manager.vms().get(vm)?.host;
        let others = state.manager.hosts.keys().filter(|host| *host != home);
        let open = others.filter(|host| !state.manager.closed.contains(*host));
        let each = open.map(|host| rules::at(state, vm, host).against(host, 0));
        no_target(each.collect::<Option<_>>()?)
    };
    Ruling {
        rules: rules::of(state, vm, targets, MigrationRecord::is_active),
        nowhere: if targets.is_empty() { nowhere() } else { None },
        gaps: reading.gaps.to_vec(),
        shortfalls,
    }
}

impl Survey {
    /// For planners that know no ranks: each VM avoids the hosts that are more doubted than the
    /// one that it gets by its preparation, or else by free memory. A soft group that this keeps
    /// wholly apart gets a quota, and the members of others keep their hosts. That placement stays
    /// possible.
    pub fn settle_doubts(&mut self) {
        if !self.leaving.iter().any(|one| one.demand.rules.ranks()) {
            return;
        }
        let Ok(hosts) = self.spread() else { return };
        let hosts = self.prepared_if_no_worse(&self.ranks(&hosts)).unwrap_or(hosts);
        let mut taken = BTreeSet::new();
        let mut pinned = BTreeSet::new();
        for (one, host) in self.leaving.iter().zip(&hosts) {
            let Some(SoftGroup { group, is_apart, members }) = &one.demand.rules.soft else {
                continue;
            };
            if !is_apart || members.contains_key(host) || !taken.insert((group, host)) {
                pinned.insert(group.clone());
            }
        }
        for (one, host) in self.leaving.iter_mut().zip(&hosts) {
            let (avoid, rules) = (&mut one.demand.avoid, &mut one.demand.rules);
            let least = rules.doubt(host);
            let worse = rules.doubted.iter().filter(|(_, it)| it.weight > least);
            avoid.extend(worse.map(|(host, _)| host.clone()));
            match rules.soft.clone() {
                Some(soft) if pinned.contains(&soft.group) => {
                    let all = self.rooms.iter().map(|(_, room)| &room.host);
                    avoid.extend(all.filter(|it| *it != host).cloned());
                }
                Some(SoftGroup { group, members, .. }) => {
                    rules.quota = Some(Quota { group, per_host: 1, taken: members });
                }
                None => {}
            }
        }
    }

    /// Hosts that keep prepared targets, unless a VM's host would be more doubted than in `plain`,
    /// or the soft groups would fare worse in sum. A second try leaves out the VMs that rank worse.
    fn prepared_if_no_worse(&self, plain: &[(u64, i64)]) -> Option<Vec<HostName>> {
        let soft = |ranks: &[(u64, i64)]| ranks.iter().map(|(_, soft)| soft).sum::<i64>();
        let is_no_worse = |ranks: &[(u64, i64)]| {
            zip(ranks, plain).all(|(it, plain)| it.0 <= plain.0) && soft(ranks) <= soft(plain)
        };
        let hosts = self.spread_around_prepared()?;
        let ranks = self.ranks(&hosts);
        if is_no_worse(&ranks) {
            return Some(hosts);
        }
        let mut fewer = self.clone();
        for (one, _) in zip(&self.leaving, zip(&ranks, plain)).filter(|(_, (it, plain))| it > plain)
        {
            fewer.prepared.remove(&one.demand.vm);
        }
        fewer.spread_around_prepared().filter(|hosts| is_no_worse(&self.ranks(hosts)))
    }

    /// [`Rules::rank`] for each VM, if they get these hosts.
    fn ranks(&self, hosts: &[HostName]) -> Vec<(u64, i64)> {
        let mut placed = BTreeMap::new();
        let ranks = zip(&self.leaving, hosts).map(|(one, host)| {
            let rules = &one.demand.rules;
            let mates = placed.entry((rules.group(), host)).or_insert(0);
            rules.rank(host, std::mem::replace(mates, *mates + 1))
        });
        ranks.collect()
    }
}

/// Forecasts must not promise a saving that a VM's migration to one of the targets would lack.
pub(super) fn forgo_savings(state: &State, leaving: &mut [Leaving], rooms: &[Room]) {
    let open = rooms.iter().map(|room| &room.host);
    let open: Vec<_> = open.filter(|host| !state.manager.closed.contains(*host)).collect();
    let mut sources = BTreeMap::new();
    for one in leaving.iter_mut().filter(|it| state.store.is_managed(&it.demand.vm)) {
        let saves_nothing = || open.iter().any(|it| state.unsaved(&one.source, it).is_some());
        if *sources.entry(one.source.clone()).or_insert_with(saves_nothing) {
            let options = &mut one.manner.options;
            (options.dedup, options.compress) = (Dedup::Off, Compress::Off);
        }
    }
}
