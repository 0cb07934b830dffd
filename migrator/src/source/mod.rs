//! The source session: the tokio shell around [`protocol::session::source`].
//!
//! | task | owns | ends when |
//! |---|---|---|
//! | [`run`] | the state machine, QEMU's return path | the machine says `Finish` |
//! | seeder | nothing | QEMU may begin |
//! | pump | QEMU's stream | QEMU closes it, or the session ends |
//! | asker | nothing | either neighbour in the row ends |
//! | emitter | the writing half of the connection | both its queues close, or the link breaks |
//! | acks | the reading half | the link breaks |
//! | lane | the lane's connection and queue pair | shortly after the session |
//! | sampler | nothing | the VM is stopped |
//!
//! [`protocol::session::source`]: rackferry_migrator_protocol::session::source

mod acks;
pub mod ask;
#[cfg(test)]
mod ask_tests;
mod batch;
mod batch_builder;
#[cfg(test)]
mod brake_tests;
mod downtime_parts;
pub mod emit;
pub mod flow;
pub mod lane;
#[cfg(test)]
mod lane_tests;
pub mod pump;
pub mod reading;
pub mod recorder;
mod sampler;
mod seed;
mod seeded;
mod similar;
#[cfg(test)]
mod similar_tests;
mod spec;
#[cfg(test)]
pub(crate) mod stop_tests;
mod valve;
mod vm;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rackferry_migrator_protocol::frame::{FromSource, Hello, Holder, Role};
use rackferry_migrator_protocol::session::open::Hurry;
use rackferry_migrator_protocol::session::source::{Effect, Event, Outcome, Phase, Source};
use rackferry_migrator_protocol::session::stop::{DECISION_TIMEOUT, Share, Stop};
use rackferry_model::Compress;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, info, warn};

use crate::conn;
use crate::dscp::Marks;
use crate::limits::{ASKED_BATCHES, CLAIMED_BATCHES, SESSION_EVENTS};
use crate::rack::{Rack, Scope};
use crate::stats::Counters;
use crate::uplink::Priority;
use ask::Questions;
use downtime_parts::StopParts;
use emit::{Emitter, Order};
use flow::Flow;
use pump::Claiming;
use reading::Reading;
use recorder::{Recorder, Recording};
use similar::{Departing, Similar};

pub use rackferry_migrator_protocol::session::source::Command;
pub use rackferry_model::Dedup;
pub use sampler::Progress;
pub use seed::Seed;
pub use spec::{Notice, SourceParts, SourceReport, SourceSpec};

/// SHUT(0): the target has loaded everything.
const SHUT_OK: [u8; 8] = [0, 1, 0, 4, 0, 0, 0, 0];
/// How long Go or Abort may take to leave.
const LAST_WORDS: Duration = Duration::from_secs(2);
/// Pause between reads while the session waits for its turn.
const BRAKE: Duration = Duration::from_millis(20);
/// A switchover slot is asked for again after this long.
const ASK_AGAIN: Duration = Duration::from_millis(500);

/// Everything the session's task is woken by.
#[derive(Debug)]
enum Input {
    Event(Event),
    /// QEMU may begin.
    Begin,
    ReturnPath(Vec<u8>),
    Progress(Progress),
    ForceSwitchover,
    /// QEMU may use a larger part of the limit.
    LargerShare,
    /// No reference has been open for long, or long enough was waited for that.
    Settled,
    /// QEMU's stream cannot be carried on, or a command has failed.
    Trouble(String),
    /// The move was taken back, and the VM cannot be let run.
    LeftStopped(String),
}

struct Session {
    spec: SourceSpec,
    parts: SourceParts,
    machine: Source,
    flow: Arc<Flow>,
    counters: Arc<Counters>,
    reading: Arc<Reading>,
    /// In verify mode.
    recording: Recording,
    /// Guest memory, once the migration has begun.
    memory_bytes: u64,
    /// QEMU waits for a word before it stops the VM.
    awaits_ack: bool,
    /// The target's QEMU has given that word.
    is_acked: bool,
    /// Since when it has been waited for.
    devices_awaited: Option<Instant>,
    /// QEMU is no longer held.
    valve_open: bool,
    stop: Stop,
    /// The part of the limit that the last pages may take.
    share: Share,
    began: Instant,
    notices: mpsc::Sender<Notice>,
    inputs: mpsc::Sender<Input>,
    orders: mpsc::Sender<Order>,
    /// Given to the pump when QEMU's migration starts.
    parsed: Option<mpsc::Sender<pump::Parsed>>,
    return_path: Option<OwnedWriteHalf>,
    tasks: JoinSet<()>,
    lane: Option<AbortOnDropHandle<()>>,
    pump: Option<tokio::task::AbortHandle>,
    asked_at: Option<Instant>,
    stopped_at: Option<Instant>,
    stop_parts: StopParts,
    /// If later VMs find its pages.
    departing: Option<Departing>,
    /// While its last bytes are on their way other sessions hold back.
    priority: Arc<Priority>,
    marks: Marks,
    blackout: Option<Duration>,
    digest: Option<[u8; 32]>,
    /// Why the VM does not run although its move was taken back.
    left_stopped: Option<String>,
    /// Others have stopped the VM during its move: it stays so.
    stays_stopped: Arc<AtomicBool>,
}

/// Moves a VM away. Ends when the VM runs at the target, or goes on here, or its owner is for the
/// log to decide. `died` completes when the source QEMU's process is known to be gone.
///
/// Not cancel safe: dropping the future closes QEMU's stream, after which QEMU decides by itself
/// what it is (see the crash points in docs/switchover.md).
pub async fn run(
    spec: SourceSpec,
    parts: SourceParts,
    died: impl Future<Output = ()> + Send + 'static,
    mut commands: mpsc::Receiver<Command>,
    notices: mpsc::Sender<Notice>,
) -> SourceReport {
    let has_memory = parts.memory.is_some();
    let (((reader, writer), marks), greeting) = match dial(&spec, &parts.rack, has_memory).await {
        Ok(connected) => connected,
        Err(error) => {
            let why = format!("cannot reach the target at {}: {error}", spec.target_addr);
            return SourceReport::nothing_happened(Outcome::RolledBack(why));
        }
    };
    let (inputs, mut queue) = mpsc::channel(SESSION_EVENTS);
    let (orders, orders_queue) = mpsc::channel(SESSION_EVENTS);
    let asks = greeting.asks;
    let (parsed, parsed_queue) = mpsc::channel(CLAIMED_BATCHES - usize::from(asks) * ASKED_BATCHES);
    let verified = parts.memory.as_ref().filter(|_| spec.options.verify);
    let recording = verified
        .map(|memory| Arc::new(Recorder::new(parts.rack.hasher.clone(), memory.guest_bytes())));
    let priority = Arc::new(Priority::new(parts.rack.clone()));
    let mut session = Session {
        machine: Source::new(spec.options.verify),
        share: Share::default(),
        stop: Stop::new(spec.options.disruption, spec.options.max_downtime_ms),
        began: Instant::now(),
        valve_open: false,
        spec,
        parts,
        flow: Arc::default(),
        counters: Arc::default(),
        reading: Arc::default(),
        recording,
        memory_bytes: 0,
        awaits_ack: false,
        is_acked: false,
        devices_awaited: None,
        notices,
        inputs,
        orders,
        parsed: Some(parsed),
        return_path: None,
        tasks: JoinSet::new(),
        lane: None,
        pump: None,
        asked_at: None,
        stopped_at: None,
        stop_parts: StopParts::default(),
        departing: None,
        priority,
        marks,
        blackout: None,
        digest: None,
        left_stopped: None,
        stays_stopped: Arc::default(),
    };
    session.watch_end(died);
    let questions = session.start_reading(reader);
    let parsed_queue =
        if asks { session.start_asking(questions, parsed_queue) } else { parsed_queue };
    let emitter = session.start_emitter(writer, greeting, parsed_queue, orders_queue);
    let mut outcome = session.begin().await;
    while outcome.is_none() {
        let input = tokio::select! {
            input = queue.recv() => input.expect("the session holds a sender itself"),
            Some(command) = commands.recv() => command.into(),
        };
        outcome = session.handle(input).await;
    }
    let (flow, lane) = (session.flow.clone(), session.lane.take());
    let report = session.finish(outcome.expect("the loop ends with an outcome")).await;
    last_words(emitter, &flow, lane).await;
    report
}

/// Go or Abort go out before the connection is dropped, if it still carries anything.
async fn last_words(emitter: JoinHandle<()>, flow: &Flow, lane: Option<AbortOnDropHandle<()>>) {
    let _ = tokio::time::timeout(LAST_WORDS, emitter).await;
    // Nothing reads acknowledgements any more: an emitter that waits for one would keep its buffers
    // for ever.
    flow.break_off();
    // The target reads what was posted before an Abort.
    if let Some(lane) = lane {
        tokio::spawn(tokio::time::timeout(LAST_WORDS, lane));
    }
}

/// What a target knows that older agents do not.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Greeting {
    /// It can be asked which contents its rack has.
    asks: bool,
    /// It takes what differs from contents of other VMs.
    similar: bool,
}

/// Calls the target; also says what it knows. `has_memory`: the agent can reach the guest's memory,
/// so the target's probably can, too.
async fn dial(
    spec: &SourceSpec,
    rack: &Rack,
    has_memory: bool,
) -> Result<((conn::Framed, Marks), Greeting), conn::ConnError> {
    let (options, tls) = (&spec.options, rack.tls.as_ref());
    let similar = options.dedup != Dedup::Off && options.compress != Compress::Off && has_memory;
    let asks = options.dedup == Dedup::Rack && rack.present.ceiling() > 0;
    let mut greeting = Greeting { asks, similar };
    loop {
        let Greeting { asks, similar } = greeting;
        let role = Role::Session {
            session: spec.session,
            generation: spec.generation,
            migration_id: spec.migration_id.clone(),
            asks,
            deltas: similar,
            similar,
        };
        let hello = Hello { host_id: rack.own_host, role };
        let (addr, name) = (&spec.target_addr, &spec.target_name);
        match conn::dial_marked(addr, name, &hello, tls, spec.dscp).await {
            // An older agent hangs up on a greeting that it does not know. Similar pages are the
            // newest.
            Err(error) if error.is_hang_up() && greeting != Greeting::default() => {
                greeting = Greeting { asks: asks && similar, similar: false };
            }
            called => return Ok((called?, greeting)),
        }
    }
}

impl From<Command> for Input {
    fn from(command: Command) -> Self {
        Self::Event(match command {
            Command::SlotGranted => Event::SlotGranted,
            Command::Decision { granted, reason } => Event::Decision { granted, reason },
            Command::Cancel(why) => Event::Cancel(why),
            Command::ForceSwitchover => return Self::ForceSwitchover,
        })
    }
}

impl Session {
    async fn begin(&mut self) -> Option<Outcome> {
        let Some(seed) = self.parts.seed.take() else { return self.handle(Input::Begin).await };
        self.seed(seed);
        None
    }

    fn claiming(&self) -> Option<Claiming> {
        let scope = match self.spec.options.dedup {
            Dedup::Off => return None,
            Dedup::Host => Scope::Host,
            Dedup::Rack => Scope::Rack,
        };
        let claimant = Holder { host: self.spec.target_host, session: self.spec.session };
        Some(Claiming {
            rack: self.parts.rack.clone(),
            scope,
            crossing: self.spec.crossing,
            claimant,
        })
    }

    /// Has the target's frames read; gives what its answers go to.
    fn start_reading(&mut self, reader: conn::FrameReader<conn::PageRead>) -> Arc<Questions> {
        let (flow, orders, inputs) = (self.flow.clone(), self.orders.clone(), self.inputs.clone());
        let questions = Arc::<Questions>::default();
        self.tasks.spawn(acks::run(reader, flow, questions.clone(), orders, inputs));
        questions
    }

    /// Has the target asked about batches on their way to the emitter.
    fn start_asking(
        &mut self,
        questions: Arc<Questions>,
        parsed: mpsc::Receiver<pump::Parsed>,
    ) -> mpsc::Receiver<pump::Parsed> {
        let (out, asked) = mpsc::channel(ASKED_BATCHES);
        let (reading, orders) = (self.reading.clone(), self.orders.clone());
        self.tasks.spawn(ask::run(questions, reading, parsed, out, orders));
        asked
    }

    fn start_emitter(
        &mut self,
        writer: conn::FrameWriter<conn::PageWrite>,
        greeting: Greeting,
        parsed: mpsc::Receiver<pump::Parsed>,
        orders: mpsc::Receiver<Order>,
    ) -> JoinHandle<()> {
        let (flow, counters) = (self.flow.clone(), self.counters.clone());
        let claiming = self.claiming();
        let similar = self.similar(greeting.similar, claiming.as_ref());
        let (pace, compress) = (self.parts.pace.clone(), self.spec.options.compress);
        let emitter = Emitter::new(writer, pace, flow, counters, claiming, compress)
            .on(self.parts.rack.cores.clone())
            .reading(self.reading.clone(), self.priority.clone());
        let emitter = match similar {
            Some(similar) => emitter.with_similar(similar),
            None => emitter,
        };
        let emitter = match self.parts.lane.take() {
            Some(lane) => {
                let (posting, serving) = lane.start(self.parts.pace.clone(), self.counters.clone());
                self.lane = Some(AbortOnDropHandle::new(tokio::spawn(serving)));
                emitter.with_lane(posting)
            }
            None => emitter,
        };
        let (inputs, flow) = (self.inputs.clone(), self.flow.clone());
        tokio::spawn(async move {
            if let Err(error) = emitter.run(parsed, orders).await {
                flow.break_off();
                // A target that fails sends its reason and closes. The reader reports that, or any
                // broken connection, at once.
                const READER_FIRST: std::time::Duration = std::time::Duration::from_millis(200);
                tokio::time::sleep(READER_FIRST).await;
                let _ = inputs.send(Input::Event(Event::PeerLost(error.to_string()))).await;
            }
        })
    }

    /// Has this VM's pages found by later ones, and finds those of earlier ones, if the target
    /// takes what differs.
    fn similar(&mut self, is_taken: bool, claiming: Option<&Claiming>) -> Option<Similar> {
        let (memory, claiming) = (self.parts.memory.clone().filter(|_| is_taken)?, claiming?);
        let departing = Departing::new(claiming.rack.clone(), memory, claiming.claimant)
            .inspect_err(|error| warn!(id = %self.spec.migration_id, %error, "no similar pages"))
            .ok()?;
        Some(Similar::new(self.departing.insert(departing), claiming.claimant.host))
    }

    /// Handles one input; Some when the session is over.
    async fn handle(&mut self, input: Input) -> Option<Outcome> {
        let event = match input {
            Input::Event(event) => event,
            Input::Begin => {
                self.began = Instant::now();
                self.watch_stops();
                Event::Accepted
            }
            Input::ReturnPath(bytes) => {
                self.pass_back(&bytes).await;
                return None;
            }
            Input::Progress(progress) => {
                // With the valve open a VM that does not converge runs on for long: each reference
                // would cross twice.
                if !self.valve_open || self.stopped_at.is_some() {
                    self.supply_due().await;
                }
                self.looked(progress)?
            }
            Input::ForceSwitchover => {
                self.force_switchover();
                return None;
            }
            Input::Settled => {
                self.settled().await;
                return None;
            }
            Input::LargerShare => {
                self.larger_share();
                return None;
            }
            // Whether QEMU has completed, it alone says from there on.
            Input::Trouble(_) if self.machine.past_no_return() => return None,
            Input::Trouble(why) => Event::QemuFailed(why),
            Input::LeftStopped(why) => {
                self.left_stopped = Some(why);
                return None;
            }
        };
        match &event {
            Event::VmStopped if self.stopped_at.is_none() => self.hurry().await,
            Event::Running => self.blackout = self.stopped_at.map(|at| at.elapsed()),
            Event::Hashed(digest) => self.digest = Some(*digest),
            _ => {}
        }
        let mut effects = Vec::new();
        let before = self.machine.phase().clone();
        self.machine.handle(event, &mut effects);
        if *self.machine.phase() != before {
            debug!(id = %self.spec.migration_id, from = ?before, to = ?self.machine.phase(), "source");
            self.stop_parts.left(&before, self.flow.memory_ended());
        }
        if !matches!(self.machine.phase(), Phase::AwaitingSlot) {
            self.reading.brake(Duration::ZERO);
        }
        if !matches!(self.machine.phase(), Phase::Copying | Phase::AwaitingSlot | Phase::Switching)
        {
            self.priority.end();
        }
        let mut end = None;
        for effect in effects {
            if let Effect::Finish(outcome) = effect {
                end = Some(outcome);
            } else if let Err(error) = self.carry_out(effect).await {
                warn!(id = %self.spec.migration_id, error, "source QEMU");
                let _ = self.inputs.try_send(Input::Trouble(error));
            }
        }
        end
    }

    /// The VM is stopped: everything that it waits for goes first.
    async fn hurry(&mut self) {
        self.stopped_at = Some(Instant::now());
        self.stop_parts.begin();
        self.reading.go_straight();
        self.priority.begin();
        self.marks.stopped();
        self.flow.hurry(Hurry::Stopped);
        self.supply_due().await;
        self.parts.precedence.begin();
        let hashed = self.parts.memory.as_ref().filter(|_| self.spec.options.verify);
        let timeout = self.stop.load_timeout(hashed.map_or(0, |memory| memory.bytes()));
        self.later(timeout, Input::Event(Event::LoadOverdue));
    }

    async fn carry_out(&mut self, effect: Effect) -> Result<(), String> {
        match effect {
            Effect::StartMigrate => self.start_migrate().await?,
            Effect::AskSlot { .. } => {
                self.reading.brake(BRAKE);
                if self.asked_at.is_none_or(|at| at.elapsed() >= ASK_AGAIN) {
                    self.asked_at = Some(Instant::now());
                    let _ = self.notices.send(Notice::AskSlot).await;
                }
            }
            Effect::OpenValve => self.prepare_stop().await?,
            Effect::HashMemory => self.hash_memory(),
            Effect::FindUnsent => self.find_unsent(),
            Effect::AskCommit => {
                let _ = self.notices.send(Notice::AskCommit).await;
                self.later(DECISION_TIMEOUT, Input::Event(Event::DecisionOverdue));
            }
            Effect::ForwardShut => {
                self.parts.shut.store(true, Ordering::SeqCst);
                self.write_return_path(&SHUT_OK).await;
                self.await_postmigrate();
            }
            Effect::AttestStopped => {
                let _ = self.notices.send(Notice::SourceStopped).await;
            }
            Effect::SendGo => self.order(FromSource::Go).await,
            Effect::SendAbort(why) => self.order(FromSource::Abort(why)).await,
            Effect::CloseStream => self.close_stream(),
            Effect::QuitQemu | Effect::Finish(_) => {}
        }
        Ok(())
    }

    /// Something for this session after a while.
    fn later(&mut self, pause: Duration, input: Input) {
        let inputs = self.inputs.clone();
        self.tasks.spawn(async move {
            tokio::time::sleep(pause).await;
            let _ = inputs.send(input).await;
        });
    }

    async fn order(&self, frame: FromSource) {
        let _ = self.orders.send(Order::Frame(frame)).await;
    }

    async fn finish(mut self, outcome: Outcome) -> SourceReport {
        self.priority.end();
        self.parts.precedence.end();
        if let Some(departing) = self.departing.take().filter(|_| outcome == Outcome::Moved) {
            departing.moved();
        }
        if !matches!(outcome, Outcome::Moved) {
            self.parts.rack.revoke(self.spec.session);
        }
        let qemu_downtime_ms = match outcome {
            Outcome::Moved => self.parts.vm.downtime_ms().await,
            _ => None,
        };
        let outcome = match (outcome, self.left_stopped.take()) {
            (Outcome::RolledBack(why), Some(stopped)) => {
                Outcome::RolledBack(format!("{why}; the VM is stopped: {stopped}"))
            }
            (outcome, _) => outcome,
        };
        self.tasks.abort_all();
        let report = SourceReport {
            not_converged: self.stop.gave_up() && matches!(outcome, Outcome::RolledBack(_)),
            outcome,
            totals: self.counters.totals(),
            qemu_downtime_ms,
            blackout: self.blackout,
            digest: self.digest,
        };
        let (outcome, blackout, stop) = (&report.outcome, report.blackout, &self.stop_parts);
        info!(id = %self.spec.migration_id, ?outcome, ?blackout, %stop, "session over");
        report
    }
}
