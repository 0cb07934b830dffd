//! A fourth world, for every fourth seed: the production fleet fences hosts, and restarts their VMs
//! from shared disks.

mod host;
pub mod snapshots;
mod unheard;
mod unwatched;

use std::collections::{BTreeMap, BTreeSet};

use rackferry_fleet::{
    Connection, Effect, Event, Fleet, Limits, Moment, RecoveryAnswer, RecoveryLimits, RecoveryStep,
    RecoveryTask, Said, VmName,
};

use crate::Bug;
use crate::dice::Dice;
use crate::invariants::Violation;
use crate::solo::{self, Log, VM_BYTES};
use crate::trace::Trace;
use crate::world::START;
use host::Host;

/// The names of the hosts, and of the VMs.
const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const STEP_NS: u64 = 2_000_000_000;
/// Until all definitions are saved.
const CALM_STEPS: u32 = 2;
const FAULTY_STEPS: u32 = 80;
const HEALED_STEPS: u32 = 300;

struct World<'a> {
    dice: Dice,
    trace: &'a mut Trace,
    now: Moment,
    fleet: Fleet,
    log: Log,
    hosts: [Host; 4],
    connections: u64,
    /// Under way: to a host, or back with its answer. They outlive their leader.
    calls: Vec<(RecoveryTask, Option<RecoveryAnswer>)>,
    /// Domains that have got other disks on a host whose agent has not saved them since.
    changed: BTreeMap<VmName, usize>,
    /// Domains that `virsh migrate` has moved to a host that was then cut off.
    strayed: BTreeSet<VmName>,
}

pub fn play(seed: u64, bug: Option<Bug>, trace: &mut Trace) -> Result<(), Violation> {
    if seed % 4 != 2 {
        return Ok(());
    }
    let now = Moment(START);
    let log = Log::default();
    let mut world = World {
        dice: Dice::new(seed),
        trace,
        now,
        fleet: log.elect(limits(), now, bug),
        log,
        hosts: NAMES.map(|name| Host::new(name, seed % 16 == 10)),
        connections: 0,
        calls: Vec::new(),
        changed: BTreeMap::new(),
        strayed: BTreeSet::new(),
    };
    (0..CALM_STEPS).try_for_each(|_| world.step(false))?;
    for _ in 0..FAULTY_STEPS {
        world.strike(bug);
        world.step(true)?;
    }
    for _ in 0..HEALED_STEPS {
        world
            .hosts
            .iter_mut()
            .for_each(|host| (host.is_reachable, host.is_agent_stopped) = (true, false));
        world.step(false)?;
        if world.hosts.iter().any(|host| host.connection.is_none()) {
            continue;
        }
        let Some(vm) = NAMES
            .map(VmName::new)
            .into_iter()
            .find(|vm| !world.runs_on_owner(vm) && !world.has_died_astray(vm))
        else {
            return Ok(());
        };
        if let Some(owner) = world.owner(&vm) {
            world.recover_as_saved(owner);
        }
    }
    Err(Violation {
        invariant: "recovered VMs run again",
        what: format!("{:?}", world.fleet.vms()),
    })
}

fn limits() -> Limits {
    let recovery =
        RecoveryLimits { fences: true, after_ns: 5 * STEP_NS, max_hosts: 2, reserve_hosts: 0 };
    Limits { recovery, ..Limits::default() }
}

impl World<'_> {
    fn strike(&mut self, bug: Option<Bug>) {
        let at = self.dice.index(self.hosts.len());
        let fault = self.dice.below(30);
        self.trace.say(self.now.0, || format!("recovery: fault {fault} at {}", NAMES[at]));
        match fault {
            0 => self.hosts[at].power_off(),
            1..4 => self.hosts[at].is_reachable = false,
            4..13 => self.hosts[at].is_reachable = true,
            13..19 => self.recover(at, false),
            19 => self.recover(at, true),
            20 => {
                self.fleet = self.log.elect(limits(), self.now, bug);
                self.hosts.iter_mut().for_each(|host| host.connection = None);
            }
            21..25 if self.hosts[at].has_libvirt => self.change_disks_unwatched(at),
            25..27 => self.hosts[at].is_agent_stopped = false,
            27 if self.hosts[at].has_libvirt => self.migrate_unheard(at),
            _ => {}
        }
    }

    /// An operator who uses `force` powers the host off first.
    fn recover(&mut self, at: usize, force: bool) {
        if force {
            self.hosts[at].power_off();
            self.exchange(at);
        }
        // It is refused while the host is connected.
        _ = self
            .turn(|fleet, now, out| fleet.recover(&NAMES[at].into(), Vec::new(), force, now, out));
    }

    fn step(&mut self, is_faulty: bool) -> Result<(), Violation> {
        self.now.0 += STEP_NS;
        (0..self.hosts.len()).for_each(|at| self.exchange(at));
        self.handle(Event::Tick);
        let tasks = self.turn(Fleet::recovery_tasks);
        self.calls.extend(tasks.into_iter().map(|task| (task, None)));
        for (task, mut answer) in std::mem::take(&mut self.calls) {
            if answer.is_none() && !(is_faulty && self.dice.chance(300)) {
                answer = Some(self.carry_out(&task, is_faulty)?);
                self.check_copies()?;
                self.check_disks()?;
            }
            match answer.take_if(|_| !(is_faulty && self.dice.chance(300))) {
                None => self.calls.push((task, answer)),
                Some(answer) => {
                    self.trace.say(self.now.0, || format!("{task:?}: {answer:?}"));
                    self.note_found(&task.host, &answer);
                    self.turn(|fleet, now, out| fleet.recovery_answered(&task, answer, now, out));
                }
            }
        }
        Ok(())
    }

    fn carry_out(
        &mut self,
        task: &RecoveryTask,
        is_faulty: bool,
    ) -> Result<RecoveryAnswer, Violation> {
        let at =
            self.hosts.iter().position(|host| host.name == task.host).expect("no host is added");
        let host = &mut self.hosts[at];
        let fault = is_faulty.then(|| self.dice.below(10));
        let failure = match (fault, &task.step) {
            (Some(0), RecoveryStep::Start { .. }) => Some(RecoveryAnswer::Locked("locked".into())),
            (Some(0 | 1), _) => Some(RecoveryAnswer::Refused("failed".into())),
            _ => None,
        };
        if matches!(task.step, RecoveryStep::Fence(_)) {
            return host.obey(&task.step, failure);
        }
        let silence = RecoveryAnswer::Unknown("its agent does not answer".into());
        if !host.answers() || host.connection != task.connection {
            return Ok(silence);
        }
        let failure = failure.or_else(|| unwatched::refusal(&task.step));
        let failure = failure.or_else(|| unheard::refusal(&task.step));
        let answer = host.obey(&task.step, failure)?;
        if fault == Some(2) && !matches!(task.step, RecoveryStep::Save(_)) {
            host.is_reachable = false;
            return Ok(silence);
        }
        self.note_saved(at, &answer);
        // An agent sends its list before its answer.
        self.exchange(at);
        Ok(answer)
    }

    fn check_copies(&self) -> Result<(), Violation> {
        for vm in NAMES.map(VmName::new) {
            let hosts: Vec<_> =
                self.hosts.iter().filter(|it| it.runs(&vm)).map(|it| &it.name).collect();
            if hosts.len() > 1 {
                let what = format!("{vm} runs on {hosts:?}");
                return Err(Violation { invariant: "a restarted VM runs once", what });
            }
        }
        Ok(())
    }

    fn owner(&self, vm: &VmName) -> Option<usize> {
        let owner = &self.fleet.vm(vm)?.owner;
        self.hosts.iter().position(|host| host.name == *owner)
    }

    fn runs_on_owner(&self, vm: &VmName) -> bool {
        self.owner(vm).is_some_and(|at| self.hosts[at].runs(vm))
    }

    /// A host connects, reports, or is found to be gone.
    fn exchange(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        match (host.connection, host.answers()) {
            (None, false) => {}
            (Some(connection), false) => {
                host.connection = None;
                self.handle(Event::Disconnected(connection));
            }
            (Some(connection), true) => {
                let report = Said::Report { memory_free_bytes: 4 * VM_BYTES, vms: host.list() };
                self.handle(Event::Said(connection, report));
            }
            (None, true) => {
                let hello = solo::hello(NAMES[at], host.list());
                if self.fleet.admit(&hello, self.now).is_err() {
                    return;
                }
                self.connections += 1;
                let connection = Connection(self.connections);
                host.connection = Some(connection);
                self.trace.say(self.now.0, || format!("{} connects: {:?}", host.name, host.vms));
                self.handle(Event::Connected(connection, hello));
                self.handle(Event::Said(connection, Said::Replicas(Vec::new())));
            }
        }
    }

    fn handle(&mut self, event: Event) {
        self.turn(|fleet, now, out| fleet.handle(event, now, out));
    }

    fn turn<T>(&mut self, turn: impl FnOnce(&mut Fleet, Moment, &mut Vec<Effect>) -> T) -> T {
        let mut effects = Vec::new();
        let answer = turn(&mut self.fleet, self.now, &mut effects);
        self.log.commit(&effects);
        for effect in effects {
            if let Effect::Log(notice) = effect {
                self.trace.say(self.now.0, || notice.text);
            }
        }
        answer
    }
}
