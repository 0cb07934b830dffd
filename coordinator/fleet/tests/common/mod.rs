//! A fleet with agents played by hand.

use std::collections::BTreeMap;

use rackferry_fleet::{
    AskedOptions, BootId, Change, Connection, Counters, Effect, EvacuationId, EvacuationRequest,
    EvacuationState, EvacuationView, Event, Fleet, Generation, Hello, HostName, Key, Limits,
    MigrationId, MigrationRequest, MigrationView, Moment, Notice, Order, Outcome, OwnedElsewhere,
    Progress, Record, Refusal, RunState, Said, SessionEnd, SessionFigures, Strangers, Topology,
    VmName, VmReport,
};

pub const SECOND: u64 = 1_000_000_000;
pub const M1: MigrationId = MigrationId(1);
pub const MIB: u64 = 1 << 20;

/// Everything around a fleet: what it persisted, told and noted.
pub struct Desk {
    pub fleet: Fleet,
    pub limits: Limits,
    pub log: BTreeMap<Key, Record>,
    pub orders: Vec<(Connection, Order)>,
    pub notices: Vec<Notice>,
    pub now: Moment,
    /// Numbers the batches that have no request ID.
    pub requests: u32,
    /// Agents that connect from now on know dedup domains.
    pub dedup_domains: bool,
    connections: u64,
    agents: BTreeMap<String, Connection>,
}

impl Desk {
    pub fn new() -> Self {
        Self::with(Limits::default())
    }

    pub fn with(limits: Limits) -> Self {
        Self {
            fleet: Fleet::new(limits, [], Moment(1)),
            limits,
            log: Default::default(),
            orders: Vec::new(),
            notices: Vec::new(),
            now: Moment(1),
            requests: 0,
            dedup_domains: false,
            connections: 0,
            agents: BTreeMap::new(),
        }
    }

    /// The coordinator dies and is started again from its log; every stream is cut.
    pub fn restart(&mut self) {
        self.fleet = Fleet::new(self.limits, self.log.values().cloned(), self.now);
        self.orders.clear();
    }

    /// Executes effects as the shell does; asserts that records come first.
    pub fn take(&mut self, effects: Vec<Effect>) {
        let mut told = false;
        for effect in effects {
            match effect {
                Effect::Persist(changes) => {
                    assert!(!told, "a record after an order");
                    for change in changes {
                        match change {
                            Change::Put(record) => {
                                self.log.insert(record.key(), record);
                            }
                            Change::Remove(key) => {
                                self.log.remove(&key);
                            }
                        }
                    }
                }
                Effect::Send(connection, order) => {
                    told = true;
                    self.orders.push((connection, order));
                }
                Effect::Log(notice) => self.notices.push(notice),
                Effect::Publish => {}
            }
        }
    }

    /// Calls the fleet, and executes the effects.
    pub fn ask<T>(&mut self, call: impl FnOnce(&mut Fleet, Moment, &mut Vec<Effect>) -> T) -> T {
        let mut out = Vec::new();
        let answer = call(&mut self.fleet, self.now, &mut out);
        self.take(out);
        answer
    }

    pub fn handle(&mut self, event: Event) {
        if matches!(event, Event::Disconnected(_)) {
            // Later than this leader has begun.
            self.now = Moment(self.now.0 + 1);
        }
        self.ask(|fleet, now, out| fleet.handle(event, now, out));
    }

    /// An agent connects, and runs no QEMUs of others. Its boot is named after `boot`.
    pub fn connect(
        &mut self,
        host: &str,
        rack: &str,
        boot: &str,
        vms: Vec<VmReport>,
    ) -> Connection {
        let connection = self.greet(host, rack, boot, vms);
        self.say(connection, Said::Strangers(Strangers::default()));
        connection
    }

    /// An agent says hello, and nothing else yet.
    pub fn greet(&mut self, host: &str, rack: &str, boot: &str, vms: Vec<VmReport>) -> Connection {
        self.connections += 1;
        let connection = Connection(self.connections);
        self.agents.insert(host.to_owned(), connection);
        let hello = Hello {
            host: host.into(),
            rack: rack.into(),
            page_addr: format!("{host}:7401"),
            memory_bytes: 1000 * MIB,
            agent_version: "0.1.0".to_owned(),
            dedup_domains: self.dedup_domains,
            boot: BootId::new(boot),
            installation: None,
            vms,
        };
        self.handle(Event::Connected(connection, hello));
        connection
    }

    /// The latest connection of a host.
    pub fn agent(&self, host: &str) -> Connection {
        self.agents[host]
    }

    pub fn say(&mut self, connection: Connection, said: Said) {
        self.handle(Event::Said(connection, said));
    }

    pub fn report(&mut self, connection: Connection, vms: Vec<VmReport>) {
        self.say(connection, Said::Report { memory_free_bytes: 1000 * MIB, vms });
    }

    pub fn pass(&mut self, nanoseconds: u64) {
        self.now = Moment(self.now.0 + nanoseconds);
        self.handle(Event::Tick);
    }

    pub fn evacuate(&mut self, source: &str, target: &str) -> EvacuationId {
        let request = request(source, target);
        self.try_evacuate(&request).expect("it is possible")
    }

    pub fn try_evacuate(&mut self, request: &EvacuationRequest) -> Result<EvacuationId, Refusal> {
        self.ask(|fleet, now, out| fleet.create_evacuation(request, now, out))
    }

    pub fn pause(&mut self, id: EvacuationId, paused: bool) -> Result<(), Refusal> {
        self.ask(|fleet, now, out| fleet.pause_evacuation(id, paused, now, out))
    }

    /// Returns whether the inventory has changed.
    pub fn import(&mut self, text: &str, topology: Topology) -> bool {
        self.ask(|fleet, now, out| fleet.import_inventory(text.to_owned(), topology, now, out))
    }

    pub fn declare_dead(&mut self, host: &str) -> Result<(), Refusal> {
        self.ask(|fleet, now, out| fleet.declare_dead(&host.into(), None, now, out))
    }

    /// An operator moves a VM.
    pub fn migrate(&mut self, vm: &str, target: &str) -> Result<MigrationId, Refusal> {
        let request = MigrationRequest {
            request: format!("{vm} to {target}"),
            ..migration_request(vm, target)
        };
        self.ask(|fleet, now, out| fleet.create_migration(&request, now, out))
    }

    pub fn start(&mut self, vm: &VmName, host: &HostName) -> Option<OwnedElsewhere> {
        self.ask(|fleet, now, out| fleet.begin_start(vm, host, now, out))
    }

    pub fn cancel(&mut self, id: EvacuationId) {
        self.ask(|fleet, now, out| fleet.cancel_evacuation(id, now, out)).expect("it is known");
    }

    pub fn cordon(&mut self, place: &str, cordoned: bool) {
        let places = [place.to_owned()];
        self.ask(|fleet, now, out| fleet.cordon(&places, cordoned, now, out)).expect("it is known");
    }

    /// As `rackferry cordon HOST --vouch`.
    pub fn vouch_for(&mut self, host: &str) {
        self.ask(|fleet, now, out| fleet.vouch_for(&[host.into()], now, out))
            .expect("it is silent");
        self.cordon(host, true);
    }

    pub fn request_commit(&mut self, source: Connection, id: MigrationId) -> Generation {
        let generation = self.generation(id);
        self.say(source, Said::CommitRequest(id, generation));
        generation
    }

    /// A move from the target's word that it is ready to its end; no host lists anything.
    pub fn complete(&mut self, from: Connection, to: Connection, id: u64) {
        let migration = MigrationId(id);
        self.say(to, Said::TargetReady(migration));
        self.request_commit(from, migration);
        self.say(from, Said::SourceStopped(migration));
        self.say(to, Said::TargetRunning(migration));
        self.say(from, Said::Ended(migration, ended(Outcome::Moved)));
    }

    /// Takes the orders so far.
    pub fn told(&mut self) -> Vec<(Connection, Order)> {
        std::mem::take(&mut self.orders)
    }

    /// The orders so far without those about racks.
    pub fn told_of_moves(&mut self) -> Vec<(Connection, Order)> {
        let mut told = self.told();
        told.retain(|(_, order)| !matches!(order, Order::Welcome(_) | Order::RackView { .. }));
        told
    }

    /// [`Self::told_of_moves`] without the connections.
    pub fn move_orders(&mut self) -> Vec<Order> {
        self.told_of_moves().into_iter().map(|(_, order)| order).collect()
    }

    pub fn cordoned(&self) -> Vec<String> {
        let hosts = self.fleet.hosts().into_iter().filter(|host| host.cordoned);
        hosts.map(|host| host.name.to_string()).collect()
    }

    #[track_caller]
    pub fn evacuation(&self, id: EvacuationId) -> EvacuationView<'_> {
        self.fleet.evacuation(id).expect("the evacuation is known")
    }

    pub fn state(&self, id: EvacuationId) -> EvacuationState {
        self.evacuation(id).state
    }

    #[track_caller]
    pub fn migration(&self, id: MigrationId) -> MigrationView<'_> {
        self.fleet.migration(id).expect("the migration is known")
    }

    pub fn generation(&self, id: MigrationId) -> Generation {
        self.migration(id).record.generation
    }

    pub fn reason(&self, id: u64) -> &str {
        self.migration(MigrationId(id)).reason
    }

    pub fn vm(&self, name: &str) -> rackferry_fleet::VmView {
        self.fleet.vm(&name.into()).expect("the VM is known")
    }

    pub fn phase(&self, id: u64) -> rackferry_fleet::Phase {
        self.migration(MigrationId(id)).phase
    }
}

/// a1 has these VMs, and b1 none.
pub fn two_hosts(vms: Vec<VmReport>) -> (Desk, Connection, Connection) {
    let mut desk = Desk::new();
    let a = desk.connect("a1", "a", "boot-a", vms);
    let b = desk.connect("b1", "b", "boot-b", vec![]);
    (desk, a, b)
}

/// `web` moves from a1 to b1 as [`M1`]; its source was told to start.
pub fn web_started() -> (Desk, Connection, Connection) {
    web_started_in(Desk::new())
}

pub fn web_started_in(mut desk: Desk) -> (Desk, Connection, Connection) {
    let a = desk.connect("a1", "a", "boot-a", vec![vm("web", RunState::Running)]);
    let b = desk.connect("b1", "b", "boot-b", vec![]);
    desk.evacuate("a", "b");
    desk.say(b, Said::TargetReady(M1));
    (desk, a, b)
}

/// [`web_started`], and the source has asked to commit.
pub fn web_committed() -> (Desk, Connection, Connection) {
    let (mut desk, a, b) = web_started();
    desk.request_commit(a, M1);
    (desk, a, b)
}

pub fn migration_request(vm: &str, target: &str) -> MigrationRequest {
    MigrationRequest {
        request: String::new(),
        vm: vm.into(),
        target: target.into(),
        options: AskedOptions::default(),
    }
}

pub fn request(source: &str, target: &str) -> EvacuationRequest {
    EvacuationRequest {
        request: String::new(),
        sources: vec![source.to_owned()],
        targets: vec![target.to_owned()],
        options: AskedOptions::default(),
        evacuation_options: Default::default(),
    }
}

pub fn vm(name: &str, run_state: RunState) -> VmReport {
    VmReport {
        name: name.into(),
        memory_bytes: 100 * MIB,
        run_state,
        migration: None,
        qemu_version: "7.2".to_owned(),
        machine_type: "q35".to_owned(),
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
        cpu_properties: ["sse2".to_owned()].into(),
    }
}

pub fn running(names: &[&str]) -> Vec<VmReport> {
    names.iter().map(|name| vm(name, RunState::Running)).collect()
}

pub fn moving(name: &str, run_state: RunState, migration: u64) -> VmReport {
    VmReport { migration: Some(MigrationId(migration)), ..vm(name, run_state) }
}

pub fn ended(outcome: Outcome) -> SessionEnd {
    SessionEnd {
        counters: Counters { logical: 100 * MIB, wire: MIB, ..Counters::default() },
        figures: SessionFigures { qemu_downtime_ms: 20, blackout_ms: 30, ..Default::default() },
        ..SessionEnd::new(outcome, "")
    }
}

pub fn progress(pass1_ratio: f64) -> Progress {
    Progress { pass1_ratio, ..Progress::default() }
}

/// A domain as an agent lists it, with this UUID.
pub fn domain(name: &str, uuid: &str, run_state: RunState) -> VmReport {
    VmReport {
        uuid: Some(uuid.to_owned()),
        spec_toml: format!("name = '{name}'\nmemory = '100MiB'\nlibvirt = true\n").into(),
        may_have_run: !matches!(run_state, RunState::Incoming | RunState::Loaded),
        ..vm(name, run_state)
    }
}

/// A domain runs that its agent does not manage.
pub fn unmanaged(name: &str, uuid: &str) -> Strangers {
    let (names, uuids) = (vec![name.to_owned()], [(name.to_owned(), uuid.to_owned())].into());
    Strangers { count: 1, names, uuids, ..Strangers::default() }
}

/// A domain is shut off.
pub fn shut_off(name: &str, uuid: &str) -> Strangers {
    let (off, off_uuids) = (vec![name.to_owned()], [(name.to_owned(), uuid.to_owned())].into());
    Strangers { off, off_uuids, ..Strangers::default() }
}
