//! Gathers what libvirt, QEMU and the notes say of a domain. The rules of
//! [`rackferry_agent_core::domain`] make of that what the domain does.

use futures::future::BoxFuture;
use rackferry_agent_core::adopt::Seen;
use rackferry_agent_core::domain::Shown;
use rackferry_agent_core::domain::arriving::{Fate, Orphan};
use rackferry_agent_core::domain::leaving::{Noted, Question, Source, Stream};
use rackferry_libvirt::moves::SentProbe;
use rackferry_libvirt::wire::{DomainState, Reason, call};
use rackferry_migrator::qmp::{MigrationStatus, Qmp, QmpError, RunState};
use tracing::warn;

use super::leaving::Stage;
use super::{DomainDriver, Part};
use crate::vm::driver::Driver;
use crate::vm::state_dir::note;
use crate::vm::{DriverError, Role};

#[derive(Debug)]
struct Monitor(Qmp);

impl SentProbe for Monitor {
    fn is_sent(&self) -> BoxFuture<'_, Option<bool>> {
        Box::pin(async {
            let answers = tokio::try_join!(self.0.run_state(), self.0.migration_status());
            let silent = |error: &QmpError| warn!(%error, "a paused domain is not resumed until QEMU answers");
            let (state, migration) = answers.inspect_err(silent).ok()?;
            // The migration by which it came has completed too, but has not stopped it.
            Some(state == RunState::PostMigrate && migration.status() == MigrationStatus::Completed)
        })
    }
}

impl DomainDriver {
    /// Asks this domain's QEMU whether a migration has sent it away.
    #[must_use]
    pub fn sent_probe(&self) -> Box<dyn SentProbe> {
        Box::new(Monitor(self.monitor()))
    }

    pub(super) async fn seen(&self) -> Result<Seen, DriverError> {
        // Before the state: a domain runs on a moment after its migration has failed.
        let stream = match self.current() {
            Part::Arrives(arriving) => return arriving.seen(),
            Part::Orphaned => return self.seen_orphan().await,
            Part::Leaves(leaving) => Some(stream(&leaving.stage())),
            Part::None => None,
        };
        let mut state = self.link.call(call::state(&self.domain)).await?;
        if stream.is_none() && state == DomainState::Paused(Reason::Migration) {
            state = self.settled().await?;
        }
        if self.is_replaced() {
            return Err("its QEMU has ended".into());
        }
        let source = match (stream, shown(state)) {
            // Its operator has resumed it after libvirt lost its lock: its next pause is not its
            // migration's.
            (Some(Stream::Sent), Shown::Running) => {
                *self.part.lock() = Part::None;
                self.clear_stream_sent()?;
                self.source(state, None).await?
            }
            // The domain has arrived, though that is not saved yet.
            (None, Shown::PausedByOperator) if self.saved()?.role == Role::Incoming => {
                return self.follow_fate(state).await;
            }
            _ => self.source(state, stream).await?,
        };
        source.seen().ok_or_else(|| "libvirt reports that its QEMU is ending".into())
    }

    /// The facts about a domain that belongs here, and has this state in libvirt.
    pub(super) async fn source(
        &self,
        state: DomainState,
        stream: Option<Stream>,
    ) -> Result<Source, DriverError> {
        let noted = match (stream, state) {
            (Some(_), _) | (_, DomainState::Running | DomainState::Off(_)) => Noted::Nothing,
            _ => note::of_stream(&self.dir, &self.saved()?),
        };
        let source = Source { shown: shown(state), stream, noted, qemu_agrees: false };
        let qemu = self.monitor();
        let qemu_agrees = match source.question() {
            Some(Question::HasCompleted) => {
                qemu.migration_status().await?.status() == MigrationStatus::Completed
            }
            Some(Question::IsPostMigrate) => match qemu.run_state().await? {
                RunState::PostMigrate => true,
                // `virsh reset` has got through, but the latch shows that the guest has not run.
                RunState::Prelaunch => qemu.is_latched().await?,
                _ => false,
            },
            None => false,
        };
        Ok(Source { qemu_agrees, ..source })
    }

    async fn seen_orphan(&self) -> Result<Seen, DriverError> {
        let state = self.settled().await?;
        if self.is_replaced() {
            return Err("its QEMU has ended".into());
        }
        self.follow_fate(state).await
    }

    /// What a domain does whose arrival this agent has not driven, or not recorded yet.
    async fn follow_fate(&self, state: DomainState) -> Result<Seen, DriverError> {
        let orphan = Orphan {
            shown: shown(state),
            never_resumed: note::never_resumed(&self.dir),
            is_backup: self.saved()?.is_backup(),
        };
        match orphan.fate() {
            Fate::Arrived(seen) => {
                *self.part.lock() = Part::None;
                return Ok(seen);
            }
            Fate::Kill => self.link.call(call::destroy(&self.domain)).await?,
            Fate::Undecided => {}
        }
        Err("libvirt has not let the domain run yet".into())
    }

    /// What the domain does after a migration that this agent does not know. As long as that is not
    /// over, libvirt may still let the domain run.
    async fn settled(&self) -> Result<DomainState, DriverError> {
        let client = self.link.client().await?;
        client.wait_for_commands(&self.domain).await?;
        // A guard's job is only the lock of a migration that has ended.
        if client.call(call::job_statistics(&self.domain)).await?.0 != 0 && !self.is_lock_kept() {
            return Err("libvirt has not ended the domain's migration yet".into());
        }
        Ok(client.call(call::state(&self.domain)).await?)
    }
}

fn shown(state: DomainState) -> Shown {
    match state {
        DomainState::Running => Shown::Running,
        DomainState::Paused(Reason::Migration) => Shown::PausedByMigration,
        DomainState::Paused(Reason::Operator) => Shown::PausedByOperator,
        DomainState::Paused(_) | DomainState::Other(_) => Shown::Stopped,
        DomainState::Off(_) => Shown::Off,
    }
}

fn stream(stage: &Stage) -> Stream {
    match stage {
        Stage::Sending => Stream::Sending,
        Stage::Sent => Stream::Sent,
        Stage::Prepared | Stage::Failing(_) | Stage::Failed { .. } => Stream::Idle,
    }
}
