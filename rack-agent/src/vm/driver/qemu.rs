//! The driver of QEMUs that the agent has started or was attached to.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::{BoxStream, StreamExt, unfold};
use parking_lot::Mutex;
use rackferry_agent_core::adopt::{Guest, Migration, Seen};
use rackferry_migrator::qemu::{ArrivingQemu, LeavingQemu};
use rackferry_migrator::qmp::{
    self, Accelerator, Latch, MigrationStatus, QemuVersion, Qmp, RunState,
};
use rackferry_migrator::vm::{ArrivingVm, LeavingVm};
use tokio::sync::broadcast::error::RecvError;
use tokio::time::sleep;
use tracing::warn;

use super::{Driver, Event, SessionSetup, may_crash};
use crate::host::scope;
use crate::metrics::Fallback;
use crate::vm::machine::OBSERVE_LIMIT;
use crate::vm::{DriverError, Vm, VmError};

/// One attempt to get a lost monitor back.
const RECONNECT_LIMIT: Duration = Duration::from_secs(10);
/// Pause between attempts.
const RECONNECT_PAUSE: Duration = Duration::from_millis(200);
/// A QEMU that lives reads and sets its settings within this.
const SETTINGS_LIMIT: Duration = Duration::from_secs(2);
/// A QEMU that was asked to quit ends within this, or is killed.
const QUIT_LIMIT: Duration = Duration::from_secs(3);

/// Controls a QEMU by its monitor.
#[derive(Clone, Debug)]
pub(in crate::vm) struct QemuDriver {
    /// Held for a clone only. Replaced when a lost monitor comes back.
    qmp: Arc<Mutex<Qmp>>,
    /// Its migration is rolled back, and it does not run again yet.
    rolls_back: Arc<AtomicBool>,
    /// This agent has seen to its latch, or its session will.
    is_latch_seen_to: Arc<AtomicBool>,
}

impl QemuDriver {
    pub(in crate::vm) fn new(qmp: Qmp) -> Self {
        Self {
            qmp: Arc::new(Mutex::new(qmp)),
            rolls_back: Arc::default(),
            is_latch_seen_to: Arc::default(),
        }
    }

    async fn reconnect(&self) -> Qmp {
        let lost = self.monitor();
        loop {
            sleep(RECONNECT_PAUSE).await;
            if let Ok(again) = Qmp::connect_within(lost.path(), RECONNECT_LIMIT).await {
                warn!(qmp = %lost.path().display(), "lost monitor is back");
                let again = again.naming(lost.files().clone());
                *self.qmp.lock() = again.clone();
                return again;
            }
        }
    }
}

#[async_trait]
impl Driver for QemuDriver {
    fn version(&self) -> QemuVersion {
        self.monitor().version()
    }

    fn monitor(&self) -> Qmp {
        self.qmp.lock().clone()
    }

    async fn description(&self, vm: &Vm) -> Result<String, DriverError> {
        Ok(vm.spec().text().to_owned())
    }

    async fn group_socket(&self, vm: &Vm) -> Result<Option<PathBuf>, DriverError> {
        let has_port = vm.spec().has_group_port() && !vm.status().attached;
        Ok(has_port.then(|| vm.dir().group_socket()))
    }

    async fn moves_paused(&self, vm: &Vm) -> bool {
        let qmp = self.monitor();
        let pid = vm.process().map(|process| process.id().pid);
        // A paused guest releases no device.
        vm.spec().devices().is_empty()
            && matches!(qmp.within(OBSERVE_LIMIT).run_state().await, Ok(RunState::Paused))
            && !may_crash(qmp.version(), pid)
    }

    async fn is_paused_by_others(&self) -> Result<bool, DriverError> {
        Ok(self.monitor().run_state().await? == RunState::Paused)
    }

    async fn has_disk_error(&self) -> bool {
        matches!(self.monitor().within(OBSERVE_LIMIT).run_state().await, Ok(RunState::IoError))
    }

    async fn look(&self, limit: Duration) -> Result<Seen, DriverError> {
        let qmp = self.monitor().within(limit);
        let rolls_back = || self.rolls_back.load(Ordering::SeqCst);
        let rolled_back = rolls_back();
        // In this order: a VM runs on a moment after its migration has failed.
        let (migration, state) = tokio::try_join!(qmp.migration_status(), qmp.run_state())?;
        let seen = seen(&state, &migration.status());
        let is_out = state == RunState::PostMigrate || seen.migration == Migration::Completed;
        if is_out && (rolled_back || rolls_back()) {
            // The VM is about to be resumed: reported as moved out, its target would be resumed,
            // too.
            return Ok(Seen { migration: Migration::None, ..seen });
        }
        Ok(seen)
    }

    async fn guard_stopped(&self) -> Result<(), DriverError> {
        let qmp = self.monitor();
        if !self.is_latch_seen_to.swap(true, Ordering::SeqCst)
            && !qmp.is_latched().await?
            && let Err(error) = Latch::new(qmp).close_unless_resumed().await
        {
            Fallback::NotLatched.report("", error);
        }
        Ok(())
    }

    fn events(&self) -> BoxStream<'static, Event> {
        let begin = (self.clone(), Some(self.monitor().events()));
        let events = unfold(begin, async |(driver, events)| {
            let Some(mut events) = events else {
                let events = driver.reconnect().await.events();
                return Some((Event::Changed, (driver, Some(events))));
            };
            let event = match events.recv().await {
                Ok(qmp::Event::Shutdown { reason }) => Event::Shutdown(reason),
                Ok(qmp::Event::Resume | qmp::Event::Reset) => Event::Resumed,
                Ok(qmp::Event::Unplugged) => Event::Unplugged,
                Ok(_) | Err(RecvError::Lagged(_)) => Event::Changed,
                Err(RecvError::Closed) => return Some((Event::Closed, (driver, None))),
            };
            Some((event, (driver, Some(events))))
        });
        events.boxed()
    }

    async fn resume(&self) -> Result<(), DriverError> {
        Ok(self.monitor().let_run().await?)
    }

    async fn stay_paused(&self) -> Result<(), DriverError> {
        Ok(self.monitor().stay_paused().await?)
    }

    async fn announce(&self) -> Result<(), DriverError> {
        Ok(self.monitor().announce_self().await?)
    }

    async fn quit(&self, _has_moved: bool) -> Result<(), DriverError> {
        let qmp = self.monitor();
        qmp.within(QUIT_LIMIT).quit().await?;
        qmp.closed().await;
        Ok(())
    }

    fn quit_limit(&self) -> Duration {
        QUIT_LIMIT
    }

    fn not_ended(&self, name: String) -> VmError {
        VmError::NotOurs { name }
    }

    async fn check_source(&self) -> Result<Accelerator, DriverError> {
        Ok(self.monitor().check_can_migrate().await?.accelerator)
    }

    async fn settings(&self) -> Result<serde_json::Value, DriverError> {
        let settings = self.monitor().within(SETTINGS_LIMIT).migration_settings().await?;
        Ok(serde_json::to_value(settings)?)
    }

    async fn restore_settings(&self, settings: serde_json::Value) -> Result<(), DriverError> {
        let settings = serde_json::from_value(settings)?;
        Ok(self.monitor().within(SETTINGS_LIMIT).set_migration_settings(settings).await?)
    }

    async fn end_migration(&self, limit: Duration) -> Result<(), DriverError> {
        Ok(self.monitor().end_migration(limit).await.map(drop)?)
    }

    async fn release_devices(&self, vm: &Arc<Vm>) -> anyhow::Result<()> {
        Ok(vm.unplug_devices().await?)
    }

    fn opens_channels(&self, vm: &Vm) -> bool {
        vm.reaches_agent()
    }

    fn leave(&self, setup: SessionSetup) -> Result<Arc<dyn LeavingVm>, DriverError> {
        let mut qemu = LeavingQemu::new(self.monitor(), setup.socket);
        qemu.is_off = setup.is_off;
        qemu.is_paused = Arc::new(setup.is_paused.into());
        qemu.rolls_back = self.rolls_back.clone();
        qemu.on_channels = scope::for_channel_holders;
        qemu.on_throttle_error = |error| Fallback::Throttle.report("", error);
        qemu.on_late_latch = |error| Fallback::LateLatch.report("", error);
        qemu.on_latch_error = |error| Fallback::NotLatched.report("", error);
        self.is_latch_seen_to.store(true, Ordering::SeqCst);
        Ok(Arc::new(qemu))
    }

    fn arrive(&self, setup: SessionSetup) -> Result<Arc<dyn ArrivingVm>, DriverError> {
        let SessionSetup { socket, log, is_off, is_paused, let_run } = setup;
        let socket = socket.ok_or("its QEMU listens at no socket of the agent")?;
        Ok(Arc::new(ArrivingQemu { qmp: self.monitor(), socket, log, let_run, is_off, is_paused }))
    }
}

/// What QEMU says, as far as the rules distinguish it.
fn seen(state: &RunState, migration: &MigrationStatus) -> Seen {
    let guest = match state {
        RunState::Running => Guest::Running,
        RunState::Suspended => Guest::Suspended,
        RunState::FinishMigrate => Guest::FinishMigrate,
        RunState::PostMigrate => Guest::PostMigrate,
        RunState::InMigrate => Guest::InMigrate,
        RunState::Prelaunch => Guest::Prelaunch,
        _ => Guest::Stopped,
    };
    let migration = match migration {
        MigrationStatus::Completed => Migration::Completed,
        status if status.is_final() => Migration::None,
        _ => Migration::Active,
    };
    Seen { guest, migration }
}

#[cfg(test)]
mod tests {
    use rackferry_agent_core::adopt::classify;
    use rackferry_agent_core::{Role, VmState};

    use super::*;

    #[test]
    fn states_are_told_by_role() {
        use {MigrationStatus as M, Role::*, RunState as S, VmState as V};
        let cases = [
            (Run, S::Running, M::Active, V::Running),
            (Run, S::FinishMigrate, M::Device, V::Running),
            (Run, S::FinishMigrate, M::Completed, V::MovedOut),
            (Run, S::FinishMigrate, M::Failed, V::Paused),
            (Run, S::PostMigrate, M::Failed, V::Paused),
            (Run, S::Suspended, M::None, V::Running),
            (Run, S::PostMigrate, M::Completed, V::MovedOut),
            (Run, S::Paused, M::None, V::Paused),
            (Run, S::Paused, M::Completed, V::Paused),
            (Run, S::Prelaunch, M::None, V::Paused),
            (Run, S::Other("colo".into()), M::None, V::Paused),
            (Incoming, S::InMigrate, M::None, V::Incoming),
            (Incoming, S::InMigrate, M::Completed, V::Incoming),
            (Incoming, S::Paused, M::Active, V::Incoming),
            (Incoming, S::Paused, M::Completed, V::Loaded),
            (Incoming, S::Suspended, M::Completed, V::Loaded),
            (Incoming, S::Running, M::Completed, V::Running),
        ];
        for (role, state, migration, expected) in cases {
            assert_eq!(classify(role, seen(&state, &migration)), expected, "{role:?} {state}");
        }
    }
}
