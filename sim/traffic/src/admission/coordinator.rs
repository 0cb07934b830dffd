//! Admission by the production coordinator's fleet under virtual time, with scripted agents.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rackferry_fleet::{
    AskedOptions, BootId, Connection, EvacuationRequest, Fleet, Generation, Hello, HostId,
    HostName, HostRecord, InventoryRecord, Leader, LimitRecord, Limits, MigrationId, Moment,
    Numbers, Order as FleetOrder, Outcome, PrepareTarget, Progress, Record, Refusal, RunState,
    Said as AgentSaid, SessionEnd, StartSource, Topology, VmName, VmRecord, VmReport,
};
use rackferry_model::{Compress, EvacuationId};

use super::{Admission, HostNumber, Impossible, Order, Said, VmNumber, placing};
use crate::{network::links_of, population::Population, scenario::Scenario, strategy::Strategy};

/// A move as the fleet knows it.
#[derive(Clone, Copy, Debug)]
struct Session {
    id: MigrationId,
    generation: Generation,
    target: HostNumber,
}

/// The fleet, and the agents around it. As in the daemon, everything that happens at once is one
/// turn: looking at what may start costs more than any event.
pub(super) struct Coordinator {
    leader: Leader<Result<EvacuationId, Refusal>>,
    /// The hosts' lists of VMs, as their agents report them.
    lists: Vec<BTreeMap<VmName, VmReport>>,
    /// Hosts whose lists have changed: their agents say so within a second.
    to_report: BTreeSet<HostNumber>,
    memory: Vec<u64>,
    sources: Vec<HostNumber>,
    numbers: BTreeMap<VmName, VmNumber>,
    names: Vec<VmName>,
    sessions: BTreeMap<VmNumber, Session>,
    vms: BTreeMap<MigrationId, VmNumber>,
    attempts: Vec<u32>,
    limit: u32,
    orders: VecDeque<(HostNumber, FleetOrder)>,
    now: Moment,
}

/// Time begins later than 0: the fleet compares it with times before.
const BEGIN: u64 = 1_000_000_000_000;

impl Coordinator {
    /// A site whose agents are connected, and the evacuation begun.
    pub(super) fn new(
        scenario: &Scenario,
        population: &Population,
        strategy: &Strategy,
    ) -> Result<Self, Impossible> {
        let topology = topology(scenario, population);
        let mut new = Self::connected(scenario, population, &topology)?;
        new.evacuate(scenario, population, strategy, &topology)?;
        Ok(new)
    }

    fn connected(
        scenario: &Scenario,
        population: &Population,
        topology: &Topology,
    ) -> Result<Self, Impossible> {
        let limits = Limits { history: population.vms.len() + 1, ..scenario.moves.limits };
        let records = records(scenario, population, topology);
        let mut lists = vec![BTreeMap::new(); population.hosts.len()];
        for vm in &population.vms {
            let report = report(vm.name.as_str().into(), vm.memory.total());
            let report = VmReport { copied_disk_bytes: vm.disk_bytes(), ..report };
            lists[vm.host as usize].insert(report.name.clone(), report);
        }
        for (host, list) in population.hosts.iter().zip(&mut lists) {
            // One stands for all that do not leave: only their memory matters.
            if host.staying > 0 {
                let report = report(VmName::new(format!("others-{}", host.name)), host.staying);
                list.insert(report.name.clone(), report);
            }
        }
        let names: Vec<VmName> = population.vms.iter().map(|vm| vm.name.as_str().into()).collect();
        let mut new = Self {
            leader: Leader::new(Fleet::new(limits, records, Moment(BEGIN)), Connection(0)),
            lists,
            to_report: BTreeSet::new(),
            memory: population.hosts.iter().map(|host| host.memory).collect(),
            sources: population.vms.iter().map(|vm| vm.host).collect(),
            numbers: names.iter().cloned().zip(0..).collect(),
            attempts: vec![0; names.len()],
            names,
            sessions: BTreeMap::new(),
            vms: BTreeMap::new(),
            limit: limits.attempts,
            orders: VecDeque::new(),
            now: Moment(BEGIN),
        };
        new.connect(population)?;
        Ok(new)
    }

    fn connect(&mut self, population: &Population) -> Result<(), Impossible> {
        for (number, host) in population.hosts.iter().enumerate() {
            let hello = Hello {
                host: host.name.as_str().into(),
                rack: population.racks[host.rack as usize].as_str().into(),
                page_addr: String::new(),
                memory_bytes: self.memory[number],
                agent_version: String::new(),
                dedup_domains: false,
                boot: BootId::new(format!("boot-{number}")),
                installation: None,
                vms: self.lists[number].values().cloned().collect(),
            };
            self.leader.connect(hello, self.now).map_err(impossible)?;
        }
        self.decide();
        self.orders.clear();
        Ok(())
    }

    /// Plans beside the fleet and begins what was planned, as the daemon does.
    fn evacuate(
        &mut self,
        scenario: &Scenario,
        population: &Population,
        strategy: &Strategy,
        topology: &Topology,
    ) -> Result<(), Impossible> {
        let request = request(scenario, strategy);
        let survey = self.leader.fleet().new_survey(&request).map_err(impossible)?;
        let Some(survey) = survey else { return Ok(()) };
        let plan = placing::plan(scenario, population, survey, topology, strategy.dedup)?;
        let start =
            |fleet: &mut Fleet, now, out: &mut _| fleet.start_evacuation(&request, &plan, now, out);
        self.leader.ask(self.now, start);
        self.decide().into_iter().try_for_each(|begun| begun.map(drop).map_err(impossible))
    }

    /// Ends the turn: what was decided reaches the agents at once.
    fn decide(&mut self) -> Vec<Result<EvacuationId, Refusal>> {
        self.leader.decide(self.now);
        let outputs = self.leader.release();
        let orders = outputs.orders.into_iter();
        self.orders.extend(orders.map(|(connection, order)| (connection.0 as u32 - 1, order)));
        outputs.answers
    }

    /// Part of the turn that [`Self::decide`] ends.
    fn say(&mut self, host: HostNumber, said: AgentSaid) {
        // Connections are numbered from 1, in the order of the hosts.
        self.leader.hear(Connection(u64::from(host) + 1), said, self.now);
    }

    /// Ends turns until they come to no more orders. Agents do what they are told; what takes time
    /// is an order of ours.
    fn obey(&mut self, out: &mut Vec<Order>) {
        self.decide();
        while let Some((host, order)) = self.orders.pop_front() {
            match order {
                FleetOrder::PrepareTarget(PrepareTarget {
                    migration,
                    vm,
                    generation,
                    memory_bytes,
                    ..
                }) => {
                    let Some(&number) = self.numbers.get(&vm) else { continue };
                    let session = Session { id: migration, generation, target: host };
                    let known = self.sessions.insert(number, session);
                    if known.is_some_and(|known| known.id == migration) {
                        continue;
                    }
                    let copy = VmReport {
                        migration: Some(migration),
                        run_state: RunState::Incoming,
                        ..report(vm.clone(), memory_bytes)
                    };
                    self.lists[host as usize].insert(vm, copy);
                    self.vms.insert(migration, number);
                    self.attempts[number as usize] += 1;
                    out.push(Order::Prepare(number, host));
                }
                FleetOrder::StartSource(StartSource { migration, rate, .. }) => {
                    let Some(&number) = self.vms.get(&migration) else { continue };
                    if let Some(report) =
                        self.lists[host as usize].get_mut(&self.names[number as usize])
                    {
                        report.migration = Some(migration);
                    }
                    out.push(Order::Start(number, rate));
                }
                FleetOrder::SetRate(migration, rate) => {
                    out.extend(self.vms.get(&migration).map(|&vm| Order::Rate(vm, rate)));
                }
                FleetOrder::SwitchoverGrant(migration) => {
                    out.extend(self.vms.get(&migration).map(|&vm| Order::Stop(vm)));
                }
                FleetOrder::DiscardTarget(migration, _) => {
                    let Some(&number) = self.vms.get(&migration) else { continue };
                    self.lists[host as usize].remove(&self.names[number as usize]);
                    self.say(host, AgentSaid::TargetDiscarded(migration));
                    self.decide();
                    self.to_report.insert(host);
                }
                _ => {}
            }
        }
    }

    /// An agent tells everything that is on its host.
    fn report(&mut self, host: HostNumber) {
        let vms: Vec<VmReport> = self.lists[host as usize].values().cloned().collect();
        let used: u64 = vms.iter().map(|vm| vm.memory_bytes).sum();
        let memory_free_bytes = self.memory[host as usize].saturating_sub(used);
        self.say(host, AgentSaid::Report { memory_free_bytes, vms });
    }

    fn moved(&mut self, vm: VmNumber) {
        let Some(&Session { id, generation, target }) = self.sessions.get(&vm) else { return };
        let source = self.sources[vm as usize];
        let name = self.names[vm as usize].clone();
        self.say(source, AgentSaid::CommitRequest(id, generation));
        self.say(source, AgentSaid::SourceStopped(id));
        if let Some(report) = self.lists[source as usize].remove(&name) {
            let arrived = VmReport { run_state: RunState::Running, migration: None, ..report };
            self.lists[target as usize].insert(name, arrived);
        }
        self.say(target, AgentSaid::TargetRunning(id));
        self.say(source, AgentSaid::Ended(id, end(Outcome::Moved, false)));
        self.to_report.extend([source, target]);
    }

    fn gave_up(&mut self, vm: VmNumber, out: &mut Vec<Order>) {
        let Some(&Session { id, .. }) = self.sessions.get(&vm) else { return };
        self.say(self.sources[vm as usize], AgentSaid::Ended(id, end(Outcome::RolledBack, true)));
        if self.attempts[vm as usize] >= self.limit {
            out.push(Order::Leave(vm));
        }
    }
}

impl Admission for Coordinator {
    fn begin(&mut self, out: &mut Vec<Order>) {
        self.obey(out);
    }

    fn hear(&mut self, said: Said, now: u64, out: &mut Vec<Order>) {
        self.now = Moment(BEGIN + now);
        let of = |vm: VmNumber| self.sessions.get(&vm).copied();
        match said {
            Said::Tick => {
                for host in std::mem::take(&mut self.to_report) {
                    self.report(host);
                }
                self.leader.tick(self.now);
            }
            Said::Ready(vm) => {
                let Some(session) = of(vm) else { return };
                self.say(session.target, AgentSaid::TargetReady(session.id));
            }
            Said::Sends(vm, rate) => {
                let Some(session) = of(vm) else { return };
                let progress = Progress { send_bytes_per_second: rate, ..Progress::default() };
                self.say(self.sources[vm as usize], AgentSaid::Progress(session.id, progress));
                // The turn goes on until the second is over: [`Said::Tick`] follows.
                return;
            }
            Said::WantsStop(vm) => {
                let Some(session) = of(vm) else { return };
                self.say(self.sources[vm as usize], AgentSaid::SwitchoverRequest(session.id));
            }
            Said::Moved(vm) => self.moved(vm),
            Said::GaveUp(vm) => self.gave_up(vm, out),
        }
        self.obey(out);
    }

    fn ticks(&self) -> bool {
        true
    }
}

fn request(scenario: &Scenario, strategy: &Strategy) -> EvacuationRequest {
    let moves = &scenario.moves;
    EvacuationRequest {
        request: "simulation".to_owned(),
        sources: scenario.empty.clone(),
        targets: scenario.into.clone(),
        options: AskedOptions {
            dedup: strategy.dedup,
            compress: if strategy.zstd { Compress::Zstd } else { Compress::Off },
            max_downtime_ms: Some(moves.accepted.max_downtime_ms),
            disruption: Some(moves.accepted.disruption),
            ..AskedOptions::default()
        },
        evacuation_options: Default::default(),
    }
}

/// The daemon's forecast of the plan that [`Coordinator::new`] starts.
#[cfg(test)]
pub fn forecast(
    scenario: &Scenario,
    population: &Population,
    strategy: &Strategy,
) -> rackferry_forecast::PlanForecast {
    let topology = topology(scenario, population);
    let dedup = strategy.dedup;
    let site = Coordinator::connected(scenario, population, &topology).unwrap();
    let survey = site.leader.fleet().new_survey(&request(scenario, strategy)).unwrap().unwrap();
    let plan = placing::plan(scenario, population, survey.clone(), &topology, dedup).unwrap();
    let memories = &crate::sketches::Sketches::new(population);
    let calibration = Default::default();
    let planning = rackferry_forecast::Planning { memories, by_content: true, dedup, calibration };
    planning.assess(survey, &plan).unwrap()
}

fn impossible(refusal: Refusal) -> Impossible {
    Impossible(refusal.to_string())
}

fn end(outcome: Outcome, not_converged: bool) -> SessionEnd {
    SessionEnd { not_converged, ..SessionEnd::new(outcome, "") }
}

fn report(name: VmName, memory_bytes: u64) -> VmReport {
    VmReport {
        spec_toml: format!("name = '{name}'").into(),
        copied_disk_bytes: 0,
        migrating_devices: 0,
        moves_paused: false,
        post_copy: None,
        may_have_run: false,
        destroyed: false,
        powered_off: false,
        uuid: None,
        devices: Default::default(),
        cpu_properties: [].into(),
        name,
        memory_bytes,
        run_state: RunState::Running,
        migration: None,
        qemu_version: String::new(),
        machine_type: String::new(),
    }
}

/// Racks, hosts and links.
fn topology(scenario: &Scenario, population: &Population) -> Topology {
    let mut topology = Topology::default();
    for host in &population.hosts {
        let name = HostName::from(host.name.as_str());
        let rack = &population.racks[host.rack as usize];
        if host.headroom > 0 {
            topology.headroom.insert(name.clone(), host.headroom);
        }
        topology.racks.entry(rack.as_str().into()).or_default().insert(name);
    }
    topology.links = links_of(&scenario.site);
    topology
}

/// What the log of such a site says.
fn records(scenario: &Scenario, population: &Population, topology: &Topology) -> Vec<Record> {
    let mut records = Vec::new();
    for (number, host) in population.hosts.iter().enumerate() {
        let rack = population.racks[host.rack as usize].as_str();
        let id = HostId(number as u32 + 1);
        let record = HostRecord::new(host.name.as_str().into(), id, rack.into(), host.memory);
        records.push(Record::Host(record));
    }
    for (vm, number) in population.vms.iter().zip(1..) {
        let name: VmName = vm.name.as_str().into();
        let owner = population.hosts[vm.host as usize].name.as_str().into();
        records.push(Record::Vm(VmRecord {
            spec: Some(report(name.clone(), 0).spec_toml),
            ..VmRecord::new(name, vm.memory.total(), owner, Generation(number))
        }));
    }
    let limited = topology.links.iter().filter_map(|link| {
        let limit = scenario.moves.limit(link.name.as_str())?;
        Some(LimitRecord { link: link.name.clone(), limit })
    });
    records.extend(limited.map(Record::Limit));
    records.push(Record::Numbers(Numbers {
        host: HostId(population.hosts.len() as u32),
        generation: Generation(population.vms.len() as u64),
        ..Numbers::default()
    }));
    // Links without limits decide nothing, and the fleet would divide them after every event.
    if scenario.moves.is_limited() || !topology.headroom.is_empty() {
        let topology = topology.clone();
        let inventory = InventoryRecord { text: String::new(), topology, imported: Moment(1) };
        records.push(Record::Inventory(Box::new(inventory)));
    }
    records
}
