//! What a domain does, by libvirt's state, the stage of its migration and the notes in its folder.

use rackferry_agent_core::adopt::{Guest, Migration, Seen};
use rackferry_libvirt::wire::{DomainState, Reason, call};
use rackferry_migrator::qmp::RunState;

use super::leaving::Stage;
use super::{DomainDriver, Part};
use crate::vm::driver::Driver;
use crate::vm::state_dir::note;
use crate::vm::{DriverError, Role};

impl DomainDriver {
    pub(super) async fn seen(&self) -> Result<Seen, DriverError> {
        // Before the state: a domain runs on a moment after its migration has failed.
        let stage = match self.current() {
            Part::Arrives(arriving) => return arriving.seen(),
            Part::Orphaned => return self.seen_orphan().await,
            Part::Leaves(leaving) => Some(leaving.stage()),
            Part::None => None,
        };
        let mut standing = self.link.call(call::state(&self.domain)).await?;
        if stage.is_none() && standing == DomainState::Paused(Reason::Migration) {
            standing = self.settled().await?;
        }
        if self.is_replaced() {
            return Err("its QEMU has ended".into());
        }
        let stage = match (stage, standing) {
            // Its operator has resumed it after libvirt lost its lock: its next pause is not its
            // migration's.
            (Some(Stage::Sent), DomainState::Running) => {
                *self.part.lock() = Part::None;
                self.unsend()?;
                Stage::Prepared
            }
            (Some(stage), _) => stage,
            // An earlier agent has left it so.
            (None, DomainState::Paused(Reason::Migration)) => Stage::Sent,
            (None, DomainState::Paused(Reason::Operator)) => match self.saved()? {
                saved if saved.is_backup() => return Ok(LOADED),
                // The domain has arrived, though that is not saved yet.
                saved if saved.role == Role::Incoming => return Ok(RUNS),
                _ if self.is_still_sent().await? => Stage::Sent,
                _ => Stage::Prepared,
            },
            (None, DomainState::Paused(_) | DomainState::Other(_))
                if self.is_still_sent().await? =>
            {
                Stage::Sent
            }
            (None, _) => Stage::Prepared,
        };
        seen(standing, &stage).ok_or_else(|| "libvirt reports that its QEMU is ending".into())
    }

    /// Whether a domain that its user or its guest had stopped was sent, and has not run since.
    /// libvirt's state does not show that, so QEMU is asked, which taints the old copy.
    pub(super) async fn is_still_sent(&self) -> Result<bool, DriverError> {
        Ok(note::is_sent(&self.dir, &self.saved()?)
            && self.monitor().run_state().await? == RunState::PostMigrate)
    }

    async fn seen_orphan(&self) -> Result<Seen, DriverError> {
        match self.settled().await? {
            _ if self.is_replaced() => {}
            state @ (DomainState::Running | DomainState::Paused(Reason::Operator)) => {
                *self.part.lock() = Part::None;
                let waits = state != DomainState::Running && self.saved()?.is_backup();
                return Ok(if waits { LOADED } else { RUNS });
            }
            // A daemon that was killed early does not know any more that it must kill it.
            DomainState::Paused(Reason::Migration) if note::never_resumed(&self.dir) => {
                self.link.call(call::destroy(&self.domain)).await?;
            }
            _ => {}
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

/// A backup is paused from its Finish until it takes over.
const LOADED: Seen = Seen { guest: Guest::Stopped, migration: Migration::Completed };
const RUNS: Seen = Seen { guest: Guest::Running, migration: Migration::None };

/// What a domain of this host does, by libvirt's state and the stage of its migration; none while
/// its QEMU ends.
fn seen(standing: DomainState, stage: &Stage) -> Option<Seen> {
    let migration = match stage {
        Stage::Sending => Migration::Active,
        Stage::Sent => Migration::Completed,
        Stage::Prepared | Stage::Failing(_) | Stage::Failed { .. } => Migration::None,
    };
    let guest = match (standing, stage) {
        (DomainState::Running, _) => Guest::Running,
        (DomainState::Paused(_) | DomainState::Other(_), Stage::Sent) => Guest::PostMigrate,
        (DomainState::Paused(Reason::Migration), Stage::Sending) => Guest::FinishMigrate,
        // libvirt keeps a guest that has crashed or suspended itself.
        (DomainState::Paused(_) | DomainState::Other(_), _) => Guest::Stopped,
        (DomainState::Off(_), _) => return None,
    };
    Some(Seen { guest, migration })
}

#[cfg(test)]
mod tests {
    use rackferry_agent_core::VmState;
    use rackferry_agent_core::adopt::classify;

    use super::*;

    /// A source that is reported as moved out has its target resumed.
    #[test]
    fn only_a_domain_whose_stream_is_sent_has_moved_out() {
        let failed = Stage::Failed { why: String::new(), has_ended: false };
        let unsent = [Stage::Prepared, Stage::Sending, Stage::Failing(String::new()), failed];
        let state = |standing, stage: &Stage| Some(classify(Role::Run, seen(standing, stage)?));
        for reason in [Reason::Migration, Reason::Operator, Reason::Other(5)] {
            let paused = DomainState::Paused(reason);
            assert_eq!(state(paused, &Stage::Sent), Some(VmState::MovedOut), "{reason:?}");
            for stage in &unsent {
                assert_ne!(state(paused, stage), Some(VmState::MovedOut), "{reason:?} {stage:?}");
            }
        }
        let asleep = DomainState::Other(7);
        assert_eq!(state(asleep, &Stage::Sent), Some(VmState::MovedOut));
        assert_eq!(state(DomainState::Running, &Stage::Sent), Some(VmState::Running));
        assert_eq!(state(DomainState::Off(Reason::Migration), &Stage::Sent), None);
    }
}
