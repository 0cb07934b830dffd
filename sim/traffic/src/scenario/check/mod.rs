//! Validation of scenario files; all mistakes are reported at once.

mod site;
mod vms;

use std::{collections::BTreeMap, fmt::Display, str::FromStr};

use rackferry_fleet::{Limits, LinkLimit};
use rackferry_inventory::{Inventory, Mistake, Rack};
use rackferry_model::options::DEFAULT_MAX_DOWNTIME_MS;
use rackferry_text::unit::{self, NotA};
use toml::Spanned;

use super::{
    Accepted, Ecmp, Failure, Fidelity, Kind, Moves, Overhead, Placement, Priority, Processing,
    Scenario, Tenants,
    file::{self, File, Number, Text, place},
};
use crate::strategy::Strategy;

/// VMs that leave at most.
const VMS_LIMIT: u64 = 1_000_000;
/// Guest memory that is looked at page by page at most, bytes.
const PAGES_LIMIT: u64 = 512 << 30;
const MILLISECOND: u64 = 1_000_000;

struct Check<'a> {
    text: &'a str,
    mistakes: Vec<Mistake>,
}

/// The file's meaning, or everything that is wrong with it.
pub(super) fn check(
    file: File,
    text: &str,
    open: &dyn Fn(&str) -> Result<String, String>,
) -> Result<Scenario, Vec<Mistake>> {
    let mut check = Check { text, mistakes: Vec::new() };
    if let Some(version) = file.version.as_ref().filter(|version| *version.get_ref() != 1) {
        check.found(version, "this version is not supported", "write version = 1");
    }
    let site = check.site(&file, open);
    let empty = check.places(&site, file.empty.get_ref());
    if empty.is_empty() {
        check.found(&file.empty, "no rack or host is to be emptied", "name racks or hosts");
    }
    let mut into = check.places(&site, &file.into);
    if into.is_empty() {
        let kept = |rack: &&Rack| !touches(rack, &empty);
        into = site.racks.iter().filter(kept).map(|rack| rack.name.clone()).collect();
    }
    let vms: Vec<Kind> = file.vms.iter().map(|vms| check.kind(vms, open)).collect();
    let hosts: u64 = site.racks.iter().map(|rack| rack.hosts.len() as u64).sum();
    let count = |kind: &Kind| match kind.in_place() {
        Some(recorded) => recorded.trace.vms.len() as u64,
        None => hosts * u64::from(kind.per_host),
    };
    let leaving: u64 = vms.iter().map(count).sum();
    // Where the site cannot be read, that is the cause, and not this.
    let is_known = !site.racks.is_empty() || check.mistakes.is_empty();
    if is_known && !(1..=VMS_LIMIT).contains(&leaving) {
        let what = format!("the site has {leaving} VMs");
        check.found(&file.empty, &what, &format!("list 1 to {VMS_LIMIT} under [[vms]]"));
    }
    let scenario = Scenario {
        name: file.name.clone().unwrap_or_else(|| format!("empty {}", empty.join(" and "))),
        deadline_ns: check.time(file.deadline.as_ref()),
        prepared_ns: check.time(file.prepared.as_ref()),
        seeds: check.number(file.seeds.as_ref(), 20, 1, 1000),
        ecmp: check.word(
            file.ecmp.as_ref(),
            Ecmp::Even,
            &[("even", Ecmp::Even), ("hashed", Ecmp::Hashed)],
        ),
        overhead: Overhead::default(),
        variety: file.variety.as_ref().map_or(20, |text| check.percent(text)),
        fidelity: check.word(
            file.fidelity.as_ref(),
            Fidelity::Classes,
            &[("classes", Fidelity::Classes), ("pages", Fidelity::Pages)],
        ),
        moves: check.moves(&file.moves),
        hosts: check.hosts(&file.hosts),
        tenants: check.tenants(&file.tenants),
        failures: file.failures.iter().map(|failure| check.failure(&site, failure)).collect(),
        strategies: check.strategies(&file.strategies),
        site,
        empty,
        into,
        vms,
    };
    if scenario.fidelity == Fidelity::Pages {
        check.pages(&file, &scenario);
    }
    if check.mistakes.is_empty() { Ok(scenario) } else { Err(check.mistakes) }
}

pub(super) fn touches(rack: &Rack, places: &[String]) -> bool {
    places.contains(&rack.name) || rack.hosts.iter().any(|host| places.contains(&host.name))
}

impl Check<'_> {
    fn found<T>(&mut self, at: &Spanned<T>, what: &str, advice: &str) {
        let (line, column) = place(self.text, at.span().start);
        self.mistakes.push(Mistake::new(line, column, what, advice));
    }

    fn value<T: Default>(
        &mut self,
        text: Option<&Text>,
        default: T,
        read: impl Fn(&str) -> Result<T, NotA>,
    ) -> T {
        let Some(text) = text else { return default };
        read(text.get_ref()).unwrap_or_else(|not| {
            self.found(text, &format!("{:?} is {not}", text.get_ref()), "write it like that");
            T::default()
        })
    }

    /// A time in nanoseconds, if there is one.
    fn time(&mut self, text: Option<&Text>) -> Option<u64> {
        text.is_some().then(|| self.nanoseconds(text, 0))
    }

    fn nanoseconds(&mut self, text: Option<&Text>, default_ms: u32) -> u64 {
        u64::from(self.value(text, default_ms, unit::duration_ms)) * MILLISECOND
    }

    fn number(&mut self, number: Option<&Number>, default: u64, least: u64, most: u64) -> u64 {
        let Some(number) = number else { return default };
        let value = *number.get_ref();
        if !(least..=most).contains(&value) {
            let advice = format!("write a number from {least} to {most}");
            self.found(number, &format!("{value} is out of range"), &advice);
        }
        value.clamp(least, most)
    }

    fn word<T: Copy>(&mut self, text: Option<&Text>, default: T, words: &[(&str, T)]) -> T {
        let Some(text) = text else { return default };
        if let Some((_, value)) = words.iter().find(|(word, _)| word == text.get_ref()) {
            return *value;
        }
        let all: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
        let advice = format!("write one of {}", all.join(", "));
        self.found(text, &format!("{:?} is not known", text.get_ref()), &advice);
        default
    }

    /// Page by page is for small sites.
    fn pages(&mut self, file: &File, scenario: &Scenario) {
        let leaves = |rack: &&Rack| scenario.empty.contains(&rack.name);
        let hosts: usize = scenario.site.racks.iter().filter(leaves).map(|r| r.hosts.len()).sum();
        let each = scenario.vms.iter().map(|kind| u64::from(kind.per_host) * kind.memory);
        let memory = hosts as u64 * each.sum::<u64>();
        if let Some(at) = file.vms.iter().find_map(|vms| vms.trace.as_ref()) {
            self.found(
                at,
                "VMs of a trace support only fidelity = \"classes\"",
                "leave out fidelity",
            );
        }
        if let Some(at) = file.vms.iter().find_map(|vms| vms.disk.as_ref()) {
            self.found(at, "disks support only fidelity = \"classes\"", "leave out fidelity");
        }
        if let Some(at) = file.fidelity.as_ref().filter(|_| memory > PAGES_LIMIT) {
            let what = format!("{} GiB of guest memory are too much for that", memory >> 30);
            self.found(at, &what, &format!("write classes, or at most {} GiB", PAGES_LIMIT >> 30));
        }
    }

    /// Racks and hosts that exist.
    fn places(&mut self, site: &Inventory, names: &[Text]) -> Vec<String> {
        for name in names {
            if !site.racks.is_empty() && !site.has_place(name.get_ref()) {
                let what = format!("the site has no rack or host {:?}", name.get_ref());
                let first = &site.racks[0].name;
                self.found(name, &what, &format!("its racks have names like {first}"));
            }
        }
        names.iter().map(|name| name.get_ref().clone()).collect()
    }

    fn moves(&mut self, file: &file::Moves) -> Moves {
        let known = Limits::default();
        let mut limit = |number: &Option<Number>, default: u32| {
            self.number(number.as_ref(), default.into(), 1, 100_000) as u32
        };
        let limits = Limits {
            moves_total: limit(&file.moves_total, known.moves_total),
            outgoing_per_host: limit(&file.outgoing_per_host, known.outgoing_per_host),
            incoming_per_host: limit(&file.incoming_per_host, known.incoming_per_host),
            switchovers_total: limit(&file.switchovers_total, known.switchovers_total),
            switchovers_per_host: limit(&file.switchovers_per_host, known.switchovers_per_host),
            ..known
        };
        let link_limit = file.link_limit.as_ref().map(|text| self.link_limit(text));
        let link_limits = file.link_limits.iter();
        let link_limits =
            link_limits.map(|(link, text)| (link.clone(), self.link_limit(text))).collect();
        Moves {
            placement: self.word(
                file.placement.as_ref(),
                Placement::Content,
                &[("content", Placement::Content), ("memory", Placement::Memory)],
            ),
            limits,
            link_limit,
            link_limits,
            accepted: Accepted {
                max_downtime_ms: self.value(
                    file.max_downtime.as_ref(),
                    DEFAULT_MAX_DOWNTIME_MS,
                    unit::duration_ms,
                ),
                disruption: self.parsed(file.disruption.as_ref(), "none, brief or allow"),
            },
            by_policy: BTreeMap::new(),
        }
    }

    fn link_limit(&mut self, text: &Text) -> LinkLimit {
        if text.get_ref().ends_with('%') {
            LinkLimit::Percent(self.value(Some(text), 100, unit::percent))
        } else {
            LinkLimit::Rate(self.value(Some(text), 1, unit::link_rate))
        }
    }

    fn parsed<T: FromStr<Err: Display> + Default>(
        &mut self,
        text: Option<&Text>,
        words: &str,
    ) -> T {
        let Some(text) = text else { return T::default() };
        text.get_ref().parse().unwrap_or_else(|_| {
            let what = format!("{:?} is not known", text.get_ref());
            self.found(text, &what, &format!("write {words}"));
            T::default()
        })
    }

    fn hosts(&mut self, file: &file::Hosts) -> Processing {
        let known = Processing::default();
        let per_move = self.value(file.per_move.as_ref(), known.per_move, unit::rate).max(1);
        let cores = file.cores.map_or(0, u32::from);
        let per_host = Processing::of_speed(per_move).with_cores(cores).per_host;
        Processing {
            cores,
            per_move,
            per_host: self.value(file.per_host.as_ref(), per_host, unit::rate).max(1),
            prepare_ns: self.nanoseconds(file.prepare.as_ref(), 1000),
            stop_ns: self.nanoseconds(file.stop.as_ref(), 20),
        }
    }

    /// A percentage; `0%` too.
    fn percent(&mut self, text: &Text) -> u64 {
        let is_zero =
            text.get_ref().split_once('%').is_some_and(|(number, _)| number.trim() == "0");
        if is_zero { 0 } else { self.value(Some(text), 0, unit::percent).into() }
    }

    fn tenants(&mut self, file: &file::Tenants) -> Tenants {
        Tenants {
            load: file.load.as_ref().map_or(0, |text| self.percent(text)),
            connections: self.number(file.connections.as_ref(), 200, 1, 1_000_000) as u32,
            priority: self.word(
                file.priority.as_ref(),
                Priority::Equal,
                &[("first", Priority::First), ("equal", Priority::Equal)],
            ),
        }
    }

    fn failure(&mut self, site: &Inventory, file: &file::Failure) -> Failure {
        let link = file.link.get_ref().clone();
        if !site.links.is_empty() && !site.links.iter().any(|known| known.name == link) {
            let advice = format!("its links have names like {}", site.links[0].name);
            self.found(&file.link, &format!("the site has no link {link:?}"), &advice);
        }
        let at_ns = self.nanoseconds(Some(&file.at), 0);
        Failure { link, at_ns, for_ns: self.time(file.lasts.as_ref()) }
    }

    fn strategies(&mut self, names: &[Text]) -> Vec<Strategy> {
        let known = Strategy::all();
        if names.is_empty() {
            return known;
        }
        let all: Vec<&str> = known.iter().map(|strategy| strategy.name).collect();
        let mut chosen = Vec::new();
        for name in names {
            match known.iter().find(|strategy| strategy.name == name.get_ref()) {
                Some(strategy) => chosen.push(strategy.clone()),
                None => {
                    let what = format!("there is no strategy {:?}", name.get_ref());
                    self.found(name, &what, &format!("write one of {}", all.join(", ")));
                }
            }
        }
        chosen
    }
}
