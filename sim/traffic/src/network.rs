//! Links between racks, hosts, and the routes of migrations.

use std::collections::BTreeMap;

use rackferry_fleet::{Link, LinkDirection, LinkLimit, RackName, Topology};
use rackferry_inventory::Inventory;
use rand::RngExt;

use crate::{content::Way, fair::Resource, scenario::Ecmp};

/// Lanes by their numbers, with the part of a move's bytes that takes each.
pub type Path = Vec<(u32, f64)>;

/// The links of an inventory, as the fleet knows them.
pub(crate) fn links_of(site: &Inventory) -> Vec<Link> {
    let link = |link: &rackferry_inventory::Link| Link {
        name: link.name.as_str().into(),
        a: link.a.clone(),
        b: link.b.clone(),
        rate: link.rate,
        cost: link.cost,
    };
    site.links.iter().map(link).collect()
}

/// Everything that has a capacity. Link `n` is lanes `2n` (from its end a to b) and `2n + 1`.
#[derive(Clone, Debug)]
pub struct Network {
    topology: Topology,
    /// All links, also those that are down.
    links: Vec<Link>,
    numbers: BTreeMap<String, u32>,
    racks: Vec<RackName>,
    /// What moves may put on each link, bytes per second.
    limits: Vec<Option<u64>>,
    capacities: Vec<f64>,
    routes: BTreeMap<(u32, u32), Path>,
}

/// Resources of a host, one after the other.
const SENDS: u32 = 0;
const RECEIVES: u32 = 1;
const PROCESSES: u32 = 2;
const OF_HOST: u32 = 3;

/// What a resource is a part of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// A link between racks, or its limit.
    Link,
    /// A host's network card.
    Card,
    /// A host's processors.
    Host,
}

impl Network {
    /// A site's; `limit` says what all moves together may put on a link, `per_host` is what hosts
    /// get through, bytes per second.
    pub fn new(site: &Inventory, limit: impl Fn(&str) -> Option<LinkLimit>, per_host: u64) -> Self {
        let links = links_of(site);
        let of_link = |link: &Link| limit(link.name.as_str()).map(|limit| limit.of(link.rate));
        let limits: Vec<Option<u64>> = links.iter().map(of_link).collect();
        let rates = links.iter().flat_map(|link| [link.rate as f64; 2]);
        let limited =
            limits.iter().flat_map(|limit| [limit.map_or(f64::INFINITY, |l| l as f64); 2]);
        let mut capacities: Vec<f64> = rates.chain(limited).collect();
        for host in site.hosts() {
            let nic = host.nic.unwrap_or(u64::MAX) as f64;
            capacities.extend([nic, nic, per_host as f64]);
        }
        let names = links.iter().zip(0..).map(|(link, number)| (link.name.to_string(), number));
        Self {
            numbers: names.collect(),
            racks: site.racks.iter().map(|rack| rack.name.as_str().into()).collect(),
            topology: Topology { links: links.clone(), ..Topology::default() },
            links,
            limits,
            capacities,
            routes: BTreeMap::new(),
        }
    }

    /// What each resource has, per second.
    pub fn capacities(&self) -> &[f64] {
        &self.capacities
    }

    /// What a resource is a part of.
    pub fn kind(&self, resource: Resource) -> Part {
        match resource.checked_sub(2 * self.lanes() as u32) {
            None => Part::Link,
            Some(of_host) if of_host % OF_HOST == PROCESSES => Part::Host,
            Some(_) => Part::Card,
        }
    }

    /// How many lanes there are.
    pub fn lanes(&self) -> usize {
        2 * self.links.len()
    }

    /// The name of a lane: from where to where.
    pub fn lane_name(&self, lane: u32) -> String {
        let (from, to) = self.ends(lane);
        format!("{from} \u{2192} {to}")
    }

    /// The two ends of a lane.
    pub fn ends(&self, lane: u32) -> (&str, &str) {
        let link = &self.links[lane as usize / 2];
        if lane.is_multiple_of(2) { (&link.a, &link.b) } else { (&link.b, &link.a) }
    }

    /// The rack that a lane leaves or, of one that comes from a spine, reaches; and whether it
    /// leaves it.
    pub fn rack_end(&self, lane: u32) -> (&str, bool) {
        let (from, to) = self.ends(lane);
        let leaves = self.racks.iter().any(|rack| rack.as_str() == from);
        if leaves { (from, true) } else { (to, false) }
    }

    /// What a lane can carry when it is up, bytes per second.
    pub fn rate(&self, lane: u32) -> f64 {
        self.links[lane as usize / 2].rate as f64
    }

    /// What moves may put on a lane, bytes per second.
    pub fn allowed(&self, lane: u32) -> f64 {
        let rate = self.links[lane as usize / 2].rate;
        self.limits[lane as usize / 2].map_or(rate, |limit| limit.min(rate)) as f64
    }

    /// Takes a link down or up again; routes change with it.
    pub fn set_up(&mut self, link: &str, up: bool) {
        let Some(&number) = self.numbers.get(link) else { return };
        let known = &self.links[number as usize];
        let rate = if up { known.rate as f64 } else { 0.0 };
        self.topology.links.retain(|other| other.name != known.name);
        if up {
            self.topology.links.push(known.clone());
        }
        self.capacities[2 * number as usize..][..2].fill(rate);
        self.routes.clear();
    }

    /// What moves between two racks cross in equal parts; nothing within a rack, none if no links
    /// are up that join them.
    pub fn route(&mut self, from: u32, to: u32) -> Option<Path> {
        if from == to {
            return Some(Path::new());
        }
        if !self.routes.contains_key(&(from, to)) {
            let route = self.topology.route(&self.racks[from as usize], &self.racks[to as usize]);
            let number = |lane: &LinkDirection| {
                2 * self.numbers[lane.link.as_str()] + u32::from(!lane.forward)
            };
            let path = route.iter().map(|(lane, &part)| (number(lane), part)).collect();
            self.routes.insert((from, to), path);
        }
        Some(self.routes[&(from, to)].clone()).filter(|path| !path.is_empty())
    }

    /// What one move crosses.
    pub fn path(&mut self, way: Way, ecmp: Ecmp, chance: &mut impl RngExt) -> Option<Path> {
        let route = self.route(way.from, way.to)?;
        if ecmp == Ecmp::Even || route.is_empty() {
            return Some(route);
        }
        let mut node = self.racks[way.from as usize].as_str();
        let to = self.racks[way.to as usize].as_str();
        let mut path = Path::new();
        while node != to {
            let onwards: Vec<u32> =
                route.iter().map(|(lane, _)| *lane).filter(|&l| self.ends(l).0 == node).collect();
            let lane = *onwards.get(chance.random_range(0..onwards.len().max(1)))?;
            path.push((lane, 1.0));
            node = self.ends(lane).1;
        }
        Some(path)
    }

    /// What one unit of a move uses: `wire` bytes over the path, `received` bytes at the target,
    /// one of processing at both ends. Fills `uses`.
    pub fn uses(
        &self,
        path: &Path,
        way: Way,
        wire: f64,
        received: f64,
        uses: &mut Vec<(Resource, f64)>,
    ) {
        let lanes = self.lanes() as u32;
        uses.clear();
        uses.extend(path.iter().map(|&(lane, part)| (lane, part * wire)));
        if self.limits.iter().any(Option::is_some) {
            uses.extend(path.iter().map(|&(lane, part)| (lanes + lane, part * wire)));
        }
        let host = |host: u32, what: u32| 2 * lanes + OF_HOST * host + what;
        uses.push((host(way.source, SENDS), wire));
        uses.push((host(way.target, RECEIVES), received));
        uses.push((host(way.source, PROCESSES), 1.0));
        uses.push((host(way.target, PROCESSES), 1.0));
    }
}

#[cfg(test)]
mod tests {
    use rand_xoshiro::{Xoshiro256PlusPlus, rand_core::SeedableRng};

    use super::*;

    fn network() -> Network {
        let uplink =
            |rack: &str, spine: &str| format!("{{to: {spine}, rate: 8Gbit, name: {rack}-{spine}}}");
        let rack = |rack: &str| {
            let (one, two) = (uplink(rack, "s1"), uplink(rack, "s2"));
            format!("  - {{name: {rack}, uplinks: [{one}, {two}], hosts: [{{name: {rack}-h}}]}}\n")
        };
        let text = format!(
            "version: 1\nspines: [{{name: s1}}, {{name: s2}}]\nracks:\n{}{}",
            rack("a"),
            rack("b")
        );
        let site = rackferry_inventory::read("test", &text).unwrap();
        Network::new(&site, |_| Some(LinkLimit::Percent(50)), 1000)
    }

    const WAY: Way = Way { source: 0, from: 0, target: 1, to: 1 };

    #[test]
    fn a_hashed_connection_takes_one_route_and_all_are_taken() {
        let mut network = network();
        let mut chance = Xoshiro256PlusPlus::seed_from_u64(1);
        let paths: Vec<Path> =
            (0..40).map(|_| network.path(WAY, Ecmp::Hashed, &mut chance).unwrap()).collect();
        for path in &paths {
            assert_eq!(path.len(), 2);
            assert_eq!(network.ends(path[0].0).1, network.ends(path[1].0).0);
        }
        assert!(paths.iter().any(|path| path != &paths[0]));
    }

    #[test]
    fn routes_avoid_a_link_that_is_down() {
        let mut network = network();
        assert_eq!(network.route(0, 1).unwrap().len(), 4);
        network.set_up("a-s1", false);
        let names =
            |path: Path| path.iter().map(|(l, _)| network.lane_name(*l)).collect::<Vec<_>>();
        let path = network.clone().route(0, 1).unwrap();
        assert_eq!(names(path), ["a \u{2192} s2", "s2 \u{2192} b"]);
        network.set_up("a-s2", false);
        assert_eq!(network.route(0, 1), None);
        network.set_up("a-s1", true);
        assert_eq!(network.route(0, 1).unwrap().len(), 2);
        assert_eq!((network.rate(0), network.allowed(0)), (1e9, 0.5e9));
    }
}
