//! QMP commands of the source, and those that both sides share.

use std::path::Path;
use std::time::Duration;

use qapi::qmp::{
    MigrateSetParameters, MultiFDCompression, ZeroPageDetection, cont, migrate, migrate_cancel,
    query_memory_size_summary, query_migrate, query_migrate_capabilities, query_migrate_parameters,
    query_status, quit, stop,
};
use serde_json::Value;
use tracing::error;

use super::answers::{Capabilities, Capability, MemorySize, Parameters, StatusInfo};
use super::commands::SetCapabilities;
use super::{
    Accelerator, MigrationInfo, MigrationStatus, Obstacle, QemuVersion, Qmp, QmpError, Rest,
    RunState, Valve,
};

/// Capabilities that change the stream in ways we cannot carry, or are not ours to use: always off.
/// Only [`Qmp::use_channels`] turns multifd on.
pub(super) const ALWAYS_OFF: [&str; 16] = [
    "xbzrle",
    "compress",
    "postcopy-ram",
    "postcopy-preempt",
    "x-ignore-shared",
    "background-snapshot",
    "x-colo",
    "mapped-ram",
    "multifd",
    "block",
    "zero-blocks",
    "rdma-pin-all",
    "zero-copy-send",
    "release-ram",
    "pause-before-switchover",
    "dirty-limit",
];

/// Holds a QEMU without switchover-ack. Not 0: measured on 7.2 and 10.0, a QEMU with limit 0 stops
/// the VM after the first pass without looking for dirty pages again, and sends all of them while
/// it is stopped.
const HOLDING_LIMIT_MS: u64 = 1;

/// Holds a QEMU that counts bytes, under KVM: devices with data of their own (VFIO) seldom have
/// nothing at all to send, and passes over less than this are not worth telling apart.
const HOLDING_BYTES: u64 = 64 << 10;

/// A guest is slowed down only if it writes as much as is sent, percent: with less its passes get
/// shorter by themselves.
const THROTTLE_FROM: u8 = 100;

/// What QEMU takes of a guest's time before it may slow it down: nothing is not allowed.
const THROTTLE_OFF: u8 = 1;

/// The most of its time that is taken from a guest, percent, and the steps that it is taken in:
/// three lead to it.
const THROTTLE_MAX: u8 = 50;
/// See [`THROTTLE_MAX`].
const THROTTLE_STEP: u8 = 20;

/// Longest path a unix socket can have.
const SOCKET_PATH_MAX: usize = 107;

/// How an outgoing migration is to be made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourceCaps {
    /// What holds the switchover; [`SourceFacts::valve`] says which one this QEMU has.
    pub valve: Valve,
    /// What may be left to send at the stop, until [`Qmp::allow_rest`]; [`SourceFacts::holding`] is
    /// a good beginning.
    pub rest: Rest,
    /// QEMU may come to slow down a guest that dirties faster than the link, see
    /// [`Qmp::slow_guest_down`].
    pub auto_converge: bool,
}

/// What was found out about a VM that can migrate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceFacts {
    pub version: QemuVersion,
    /// Machine type with version, e.g. `pc-q35-7.2`; what the target must be started with.
    pub machine: String,
    /// Guest memory in bytes, plugged DIMMs included.
    pub memory_bytes: u64,
    /// The better valve this QEMU offers.
    pub valve: Valve,
    /// What runs its CPUs.
    pub accelerator: Accelerator,
    /// Run state at the time of the check.
    pub run_state: RunState,
}

impl SourceFacts {
    /// Whether this QEMU takes [`Rest::Bytes`].
    pub fn counts_bytes(&self) -> bool {
        self.version.at_least(8, 2)
    }

    /// What holds this QEMU until its VM may stop. `limit_ms` is what the VM may be stopped.
    pub fn holding(&self, limit_ms: u64) -> Rest {
        match (self.counts_bytes(), self.accelerator, self.valve) {
            (true, Accelerator::Emulation, _) => Rest::LESS_THAN_A_PAGE,
            (true, Accelerator::Kvm, _) => Rest::Bytes(HOLDING_BYTES),
            (false, _, Valve::SwitchoverAck) => Rest::Millis(limit_ms),
            (false, _, Valve::DowntimeLimit) => Rest::Millis(HOLDING_LIMIT_MS),
        }
    }
}

impl Qmp {
    /// Asks everything that could forbid a migration. Changes nothing. Cancel safe.
    pub async fn check_can_migrate(&self) -> Result<SourceFacts, QmpError> {
        let caps = self.capabilities().await?;
        let parameters: Parameters = self.call(query_migrate_parameters {}).await?;
        let migration = self.migration_status().await?;
        let run_state = self.run_state().await?;
        let mut reasons = migration.blocked_reasons.clone();
        if !caps.contains_key("return-path") {
            reasons.push("this QEMU has no return path".to_owned());
        }
        match parameters.mode.as_deref() {
            None | Some("normal") => {}
            Some(mode) => reasons.push(format!("migration mode is {mode}, set it to normal")),
        }
        if parameters.tls_creds.as_ref().is_some_and(|creds| !creds.is_empty()) {
            reasons.push("migration parameter tls-creds is set, unset it".to_owned());
        }
        let left = run_state == RunState::FinishMigrate && migration.status().is_final();
        if matches!(run_state, RunState::InMigrate | RunState::PostMigrate) || left {
            reasons.push(format!("the VM is in state {run_state}"));
        }
        let mut reasons: Vec<_> = reasons.into_iter().map(Obstacle::Other).collect();
        if !migration.status().is_final() {
            reasons.push(Obstacle::Migrating(Some(migration.status())));
        }
        if !reasons.is_empty() {
            return Err(QmpError::Blocked { reasons });
        }
        let machine = self.machine_type().await?;
        Ok(SourceFacts {
            version: self.version(),
            memory_bytes: self.memory_bytes().await?,
            valve: valve_of(self.version(), &machine, &caps),
            machine,
            accelerator: self.accelerator().await?,
            run_state,
        })
    }

    /// Sets capabilities and parameters for an outgoing migration. Cancel safe: may be repeated.
    pub async fn prepare_source(&self, wanted: SourceCaps) -> Result<(), QmpError> {
        let known = self.capabilities().await?;
        let mut states: Vec<(&str, bool)> = ALWAYS_OFF.iter().map(|name| (*name, false)).collect();
        states.extend([
            ("events", true),
            ("return-path", true),
            ("auto-converge", wanted.auto_converge),
            ("switchover-ack", wanted.valve == Valve::SwitchoverAck),
        ]);
        self.set_capabilities(&known, &states).await?;
        // The capability cannot be set later, so what it does is held down until it is wanted.
        let throttle = |percent: u8| wanted.auto_converge.then_some(percent);
        self.set_parameters(MigrateSetParameters {
            max_bandwidth: Some(0),
            throttle_trigger_threshold: throttle(THROTTLE_FROM),
            cpu_throttle_initial: throttle(THROTTLE_OFF),
            cpu_throttle_increment: throttle(THROTTLE_STEP),
            max_cpu_throttle: throttle(THROTTLE_OFF),
            ..wanted.rest.parameters()
        })
        .await
    }

    /// After [`Qmp::prepare_source`]: pages leave by so many multifd channels.
    pub async fn use_channels(&self, count: u8) -> Result<(), QmpError> {
        self.set_capabilities(&Capabilities::new(), &[("multifd", true)]).await?;
        self.set_parameters(MigrateSetParameters {
            multifd_channels: Some(count),
            multifd_compression: Some(MultiFDCompression::none),
            // With older machine types the migration thread would look at every page.
            zero_page_detection: self
                .version()
                .at_least(9, 0)
                .then_some(ZeroPageDetection::multifd),
            ..Default::default()
        })
        .await
    }

    /// Starts the migration into a unix socket that is already listened on.
    pub async fn migrate(&self, socket: &Path) -> Result<(), QmpError> {
        self.migrate_to(unix_uri(socket)?).await
    }

    pub(super) async fn migrate_to(&self, uri: String) -> Result<(), QmpError> {
        self.execute(migrate { uri: Some(uri), channels: None, detach: None, resume: None }).await
    }

    /// Lets QEMU take up to half of a guest's time, in steps, as long as it writes faster than is
    /// sent. Does nothing without [`SourceCaps::auto_converge`].
    pub async fn slow_guest_down(&self) -> Result<(), QmpError> {
        let max_cpu_throttle = Some(THROTTLE_MAX);
        self.set_parameters(MigrateSetParameters { max_cpu_throttle, ..Default::default() }).await
    }

    /// Sets the most of its time that a migration may take from a guest that writes too fast, and the
    /// steps to that, in percent.
    pub async fn limit_throttle(&self, most: u8, step: u8) -> Result<(), QmpError> {
        self.set_parameters(MigrateSetParameters {
            max_cpu_throttle: Some(most),
            cpu_throttle_increment: Some(step),
            ..Default::default()
        })
        .await
    }

    /// State and counters of the migration. Cancel safe.
    pub async fn migration_status(&self) -> Result<MigrationInfo, QmpError> {
        let mut info: MigrationInfo = self.call(query_migrate {}).await?;
        for said in info.error_desc.iter_mut().chain(&mut info.blocked_reasons) {
            *said = self.files.explain(said);
        }
        Ok(info)
    }

    /// Asks QEMU to cancel; the end shows as a state. No error if nothing is under way.
    ///
    /// In the completion phase QEMU may hang until its socket is read or closed.
    pub async fn cancel(&self) -> Result<(), QmpError> {
        self.execute(migrate_cancel {}).await
    }

    /// Run state of the VM. Cancel safe.
    pub async fn run_state(&self) -> Result<RunState, QmpError> {
        Ok(self.call::<StatusInfo>(query_status {}).await?.status)
    }

    /// Waits until the migration's state fulfils `wanted`. Cancel safe.
    ///
    /// # Errors
    /// [`QmpError::Ended`] when it failed or was cancelled and that was not wanted;
    /// [`QmpError::Timeout`]; a lost connection.
    pub async fn wait_migration(
        &self,
        limit: Duration,
        wanted: impl Fn(&MigrationStatus) -> bool + Sync,
    ) -> Result<MigrationStatus, QmpError> {
        let wanted = &wanted;
        self.wait_until("wanted migration state", limit, |qmp| async move {
            let info = qmp.migration_status().await?;
            let status = info.status();
            if wanted(&status) {
                return Ok(Some(status));
            }
            info.failure().map_or(Ok(None), Err)
        })
        .await
    }

    /// Waits until the VM's run state fulfils `wanted`. Cancel safe.
    pub async fn wait_run_state(
        &self,
        limit: Duration,
        wanted: impl Fn(&RunState) -> bool + Sync,
    ) -> Result<RunState, QmpError> {
        let wanted = &wanted;
        self.wait_until("wanted run state", limit, |qmp| async move {
            let state = qmp.run_state().await?;
            Ok(wanted(&state).then_some(state))
        })
        .await
    }

    /// Waits until the source cannot run by itself any more: migration completed and `postmigrate`,
    /// also for a VM that was paused before. Cancel safe.
    pub async fn wait_moved_out(&self, limit: Duration) -> Result<(), QmpError> {
        let started = tokio::time::Instant::now();
        self.wait_migration(limit, |status| *status == MigrationStatus::Completed).await?;
        let rest = limit.saturating_sub(started.elapsed());
        self.wait_run_state(rest, |state| *state == RunState::PostMigrate).await.map(drop)
    }

    /// Lets the VM run.
    pub async fn cont(&self) -> Result<(), QmpError> {
        self.execute(cont {}).await
    }

    /// Lets a paused VM run as soon as QEMU says that it has not migrated, however late that is.
    pub(crate) fn resume_later(&self) {
        let qmp = self.clone();
        tokio::spawn(async move {
            // A QEMU that completes a migration, or waits for its storage, answers only afterwards.
            let resumed = match qmp.within(Duration::MAX).run_state().await {
                Ok(state) if !state.is_migration() => qmp.cont().await,
                asked => asked.map(drop),
            };
            if let Err(error) = resumed {
                error!(qmp = %qmp.path().display(), %error, "the VM may be left paused");
            }
        });
    }

    /// Stops the VM.
    pub async fn stop(&self) -> Result<(), QmpError> {
        self.execute(stop {}).await
    }

    /// Asks QEMU to end. A connection that closes instead of an answer counts as done.
    pub async fn quit(&self) -> Result<(), QmpError> {
        match self.execute(quit {}).await {
            Ok(()) | Err(QmpError::Closed { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Machine type with its version, e.g. `pc-q35-7.2`. Cancel safe.
    pub async fn machine_type(&self) -> Result<String, QmpError> {
        let value: Value = self.property("/machine", "type").await?;
        let name = value.as_str().unwrap_or_default();
        Ok(name.strip_suffix("-machine").unwrap_or(name).to_owned())
    }

    /// Guest memory in bytes. Cancel safe.
    pub async fn memory_bytes(&self) -> Result<u64, QmpError> {
        let size: MemorySize = self.call(query_memory_size_summary {}).await?;
        Ok(size.base_memory.saturating_add(size.plugged_memory))
    }

    pub(super) async fn capabilities(&self) -> Result<Capabilities, QmpError> {
        let list: Vec<Capability> = self.call(query_migrate_capabilities {}).await?;
        Ok(list.into_iter().map(|cap| (cap.capability, cap.state)).collect())
    }

    /// Sets those of `states` that differ, as QEMU takes 0.5 ms to read each. Unknown ones are off.
    pub(super) async fn set_capabilities(
        &self,
        known: &Capabilities,
        states: &[(&str, bool)],
    ) -> Result<(), QmpError> {
        let capabilities: Vec<_> = states
            .iter()
            .filter(|(name, state)| *state != known.get(*name).is_some_and(|is_on| *is_on))
            .map(|(name, state)| Capability { capability: (*name).to_owned(), state: *state })
            .collect();
        self.execute(SetCapabilities { capabilities }).await
    }
}

/// From 11.1 on an acknowledgement that QEMU did not ask for is an error with the newest machine
/// types. With others QEMU waits for one if libvirt has switched that on.
fn valve_of(version: QemuVersion, machine: &str, caps: &Capabilities) -> Valve {
    match caps.get("switchover-ack") {
        Some(_) if !version.at_least(11, 1) => Valve::SwitchoverAck,
        Some(true) if !is_of_11_1(machine) => Valve::SwitchoverAck,
        _ => Valve::DowntimeLimit,
    }
}

/// Whether a machine type, such as `pc-q35-11.1`, is of this release or a later one.
fn is_of_11_1(machine: &str) -> bool {
    let version = machine.rsplit('-').next().unwrap_or_default();
    let mut numbers = version.split('.').map(str::parse::<u32>);
    matches!((numbers.next(), numbers.next()), (Some(Ok(major)), Some(Ok(minor))) if (major, minor) >= (11, 1))
}

pub(super) fn unix_uri(socket: &Path) -> Result<String, QmpError> {
    match socket.to_str() {
        Some(path) if path.len() <= SOCKET_PATH_MAX => Ok(format!("unix:{path}")),
        _ => Err(QmpError::Path { path: socket.to_owned() }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_acknowledgement_is_given_where_it_is_waited_for() {
        let valve = |minor, machine, state: Option<bool>| {
            let caps =
                state.map(|state| ("switchover-ack".to_owned(), state)).into_iter().collect();
            valve_of(QemuVersion { major: 11, minor, micro: 0 }, machine, &caps)
        };
        assert_eq!(valve(0, "pc-q35-11.0", Some(false)), Valve::SwitchoverAck);
        assert_eq!(valve(0, "pc-q35-11.0", None), Valve::DowntimeLimit);
        assert_eq!(valve(1, "pc-q35-10.0", Some(false)), Valve::DowntimeLimit);
        assert_eq!(valve(1, "pc-q35-10.0", Some(true)), Valve::SwitchoverAck);
        assert_eq!(valve(1, "pc-i440fx-rhel7.6.0", Some(true)), Valve::SwitchoverAck);
        assert_eq!(valve(1, "pc-q35-11.1", Some(true)), Valve::DowntimeLimit);
    }
}
