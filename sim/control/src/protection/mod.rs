//! A second, small world per seed: one protected VM on three hosts.
//!
//! The fleet and the rules of primary and backup are the production ones. The log loses nothing.
//! Clients watch a counter in the guest.

mod by_hand;
mod device;
mod files;
mod host;
mod policy;
mod recovery;
mod restore;
mod routine;
mod session;
mod unwatched;

use rackferry_fleet::{
    Change, Connection, Effect, Event, Fleet, HostName, Limits, Moment, Order, ProtectRequest,
    Record, Refusal, Risk,
};
use rackferry_model::protection::{Protection, ProtectionMode, ProtectionState};

use crate::Bug;
use crate::dice::Dice;
use crate::invariants::Violation;
use crate::solo::{self, Log};
use crate::trace::Trace;
use crate::world::START;
use host::{Clients, Host, Stream, VM, Vm};

const STEP_NS: u64 = 500_000_000;
const FAULTY_STEPS: u32 = 120;
/// Longer than the longest pause between two backups.
const HEALED_STEPS: u32 = 1200;
/// A failover would be over after so many steps.
const FAILOVER_STEPS: u64 = 40;

/// Where the VM's disks are.
#[derive(Clone, Copy)]
enum Storage {
    Local,
    Files,
    Device { has_file: bool },
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operator {
    /// He uses `virsh` only at the end.
    Careful,
    /// He also does what [`routine`] has.
    Routine,
}

struct World<'a> {
    dice: Dice,
    trace: &'a mut Trace,
    now: Moment,
    fleet: Fleet,
    log: Log,
    hosts: [Host; 3],
    clients: Clients,
    connections: u64,
    mode: ProtectionMode,
    device: Option<device::Device>,
    files: Option<files::Files>,
    policy: Option<policy::Policy>,
    /// The time of the newest copy of the disks that the log has relied on.
    newest: Option<Moment>,
}

pub fn play(seed: u64, bug: Option<Bug>, trace: &mut Trace) -> Result<(), Violation> {
    play_on(Storage::Local, Operator::Careful, seed, bug, trace)?;
    // Three of four seeds have a second run.
    let (storage, operator) = match (seed % 4, seed / 4 % 4) {
        (0, _) => return Ok(()),
        (1, _) => (Storage::Files, Operator::Careful),
        (2, 0) => (Storage::Files, Operator::Routine),
        (2, 1) => (Storage::Device { has_file: seed % 32 == 6 }, Operator::Routine),
        (2, _) => (Storage::Local, Operator::Routine),
        _ => (Storage::Device { has_file: seed % 8 == 7 }, Operator::Careful),
    };
    play_on(storage, operator, seed, bug, trace)
}

fn play_on(
    storage: Storage,
    operator: Operator,
    seed: u64,
    bug: Option<Bug>,
    trace: &mut Trace,
) -> Result<(), Violation> {
    let (device, mut files) = match storage {
        Storage::Local => (None, None),
        Storage::Files => (None, Some(files::Files::default())),
        Storage::Device { has_file } => (Some(device::Device::new(has_file)), None),
    };
    let mut dice = Dice::new(seed);
    let now = Moment(START);
    let log = Log::default();
    let mode = if dice.chance(500) { ProtectionMode::Full } else { ProtectionMode::Standby };
    files.iter_mut().for_each(|files| files.are_ahead = mode == ProtectionMode::Standby);
    let policy = (seed % 5 == 4).then(policy::Policy::default);
    let mut hosts = ["a", "b", if policy.is_some() { "a2" } else { "c" }].map(Host::new);
    hosts.iter_mut().for_each(|host| host.has_device = device.is_some());
    let clients = Clients::default();
    hosts[0].vm = Some(Vm::default());
    let fleet = log.elect(Limits::default(), now, bug);
    let mut world = World {
        dice,
        trace,
        now,
        fleet,
        log,
        hosts,
        clients,
        connections: 0,
        mode,
        device,
        files,
        policy,
        newest: None,
    };
    for _ in 0..FAULTY_STEPS {
        world.change_label();
        world.strike_swap(bug);
        world.strike(bug);
        if operator == Operator::Routine {
            world.use_virsh();
        }
        world.step()?;
    }
    world.hosts.iter_mut().flat_map(|host| &mut host.vm).for_each(Vm::end_suspension);
    for _ in 0..HEALED_STEPS {
        world.hosts.iter_mut().for_each(|host| host.repair(world.now));
        let answers = world.clients.answers;
        world.set_label(true);
        world.revive();
        world.recover_empty_owner();
        world.step()?;
        let is_protected =
            world.view().is_some_and(|it| it.state.0 == Some(ProtectionState::Protected));
        let copies = world.hosts.iter().filter(|host| host.vm.is_some()).count();
        if is_protected && world.is_placed() && copies == 1 && world.clients.answers > answers {
            return match seed % 3 {
                _ if operator == Operator::Routine && seed % 64 >= 32 => world.migrate_unwatched(),
                _ if operator == Operator::Routine => world.migrate_by_hand(),
                0 => world.restore_in_failover(bug),
                1 => world.restart_by_hand(bug),
                _ => world.act_unwatched(),
            };
        }
    }
    Err(Violation { invariant: "protected again", what: format!("{:?}", world.view()) })
}

impl World<'_> {
    fn step(&mut self) -> Result<(), Violation> {
        self.now.0 += STEP_NS;
        for at in 0..self.hosts.len() {
            self.exchange(at);
            self.run_agent(at)?;
            self.hosts[at].run(&mut self.clients)?;
            self.write_device()?;
            self.write_files()?;
        }
        let pair = self.ready_pair();
        self.handle(Event::Tick);
        self.check_policy(pair)?;
        self.restart();
        self.check_copies()?;
        if self.policy.is_none() && self.view().is_none() {
            self.protect();
        }
        Ok(())
    }

    fn protect(&mut self) {
        let mode = Some(self.mode);
        let places = Vec::new();
        let request = ProtectRequest { vm: VM.into(), places, mode, budget_percent: None };
        self.turn(|fleet, now, out| fleet.protect(request, now, out).is_ok());
    }

    /// Messages of a stream keep their order, and may be late by any time.
    fn exchange(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        host.report(self.now);
        if !host.has_agent || !host.reaches_coordinator || self.dice.chance(200) {
            return;
        }
        self.deliver(at);
    }

    fn deliver(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        let events = if let Some(Stream { connection, up, down }) = &mut host.stream {
            host.duties = down.take().or(host.duties.take());
            up.drain(..).map(|said| Event::Said(*connection, said)).collect()
        } else {
            self.connections += 1;
            let connection = Connection(self.connections);
            host.stream = Some(Stream { connection, up: Vec::new(), down: None });
            vec![Event::Connected(connection, solo::hello(host.name.as_str(), host.vms()))]
        };
        events.into_iter().for_each(|event| self.handle(event));
    }

    fn strike(&mut self, bug: Option<Bug>) {
        let at = self.dice.index(self.hosts.len());
        let fault = self.dice.below(70);
        let host = &mut self.hosts[at];
        match fault {
            0 => host.kill_agent(),
            1 => host.kill_qemus(&mut self.clients),
            2 => host.cut_power(&mut self.clients),
            3 => host.reaches_peers = false,
            4 => host.reaches_coordinator = false,
            5 => (host.reaches_peers, host.reaches_coordinator) = (false, false),
            6 => {
                let Some(stream) = host.stream.take() else { return };
                self.handle(Event::Disconnected(stream.connection));
            }
            7 => self.elect(bug),
            8 => _ = self.turn(|fleet, now, out| fleet.unprotect(&VM.into(), false, now, out)),
            9..12 => self.fail_over(),
            12..16 => self.revive(),
            16..28 => host.repair(self.now),
            28 => self.recover(at),
            29 => host.vm.iter_mut().for_each(|vm| vm.is_hung = true),
            30 => {
                host.kill_agent();
                host.start_agent(self.now);
            }
            _ => return,
        }
        self.trace.say(self.now.0, || format!("protection: fault {fault} at host {at}"));
    }

    fn elect(&mut self, bug: Option<Bug>) {
        self.fleet = self.log.elect(Limits::default(), self.now, bug);
        self.hosts.iter_mut().for_each(|host| host.stream = None);
    }

    /// The operator reads a refusal, and accepts the loss that it names. He powers the primary's
    /// host off only if he is told so for the sake of block devices: else the VM may run on there.
    fn fail_over(&mut self) {
        let Some(Protection { host, backup_host: Some(to), .. }) = self.view() else { return };
        let ask = |world: &mut Self, force| {
            world.turn(|fleet, now, out| fleet.fail_over(&VM.into(), &to, force, now, out))
        };
        let Err(Refusal::RiskyFailover(_, risk, _)) = ask(self, false) else { return };
        if risk == Risk::SecondWriter
            && let Some(primary) = self.hosts.iter_mut().find(|it| it.name == host)
        {
            self.trace.say(self.now.0, || format!("protection: the operator powers {host} off"));
            primary.cut_power(&mut self.clients);
        }
        _ = ask(self, true);
    }

    /// An operator tries both ways to bring back a dead VM, and removes a dead copy that is left over.
    fn revive(&mut self) {
        for at in 0..self.hosts.len() {
            let Host { name, vm: Some(Vm { is_dead: true, .. }), has_agent: true, .. } =
                &self.hosts[at]
            else {
                continue;
            };
            let name = name.clone();
            let owns = self.fleet.vm(&VM.into()).is_none_or(|vm| vm.owner == name);
            if !owns {
                self.hosts[at].remove_leftover();
            }
            self.fail_over();
            if owns
                && self
                    .turn(|fleet, now, out| fleet.begin_start(&VM.into(), &name, now, out))
                    .is_none()
            {
                self.hosts[at].boot(&mut self.clients);
            }
        }
    }

    /// The places in `hosts` of a ready primary and its backup.
    fn ready_hosts(&self) -> Option<(usize, usize)> {
        let pair = self.ready_pair()?;
        let find = |name: &HostName| {
            self.hosts.iter().position(|host| host.name == *name && host.session.is_some())
        };
        find(&pair.primary).zip(find(&pair.backup))
    }

    fn view(&self) -> Option<Protection> {
        self.fleet.protections(None).pop()
    }

    fn handle(&mut self, event: Event) {
        self.turn(|fleet, now, out| fleet.handle(event, now, out));
    }

    fn turn<T>(&mut self, turn: impl FnOnce(&mut Fleet, Moment, &mut Vec<Effect>) -> T) -> T {
        let mut effects = Vec::new();
        let answer = turn(&mut self.fleet, self.now, &mut effects);
        for change in self.log.commit(&effects) {
            if let Change::Put(Record::Protection(record)) = change {
                self.trace.say(self.now.0, || format!("{record:?}"));
            }
        }
        for effect in effects {
            let Effect::Send(to, Order::Duties(duties)) = effect else { continue };
            let mut streams = self.hosts.iter_mut().filter_map(|host| host.stream.as_mut());
            if let Some(stream) = streams.find(|stream| stream.connection == to) {
                stream.down = Some(duties);
            }
        }
        answer
    }
}
