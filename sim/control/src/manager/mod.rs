//! A third world, for every fourth seed: the production fleet empties a rack of a manager.

mod cloud;

use std::collections::BTreeSet;

use rackferry_fleet::{
    Change, Connection, Effect, End, EvacuationId, EvacuationRequest, EvacuationState, Event,
    Fleet, Limits, ManagerTask, MigrationId, MigrationRecord, Moment, Record, Said, Stage,
};
use rackferry_model::manager::{ManagedVmState, ManagerAnswer, ManagerCall, ManagerError};

use crate::Bug;
use crate::dice::Dice;
use crate::invariants::Violation;
use crate::solo::{self, Log};
use crate::trace::Trace;
use crate::world::START;
use cloud::{Cloud, HOSTS};

const STEP_NS: u64 = 2_000_000_000;
const FAULTY_STEPS: u32 = 60;
const HEALED_STEPS: u32 = 1000;

struct World<'a> {
    dice: Dice,
    trace: &'a mut Trace,
    now: Moment,
    fleet: Fleet,
    log: Log,
    cloud: Cloud,
    /// Under way: to the manager, or back with its answer. They outlive their leader.
    calls: Vec<(ManagerTask, Option<Result<ManagerAnswer, ManagerError>>)>,
    asked: BTreeSet<MigrationId>,
    evacuation: Option<EvacuationId>,
    violation: Option<Violation>,
}

pub fn play(seed: u64, bug: Option<Bug>, trace: &mut Trace) -> Result<(), Violation> {
    if !seed.is_multiple_of(4) {
        return Ok(());
    }
    let now = Moment(START);
    let mut world = World {
        dice: Dice::new(seed),
        trace,
        now,
        fleet: Fleet::new(Limits::default(), [], now),
        log: Log::default(),
        cloud: Cloud::with(4),
        calls: Vec::new(),
        asked: BTreeSet::new(),
        evacuation: None,
        violation: None,
    };
    world.elect(bug);
    for _ in 0..FAULTY_STEPS {
        world.step(true)?;
        world.strike(bug);
    }
    for _ in 0..HEALED_STEPS {
        world.step(false)?;
        let is_empty = world.cloud.servers.iter().all(|it| it.qemu.as_str().starts_with('b'));
        if world.state() == Some(EvacuationState::Done)
            && is_empty
            && world.cloud.disabled.len() == 2
        {
            return Ok(());
        }
    }
    Err(Violation {
        invariant: "a manager's rack gets empty",
        what: format!("{:?}", world.fleet.vms()),
    })
}

impl World<'_> {
    fn elect(&mut self, bug: Option<Bug>) {
        let limits = Limits { manager_per_host: 1, ..Limits::default() };
        self.fleet = self.log.elect(limits, self.now, bug);
        for (number, host) in (1..).zip(HOSTS) {
            self.handle(Event::Connected(Connection(number), solo::hello(host, Vec::new())));
        }
    }

    fn strike(&mut self, bug: Option<Bug>) {
        let fault = self.dice.below(60);
        let server = self.dice.index(self.cloud.servers.len());
        match (fault, self.evacuation) {
            (0..3, _) => self.elect(bug),
            (3, _) if self.cloud.servers[server].record.host.as_str().starts_with('a') => {
                self.cloud.servers[server].migrate(HOSTS[2].into(), None);
            }
            (4, Some(id)) => _ = self.turn(|fleet, now, out| fleet.cancel_evacuation(id, now, out)),
            _ => return,
        }
        self.trace.say(self.now.0, || format!("manager: fault {fault}"));
    }

    fn step(&mut self, is_faulty: bool) -> Result<(), Violation> {
        self.now.0 += STEP_NS;
        self.cloud.advance(&mut self.dice, is_faulty);
        for (number, host) in (1..).zip(HOSTS) {
            self.handle(Event::Said(Connection(number), Said::Strangers(self.cloud.qemus(host))));
        }
        self.handle(Event::Tick);
        for task in self.turn(Fleet::manager_tasks) {
            self.check_call(&task);
            self.calls.push((task, None));
        }
        for (task, mut answer) in std::mem::take(&mut self.calls) {
            let lost = || Err(ManagerError::Unknown("timed out".into()));
            let [there, back] = [(); 2].map(|()| if is_faulty { self.dice.below(16) } else { 15 });
            match there {
                0 => answer = answer.or(Some(lost())),
                1..4 => {}
                _ => {
                    answer = answer.or_else(|| Some(self.cloud.answer(&task.call, task.migration)))
                }
            }
            match answer.take_if(|_| back > 2) {
                None => self.calls.push((task, answer)),
                Some(answer) => {
                    let answer = if back == 3 { lost() } else { answer };
                    self.trace.say(self.now.0, || format!("{task:?}: {answer:?}"));
                    self.turn(|fleet, now, out| fleet.manager_answered(&task, answer, now, out));
                }
            }
        }
        self.operate();
        self.violation.take().map_or(Ok(()), Err)
    }

    fn state(&self) -> Option<EvacuationState> {
        Some(self.fleet.evacuation(self.evacuation?)?.state)
    }

    /// Until an evacuation is done, the operator mends the manager's records and begins another.
    fn operate(&mut self) {
        let state = self.state();
        if let Some(id) = self.evacuation.filter(|_| self.dice.chance(20)) {
            // Lost VMs hold an evacuation until it is resumed.
            _ = self.turn(|fleet, now, out| fleet.pause_evacuation(id, false, now, out));
        }
        if state.is_some_and(|state| !state.is_over()) {
            return;
        }
        let is_empty = self.cloud.servers.iter().all(|it| it.qemu.as_str().starts_with('b'));
        if state == Some(EvacuationState::Done) {
            self.check(is_empty, "done means empty", &state);
            // A cancel that comes too late still lifts the cordons.
            let view = self.evacuation.and_then(|id| self.fleet.evacuation(id));
            if view.is_some_and(|view| !view.record.cancelled) {
                return;
            }
        }
        for server in
            self.cloud.servers.iter_mut().filter(|it| it.record.state != ManagedVmState::Busy)
        {
            (server.record.host, server.record.state) =
                (server.qemu.clone(), ManagedVmState::Running);
        }
        let sources = vec!["a".into()];
        let targets = vec!["b".into()];
        let (options, evacuation_options) = Default::default();
        let request = EvacuationRequest {
            request: self.now.0.to_string(),
            sources,
            targets,
            options,
            evacuation_options,
        };
        self.evacuation =
            self.turn(|fleet, now, out| fleet.create_evacuation(&request, now, out)).ok();
    }

    fn check_call(&mut self, task: &ManagerTask) {
        let (ManagerCall::Start { source, .. }, Some(id)) = (&task.call, task.migration) else {
            return;
        };
        let is_first = self.asked.insert(id);
        self.check(is_first, "a manager is asked once", task);
        let others = self
            .fleet
            .migrations()
            .filter(|it| it.record.source == *source && it.record.is_ordered())
            .count();
        self.check(others == 1, "a manager's limit is kept", task);
    }

    fn check_end(&mut self, record: &MigrationRecord) {
        let Stage::Ended { end, .. } = record.stage else { return };
        let server = self.cloud.server(record.vm.as_str());
        let has_left = server.qemu != record.source;
        let goes_on = server.under_way().is_some_and(|it| it.attempt == Some(record.id));
        let is_broken = server.record.state == ManagedVmState::Blocked;
        self.check(end != End::Moved || has_left && !is_broken, "moved means moved", record);
        self.check(has_left || !goes_on, "a manager is followed to the end", record);
    }

    fn check(&mut self, holds: bool, invariant: &'static str, what: &impl std::fmt::Debug) {
        if !holds {
            self.violation
                .get_or_insert_with(|| Violation { invariant, what: format!("{what:?}") });
        }
    }

    fn handle(&mut self, event: Event) {
        self.turn(|fleet, now, out| fleet.handle(event, now, out));
    }

    fn turn<T>(&mut self, turn: impl FnOnce(&mut Fleet, Moment, &mut Vec<Effect>) -> T) -> T {
        let mut effects = Vec::new();
        let answer = turn(&mut self.fleet, self.now, &mut effects);
        self.log.commit(&effects).into_iter().for_each(|change| self.check_change(change));
        answer
    }

    fn check_change(&mut self, change: &Change) {
        self.check(
            !matches!(change, Change::Put(Record::Vm(_))),
            "a manager's VM has no owner in the log",
            change,
        );
        if let Change::Put(Record::Migration(record)) = change {
            self.trace.say(self.now.0, || {
                format!("{} of {} to {}: {:?}", record.id, record.vm, record.target, record.stage)
            });
            self.check_end(record);
        }
    }
}
