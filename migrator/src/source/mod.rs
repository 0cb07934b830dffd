//! The source session: the tokio shell around [`protocol::session::source`].
//!
//! | task | owns | ends when |
//! |---|---|---|
//! | [`run`] | the state machine, QEMU's return path | the machine says `Finish` |
//! | seeder | nothing | QEMU may begin |
//! | pump | QEMU's stream | QEMU closes it, or the session ends |
//! | pumps of pipelines | a multifd channel each | the session ends |
//! | sampler | nothing | the VM is stopped |
//!
//! [`protocol::session::source`]: rackferry_migrator_protocol::session::source

mod dial;
mod downtime_parts;
#[cfg(test)]
mod pipeline_tests;
mod pipelines;
mod postcopy;
mod sampler;
pub(crate) mod seed;
mod senders;
mod spec;
mod stopped;
mod stream;
mod valve;
mod vm;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::try_join_all;
use rackferry_migrator_protocol::frame::{FromSource, FromTarget};
use rackferry_migrator_protocol::session::patience::Patience;
use rackferry_migrator_protocol::session::source::{Effect, Event, Outcome, Phase, Source};
use rackferry_migrator_protocol::session::stop::{Share, Stop};
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tracing::{debug, info, warn};

use crate::limits::SESSION_EVENTS;
use crate::sender::recorder::{Recorder, Recording};
use crate::sender::{Heard, Sender};
use dial::{Greeting, dial};
use downtime_parts::StopParts;
use senders::Senders;

pub use pipelines::Pipeline;
pub use rackferry_migrator_protocol::session::source::Command;
pub use rackferry_model::Dedup;
pub use sampler::Progress;
pub use seed::Seed;
pub use spec::{LastLook, Notice, SourceParts, SourceReport, SourceSpec};

/// SHUT(0): the target has loaded everything.
const SHUT_OK: [u8; 8] = [0, 1, 0, 4, 0, 0, 0, 0];
/// Pause between reads while the session waits for its turn.
pub(crate) const BRAKE: Duration = Duration::from_millis(20);
/// A switchover slot is asked for again after this long.
const ASK_AGAIN: Duration = Duration::from_millis(500);

/// Everything the session's task is woken by.
#[derive(Debug)]
enum Input {
    Event(Event),
    /// QEMU may begin.
    Begin,
    ReturnPath(Vec<u8>),
    Progress(Box<Progress>),
    ForceSwitchover,
    /// QEMU may use a larger part of the limit.
    LargerShare,
    /// The VM is ready to stop. No reference has been open for long, or long enough was waited for
    /// that.
    Settled,
    /// Somebody else has paused the VM, and it moves all the same.
    Suspended,
    /// It is time to look whether the stop is overdue.
    Glance,
    /// QEMU has not confirmed that it may stop the VM.
    NotAllowed(String),
    /// QEMU's stream cannot be carried on, or a command has failed.
    Trouble(String),
    /// QEMU's stream cannot be carried on, because it was not understood.
    Unreadable(String),
    PipelineLost(String),
    /// The move was taken back, and the VM cannot be let run.
    LeftStopped(String),
}

struct Session {
    spec: SourceSpec,
    parts: SourceParts,
    machine: Source,
    senders: Senders,
    channels_failed: bool,
    /// In verify mode.
    recording: Recording,
    verifies_by_page: bool,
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
    /// The guest writes so fast that a copy which yields the CPUs would have to slow it down.
    is_racing: bool,
    stop: Stop,
    postcopy: postcopy::Postcopy,
    /// The part of the limit that the last pages may take.
    share: Share,
    /// The bytes and milliseconds that QEMU was last allowed to leave for the downtime.
    allowed: [u64; 2],
    began: Instant,
    notices: mpsc::Sender<Notice>,
    inputs: mpsc::Sender<Input>,
    return_path: Option<OwnedWriteHalf>,
    tasks: JoinSet<()>,
    pump: Option<AbortHandle>,
    asked_at: Option<Instant>,
    stopped_at: Option<Instant>,
    /// From the stop on.
    patience: Option<Patience>,
    stop_parts: StopParts,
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
/// what it is (see the crash points in docs/internals/switchover.md).
pub async fn run(
    spec: SourceSpec,
    mut parts: SourceParts,
    died: impl Future<Output = ()> + Send + 'static,
    mut commands: mpsc::Receiver<Command>,
    notices: mpsc::Sender<Notice>,
) -> SourceReport {
    let has_memory = parts.memory.is_some();
    let ((framed, marks), greeting) = match dial(&spec, &parts.rack, has_memory).await {
        Ok(connected) => connected,
        Err(error) => {
            let why = format!("cannot reach the target at {}: {error}", spec.target_addr);
            // Pipelines may have taken the target's last places for connections.
            let channels_failed = error.is_hang_up() && !parts.pipelines.is_empty();
            return SourceReport::not_begun(why, channels_failed);
        }
    };
    let (inputs, mut queue) = mpsc::channel(SESSION_EVENTS);
    let verifies_by_page = framed.1.verifies_by_page();
    let senders = Senders::start(&spec, &mut parts, framed, marks, greeting, inputs.clone());
    let verified = parts.memory.as_ref().filter(|_| spec.options.verify);
    let recording = verified
        .map(|memory| Arc::new(Recorder::new(parts.rack.hasher.clone(), memory.guest_bytes())));
    let mut session = Session {
        machine: Source::new(spec.options.verify),
        share: Share::default(),
        allowed: [0; 2],
        stop: Stop::new(spec.options.disruption, spec.options.max_downtime_ms),
        began: Instant::now(),
        valve_open: false,
        is_racing: false,
        postcopy: Default::default(),
        spec,
        parts,
        senders,
        channels_failed: false,
        recording,
        verifies_by_page,
        memory_bytes: 0,
        awaits_ack: false,
        is_acked: false,
        devices_awaited: None,
        notices,
        inputs,
        return_path: None,
        tasks: JoinSet::new(),
        pump: None,
        asked_at: None,
        stopped_at: None,
        patience: None,
        stop_parts: StopParts::default(),
        blackout: None,
        digest: None,
        left_stopped: None,
        stays_stopped: Arc::default(),
    };
    session.spawn(died.map(|()| Input::Event(Event::QemuDied)));
    let mut outcome = session.begin().await;
    while outcome.is_none() {
        let input = tokio::select! {
            input = queue.recv() => input.expect("the session holds a sender itself"),
            Some(command) = commands.recv() => command.into(),
        };
        outcome = session.handle(input).await;
        let is_urgent = session.is_urgent();
        session.senders.main.set_urgent(is_urgent).await;
    }
    let (report, sender) = session.finish(outcome.expect("the loop ends with an outcome")).await;
    sender.close().await;
    report
}

impl From<Heard> for Input {
    fn from(heard: Heard) -> Self {
        Self::Event(match heard {
            Heard::Frame(FromTarget::ReturnPath(bytes)) => return Self::ReturnPath(bytes),
            Heard::Frame(FromTarget::Loaded(digest)) => Event::Loaded { digest },
            Heard::Frame(FromTarget::Running) => Event::Running,
            Heard::Frame(FromTarget::Abort(why)) => Event::PeerAbort(why),
            Heard::Frame(other) => Event::PeerLost(format!("unexpected frame {other:?}")),
            Heard::Lost(why) => Event::PeerLost(why),
        })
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

    /// Handles one input; Some when the session is over.
    async fn handle(&mut self, input: Input) -> Option<Outcome> {
        let event = match input {
            Input::Event(event @ (Event::SlotGranted | Event::Loaded { .. })) => {
                let is_loaded = matches!(event, Event::Loaded { .. });
                let finish = self.parts.finish_disks.as_ref().filter(|_| is_loaded);
                let looks = self.parts.last_look.iter().chain(finish);
                let looks = try_join_all(looks.map(|LastLook(look)| look()).collect::<Vec<_>>());
                looks.await.map_or_else(Event::Cancel, |_| event)
            }
            Input::Event(Event::VmStopped) if self.commits_early() => {
                self.event(Event::VmStopped).await;
                Event::ShortLastPass
            }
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
            Input::Progress(mut progress) => {
                self.follow_skimmer(&mut progress).await;
                // With the valve open a VM that does not converge runs on for long: each reference
                // would cross twice.
                if !self.valve_open || self.stopped_at.is_some() {
                    self.senders.supply_due().await;
                }
                self.looked(*progress)?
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
            Input::Suspended => {
                self.suspended().await;
                return None;
            }
            Input::Glance => self.glance()?,
            // A QEMU that has stopped the VM answers only after its last pass.
            Input::NotAllowed(why) => {
                self.stopped_at.is_none().then_some(Event::QemuFailed(why))?
            }
            // Whether QEMU has completed, it alone says from there on.
            Input::Trouble(_) | Input::Unreadable(_) if self.machine.past_no_return() => {
                return None;
            }
            Input::Trouble(why) => Event::QemuFailed(why),
            Input::Unreadable(why) => {
                self.channels_failed = true;
                Event::QemuFailed(why)
            }
            Input::PipelineLost(why) => self.senders.lost(&why)?,
            Input::LeftStopped(why) => {
                self.left_stopped = Some(why);
                return None;
            }
        };
        self.event(event).await
    }

    async fn event(&mut self, event: Event) -> Option<Outcome> {
        match &event {
            Event::VmStopped if self.stopped_at.is_none() => self.hurry().await,
            Event::Running => self.blackout = self.stopped_at.map(|at| at.elapsed()),
            // As a QEMU with other barriers would cause them.
            Event::LoadOverdue | Event::Recorded(_) => self.channels_failed = true,
            Event::Hashed(digest) => self.digest = Some(*digest),
            _ => {}
        }
        let mut effects = Vec::new();
        let before = self.machine.phase().clone();
        self.machine.handle(event, &mut effects);
        if *self.machine.phase() != before {
            debug!(id = %self.spec.migration_id, from = ?before, to = ?self.machine.phase(), "source");
            self.stop_parts.left(&before, self.senders.main.flow.memory_ended());
            if self.machine.awaits_decision() {
                let stopped_for = self.stopped_at.map(|at| at.elapsed()).unwrap_or_default();
                let timeout = self.stop.decision_timeout(stopped_for);
                self.later(timeout, Input::Event(Event::DecisionOverdue));
            }
        }
        if !matches!(self.machine.phase(), Phase::AwaitingSlot) {
            self.senders.main.reading.brake(Duration::ZERO);
        }
        if !matches!(self.machine.phase(), Phase::Copying | Phase::AwaitingSlot | Phase::Switching)
        {
            self.senders.main.priority.end();
        }
        let mut end = None;
        for effect in effects {
            if let Effect::Finish(outcome) = effect {
                end = Some(outcome);
            } else if let Err(error) = self.carry_out(effect).await {
                warn!(id = %self.spec.migration_id, error, "source QEMU");
                self.later(Duration::ZERO, Input::Trouble(error));
            }
        }
        end
    }

    async fn carry_out(&mut self, effect: Effect) -> Result<(), String> {
        match effect {
            Effect::StartMigrate => self.start_migrate().await?,
            Effect::AskSlot => {
                self.senders.main.reading.brake(BRAKE);
                if self.asked_at.is_none_or(|at| at.elapsed() >= ASK_AGAIN) {
                    self.asked_at = Some(Instant::now());
                    let _ = self.notices.send(Notice::AskSlot).await;
                }
            }
            Effect::OpenValve => self.prepare_stop().await,
            Effect::HashMemory => self.hash_memory(),
            Effect::FindUnsent => self.find_unsent(),
            Effect::AskCommit => {
                debug!(id = %self.spec.migration_id, "requesting the commit");
                rackferry_hold::hold!(CommitDue);
                let _ = self.notices.send(Notice::AskCommit).await;
            }
            Effect::ForwardShut => {
                rackferry_hold::hold!(Committed);
                if let Err(failure) = self.parts.vm.will_complete().await {
                    // QEMU cannot complete without `SHUT`, so the way back is still open.
                    let failed = Event::QemuFailed(failure.to_string());
                    self.later(Duration::ZERO, Input::Event(failed));
                    return Ok(());
                }
                self.parts.shut.store(true, Ordering::SeqCst);
                self.write_return_path(&SHUT_OK).await;
                self.await_postmigrate();
            }
            Effect::AttestStopped => {
                rackferry_hold::hold!(SourceStopped);
                let _ = self.notices.send(Notice::SourceStopped).await;
            }
            Effect::SendGo => {
                self.senders.main.send(FromSource::Go).await;
                rackferry_hold::hold!(GoSent);
            }
            Effect::SendAbort(why) => {
                // On this word a target deletes its copies of the disks. Without it, the target
                // finds the connection lost, and keeps them.
                let look = self.parts.last_look.as_ref().map(|LastLook(look)| look());
                if let Some(look) = look
                    && let Err(doubt) = look.await
                {
                    warn!(%doubt, "the target is not told that this host keeps the disks");
                } else {
                    self.senders.main.send(FromSource::Abort(why)).await;
                }
            }
            Effect::CloseStream => self.close_stream(),
            Effect::QuitQemu | Effect::Finish(_) => {}
        }
        Ok(())
    }

    /// Something for this session after a while.
    fn later(&mut self, pause: Duration, input: Input) {
        self.spawn(tokio::time::sleep(pause).map(|()| input));
    }

    /// Runs `work` beside the session, which gets its result as an input.
    fn spawn(&mut self, work: impl Future<Output = Input> + Send + 'static) -> AbortHandle {
        let inputs = self.inputs.clone();
        self.tasks.spawn(async move { drop(inputs.send(work.await).await) })
    }

    async fn finish(mut self, outcome: Outcome) -> (SourceReport, Sender) {
        self.senders.main.priority.end();
        self.parts.precedence.end();
        if let Some(departing) = self.senders.departing.take().filter(|_| outcome == Outcome::Moved)
        {
            departing.moved();
        }
        if !matches!(outcome, Outcome::Moved) {
            self.parts.rack.revoke(self.spec.session);
        }
        let qemu_downtime_ms = match outcome {
            Outcome::Moved => self.parts.vm.downtime_ms().await,
            _ => None,
        };
        let is_suspended = self.patience.as_ref().is_some_and(Patience::is_suspended);
        let outcome = match (outcome, self.left_stopped.take()) {
            (Outcome::RolledBack(why), Some(stopped)) => {
                Outcome::RolledBack(format!("{why}; the VM is stopped: {stopped}"))
            }
            (Outcome::RolledBack(why), None) if is_suspended => {
                Outcome::RolledBack(format!("{why}; somebody has paused the VM, and it stays so"))
            }
            (outcome, _) => outcome,
        };
        self.tasks.abort_all();
        let totals = || self.senders.all().map(|sender| sender.counters.totals());
        let report = SourceReport {
            not_converged: self.stop.gave_up() && matches!(outcome, Outcome::RolledBack(_)),
            outcome,
            totals: totals().sum(),
            busiest_task: totals().map(|totals| totals.busiest_task()).max().unwrap_or_default(),
            channels_failed: self.channels_failed && !self.senders.pipelines.is_empty(),
            qemu_downtime_ms,
            blackout: self.blackout,
            digest: self.digest,
        };
        let outcome = &report.outcome;
        let blackout = report.blackout;
        let stop = &self.stop_parts;
        info!(id = %self.spec.migration_id, ?outcome, ?blackout, %stop, "session over");
        (report, self.senders.main)
    }
}
