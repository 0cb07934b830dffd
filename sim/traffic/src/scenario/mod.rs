//! Scenarios: racks to empty, their VMs, and links.

mod check;
mod file;
mod planned;

use std::{collections::BTreeMap, sync::Arc};

use rackferry_fleet::LinkLimit;
use rackferry_forecast::Writes;
use rackferry_inventory::{Host, Inventory, Mistakes, Rack};
use rackferry_migrator_protocol::session::pipelines;
use rackferry_model::simulation::Accepted;

pub use rackferry_fleet::Limits;

use crate::{content::PAGE, disks::DiskMix, mix::Mix, recorded::Recorded, strategy::Strategy};

/// A question to the simulator, checked.
#[derive(Clone, Debug)]
pub struct Scenario {
    /// For people.
    pub name: String,
    /// Racks, hosts and links. Every host has its memory and its network card.
    pub site: Inventory,
    /// Racks or hosts that are to be emptied.
    pub empty: Vec<String>,
    /// Racks or hosts that take the VMs.
    pub into: Vec<String>,
    /// When they shall be empty, nanoseconds from the beginning.
    pub deadline_ns: Option<u64>,
    /// How long before its beginning the evacuation was prepared, nanoseconds.
    pub prepared_ns: Option<u64>,
    /// How many times it is run with the first strategy, with other VMs each time.
    pub seeds: u64,
    /// How switches spread connections over routes of equal cost.
    pub ecmp: Ecmp,
    /// How VMs are moved.
    pub moves: Moves,
    /// What hosts get through.
    pub hosts: Processing,
    /// What the wire carries beside contents.
    pub overhead: Overhead,
    /// How far VMs of a kind differ, percent: 0, they are all alike.
    pub variety: u64,
    /// How exactly contents are looked at.
    pub fidelity: Fidelity,
    pub vms: Vec<Kind>,
    /// Other traffic.
    pub tenants: Tenants,
    /// Links that fail while it runs.
    pub failures: Vec<Failure>,
    /// Ways to move that are compared; the first one answers the question.
    pub strategies: Vec<Strategy>,
}

/// How switches spread connections over routes of equal cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ecmp {
    /// As if every connection took all routes in equal parts.
    Even,
    /// Every connection takes one, by chance.
    Hashed,
}

/// How exactly contents are looked at. Contents that nothing changes come to the same bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fidelity {
    /// In classes: for sites of any size.
    Classes,
    /// Page by page, with the production index: for small ones.
    Pages,
}

/// What the wire carries beside contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overhead {
    /// Headers of TCP, IP and Ethernet, thousandths of what they carry.
    pub headers: u64,
    /// A reference instead of a page: digest, holder, its part of a run
    /// (docs/internals/page-protocol.md); bytes.
    pub reference: u64,
    /// What QEMU's own stream spends on each page, bytes.
    pub record: u64,
}

impl Default for Overhead {
    fn default() -> Self {
        Self { headers: 20, reference: 18, record: 9 }
    }
}

/// How VMs are moved: the coordinator's settings and the options of the evacuation.
#[derive(Clone, Debug, PartialEq)]
pub struct Moves {
    /// How much may happen at once.
    pub limits: Limits,
    /// What VMs are placed by.
    pub placement: Placement,
    /// What moves may put on each link between racks, all together.
    pub link_limit: Option<LinkLimit>,
    /// What moves may put on single links, in place of `link_limit`.
    pub link_limits: BTreeMap<String, LinkLimit>,
    /// What a VM accepts that no policy is for.
    pub accepted: Accepted,
    /// What policies say of other VMs, by their names.
    pub by_policy: BTreeMap<String, Accepted>,
}

impl Moves {
    /// What a VM of this name accepts.
    pub fn accepted(&self, vm: &str) -> Accepted {
        self.by_policy.get(vm).copied().unwrap_or(self.accepted)
    }

    /// What moves may put on a link, all together.
    pub fn limit(&self, link: &str) -> Option<LinkLimit> {
        self.link_limits.get(link).copied().or(self.link_limit)
    }

    /// Some link has a limit.
    pub fn is_limited(&self) -> bool {
        self.link_limit.is_some() || !self.link_limits.is_empty()
    }
}

/// What the coordinator places VMs by (its setting `placement.by`). Stock tools place them by
/// memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    /// By what their memories have in common, so that little crosses the links between racks.
    Content,
    /// By free memory alone.
    Memory,
}

/// What hosts get through, whatever the links carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Processing {
    /// The cores of each host; 0: every VM has one pipeline.
    pub cores: u32,
    /// Bytes of guest memory per second for one pipeline.
    pub per_move: u64,
    /// For all VMs of a host together.
    pub per_host: u64,
    /// From the order to move until pages flow: the target starts its QEMU. Nanoseconds.
    pub prepare_ns: u64,
    /// What a stop takes beside its last pages: device state, commit, start. Nanoseconds.
    pub stop_ns: u64,
}

impl Processing {
    /// What hosts get through with so many cores, unless that is 0.
    #[must_use]
    pub fn with_cores(self, cores: u32) -> Self {
        let per_host = self.per_move.saturating_mul(pipelines::of_host(cores).into());
        if cores == 0 { self } else { Self { cores, per_host, ..self } }
    }

    /// Bytes of guest memory per second for a VM of this size.
    pub fn vm_rate(&self, memory_bytes: u64) -> f64 {
        self.per_move as f64 * f64::from(pipelines::of_vm(memory_bytes, self.cores, f64::INFINITY))
    }

    /// Hosts that go through so much guest memory per second for one VM.
    pub const fn of_speed(per_move: u64) -> Self {
        let per_host = per_move.saturating_mul(4);
        Self { cores: 0, per_move, per_host, prepare_ns: 1_000_000_000, stop_ns: 20_000_000 }
    }
}

impl Default for Processing {
    fn default() -> Self {
        Self::of_speed(900_000_000)
    }
}

/// VMs of a kind.
#[derive(Clone, Debug, PartialEq)]
pub struct Kind {
    pub name: String,
    /// VMs on each host; 0 of a trace: each is on the host on which it was recorded.
    pub per_host: u32,
    /// Guest memory, bytes.
    pub memory: u64,
    /// What is in it.
    pub mix: Mix,
    /// So many images; each VM has one of them.
    pub images: u32,
    /// How much of what crosses as content is left by zstd, percent.
    pub zstd: u64,
    /// How guests write.
    pub writes: Writes,
    /// Their local disks.
    pub disks: DiskMix,
    /// VMs that were recorded: what is known of them counts in place of the rest.
    pub recorded: Option<Arc<Recorded>>,
}

impl Default for Kind {
    fn default() -> Self {
        let pages = |bytes: f64| bytes / PAGE as f64;
        Self {
            name: String::new(),
            per_host: 0,
            memory: 0,
            mix: Mix::default(),
            images: 1,
            zstd: 40,
            writes: Writes {
                hot_pages: pages((64 << 20) as f64),
                hot_rate: pages(10e6),
                cold_rate: 0.0,
            },
            disks: DiskMix::default(),
            recorded: None,
        }
    }
}

impl Kind {
    /// VMs that are where they were recorded.
    pub fn in_place(&self) -> Option<&Recorded> {
        self.recorded.as_deref().filter(|_| self.per_host == 0)
    }

    /// Guest memory on a host, bytes.
    pub fn memory_on(&self, host: &str) -> u64 {
        match self.in_place() {
            Some(recorded) => recorded.on(host).map(|vm| recorded.trace.vms[vm].memory_bytes).sum(),
            None => u64::from(self.per_host) * self.memory,
        }
    }
}

/// Traffic of others on every link between racks, in each direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tenants {
    /// What they would send if they were alone, percent of the link.
    pub load: u64,
    /// How many connections it comes over: so many shares it takes beside those of moves.
    pub connections: u32,
    /// Whether switches prefer it.
    pub priority: Priority,
}

/// Who is served first on links between racks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Priority {
    /// Tenants; moves get what they leave.
    First,
    /// All connections alike.
    #[default]
    Equal,
}

/// A link that fails.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub link: String,
    /// When, nanoseconds from the beginning.
    pub at_ns: u64,
    /// For how long; none: for good.
    pub for_ns: Option<u64>,
}

impl Scenario {
    /// Reads a scenario file; `name` is what its mistakes are told with, `open` gives the text of
    /// the inventory that it names.
    ///
    /// # Errors
    /// Everything that is wrong with it. If it is no TOML, or has an unknown key, only the first
    /// such mistake is known.
    pub fn read(
        name: &str,
        text: &str,
        open: &dyn Fn(&str) -> Result<String, String>,
    ) -> Result<Self, Mistakes> {
        let file = file::parse(text).map_err(|mistake| Mistakes::new(name, vec![mistake]))?;
        check::check(file, text, open).map_err(|mistakes| Mistakes::new(name, mistakes))
    }

    /// Where a plan sends VMs, each with its turn; none: the coordinator plans.
    pub fn planned(&self) -> Option<BTreeMap<&str, (usize, &str)>> {
        let vms = self.vms.iter().filter_map(Kind::in_place).flat_map(|one| &one.trace.vms);
        let moves = vms.enumerate();
        let moves: BTreeMap<_, _> = moves
            .filter_map(|(turn, vm)| Some((vm.name.as_str(), (turn, vm.target.as_deref()?))))
            .collect();
        (!moves.is_empty()).then_some(moves)
    }

    /// Racks of which something is emptied.
    pub fn racks_emptied(&self) -> impl Iterator<Item = &str> {
        let emptied = |rack: &&Rack| check::touches(rack, &self.empty);
        self.site.racks.iter().filter(emptied).map(|rack| rack.name.as_str())
    }

    /// How many hosts are emptied.
    pub fn hosts_emptied(&self) -> usize {
        let racks = self.site.racks.iter();
        let hosts = racks.flat_map(|rack| rack.hosts.iter().map(move |host| (rack, host)));
        let emptied = |(rack, host): &(&Rack, &Host)| {
            self.empty.contains(&rack.name) || self.empty.contains(&host.name)
        };
        hosts.filter(emptied).count()
    }

    /// The network cards of a rack's hosts over its uplinks: of the first rack that is emptied.
    /// None without links.
    pub fn oversubscription(&self) -> Option<f64> {
        let name = self.racks_emptied().next()?;
        let rack = self.site.racks.iter().find(|rack| rack.name == name)?;
        let hosts: u64 = rack.hosts.iter().filter_map(|host| host.nic).sum();
        let links = self.site.links.iter().filter(|link| link.a == name || link.b == name);
        let links: u64 = links.map(|link| link.rate).sum();
        (links > 0).then(|| hosts as f64 / links as f64)
    }

    /// This scenario with faster or slower links between racks.
    pub fn with_oversubscription(&self, wanted: f64) -> Self {
        let mut other = self.clone();
        let factor = self.oversubscription().unwrap_or(wanted) / wanted;
        for link in &mut other.site.links {
            link.rate = ((link.rate as f64 * factor) as u64).max(1);
        }
        other
    }

    /// This scenario with a link that is down from the beginning.
    pub fn without(&self, link: &str) -> Self {
        let mut other = self.clone();
        other.failures.push(Failure { link: link.to_owned(), at_ns: 0, for_ns: None });
        other
    }

    /// This scenario with so much of the memory in use (percent) alike in all VMs of an image.
    pub fn with_shared(&self, percent: u64) -> Self {
        let mut other = self.clone();
        for kind in &mut other.vms {
            kind.mix = kind.mix.with_shared(percent);
        }
        other
    }
}
