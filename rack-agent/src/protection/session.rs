//! What a primary or backup shares with the task that keeps all of them.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rackferry_agent_core::protection::{Report, Wanted};
use rackferry_migrator::conn::Framed;
use rackferry_migrator::pace::Pace;
use rackferry_migrator::rack::Rack;
use rackferry_model::protection::{
    ReplicaCause, ReplicaFigures, ReplicaOrigin, ReplicaReport, ReplicaState, ReplicaTask,
};
use rackferry_model::{MigrationId, VmName};
use tokio::sync::{Mutex, Notify, mpsc, watch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::{ProtectionContext, revocation};
use crate::metrics::Fallback;
use crate::vm::ReplicaNote;

pub const RETRY: Duration = Duration::from_secs(1);

pub struct Session {
    pub context: ProtectionContext,
    pub vm: VmName,
    pub id: MigrationId,
    pub is_backup: bool,
    pub pace: Arc<Pace>,
    wanted: watch::Sender<Wanted>,
    /// The report, and the time of the last checkpoint.
    report: watch::Sender<(ReplicaReport, Instant)>,
    /// Milliseconds by which the last checkpoint is older than this session.
    recalled: AtomicU64,
    changed: Arc<Notify>,
    call: (mpsc::Sender<Framed>, Mutex<mpsc::Receiver<Framed>>),
    /// A backup's primary has said that the checkpoint is outdated.
    revoked: CancellationToken,
}

impl Session {
    pub fn new(
        context: ProtectionContext,
        vm: VmName,
        id: MigrationId,
        is_backup: bool,
        changed: Arc<Notify>,
    ) -> Self {
        let report = ReplicaReport {
            vm: vm.clone(),
            session: id,
            state: ReplicaState::Seeding,
            has_devices: false,
            origin: None,
            reason: String::new(),
            cause: ReplicaCause::Other,
            age_ms: 0,
            figures: ReplicaFigures::default(),
        };
        let (calls, callers) = mpsc::channel(1);
        Self {
            context,
            vm,
            id,
            is_backup,
            pace: Arc::default(),
            wanted: watch::Sender::new(Wanted::before_first_list(is_backup)),
            report: watch::Sender::new((report, Instant::now())),
            recalled: AtomicU64::new(0),
            changed,
            call: (calls, Mutex::new(callers)),
            revoked: CancellationToken::new(),
        }
    }

    pub fn set_wanted(&self, wanted: Wanted) {
        self.report.send_modify(|(report, _)| wanted.mark(&mut report.origin));
        self.wanted.send_replace(wanted);
    }

    pub fn set_origin(&self, origin: Option<ReplicaOrigin>) {
        self.report.send_modify(|(report, _)| report.origin = origin);
    }

    /// From now on a crash of the VM is a problem, also between two pairs.
    pub async fn note_protected(&self) {
        if let Ok(vm) = self.context.vms.get(self.vm.as_str())
            && let Err(error) = vm.dir().note_protected().await
        {
            Fallback::GuardMissing.report(vm.name(), rackferry_text::causes(&error));
        }
    }

    pub fn wanted(&self) -> Wanted {
        *self.wanted.borrow()
    }

    /// Cancel safe.
    pub async fn wait_for_task(&self, fits: impl Fn(Option<ReplicaTask>) -> bool) -> Wanted {
        self.wait_for(move |wanted| fits(wanted.task)).await
    }

    /// Cancel safe.
    pub async fn wait_for(&self, fits: impl Fn(&Wanted) -> bool) -> Wanted {
        let mut wanted = self.wanted.subscribe();
        *wanted.wait_for(fits).await.expect("the session has the sender")
    }

    pub fn connect(self: &Arc<Self>, framed: Framed) {
        if self.call.0.is_closed() {
            tokio::spawn(revocation::receive(self.clone(), framed));
        } else if self.call.0.try_send(framed).is_err() {
            warn!(vm = %self.vm, "a second call for a backup is refused");
        }
    }

    pub fn revoke(&self) {
        self.revoked.cancel();
    }

    pub fn is_revoked(&self) -> bool {
        self.revoked.is_cancelled()
    }

    /// Cancel safe.
    pub async fn revoked(&self) {
        self.revoked.cancelled().await;
    }

    /// Waits for the primary, once. Cancel safe.
    pub async fn caller(&self) -> Option<Framed> {
        let mut callers = self.call.1.lock().await;
        callers.recv().await.inspect(|_| callers.close())
    }

    pub fn report(&self) -> ReplicaReport {
        let (report, checkpoint) = self.report.borrow().clone();
        let age_ms = checkpoint.elapsed().as_millis() as u64 + self.recalled.load(Relaxed);
        ReplicaReport { age_ms, ..report }
    }

    /// Tells the coordinator of a new state.
    pub fn publish(&self, report: Option<Report>) {
        let is_new = |it: &Report| self.report.borrow().0.state != it.state;
        let Some(Report { state, reason, cause }) = report.filter(is_new) else { return };
        info!(vm = %self.vm, session = self.id.0, self.is_backup, %state, reason, "replica");
        self.report.send_modify(|(it, _)| {
            (it.state, it.reason) = (state, reason);
            if it.cause != ReplicaCause::BackupRefuses {
                it.cause = cause;
            }
        });
        self.changed.notify_one();
    }

    pub fn set_state(&self, state: ReplicaState, reason: &str) {
        self.publish(Some(Report::new(state, reason)));
    }

    /// The backup's host has refused the offer. That is the cause of the failure which follows.
    pub fn set_refused(&self) {
        self.report.send_modify(|(report, _)| report.cause = ReplicaCause::BackupRefuses);
    }

    pub fn set_has_devices(&self) {
        self.report.send_modify(|(report, _)| report.has_devices = true);
    }

    pub fn checkpointed(&self, figures: ReplicaFigures, taken: Instant) {
        self.report.send_modify(|(report, at)| (report.figures, *at) = (figures, taken));
    }

    /// For a backup that an earlier agent has begun. Its journal has the time of its checkpoint.
    pub fn recall_checkpoint(&self) -> Result<()> {
        if let Some(journal) = self.note()?.and_then(|note| note.journal()) {
            let age = journal.metadata()?.modified()?.elapsed().unwrap_or_default();
            self.recalled.store(age.as_millis() as u64, Relaxed);
        }
        Ok(())
    }

    pub fn rack(&self) -> Result<Arc<Rack>> {
        self.context.peers.rack().cloned().context("no coordinator has welcomed its agent")
    }

    /// None if nothing was begun, or an operator has started the VM anew.
    pub fn note(&self) -> Result<Option<ReplicaNote>> {
        Ok(self.context.vms.replica_note(self.vm.as_str())?)
    }

    pub async fn set_note(&self, new: Option<ReplicaNote>) -> Result<()> {
        let new = new.map(|note| ReplicaNote { origin: self.report().origin, ..note });
        Ok(self.context.vms.change_replica_note(self.vm.as_str(), |note| *note = new).await?)
    }

    pub async fn change_note(&self, change: impl FnMut(&mut ReplicaNote)) -> Result<()> {
        let change = |note: &mut Option<_>| note.iter_mut().for_each(change);
        Ok(self.context.vms.change_replica_note(self.vm.as_str(), change).await?)
    }

    /// For steps that the log has decided, and that cannot be given up.
    pub async fn retry_until_done<F: Future<Output = Result<()>>>(&self, work: impl Fn() -> F) {
        while let Err(error) = work().await {
            self.step_failed(&error);
            sleep(RETRY).await;
        }
    }

    pub fn step_failed(&self, error: &anyhow::Error) {
        Fallback::ReplicaStepRepeated.report(self.vm.as_str(), format!("{error:#}"));
    }

    pub async fn remove_copy(&self) {
        let vms = &self.context.vms;
        let name = self.vm.as_str();
        self.retry_until_done(|| async { Ok(vms.remove_replica(name, self.id).await?) }).await;
    }
}
