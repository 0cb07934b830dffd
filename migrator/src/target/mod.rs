//! The target session: the tokio shell around [`protocol::session::target`].
//!
//! | task | owns | ends when |
//! |---|---|---|
//! | [`run`] | the state machine, the receiver | the machine says `Finish` |
//! | pipelines | a receiver each | the session ends |
//! | return path | QEMU's return path | QEMU closes it |
//!
//! [`protocol::session::target`]: rackferry_migrator_protocol::session::target

mod pipelines;
mod vm;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use rackferry_migrator_protocol::frame::{FromSource, FromTarget};
use rackferry_migrator_protocol::session::target::{Effect, Event, Target};
use rackferry_text::causes;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{debug, info};

use crate::conn::Framed;
use crate::limits::SESSION_EVENTS;
use crate::postcopy::{Offer, Puller};
use crate::precedence::Precedence;
use crate::rack::Rack;
use crate::receiver::apply::ReceiveError;
use crate::receiver::{Placed, Ready, Receiver, lane};
use crate::stats::{Totals, timed};
use crate::vm::ArrivingVm;
use pipelines::Pipelines;

/// What a target session is to do.
#[derive(Debug, Clone)]
pub struct TargetSpec {
    /// The migration's number in frames and index entries.
    pub session: u64,
    /// Its name in the control plane.
    pub migration_id: String,
    /// Compare the whole memory before the commit.
    pub verify: bool,
    /// The memory that pages are placed in; none if the agent cannot reach it.
    pub placed: Option<Placed>,
    /// Devices migrate with the VM: its source waits until QEMU has loaded their first data.
    pub has_devices: bool,
    /// That the guest may run is written down while QEMU loads its devices, instead of afterwards.
    pub notes_early: bool,
}

/// The parts a session works with.
#[derive(Debug)]
pub struct TargetParts {
    pub vm: Arc<dyn ArrivingVm>,
    pub rack: Arc<Rack>,
    /// QEMU's precedence on the processors, from the last page to the VM's start.
    pub precedence: Precedence,
    /// For pages that cross the core link by RDMA.
    pub lane: lane::Awaited,
    /// Those that the source has opened.
    pub pipelines: Vec<(Framed, lane::Awaited)>,
    /// If the source may turn to post-copy.
    pub puller: Option<Arc<Puller>>,
}

/// What the coordinator tells a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// Ownership has passed and the source is stopped for good: run.
    Resume,
    /// The move is off.
    Discard(String),
}

/// How it went.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TargetOutcome {
    /// The VM runs here.
    Running,
    /// The incoming QEMU must be killed and its memory freed.
    Discard(String),
    /// Everything is loaded and paused; the coordinator says what becomes of it.
    LeftLoaded,
    /// QEMU refused to run the VM; the coordinator must know.
    Stuck(String),
}

/// How it went, with figures.
#[derive(Debug, Clone, PartialEq)]
pub struct TargetReport {
    /// The end.
    pub outcome: TargetOutcome,
    /// Bytes and times.
    pub totals: Totals,
    /// See [`Totals::busiest_task`]; the longest of all connections.
    pub busiest_task: Duration,
    /// Why QEMU had to load main memory itself, although the session was given that memory.
    pub unplaced: Option<String>,
    /// The source itself has called the move off, so that host lives and keeps the VM.
    pub is_called_off: bool,
}

/// Everything the session's task is woken by, besides frames.
#[derive(Debug)]
enum Input {
    Event(Event),
    ReturnPath(Vec<u8>),
}

struct Session {
    spec: TargetSpec,
    parts: TargetParts,
    machine: Target,
    inputs: mpsc::Sender<Input>,
    receiver: Receiver,
    pipelines: Pipelines,
    tasks: JoinSet<()>,
    /// Writes down that the guest may run; taken when that begins.
    about_to_run: Option<BoxFuture<'static, Result<(), String>>>,
    verifies_by_page: bool,
    outcome: Option<TargetOutcome>,
    is_called_off: bool,
    over: bool,
    /// See [`Offer::loaded`].
    loading: Option<DropGuard>,
}

/// Receives a VM. Ends when it runs here, must be discarded, or is left for the coordinator to
/// decide. `died` completes when the target QEMU's process is known to be gone. `about_to_run` is
/// polled as [`TargetSpec::notes_early`] says: it writes down, durably, that the guest may run here
/// from now on. `broke_off` is awaited if the VM is to be discarded before its memory was whole,
/// while QEMU still has that memory.
///
/// Not cancel safe: a dropped session leaves a QEMU that waits for its stream.
pub async fn run(
    spec: TargetSpec,
    mut parts: TargetParts,
    framed: Framed,
    died: impl Future<Output = ()> + Send + 'static,
    about_to_run: impl Future<Output = Result<(), String>> + Send + 'static,
    broke_off: impl Future<Output = ()>,
    mut commands: mpsc::Receiver<Command>,
) -> TargetReport {
    let (inputs, mut queue) = mpsc::channel(SESSION_EVENTS);
    let lane = std::mem::take(&mut parts.lane);
    let start = |(framed, lane)| {
        Receiver::start(framed, lane, parts.rack.clone(), spec.session, spec.placed.clone())
    };
    let verifies_by_page = framed.1.verifies_by_page();
    let mut receiver = start((framed, lane));
    let pipelines = Pipelines::new(&mut receiver, parts.pipelines.drain(..).map(start).collect());
    let mut session = Session {
        machine: Target::new(spec.verify).noting_early(spec.notes_early),
        spec,
        parts,
        inputs,
        receiver,
        pipelines,
        tasks: JoinSet::new(),
        about_to_run: Some(Box::pin(about_to_run)),
        verifies_by_page,
        outcome: None,
        is_called_off: false,
        over: false,
        loading: None,
    };
    let vm = session.parts.vm.clone();
    session.spawn(died.map(move |()| vm::failed("its process ended", &*vm)));
    if let Err(error) = session.connect_qemu().await {
        session.check(Err(ReceiveError::Qemu(error))).await;
    }
    let counters = session.receiver.counters.clone();
    while !session.over {
        tokio::select! {
            input = queue.recv() => {
                session.input(input.expect("the session holds a sender itself")).await;
            }
            Some(command) = commands.recv() => session.event(match command {
                Command::Resume => Event::Go,
                Command::Discard(why) => Event::Discard(why),
            }).await,
            ready = session.receiver.ready(!session.machine.holds_back()) => {
                timed(&counters.output_task, session.receive(ready)).await;
                session.pipelines.follow(&session.receiver);
                session.offer_postcopy();
            }
            () = session.pipelines.recorded() => {
                let passed = session.pass_records().await;
                session.check(passed).await;
            }
        }
        let answered = timed(&counters.output_task, session.receiver.answer()).await;
        session.check(answered).await;
    }
    session.tell_rack();
    // After the end of memory, a paused source may wait for the discard.
    if matches!(session.outcome, Some(TargetOutcome::Discard(_)))
        && !session.receiver.applier.placer.has_ended()
    {
        broke_off.await;
    }
    session.report()
}

/// What cannot be received, with QEMU's own reason if it is QEMU that does not take it.
async fn failed(error: &ReceiveError, vm: &dyn ArrivingVm) -> Event {
    match error {
        ReceiveError::Lost(why) => Event::PeerLost(why.clone()),
        ReceiveError::Qemu(error) => vm::broken(error, vm).await,
        error => Event::QemuFailed(causes(error)),
    }
}

impl Session {
    async fn connect_qemu(&mut self) -> std::io::Result<()> {
        let (read, write) = self.parts.vm.connect().await?.into_split();
        self.receiver.applier.qemu = Some(write);
        let vm = self.parts.vm.clone();
        let inputs = self.inputs.clone();
        self.tasks.spawn(vm::return_path(read, vm, self.spec.has_devices, inputs));
        Ok(())
    }

    /// Once the RAM blocks are known.
    fn offer_postcopy(&mut self) {
        let placer = &self.receiver.applier.placer;
        if let Some(puller) = self.parts.puller.take_if(|_| placer.has_blocks()) {
            let blocks = placer.main_memory().map(|(_, blocks)| blocks);
            let loaded = CancellationToken::new();
            self.loading = Some(loaded.clone().drop_guard());
            puller.offer(Offer { blocks, loaded });
        }
    }

    async fn pass_records(&mut self) -> Result<(), ReceiveError> {
        self.receiver.applier.placer.collect_records()?;
        self.receiver.applier.flush().await
    }

    async fn input(&mut self, input: Input) {
        match input {
            Input::Event(event) => self.event(event).await,
            Input::ReturnPath(bytes) => self.receiver.send(&FromTarget::ReturnPath(bytes)).await,
        }
    }

    async fn receive(&mut self, ready: Ready) {
        let event = match self.receiver.handle(ready).await {
            Ok(None) => return,
            Ok(Some(FromSource::RamEnd)) => Event::Placed,
            Ok(Some(FromSource::Go)) => Event::Go,
            Ok(Some(FromSource::Abort(why))) => {
                self.is_called_off = true;
                Event::PeerAbort(why)
            }
            Ok(Some(_)) => Event::QemuFailed("the source sent an unexpected frame".into()),
            Err(error) => failed(&error, &*self.parts.vm).await,
        };
        self.event(event).await;
    }

    /// What cannot be received ends the move; the source goes on.
    async fn check(&mut self, result: Result<(), ReceiveError>) {
        if let Err(error) = result {
            let failed = failed(&error, &*self.parts.vm).await;
            self.event(failed).await;
        }
    }

    async fn event(&mut self, event: Event) {
        let mut next = Some(event);
        while let Some(event) = next.take() {
            let before = self.machine.phase();
            let mut effects = Vec::new();
            self.machine.handle(event, &mut effects);
            if self.machine.phase() != before {
                debug!(id = %self.spec.migration_id, from = ?before, to = ?self.machine.phase(), "target");
            }
            for effect in effects {
                next = self.carry_out(effect).await.or(next);
            }
        }
    }

    /// Does what the machine says; what came of it at once.
    async fn carry_out(&mut self, effect: Effect) -> Option<Event> {
        match effect {
            Effect::HashMemory => self.hash_memory(),
            Effect::PassOn => {
                self.parts.precedence.begin();
                if let Err(error) = self.receiver.applier.flush().await {
                    return Some(failed(&error, &*self.parts.vm).await);
                }
            }
            Effect::WriteAboutToRun => self.write_about_to_run(),
            Effect::SendLoaded(digest) => {
                rackferry_hold::hold!(Loaded);
                self.receiver.send(&FromTarget::Loaded(digest)).await;
            }
            Effect::Resume => {
                self.resume();
                self.loading = None;
            }
            Effect::SendRunning => {
                rackferry_hold::hold!(Resumed);
                self.receiver.send(&FromTarget::Running).await;
                self.parts.precedence.end_soon();
                self.outcome = Some(TargetOutcome::Running);
            }
            Effect::SendAbort(why) => {
                if self.outcome.is_none() {
                    self.outcome = Some(TargetOutcome::Stuck(why.clone()));
                }
                self.receiver.send(&FromTarget::Abort(why)).await;
            }
            Effect::Discard(why) => self.outcome = Some(TargetOutcome::Discard(why)),
            Effect::Finish => self.over = true,
        }
        None
    }

    fn hash_memory(&mut self) {
        let main = self.receiver.applier.placer.main_memory();
        let rack = self.parts.rack.clone();
        let by_page = self.verifies_by_page;
        self.spawn(async move {
            let hash = move || {
                let (memory, blocks) = main?;
                let digest = match by_page {
                    true => memory.digest_by_page(&blocks, &rack.hasher, |_, _, _| {}),
                    false => rack.digest_blocks(&memory, &blocks),
                };
                digest.map_err(|error| causes(&error))
            };
            let hashed = tokio::task::spawn_blocking(hash).await;
            match hashed.unwrap_or_else(|error| Err(error.to_string())) {
                Ok(digest) => Event::Hashed(digest),
                Err(why) => Event::QemuFailed(format!("cannot hash guest memory: {why}")),
            }
        });
    }

    fn write_about_to_run(&mut self) {
        let Some(write) = self.about_to_run.take() else { return };
        self.spawn(async { write.await.map_or_else(Event::NotWritten, |()| Event::AboutToRun) });
    }

    /// Runs `work` beside the session, which gets its result as an event.
    fn spawn(&mut self, work: impl Future<Output = Event> + Send + 'static) {
        let inputs = self.inputs.clone();
        self.tasks.spawn(async move { drop(inputs.send(Input::Event(work.await)).await) });
    }

    fn resume(&mut self) {
        let vm = self.parts.vm.clone();
        let inputs = self.inputs.clone();
        tokio::spawn(async move {
            rackferry_hold::hold!(ResumeDue);
            let event = match vm.finish().await {
                Ok(()) => Event::Resumed,
                Err(failure) => Event::QemuFailed(failure.to_string()),
            };
            let _ = inputs.send(Input::Event(event)).await;
        });
    }

    /// What the end of the session means to the rack's contents.
    fn tell_rack(&self) {
        let rack = &self.parts.rack;
        match self.outcome {
            // The rack was told that it brings contents.
            Some(TargetOutcome::Discard(_)) => rack.revoke(self.spec.session),
            Some(TargetOutcome::Running) => {
                self.spec.placed.iter().for_each(|placed| rack.store.runs(placed.id));
            }
            _ => {}
        }
    }

    fn report(mut self) -> TargetReport {
        self.tasks.abort_all();
        // The stream ends with its last descriptor, so whoever runs QEMU may keep it open.
        if let Some(stream) = self.receiver.applier.qemu.take() {
            stream.forget();
        }
        let outcome = self.outcome.unwrap_or(TargetOutcome::LeftLoaded);
        info!(id = %self.spec.migration_id, ?outcome, "target session over");
        // A QEMU that has failed loads no markers.
        let is_discarded = matches!(outcome, TargetOutcome::Discard(_));
        let unplaced =
            self.receiver.applier.placer.unplaced().filter(|_| !is_discarded).map(str::to_owned);
        let all =
            self.pipelines.counters.iter().chain([&self.receiver.counters]).map(|it| it.totals());
        let busiest_task =
            all.clone().map(|totals| totals.busiest_task()).max().unwrap_or_default();
        let is_called_off = self.is_called_off && is_discarded;
        TargetReport { outcome, totals: all.sum(), busiest_task, unplaced, is_called_off }
    }
}
