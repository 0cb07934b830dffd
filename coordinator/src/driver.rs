//! The task that takes all inputs: it handles them while this coordinator leads, and refuses them
//! while it does not.

use std::{sync::Arc, time::Duration};

use anyhow::Context;
use rackferry_fleet::{
    Act, Connection, DefinitionMove, DefinitionStage, Done, Effect, EvacuationId, Fleet, Hello,
    HostName, Moment, OwnedElsewhere, Published, Refusal, Refused, Rival, Said, VmName,
};
use rackferry_proto::v1::CheckReport;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::{
    convert,
    gate::{Away, LeaderGate, leads},
    inputs::{Input, Link, Orders, Turn},
    leadership::{Leadership, Seat, Setup},
    questions::Question,
    raft::Watcher,
    reads::{Reads, Shown},
    refusals::Refusals,
    term::Vacated,
};

/// Inputs that may wait: a few for each agent of a few hundred hosts. Agents wait beyond that.
const INPUTS: usize = 4096;
/// Orders an agent may be behind; beyond that its stream is closed, and it starts anew by a Hello.
pub const ORDERS: usize = 1024;
/// How often the fleet is told that time has passed.
const TICK: Duration = Duration::from_secs(1);
/// How long an agent may take to look at a VM: longer than it waits itself, for storage and for a
/// QEMU that it asks for the first time.
const ANSWER: Duration = Duration::from_secs(30);
/// Pause before this coordinator leads again after it has lost the leadership.
const PAUSE: Duration = Duration::from_millis(100);

/// Work that the fleet needs done outside of it: tasks `T`, each of which gets an answer `A`.
pub struct Work<T, A> {
    /// How often the fleet is asked for tasks.
    pub every: Duration,
    /// False saves the turn, and its round trip to the other coordinators.
    pub may_be_due: fn(&Published) -> bool,
    pub tasks: fn(&mut Fleet, Moment, &mut Vec<Effect>) -> Vec<T>,
    pub answered: fn(&mut Fleet, &T, A, Moment, &mut Vec<Effect>),
    /// After such an answer the fleet is asked again at once.
    pub hurries: fn(&A) -> bool,
}

/// Puts inputs to the driver.
#[derive(Clone)]
pub struct Handle {
    inputs: mpsc::Sender<Input>,
    reads: Reads,
    gate: LeaderGate,
    refusals: Refusals,
}

impl Handle {
    /// Returns when this coordinator leads. Cancel safe.
    pub async fn admit(&self) -> Result<(), Away> {
        self.gate.admit().await
    }

    /// Why the driver closed an agent's link.
    pub fn away(&self) -> Away {
        self.gate.away()
    }

    /// Introduces an agent. Not cancel safe: its link would be left open until its stream ends.
    pub async fn connect(&self, hello: Hello, orders: Orders) -> Result<Link, Away> {
        let (reply, link) = oneshot::channel();
        self.put(Input::Connected(Box::new(hello), orders, reply)).await?;
        link.await.map_err(|_| self.away())
    }

    /// Tells the driver that a link's stream is gone. Cancel safe.
    pub async fn disconnect(&self, connection: Connection) -> Result<(), Away> {
        self.put(Input::Disconnected(connection)).await
    }

    /// Notes that an agent has ended or is frozen while its host runs on. Cancel safe.
    pub async fn agent_ended(&self, connection: Connection) -> Result<(), Away> {
        self.turn(move |fleet, now, out| fleet.agent_ended(connection, now, out)).await
    }

    /// Passes on what an agent said. Cancel safe: said or not said.
    pub async fn said(&self, connection: Connection, said: Said) -> Result<(), Away> {
        self.put(Input::Said(connection, Box::new(said))).await
    }

    /// Asks an agent something; nothing if it does not answer in time. Cancel safe.
    pub async fn check(&self, whom: Connection, question: Question) -> Option<CheckReport> {
        let (reply, answer) = oneshot::channel();
        self.put(Input::Question(whom, Box::new(question), reply)).await.ok()?;
        tokio::time::timeout(ANSWER, answer).await.ok()?.ok()
    }

    /// Passes on an agent's answer. Cancel safe: said or not said.
    pub async fn answered(&self, from: Connection, report: CheckReport) -> Result<(), Away> {
        self.put(Input::Answer(from, Box::new(report))).await
    }

    /// Looks at the fleet in a turn of it; what is seen is confirmed by a quorum. Cancel safe.
    pub async fn ask<T, F>(&self, look: F) -> Result<T, Away>
    where
        T: Send + 'static,
        F: FnOnce(&Fleet, Moment) -> T + Send + 'static,
    {
        self.turn(move |fleet, now, _| look(fleet, now)).await
    }

    /// Changes the fleet for a caller, and returns once the change and the event that names the
    /// caller are committed, in one write. There is no other way for a request to change the fleet.
    /// Cancel safe: the turn runs or it does not.
    ///
    /// # Errors
    /// The refusal, or [`Away`], after which the turn may have been committed all the same.
    pub async fn act<T, F>(&self, act: Act, turn: F) -> Result<T, Status>
    where
        T: Send + 'static,
        F: FnOnce(&mut Fleet, Moment, &mut Vec<Effect>) -> Result<Done<T>, Refusal>
            + Send
            + 'static,
    {
        let done = self.turn(move |fleet, now, out| fleet.act(act, now, out, turn)).await?;
        done.map_err(|refusal| convert::refusal(&refusal))
    }

    /// Lets a host start a VM, or says which one has it; or hears that the start has failed. Cancel
    /// safe.
    pub async fn start_vm(
        &self,
        vm: VmName,
        host: HostName,
        has_failed: bool,
    ) -> Result<Option<OwnedElsewhere>, Away> {
        self.turn(move |fleet, now, out| {
            if !has_failed {
                return fleet.begin_start(&vm, &host, now, out);
            }
            fleet.give_up_start(&vm, &host, now, out);
            None
        })
        .await
    }

    /// Another host than this one that may have a domain. Cancel safe.
    pub async fn rival(
        &self,
        vm: VmName,
        uuid: String,
        host: HostName,
    ) -> Result<Option<Rival>, Away> {
        self.ask(move |fleet, _| fleet.rival(&vm, &uuid, &host)).await
    }

    /// Has the definitions of these VMs saved soon. The caller does not wait, and a new leader saves
    /// all of them anyway.
    pub fn redefined(&self, vms: Vec<VmName>) {
        let handle = self.clone();
        tokio::spawn(async move { handle.turn(move |fleet, _, _| fleet.redefined(vms)).await });
    }

    /// Carries out one kind of the fleet's tasks side by side, for as long as the coordinator runs.
    /// A task leaves only after its turn is committed. What is lost with the leadership, the next
    /// leader repeats or finds out.
    pub async fn run_work<T, A, F>(self, work: Work<T, A>, carry_out: impl Fn(T) -> F)
    where
        T: Clone + Send + 'static,
        A: Send + 'static,
        F: Future<Output = A> + Send + 'static,
    {
        let Work { every, may_be_due, tasks, answered, hurries } = work;
        let shown = self.changes();
        let hurry = Arc::new(Notify::new());
        loop {
            let _ = tokio::time::timeout(every, hurry.notified()).await;
            if !shown.borrow().as_deref().is_some_and(may_be_due) {
                continue;
            }
            for task in self.turn(tasks).await.unwrap_or_default() {
                let answer = carry_out(task.clone());
                let handle = self.clone();
                let hurry = hurry.clone();
                tokio::spawn(async move {
                    let answer = answer.await;
                    let hurries = hurries(&answer);
                    let turn = handle
                        .turn(move |fleet, now, out| answered(fleet, &task, answer, now, out));
                    if turn.await.is_ok() && hurries {
                        hurry.notify_one();
                    }
                });
            }
        }
    }

    /// Records that the move of a definition has done the steps of a stage. Cancel safe: recorded
    /// or not.
    pub async fn advance_definition(
        &self,
        which: (EvacuationId, usize),
        from: DefinitionStage,
        next: DefinitionMove,
    ) -> Result<(), Away> {
        self.turn(move |fleet, now, out| fleet.advance_definition(which, &from, next, now, out))
            .await
    }

    pub async fn want_listing(&self) -> Result<(), Away> {
        self.turn(Fleet::want_listing).await
    }

    /// Has the manager's placement rules for these VMs read anew. Cancel safe.
    pub async fn want_rules(&self, vms: Vec<VmName>) -> Result<(), Away> {
        self.turn(move |fleet, _, _| fleet.want_rules(&vms)).await
    }

    /// Has refusals written down; `others` are only counted. Cancel safe: written or not written.
    pub async fn write_refusals(&self, refused: Vec<Refused>, others: u64) -> Result<(), Away> {
        self.turn(move |fleet, now, out| fleet.refused(refused, others, now, out)).await
    }

    /// Where refusals are put.
    pub const fn refusals(&self) -> &Refusals {
        &self.refusals
    }

    /// Runs a turn on the fleet and returns its value after its effects are committed and out.
    /// Cancel safe: the turn runs or it does not.
    async fn turn<T, F>(&self, turn: F) -> Result<T, Away>
    where
        T: Send + 'static,
        F: FnOnce(&mut Fleet, Moment, &mut Vec<Effect>) -> T + Send + 'static,
    {
        self.admit().await?;
        let (reply, value) = oneshot::channel();
        let turn: Turn = Box::new(move |fleet, now, out| {
            let value = turn(fleet, now, out);
            Box::new(move || {
                // A client that went away needs no answer.
                let _ = reply.send(value);
            })
        });
        self.put(Input::Ask(turn)).await?;
        value.await.map_err(|_| self.away())
    }

    /// Everything that is shown, as a quorum confirms that it is; the caller's task makes its
    /// answer of it. Cancel safe.
    pub async fn published(&self) -> Result<Arc<Published>, Away> {
        self.admit().await?;
        self.reads.published().await.ok_or_else(|| self.away())
    }

    /// Changes whenever something visible has changed.
    pub fn changes(&self) -> watch::Receiver<Shown> {
        self.reads.changes()
    }

    /// What waits for the driver, and for the task that confirms reads.
    pub fn waiting(&self) -> Waiting {
        let inputs = self.inputs.max_capacity() - self.inputs.capacity();
        Waiting { inputs, reads: self.reads.waiting() }
    }

    async fn put(&self, input: Input) -> Result<(), Away> {
        self.inputs.send(input).await.map_err(|_| self.away())
    }
}

/// How many wait in each queue.
#[derive(Clone, Copy, Debug, Default)]
pub struct Waiting {
    /// Inputs of agents, clients and the clock.
    pub inputs: usize,
    pub reads: usize,
}

/// The task that owns the fleet while there is one.
pub struct Driver {
    seat: Seat,
    shutdown: CancellationToken,
}

impl Driver {
    /// Starts the driver; it stops with `shutdown`, and cancels it when it fails.
    pub fn start(
        setup: Setup,
        shutdown: &CancellationToken,
    ) -> (Handle, tokio::task::JoinHandle<anyhow::Result<()>>) {
        let (inputs, received) = mpsc::channel(INPUTS);
        let (shown, seen) = watch::channel(None);
        let reads = Reads::start(setup.node.raft.clone(), seen);
        let (gate, open) = watch::channel(false);
        let look = LeaderGate::new(Watcher::of(&setup.node.raft), open, shutdown.clone());
        let seat = Seat { setup, last_connection: Connection(0), shown, gate };
        let driver = Self { seat, shutdown: shutdown.clone() };
        tokio::spawn(tick(inputs.clone(), shutdown.clone()));
        let stop = shutdown.clone();
        let running = tokio::spawn(async move {
            let _stops = stop.drop_guard();
            driver.run(received).await.inspect_err(|error| {
                tracing::error!(error = format!("{error:#}"), "the log failed");
            })
        });
        let (refusals, waiting) = Refusals::new();
        let handle = Handle { inputs, reads, gate: look, refusals };
        tokio::spawn(waiting.serve(handle.clone(), shutdown.clone()));
        (handle, running)
    }

    async fn run(mut self, mut inputs: mpsc::Receiver<Input>) -> anyhow::Result<()> {
        let mut metrics = Watcher::of(&self.seat.setup.node.raft);
        let shutdown = self.shutdown.clone();
        loop {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return Ok(()),
                term = elected(&mut metrics) => {
                    self.serve(term?, &mut inputs).await?;
                    tokio::time::sleep(PAUSE).await;
                }
                // The sender finds that no leader answers, and why.
                input = inputs.recv() => drop(input),
            }
        }
    }

    /// One time of leading.
    async fn serve(&mut self, term: u64, inputs: &mut mpsc::Receiver<Input>) -> anyhow::Result<()> {
        let shutdown = self.shutdown.clone();
        let vacated = {
            let leadership = tokio::select! {
                leadership = Leadership::begin(&mut self.seat, term) => leadership,
                () = shutdown.cancelled() => return Ok(()),
            };
            match leadership {
                Ok(mut leadership) => {
                    leadership.open();
                    let vacated = tokio::select! {
                        vacated = leadership.run(inputs) => vacated,
                        () = shutdown.cancelled() => return Ok(()),
                    };
                    leadership.end();
                    vacated
                }
                Err(vacated) => vacated,
            }
        };
        match vacated {
            Vacated::Failed(error) => Err(error),
            Vacated::Lost(why) => {
                tracing::warn!(term, why, "no longer leading");
                Ok(())
            }
        }
    }
}

/// The term this coordinator was elected for.
async fn elected(metrics: &mut Watcher) -> anyhow::Result<u64> {
    let seen = metrics.wait_for(|seen| seen.running_state.is_err() || leads(seen));
    let seen = seen.await.context("the log has ended")?;
    seen.running_state.context("the log has stopped")?;
    Ok(seen.current_term)
}

/// Lets time pass until the driver is gone.
async fn tick(inputs: mpsc::Sender<Input>, shutdown: CancellationToken) {
    let mut interval = tokio::time::interval(TICK);
    loop {
        tokio::select! {
            _ = interval.tick() => {}
            () = shutdown.cancelled() => return,
        }
        if inputs.send(Input::Tick).await.is_err() {
            return;
        }
    }
}
