//! A QEMU that sends its VM: start, success and failure.

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::{BoxStream, StreamExt, unfold};
use rackferry_dedup_index::PAGE_SIZE;
use tokio::net::UnixStream;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Mutex, broadcast};
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use crate::channel::Channel;
use crate::qmp::{
    Accelerator, Event, Latch, MigrationInfo, MigrationStatus, Obstacle, Qmp, QmpError, Rest,
    RunState, SourceCaps, SourceFacts, Valve,
};
use crate::socket::StreamSocket;
use crate::vm::{LeavingVm, Left, Pages, Perform, Performing, Sent, Stop, Stopped, VmFailure};

/// QEMU connects at once when it is told to migrate.
const CONNECT_LIMIT: Duration = Duration::from_secs(10);
/// A QEMU that has closed its stream says within this how its migration has ended.
const LAST_WORDS: Duration = Duration::from_secs(1);
/// One attempt to have the VM run again after its move was taken back.
const ROLLBACK_LIMIT: Duration = Duration::from_secs(5);
/// Storage that does not give the VM's disks back by then is its operator's to mend.
const ROLLBACK_TRIES_END: Duration = Duration::from_secs(30);
/// A QEMU that sends answers within this, except while it stops its VM.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);
/// Questions that events usually make needless wait so long: they would lengthen a short pause.
const ASKED_AFTER: Duration = Duration::from_millis(20);
const RESUMED: &str = "the VM was resumed during its migration";

/// A QEMU that sends its VM.
#[derive(Debug)]
pub struct LeavingQemu {
    qmp: Qmp,
    latch: Latch,
    /// Where it connects to; none if it reaches no socket of the agent.
    socket: Option<StreamSocket>,
    /// Its guest was shut down for the move.
    pub is_off: bool,
    /// Its operator has paused it, and has not resumed it since.
    pub is_paused: Arc<AtomicBool>,
    /// What it has said of itself and of the VM when it was to begin.
    facts: OnceLock<SourceFacts>,
    /// Its events since the migration began.
    events: Mutex<Option<broadcast::Receiver<Event>>>,
    /// True from the start of a rollback until the VM is resumed or its next migration begins. QEMU
    /// may be in `postmigrate` meanwhile, and the VM must not be reported as moved out: its target
    /// would be resumed, too.
    pub rolls_back: Arc<AtomicBool>,
    /// Called when QEMU has connected its multifd channels.
    pub on_channels: fn(&[Channel]),
    /// Called when QEMU does not slow its guest down. The migration goes on.
    pub on_throttle_error: fn(QmpError),
    /// Called when QEMU is not latched after its migration. The handover goes on.
    pub on_latch_error: fn(QmpError),
    /// Called when the latch cannot be prepared before the downtime, which is longer then.
    pub on_late_latch: fn(QmpError),
}

impl LeavingQemu {
    /// The QEMU of this monitor. If it reaches no socket of the agent, it sends all pages in its
    /// stream.
    #[must_use]
    pub fn new(qmp: Qmp, socket: Option<StreamSocket>) -> Self {
        Self {
            latch: Latch::new(qmp.clone()),
            qmp,
            socket,
            is_off: false,
            is_paused: Arc::default(),
            facts: OnceLock::new(),
            events: Mutex::default(),
            rolls_back: Arc::default(),
            on_channels: |_| (),
            on_throttle_error: drop,
            on_latch_error: drop,
            on_late_latch: drop,
        }
    }

    async fn begin(&self, how: Perform) -> Result<Performing, QmpError> {
        let facts = self.qmp.check_can_migrate().await?;
        let facts = self.facts.get_or_init(|| facts);
        let is_paused = self.is_paused.load(Ordering::SeqCst);
        if is_paused && facts.run_state.is_live() {
            return Err(QmpError::Blocked { reasons: vec![Obstacle::Other(RESUMED.to_owned())] });
        }
        let is_stopped = self.is_off && facts.run_state == RunState::Prelaunch
            || is_paused && facts.run_state == RunState::Paused;
        if !facts.run_state.is_live() && !is_stopped {
            return Err(QmpError::Blocked {
                reasons: vec![Obstacle::Other(Stopped::from(&facts.run_state).why)],
            });
        }
        self.rolls_back.store(false, Ordering::SeqCst);
        let caps = SourceCaps {
            valve: facts.valve,
            rest: facts.holding(how.limit_ms),
            auto_converge: how.slows_down && facts.accelerator == Accelerator::Kvm,
        };
        self.qmp.prepare_source(caps).await?;
        *self.events.lock().await = Some(self.qmp.events());
        let (main, channels) = self.connect(how.channels).await?;
        (self.on_channels)(&channels);
        Ok(Performing {
            main,
            channels,
            memory_bytes: facts.memory_bytes,
            awaits_ack: facts.valve == Valve::SwitchoverAck,
            is_stopped,
        })
    }

    /// Starts the migration; the connections that QEMU sends by. One that reaches no socket of the
    /// agent is given its end.
    async fn connect(&self, channels: u8) -> Result<(UnixStream, Vec<Channel>), QmpError> {
        let Some(socket) = &self.socket else {
            return Ok((self.qmp.migrate_to_connection().await?, Vec::new()));
        };
        if channels > 0 {
            self.qmp.use_channels(channels).await?;
        }
        let failed = |source| QmpError::Connect { path: socket.path.clone(), source };
        let listener = socket.listen().map_err(failed)?;
        if let Err(error) = self.qmp.migrate(&socket.qemu_path).await {
            socket.remove();
            return Err(error);
        }
        let all =
            async { Ok((listener.accept().await?.0, Channel::accept(&listener, channels).await?)) };
        let connected = timeout(CONNECT_LIMIT, all).await;
        socket.remove();
        connected.unwrap_or_else(|late| Err(late.into())).map_err(failed)
    }

    /// Whether the event that ends this migration says that it has completed. Only `postmigrate`
    /// follows that. False if events were lost.
    async fn hears_completion(&self) -> bool {
        let Some(mut events) = self.events.lock().await.take() else { return false };
        while let Ok(event) = events.recv().await {
            if let Event::Migration(status) = event
                && status.is_final()
            {
                return status == MigrationStatus::Completed;
            }
        }
        false
    }

    /// Keeps a guest that has moved out stopped beyond this agent's end. Its target may run only
    /// after this.
    async fn close_latch(&self) {
        if self.is_off || self.rolls_back.load(Ordering::SeqCst) {
            return;
        }
        match self.latch.close_unless_resumed().await {
            // The old copy was removed meanwhile.
            Ok(()) | Err(QmpError::Closed { .. }) => {}
            Err(error) => (self.on_latch_error)(error),
        }
    }

    /// Waits until the VM does again what it did before its migration. One that others have stopped
    /// stays so.
    async fn goes_on(&self, stopped: &AtomicBool) -> Result<(), QmpError> {
        let state = self.qmp.end_migration(ROLLBACK_LIMIT).await?;
        if self.is_off && state != RunState::FinishMigrate {
            // The VM boots when it has its devices again; only `let_run` leads out of
            // `finish-migrate`.
            return Ok(());
        }
        if !state.is_migration() {
            return Ok(());
        }
        if stopped.load(Ordering::Relaxed) || self.is_paused.load(Ordering::SeqCst) {
            return self.qmp.stay_paused().await;
        }
        self.qmp.let_run().await
    }
}

#[async_trait]
impl LeavingVm for LeavingQemu {
    async fn perform(&self, how: Perform) -> Result<Performing, VmFailure> {
        self.begin(how).await.map_err(VmFailure::Monitor)
    }

    fn stops(&self) -> BoxStream<'static, Stop> {
        let begin = (self.qmp.events(), (self.qmp.clone(), self.is_paused.clone()), false);
        let stops = unfold(begin, async |(mut events, vm, was_stopped)| {
            let (qmp, is_paused) = &vm;
            // Asked afterwards: a QEMU that stops its VM for the last pass answers late, and
            // nothing can wait for it.
            if was_stopped && let Some(state) = stopped_by_others(qmp).await {
                return Some((Stop::ByOthers((&state).into()), (events, vm, false)));
            }
            loop {
                match events.recv().await {
                    Ok(Event::Stop) => return Some((Stop::Seen, (events, vm, true))),
                    // Its target would leave it paused.
                    Ok(Event::Resume) if is_paused.swap(false, Ordering::SeqCst) => {
                        let stopped = Stopped { why: RESUMED.to_owned(), stays: false };
                        return Some((Stop::ByOthers(stopped), (events, vm, false)));
                    }
                    Ok(_) | Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => return None,
                }
            }
        });
        stops.boxed()
    }

    async fn sent(&self) -> Option<Sent> {
        let info = self.qmp.within(ANSWER_LIMIT).migration_status().await.ok()?;
        Some(match info.status() {
            MigrationStatus::Active => Sent::Pages(pages(&info)),
            MigrationStatus::Completed => Sent::All,
            status if status.is_failure() => Sent::Failed(reason(&status, info.error_desc)),
            _ => Sent::Unknown,
        })
    }

    async fn why_closed(&self) -> Option<String> {
        let ended = |status: &MigrationStatus| *status == MigrationStatus::Completed;
        match self.qmp.wait_migration(LAST_WORDS, ended).await {
            Err(QmpError::Ended { status, desc }) => Some(reason(&status, desc)),
            _ => None,
        }
    }

    async fn allow_stop(&self, left: Left) -> Result<(), VmFailure> {
        if !self.is_off {
            match self.latch.prepare().await {
                // The next command reports that QEMU has ended.
                Ok(()) | Err(QmpError::Closed { .. }) => {}
                Err(error) => (self.on_late_latch)(error),
            }
        }
        let counts_bytes = self.facts.get().is_some_and(SourceFacts::counts_bytes);
        let rest = if counts_bytes { Rest::Bytes(left.bytes) } else { Rest::Millis(left.ms) };
        self.qmp.allow_rest(rest).await.map_err(VmFailure::Monitor)
    }

    async fn slow_down(&self) {
        if self.can_slow_down() {
            self.qmp.slow_guest_down().await.unwrap_or_else(self.on_throttle_error);
        }
    }

    fn can_slow_down(&self) -> bool {
        // Under emulation it must not: QEMU looks for dirty pages every few seconds then, also
        // in the middle of a pass.
        self.facts.get().is_some_and(|facts| facts.accelerator == Accelerator::Kvm)
    }

    async fn moved_out(&self) -> Result<(), VmFailure> {
        if timeout(ASKED_AFTER, self.hears_completion()).await == Ok(true) {
            self.close_latch().await;
            return Ok(());
        }
        loop {
            match self.qmp.wait_moved_out(Duration::from_secs(60)).await {
                Ok(()) => {
                    self.close_latch().await;
                    return Ok(());
                }
                Err(error @ QmpError::Ended { .. }) => return Err(VmFailure::Monitor(error)),
                // The process's end is told by its own watcher, a slow answer by the next
                // round.
                Err(_) if self.qmp.is_closed() => return pending().await,
                Err(_) => {}
            }
        }
    }

    async fn stays(&self, stopped: &AtomicBool) -> Result<(), VmFailure> {
        self.rolls_back.store(true, Ordering::SeqCst);
        let until = Instant::now() + ROLLBACK_TRIES_END;
        while let Err(error) = self.goes_on(stopped).await {
            if self.qmp.is_closed() {
                return pending().await;
            }
            if Instant::now() > until {
                warn!(qmp = %self.qmp.path().display(), %error, "the VM is left stopped");
                return Err(VmFailure::Monitor(error));
            }
            sleep(Duration::from_millis(20)).await;
        }
        self.rolls_back.store(false, Ordering::SeqCst);
        Ok(())
    }

    async fn downtime_ms(&self) -> Option<u64> {
        self.qmp.within(LAST_WORDS).migration_status().await.ok().and_then(|info| info.downtime)
    }
}

impl From<&RunState> for Stopped {
    fn from(state: &RunState) -> Self {
        let by = match state {
            RunState::IoError => "an I/O error of a disk has stopped the VM",
            RunState::GuestPanicked => "the VM's guest has panicked",
            RunState::Watchdog => "the VM's watchdog has stopped it",
            RunState::Running => "the VM was stopped for a moment, not by its migration",
            _ => "the VM was stopped, not by its migration",
        };
        Self { why: format!("{by} (QEMU says: {state})"), stays: !state.is_live() }
    }
}

fn pages(info: &MigrationInfo) -> Pages {
    let ram = info.ram.clone().unwrap_or_default();
    Pages {
        total_bytes: ram.total,
        sent_bytes: (ram.normal + ram.duplicate) * PAGE_SIZE as u64,
        left_bytes: ram.remaining,
        pass: ram.dirty_sync_count.max(1) as u32,
        dirty_rate: ram.dirty_pages_rate * PAGE_SIZE as u64,
    }
}

/// The run state of a VM that was stopped, if that was not the last pass of its migration.
async fn stopped_by_others(qmp: &Qmp) -> Option<RunState> {
    sleep(ASKED_AFTER).await;
    let (migration, state) = tokio::try_join!(qmp.migration_status(), qmp.run_state()).ok()?;
    let copies = migration.status() == MigrationStatus::Active;
    (copies && !state.is_migration()).then_some(state)
}

/// Why a migration has failed, in QEMU's words if it has any. Of one that was cancelled they tell
/// only what followed from that.
fn reason(status: &MigrationStatus, desc: Option<String>) -> String {
    match (status, desc) {
        (MigrationStatus::Cancelled, _) => "it was cancelled, but not by Rackferry".to_owned(),
        (_, Some(desc)) => desc,
        (_, None) => "QEMU gives no reason".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::qmp::tests::Monitor;

    /// The report that it has moved out lets its target run.
    #[tokio::test]
    async fn a_vm_has_moved_out_only_when_it_is_latched_by_a_pipe_from_before_its_pause() {
        const STOPPED: &str = r#"{"status": "postmigrate", "running": false}"#;
        let (qmp, mut monitor) = Monitor::connected().await;
        let vm = LeavingQemu::new(qmp, None);
        let before_the_pause = async {
            monitor.answer("getfd", "{}").await;
            monitor.answer("getfd", "{}").await;
            monitor.answer("migrate-set-parameters", "{}").await;
        };
        let (allowed, ()) = tokio::join!(vm.allow_stop(Left { bytes: 1, ms: 1 }), before_the_pause);
        allowed.unwrap();
        let (events, heard) = broadcast::channel(1);
        events.send(Event::Migration(MigrationStatus::Completed)).unwrap();
        *vm.events.lock().await = Some(heard);
        let mut moved_out = vm.moved_out();
        tokio::select! {
            _ = &mut moved_out => panic!("its target may run, and it is not latched"),
            () = monitor.answer("dump-guest-memory", "{}") => {}
        }
        let (moved_out, ()) = tokio::join!(moved_out, monitor.answer("query-status", STOPPED));
        moved_out.unwrap();
    }

    /// QEMU 7.2 leaves it in this state.
    #[tokio::test]
    async fn a_vm_that_is_off_is_not_let_run_before_it_has_its_devices() {
        let (qmp, mut monitor) = Monitor::connected().await;
        let vm = LeavingQemu { is_off: true, ..LeavingQemu::new(qmp, None) };
        let serve = async {
            for _ in 0..2 {
                monitor.answer("query-migrate", r#"{"status": "failed"}"#).await;
            }
            let stopped = r#"{"status": "postmigrate", "running": false}"#;
            monitor.answer("query-status", stopped).await;
        };
        let stopped = AtomicBool::new(false);
        let (ended, ()) = tokio::join!(vm.goes_on(&stopped), serve);
        ended.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_vm_that_is_off_is_freed_from_finish_migrate() {
        let (qmp, mut monitor) = Monitor::connected().await;
        let vm = LeavingQemu { is_off: true, ..LeavingQemu::new(qmp, None) };
        let stopped = AtomicBool::new(false);
        tokio::select! {
            ended = vm.goes_on(&stopped) => panic!("it is left there: {ended:?}"),
            orders = monitor.stuck_until("migrate-set-capabilities") => assert_eq!(orders.len(), 1),
        }
    }
}
