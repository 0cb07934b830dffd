//! Makes rules of the facts, after `request_filter.py` and `filters/` in `nova/scheduler`.
//!
//! Invariant: a rule is firm only if Nova applies it whatever filters its scheduler has.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use rackferry_model::HostName;
use rackferry_model::rules::{Group, GroupPolicy, Rule, RuleBook, VmRules};

use super::extra_specs::{aggregate_key, matches};
use super::facts::{Facts, Server, ServerGroup, Service};
use crate::line;

pub(super) fn rules(facts: &Facts) -> RuleBook {
    let groups: Vec<Arc<Group>> = facts.groups.iter().filter_map(group).map(Arc::new).collect();
    let members = groups.iter().flat_map(|it| it.members.iter().map(move |member| (member, it)));
    let groups: BTreeMap<_, _> = members.collect();
    let mut maker = Maker { facts, made: BTreeMap::new(), found: Vec::new() };
    let mut book =
        RuleBook { gaps: facts.gaps.iter().map(|gap| line(gap)).collect(), ..RuleBook::default() };
    for server in &facts.servers {
        let Some(home) = &server.host else { continue };
        maker.zone(server, home);
        maker.traits(server, home);
        maker.extra_specs(server);
        maker.tenant(&server.tenant_id, home);
        let group = groups.get(&server.id).map(|it| Arc::clone(it));
        let Server { flavor, tenant_id, pinned_availability_zone: zone, .. } = server;
        let firm = group.as_ref().filter(|it| it.policy.is_firm()).map(|it| &it.name);
        let needs = (flavor, tenant_id, zone, server.image(), firm);
        let kind = Some(BuildHasherDefault::<DefaultHasher>::default().hash_one(needs));
        let rules = std::mem::take(&mut maker.found);
        book.vms.insert(server.id.clone(), VmRules { kind, rules, group });
    }
    let zones: BTreeSet<_> = facts.services.iter().filter_map(|it| it.zone.as_ref()).collect();
    let hides_pin = |it: &Server| it.host.is_some() && it.pinned_availability_zone.is_none();
    if zones.len() > 1 && facts.servers.iter().any(hides_pin) {
        book.gaps.push("pinned zones: Nova shows them from version 29 (Caracal) on".to_owned());
    }
    book
}

/// The soft policies only weigh hosts. The others are checked again by the target
/// (`_validate_instance_group_policy` in `nova/compute/manager.py`).
fn group(group: &ServerGroup) -> Option<Group> {
    let word = group.policy.as_deref()?;
    let most = &group.rules["max_server_per_host"];
    let most = most.as_u64().or_else(|| most.as_str()?.parse().ok()).unwrap_or(1);
    let policy = match word {
        "affinity" => GroupPolicy::Together,
        "anti-affinity" => GroupPolicy::PerHost(most.try_into().unwrap_or(u32::MAX)),
        "soft-affinity" => GroupPolicy::RatherTogether,
        "soft-anti-affinity" => GroupPolicy::RatherApart,
        _ => return None,
    };
    let name = line(&format!("{word} server group {} ({})", group.name, group.id)).into();
    Some(Group { name, members: group.members.clone(), policy })
}

struct Maker<'a> {
    facts: &'a Facts,
    /// Servers share their rules.
    made: BTreeMap<(String, bool), Arc<Rule>>,
    /// Those of the server at hand.
    found: Vec<Arc<Rule>>,
}

/// The hosts of the aggregates that have such an entry of metadata.
fn hosts_with(facts: &Facts, is_it: impl Fn(&str, &str) -> bool) -> BTreeSet<&HostName> {
    let all = facts.aggregates.iter().flatten();
    let some = all.filter(|it| it.metadata.iter().any(|(key, value)| is_it(key, value)));
    some.flat_map(|it| &it.hosts).collect()
}

fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim)
}

impl Maker<'_> {
    /// `why` must determine the hosts that pass.
    fn add(&mut self, why: String, is_firm: bool, passes: impl Fn(&Service) -> bool) {
        let all = &self.facts.services;
        let rule = self.made.entry((why, is_firm)).or_insert_with_key(|(why, _)| {
            let excluded = all.iter().filter(|it| !passes(it)).map(|it| it.host.clone()).collect();
            Arc::new(Rule { why: line(why).into(), excluded, is_firm })
        });
        // A filter that passes no host, not even the server's own, is off.
        if !rule.excluded.is_empty() && (is_firm || rule.excluded.len() < all.len()) {
            self.found.push(rule.clone());
        }
    }

    /// `map_az_to_placement_aggregate`. It does not enforce the default zone, which has no
    /// aggregate.
    fn zone(&mut self, server: &Server, home: &HostName) {
        let facts = self.facts;
        let own = || facts.services.iter().find(|it| it.host == *home)?.zone.as_ref();
        let (zone, verb) = match &server.pinned_availability_zone {
            Some(zone) => (zone.as_ref(), "is"),
            None => (own(), "may be"),
        };
        let Some(zone) = zone else { return };
        let why = format!("it {verb} pinned to the availability zone {zone}");
        let hosts = hosts_with(facts, |key, value| key == "availability_zone" && value == zone);
        if server.pinned_availability_zone.is_some() && !hosts.is_empty() {
            self.add(why, true, |it| hosts.contains(&it.host));
        } else {
            self.add(why, false, |it| it.zone.as_ref() == Some(zone));
        }
    }

    /// `ResourceRequest` in `nova/scheduler/utils.py`, and `isolate_aggregates`. Nova goes by an
    /// image as it was when the server was built.
    fn traits(&mut self, server: &Server, home: &HostName) {
        let facts = self.facts;
        let of_image = server.image().and_then(|id| facts.images.get(id)).into_iter().flatten();
        let of_image = of_image.map(|name| ("image", (name.as_str(), true)));
        let asked: Vec<_> =
            server.flavor.traits().map(|it| ("flavor", it)).chain(of_image).collect();
        for &(by, (name, is_required)) in &asked {
            let Some(holders) = facts.traits.get(name) else { continue };
            if is_required {
                let is_firm =
                    by == "flavor" && (holders.trees.contains(home) || !holders.is_shared);
                let why = format!("its {by} requires the trait {name}");
                self.add(why, is_firm, |it| holders.trees.contains(&it.host));
            } else {
                let why = format!("its {by} forbids the trait {name}");
                self.add(why, true, |it| !holders.roots.contains(&it.host));
            }
        }
        let keys = facts.aggregates.iter().flatten().flat_map(|it| it.metadata.keys());
        let names: BTreeSet<_> = keys.filter_map(|key| key.strip_prefix("trait:")).collect();
        for name in names.into_iter().filter(|name| asked.iter().all(|it| it.1 != (*name, true))) {
            let kept = hosts_with(facts, |key, value| {
                key.strip_prefix("trait:") == Some(name) && value == "required"
            });
            if !kept.contains(home) {
                let why = format!("an aggregate keeps the host for servers with the trait {name}");
                self.add(why, false, |it| !kept.contains(&it.host));
            }
        }
    }

    /// `AggregateInstanceExtraSpecsFilter`.
    fn extra_specs(&mut self, server: &Server) {
        for (spec, wanted) in &server.flavor.extra_specs {
            let Some(name) = aggregate_key(spec) else { continue };
            let hosts = hosts_with(self.facts, |key, values| {
                key == name && items(values).any(|value| matches(value, wanted))
            });
            let why = format!("its flavor asks for an aggregate with {name}={wanted}");
            self.add(why, false, |it| hosts.contains(&it.host));
        }
    }

    /// `AggregateMultiTenancyIsolation` keeps other projects out of an aggregate, and
    /// `require_tenant_aggregate` keeps its own in.
    fn tenant(&mut self, project: &str, home: &HostName) {
        let is_filter = |key: &str| key.starts_with("filter_tenant_id");
        let kept = hosts_with(self.facts, |key, _| is_filter(key));
        let own =
            hosts_with(self.facts, |key, ids| is_filter(key) && items(ids).any(|id| id == project));
        let why = format!("an aggregate keeps the host for other projects than {project}");
        self.add(why, false, |it| own.contains(&it.host) || !kept.contains(&it.host));
        if own.contains(home) {
            let why = format!("the host is in no aggregate of its project {project}");
            self.add(why, false, |it| own.contains(&it.host));
        }
    }
}
