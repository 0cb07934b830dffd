//! What runs a VM's QEMU: the agent by QEMU's monitor ([`QemuDriver`]), or libvirt.

mod qemu;

use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::BoxStream;
use rackferry_agent_core::MigrationId;
use rackferry_agent_core::adopt::{Guest, Seen};
use rackferry_libvirt::disks::Source;
use rackferry_migrator::qmp::{Accelerator, QemuVersion, Qmp};
use rackferry_migrator::socket::StreamSocket;
use rackferry_migrator::vm::{ArrivingVm, LeavingVm};

use super::{DriverError, Vm, VmError};
use crate::host::process::Process;
use qemu::QemuDriver;

/// How long a QEMU may take to answer: the one left in the completion of a migration is busy until
/// it notices that its stream is closed. After that it is listed as unknown, and asked again.
pub(super) const ANSWER_LIMIT: Duration = Duration::from_secs(10);
/// Pause before a VM that could not be looked at is looked at again.
pub(super) const AGAIN: Duration = Duration::from_secs(1);
/// How long a migration whose session died with the agent may take to come to an end.
pub(super) const SETTLE_LIMIT: Duration = Duration::from_secs(10);

/// Controls one VM. All calls are cancel safe.
#[async_trait]
pub(crate) trait Driver: Debug + Send + Sync {
    /// The version of its QEMU.
    fn version(&self) -> QemuVersion;

    /// What tells the VM from others of its name, if anything does.
    fn uuid(&self) -> Option<String> {
        None
    }

    /// QEMU's monitor. A domain's leads through libvirt, and using it taints the domain.
    fn monitor(&self) -> Qmp;

    /// The VM as the programs of its site know it: its spec, or its XML.
    async fn description(&self, vm: &Vm) -> Result<String, DriverError>;

    /// The disks that QEMU writes on a server, as messages name them.
    async fn written_network_disks(&self, _: &Vm) -> anyhow::Result<Vec<String>> {
        Ok(Vec::new())
    }
    /// Whether a toolstack changes the owners of the VM's images, also from other hosts.
    fn has_managed_owners(&self) -> bool {
        false
    }
    /// Where QEMU listens for the port by which the guest's group is suspended.
    async fn group_socket(&self, vm: &Vm) -> Result<Option<PathBuf>, DriverError>;

    /// Whether the VM is paused, and can move so: by its operator, not by a fault.
    async fn moves_paused(&self, vm: &Vm) -> bool;

    /// Whether somebody has paused the guest, so that taking its migration back must not resume it.
    /// libvirt's driver sees to that itself.
    async fn is_paused_by_others(&self) -> Result<bool, DriverError> {
        Ok(false)
    }

    /// Whether an error of a disk has paused the VM, such as a full file system.
    async fn has_disk_error(&self) -> bool;

    /// What the VM does now. An error if that is not known within `limit`.
    async fn look(&self, limit: Duration) -> Result<Seen, DriverError>;

    /// Whether the guest has not run since its migration stopped it.
    async fn is_stopped_by_move(&self) -> Result<bool, DriverError> {
        let seen = self.look(ANSWER_LIMIT).await?;
        Ok(matches!(seen.guest, Guest::FinishMigrate | Guest::PostMigrate))
    }

    /// The VM is about to be marked as the source of this migration.
    fn prepare_to_leave(&self, _migration: MigrationId) -> Result<(), DriverError> {
        Ok(())
    }

    /// Keeps others from resuming or changing a guest that its migration has stopped for good, if
    /// that guard was lost or never set.
    async fn guard_stopped(&self) -> Result<(), DriverError>;

    /// Lets its operator resume a guest that a rollback has left stopped.
    async fn unguard_stopped(&self) -> Result<(), DriverError> {
        Ok(())
    }

    /// Prepares an arriving VM for post-copy, in which its monitor may not answer for long.
    async fn expect_missing_pages(&self) -> anyhow::Result<()> {
        Ok(())
    }

    /// What happens to the VM from now on. Never ends.
    fn events(&self) -> BoxStream<'static, Event>;

    /// Lets the guest run, also after a migration.
    async fn resume(&self) -> Result<(), DriverError>;

    /// Ends the state that a migration has left a paused VM in.
    async fn stay_paused(&self) -> Result<(), DriverError>;

    /// Announces the guest's addresses on its networks.
    async fn announce(&self) -> Result<(), DriverError>;

    /// Ends the VM's QEMU. `has_moved`: the VM runs on another host, and nothing of it is to stay
    /// here.
    async fn quit(&self, has_moved: bool) -> Result<(), DriverError>;

    /// How long QEMU may take to end after [`Driver::quit`].
    fn quit_limit(&self) -> Duration;

    /// The error for a QEMU that has not quit, and that the agent may not kill.
    fn not_ended(&self, name: String) -> VmError;

    /// Whether an operator has ended QEMU in a way that no [`Event::Shutdown`] reports.
    fn has_quit(&self) -> bool {
        false
    }

    /// After QEMU's death, waits until it is known whether the guest has run.
    async fn finished(&self) {}

    /// Checks that the VM can begin a migration; what runs its CPUs.
    async fn check_source(&self) -> Result<Accelerator, DriverError>;

    /// The settings that a migration changes, as JSON.
    async fn settings(&self) -> Result<serde_json::Value, DriverError>;

    /// Restores what [`Driver::settings`] has read.
    async fn restore_settings(&self, settings: serde_json::Value) -> Result<(), DriverError>;

    /// Cancels a migration whose session is gone, and waits for its end.
    async fn end_migration(&self, limit: Duration) -> Result<(), DriverError>;

    /// Has the guest release the host's devices that do not migrate. It gets them back if it stays.
    async fn release_devices(&self, vm: &Arc<Vm>) -> anyhow::Result<()>;

    /// Whether QEMU can open further connections to the agent, as multifd channels need.
    fn opens_channels(&self, vm: &Vm) -> bool;

    /// Ends a migration that is rolled back, if its session has not done that.
    async fn undo_departure(&self) -> Result<(), DriverError> {
        Ok(())
    }

    /// The media that the VM may arrive without.
    fn optional_media(&self) -> &[Source] {
        &[]
    }

    /// The VM as the session drives it that sends it.
    fn leave(&self, setup: SessionSetup) -> Result<Arc<dyn LeavingVm>, DriverError>;

    /// The VM as the session drives it that receives it.
    fn arrive(&self, setup: SessionSetup) -> Result<Arc<dyn ArrivingVm>, DriverError>;
}

/// What the agent knows of a VM whose session begins.
#[derive(Debug)]
pub(crate) struct SessionSetup {
    /// For its stream, in its folder; none if its QEMU cannot reach that.
    pub(crate) socket: Option<StreamSocket>,
    /// QEMU's output, in its folder.
    pub(crate) log: PathBuf,
    /// Its guest is shut down for the move.
    pub(crate) is_off: bool,
    /// The VM is paused, and stays so.
    pub(crate) is_paused: bool,
    /// To be set before its guest is resumed.
    pub(crate) let_run: Arc<AtomicBool>,
}

/// What has happened to a VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// Its QEMU shuts down, for a reason in QEMU's words: `guest-shutdown`.
    Shutdown(String),
    /// Its guest runs again, or was reset.
    Resumed,
    /// A device was unplugged.
    Unplugged,
    /// Its state may be another one.
    Changed,
    /// Its QEMU has reported all that it will, unless it is connected again.
    Closed,
}

/// The driver of a QEMU whose monitor is the agent's.
pub(super) fn of_qemu(qmp: Qmp) -> Arc<dyn Driver> {
    Arc::new(QemuDriver::new(qmp))
}

/// Before 10.0 a QEMU that has arrived paused crashes at the end of its next migration: its disks
/// are inactive already. Nothing tells whether it has run since.
pub(crate) fn may_crash(version: QemuVersion, pid: Option<u32>) -> bool {
    let arguments = pid.and_then(|pid| Process::of(pid).arguments().ok());
    !version.at_least(10, 0) && arguments.is_none_or(|it| it.has("-incoming"))
}
