//! Applies a manager's rules and vetoes to a VM and some hosts.
//!
//! Invariant: only what the manager is certain to refuse bars a host. All else is a doubt, which
//! orders hosts and never keeps a VM from moving.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use rackferry_model::{
    HostName, RackName, VmName,
    rules::{Group, GroupPolicy},
};

use crate::{
    placement::{Doubt, Obstacle, Quota, Rules, SoftGroup, no_target},
    records::MigrationRecord,
    state::State,
};

/// Weights of doubts; each outweighs any number of those below. A veto elsewhere in a host's rack
/// weighs 1: the hosts of a rack are mostly alike.
const VETOED: u64 = 1 << 48;
const AGAINST_RULE: u64 = 1 << 32;
const VETOED_FOR_KIND: u64 = 1 << 16;

/// Others of the VM's group are in its way if they come by a move `of_kind`.
pub(crate) fn of<'a>(
    state: &State,
    name: &VmName,
    hosts: impl IntoIterator<Item = &'a HostName>,
    of_kind: fn(&MigrationRecord) -> bool,
) -> Rules {
    let known = &state.manager.rules;
    let mut found = Rules::default();
    let (Some(reading), Some(vm)) = (known.read.get(name), state.manager.vms().get(name)) else {
        return found;
    };
    let its = &reading.rules;
    let apart = known.apart.get(&vm.host);
    let alike = its.kind.and_then(|it| known.vetoes_of_kind.get(&(it, state.rack_of(&vm.host))));
    let racks = refusing_racks(state, name, &vm.host);
    let group = its.group.as_deref().map(|group| (group, mates(state, name, group, of_kind)));
    for host in hosts {
        let Some(there) = state.manager.hosts.get(host) else { continue };
        let mut doubt = |weight: u64, why: Arc<str>| {
            found.doubted.entry(host.clone()).or_insert(Doubt { weight: 0, why }).weight += weight;
        };
        let mut bar = None;
        if known.has_vetoed(name, host) {
            doubt(VETOED, "it was refused there before".into());
        }
        for rule in its.rules.iter().filter(|rule| rule.excluded.contains(&there.name)) {
            match rule.is_firm {
                true => _ = bar.get_or_insert_with(|| rule.why.clone()),
                false => doubt(AGAINST_RULE, rule.why.clone()),
            }
        }
        if alike.is_some_and(|hosts| hosts.contains_key(host)) {
            doubt(VETOED_FOR_KIND, "a VM with the same needs was refused there".into());
        }
        if let Some(count) = racks.get(&state.rack_of(host)) {
            doubt(*count, "hosts of that rack were refused".into());
        }
        if apart.is_some_and(|hosts| hosts.contains_key(host)) {
            bar =
                Some(format!("no migration leads there from {}, as between cells", vm.host).into());
        }
        if let Some((group, mates)) = &group {
            let mut here = mates.get(host).cloned().unwrap_or_default();
            match group.policy {
                GroupPolicy::Together if here.is_empty() => {
                    bar = Some(format!("its {} has no member there", group.name).into());
                }
                GroupPolicy::Together => {}
                GroupPolicy::RatherTogether | GroupPolicy::RatherApart => {
                    let is_apart = group.policy == GroupPolicy::RatherApart;
                    let new =
                        || SoftGroup { group: group.name.clone(), is_apart, members: [].into() };
                    let members = (!here.is_empty()).then(|| (host.clone(), here.len() as u32));
                    found.soft.get_or_insert_with(new).members.extend(members);
                }
                GroupPolicy::PerHost(per_host) => {
                    let passing = there.arriving.iter().chain(&there.leaving);
                    here.extend(passing.filter(|it| *it != name && group.members.contains(*it)));
                    let new = || Quota { group: group.name.clone(), per_host, taken: [].into() };
                    let taken = (!here.is_empty()).then(|| (host.clone(), here.len() as u32));
                    found.quota.get_or_insert_with(new).taken.extend(taken);
                }
            }
        }
        found.barred.extend(bar.map(|why| (host.clone(), why)));
    }
    found
}

/// How often hosts of each rack were refused for a VM, or were out of reach from its rack.
fn refusing_racks(state: &State, vm: &VmName, home: &HostName) -> BTreeMap<RackName, u64> {
    let known = &state.manager.rules;
    let near = known.apart.iter().filter(|(host, _)| state.rack_of(host) == state.rack_of(home));
    let mut racks = BTreeMap::new();
    for host in near.map(|(_, hosts)| hosts).chain(known.vetoes.get(vm)).flat_map(BTreeMap::keys) {
        *racks.entry(state.rack_of(host)).or_default() += 1;
    }
    racks
}

/// The other members on each host. Against a quota, one that migrates counts at both ends.
fn mates<'a>(
    state: &'a State,
    vm: &VmName,
    group: &'a Group,
    of_kind: fn(&MigrationRecord) -> bool,
) -> BTreeMap<&'a HostName, BTreeSet<&'a VmName>> {
    let mut found: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for mate in group.members.iter().filter(|mate| *mate != vm) {
        let host = state.manager.vms().get(mate).map(|it| &it.host);
        let moves = state.store.attempts(mate).filter(|_| group.policy != GroupPolicy::Together);
        let moves = moves.filter(|one| one.is_active() && of_kind(one));
        for host in moves.flat_map(|one| [&one.source, &one.target]).chain(host) {
            found.entry(host).or_default().insert(mate);
        }
    }
    found
}

/// The manager's rules for a VM on one host.
pub(crate) fn at(state: &State, vm: &VmName, host: &HostName) -> Rules {
    of(state, vm, [host], MigrationRecord::is_active)
}

/// The rules that keep a VM from all of these hosts that its manager has enabled, if they do.
pub(crate) fn against_all<'a>(
    state: &State,
    rules: &Rules,
    hosts: impl IntoIterator<Item = &'a HostName>,
) -> Option<String> {
    let open = hosts.into_iter().filter(|host| !state.manager.closed.contains(*host));
    no_target(open.map(|host| rules.against(host, 0)).collect::<Option<_>>()?)
}

/// Why a VM stays if its manager has closed all of these hosts.
pub(crate) fn all_closed<'a>(
    state: &State,
    vm: &VmName,
    hosts: impl IntoIterator<Item = &'a HostName>,
) -> Option<String> {
    state.manager.vms().get(vm)?;
    let why = |host: &HostName| {
        let is_closed = state.manager.closed.contains(host);
        is_closed.then(|| Arc::<str>::from(state.explain(&Obstacle::Unfit, host)))
    };
    no_target(hosts.into_iter().map(why).collect::<Option<_>>()?)
}
