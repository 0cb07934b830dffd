//! Scenario from a coordinator's plan.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use rackferry_fleet::{LinkLimit, Topology};
use rackferry_forecast::LINK_RATE;
use rackferry_inventory::{Host, Inventory, Link, Rack};
use rackferry_model::{
    Compress,
    simulation::{MovesAtOnce, SimulatedMove, SimulatedPlan},
    trace::Trace,
};

use super::{
    Accepted, Ecmp, Fidelity, Kind, Limits, Moves, Overhead, Placement, Processing, Scenario,
    Tenants,
};
use crate::{
    mix::Mix,
    network::links_of,
    recorded::{self, Recorded},
    report::units,
    strategy::Strategy,
};

/// The switch between racks of which no links are known.
const CORE: &str = "core";
/// Memory of every host: the plan has seen to it that VMs fit.
const MEMORY: u64 = 1 << 50;

impl Scenario {
    /// The plan as a scenario, and what had to be assumed: a sentence each.
    pub fn of_plan(planned: SimulatedPlan) -> (Self, Vec<String>) {
        let SimulatedPlan { sources, targets, moves, trace, link_limits, options, .. } = planned;
        let mut assumed = Vec::new();
        let ten_gbit = units::rate(LINK_RATE);
        let site = rackferry_inventory::read("inventory", &planned.inventory).ok();
        let site = site.filter(|site| joins(site, &moves)).unwrap_or_else(|| {
            assumed.push(format!(
                "The inventory has no links between these racks: each is assumed to have {ten_gbit} to all others."
            ));
            made_up(&moves)
        });
        let site = complete(site, &mut assumed);
        let by_policy = moves.iter().filter_map(|one| Some((one.vm.clone(), one.by_policy?)));
        let by_policy = by_policy.collect();
        let ways = moves.iter().map(|one| (one.vm.as_str(), one.target.0.as_str()));
        let trace = recorded::planned(&trace, ways);
        let unknown = trace.vms.iter().filter(|vm| vm.content.is_none()).count();
        if unknown > 0 {
            assumed.push(format!(
                "The memory of {unknown} VMs has not been scanned yet: they are assumed to be idle and of one image."
            ));
        }
        let hosts = planned.host_speed.map_or_else(|| by_cores(&site), Processing::of_speed);
        if planned.host_speed.is_none() {
            assumed.push(format!(
                "Hosts copy {} of guest memory per second for one VM; measure your hosts with a single migration.",
                units::bytes(hosts.per_move as f64)
            ));
        }
        assumed.push("Links have no other traffic.".to_owned());
        let exists = |place: &String| site.has_place(place);
        let strategy = Strategy {
            dedup: options.dedup,
            zstd: options.compress != Compress::Off,
            ..Strategy::rackferry()
        };
        let link_limits = lowest(&site, &link_limits);
        let scenario = Self {
            name: format!("empty {}", sources.join(" and ")),
            empty: sources.into_iter().filter(exists).collect(),
            into: targets.into_iter().filter(exists).collect(),
            deadline_ns: (planned.deadline_ms > 0).then(|| planned.deadline_ms * 1_000_000),
            prepared_ns: None,
            seeds: 1,
            ecmp: Ecmp::Even,
            moves: Moves {
                placement: Placement::Content,
                limits: planned.limits.map_or_else(Limits::default, limits),
                link_limit: None,
                link_limits,
                accepted: Accepted {
                    max_downtime_ms: options.max_downtime_ms,
                    disruption: options.disruption,
                },
                by_policy,
            },
            hosts,
            overhead: Overhead::default(),
            variety: 0,
            fidelity: Fidelity::Classes,
            vms: vec![of_trace(trace)],
            tenants: Tenants::default(),
            failures: Vec::new(),
            strategies: vec![strategy],
            site,
        };
        (scenario, assumed)
    }
}

fn limits(at_once: MovesAtOnce) -> Limits {
    Limits {
        moves_total: at_once.moves_total,
        outgoing_per_host: at_once.outgoing_per_host,
        incoming_per_host: at_once.incoming_per_host,
        switchovers_total: at_once.switchovers_total,
        switchovers_per_host: at_once.switchovers_per_host,
        ..Limits::default()
    }
}

fn of_trace(trace: Trace) -> Kind {
    Kind {
        mix: Mix::preset("irlm").unwrap_or_default(),
        recorded: Some(Arc::new(Recorded::new(trace))),
        ..Kind::default()
    }
}

/// The inventory has every host where the plan has it, and a way for every move.
fn joins(site: &Inventory, moves: &[SimulatedMove]) -> bool {
    let racks = site.racks.iter();
    let hosts = racks.flat_map(|rack| rack.hosts.iter().map(move |host| (&host.name, &rack.name)));
    let hosts: BTreeMap<&String, &String> = hosts.collect();
    let topology = Topology { links: links_of(site), ..Topology::default() };
    let ways: BTreeSet<_> = moves.iter().map(|one| (&one.source.1, &one.target.1)).collect();
    let there = |(host, rack): &(String, String)| hosts.get(host) == Some(&rack);
    moves.iter().all(|one| there(&one.source) && there(&one.target))
        && ways.iter().all(|(from, to)| {
            from == to || !topology.route(&from.as_str().into(), &to.as_str().into()).is_empty()
        })
}

/// Hosts as large as the smallest, if the inventory has the CPUs of all.
fn by_cores(site: &Inventory) -> Processing {
    let cpus = site.hosts().map(|host| host.cpus).min();
    Processing::default().with_cores(cpus.flatten().unwrap_or(0))
}

/// The racks and hosts of the moves, and a switch that joins them.
fn made_up(moves: &[SimulatedMove]) -> Inventory {
    let mut racks: BTreeMap<&String, BTreeSet<&String>> = BTreeMap::new();
    for (host, rack) in moves.iter().flat_map(|one| [&one.source, &one.target]) {
        racks.entry(rack).or_default().insert(host);
    }
    let rack = |(name, hosts): (&String, BTreeSet<&String>)| {
        let host = |name: &&String| Host { name: (*name).clone(), ..Host::default() };
        Rack { name: name.clone(), hosts: hosts.iter().map(host).collect(), storage: Vec::new() }
    };
    let link = |rack: &&String| Link {
        name: format!("{rack}-{CORE}"),
        a: (*rack).clone(),
        b: CORE.to_owned(),
        rate: LINK_RATE as u64,
        cost: 1,
        compress_always: false,
    };
    Inventory {
        links: racks.keys().map(link).collect(),
        spines: vec![CORE.to_owned()],
        racks: racks.into_iter().map(rack).collect(),
        ..Inventory::default()
    }
}

/// Hosts with what a simulation needs to know.
fn complete(mut site: Inventory, assumed: &mut Vec<String>) -> Inventory {
    let mut unknown = false;
    for host in site.racks.iter_mut().flat_map(|rack| &mut rack.hosts) {
        unknown |= host.nic.is_none();
        host.nic.get_or_insert(LINK_RATE as u64);
        (host.mem, host.mem_headroom) = (Some(MEMORY), None);
    }
    if unknown {
        assumed.push(format!(
            "Hosts without `nic` in the inventory are assumed to have {}.",
            units::rate(LINK_RATE)
        ));
    }
    site
}

/// The lowest limit of each link.
fn lowest(site: &Inventory, limits: &[(String, LinkLimit)]) -> BTreeMap<String, LinkLimit> {
    let lowest = |link: &Link| {
        let of_it = limits.iter().filter(|(name, _)| *name == link.name);
        let rate = of_it.map(|(_, limit)| limit.of(link.rate)).min()?;
        Some((link.name.clone(), LinkLimit::Rate(rate)))
    };
    site.links.iter().filter_map(lowest).collect()
}
