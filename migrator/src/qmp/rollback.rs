//! Resumes a VM at its source after a failed migration.
//!
//! QEMU lets it run again by itself, except for one case: from 10.2 on it must have the VM's disks
//! back first. If their storage refuses them at that moment, the VM stays in `finish-migrate`.
//! There QEMU refuses `cont`, and its process ends if another migration is cancelled (seen with
//! 11.1). Only a migration that completes leads out, to `postmigrate`: from there `cont` asks for
//! the disks again.

use std::time::Duration;

use qapi::qmp::MigrateSetParameters;
use tokio::io::{copy, sink};
use tracing::warn;

use super::source::ALWAYS_OFF;
use super::{MigrationStatus, Qmp, QmpError, Rest, RunState};

/// QEMU needs a moment after a failure. What has lasted so long lasts.
const LASTS_AFTER: Duration = Duration::from_secs(1);
/// With the longest stop that QEMU takes as a limit, it sends everything at once.
const AT_ONCE: Rest = Rest::Millis(u64::MAX);

impl Qmp {
    /// Ends the migration, if one is under way, and waits until QEMU has done what follows from
    /// that. Gives the VM's run state: `postmigrate` if the migration had completed before. Cancel
    /// safe; may be repeated.
    pub async fn end_migration(&self, limit: Duration) -> Result<RunState, QmpError> {
        if !self.migration_status().await?.status().is_final() {
            self.within(limit).cancel().await?;
        }
        match self.wait_migration(limit, MigrationStatus::is_final).await {
            Ok(_) | Err(QmpError::Ended { .. }) => {}
            Err(error) => return Err(error),
        }
        match self.wait_run_state(LASTS_AFTER, |state| *state != RunState::FinishMigrate).await {
            Err(QmpError::Timeout { .. }) => self.run_state().await,
            settled => settled,
        }
    }

    /// Lets a stopped VM run, also one that is latched, or that a failed migration has left stopped.
    ///
    /// # Errors
    /// QEMU refuses: a migration is under way, or storage does not give back the VM's disks.
    pub async fn let_run(&self) -> Result<(), QmpError> {
        self.unlatch().await?;
        match self.wait_run_state(LASTS_AFTER, |state| *state != RunState::FinishMigrate).await {
            Ok(state) if state.is_live() => return Ok(()),
            Ok(_) => {}
            Err(QmpError::Timeout { .. }) => {
                if self.migration_status().await?.status().is_failure() {
                    self.complete_for_nobody().await?;
                }
            }
            Err(error) => return Err(error),
        }
        self.cont().await
    }

    /// Leaves a VM paused that was so before its migration. Only `cont` leads out of the states of
    /// a migration, and only a VM that runs can be stopped, so its guest may run for a moment.
    pub async fn stay_paused(&self) -> Result<(), QmpError> {
        if self.run_state().await?.is_migration() {
            self.let_run().await?;
            self.stop().await?;
        }
        Ok(())
    }

    /// Has QEMU complete a migration that nobody reads.
    pub(super) async fn complete_for_nobody(&self) -> Result<(), QmpError> {
        warn!(qmp = %self.path().display(), "a failed migration has left the VM stopped: QEMU is freed");
        let found = self.migration_settings().await?;
        let known = self.capabilities().await?;
        let off = ["return-path", "auto-converge", "switchover-ack"];
        let mut states: Vec<_> = ALWAYS_OFF.iter().chain(&off).map(|name| (*name, false)).collect();
        // Memory that is a file's needs no copy even then.
        states.retain(|(name, _)| *name != "x-ignore-shared");
        states.push(("x-ignore-shared", true));
        self.set_capabilities(&known, &states).await?;
        self.set_parameters(MigrateSetParameters {
            max_bandwidth: Some(0),
            ..AT_ONCE.parameters()
        })
        .await?;
        let mut stream = self.migrate_to_connection().await?;
        // Never given up: QEMU would end.
        let qmp = self.clone();
        let completed = tokio::spawn(async move {
            let _ = copy(&mut stream, &mut sink()).await;
            qmp.wait_moved_out(LASTS_AFTER).await?;
            qmp.set_migration_settings(found).await
        });
        completed.await.unwrap_or(Err(QmpError::Closed { reason: "the agent is ending".into() }))
    }
}
