use std::io;
use std::path::PathBuf;
use std::time::Duration;

use rackferry_agent_core::{MigrationId, Refusal, VmState};
use rackferry_migrator::memory::MemoryError;
use rackferry_migrator::qmp::{QmpError, RunState};
use rackferry_text::unit::show_size;
use tokio::task::spawn_blocking;

use crate::disks::DiskError;
use crate::host::devices::NoDevice;
use crate::host::note::NoteError;
use crate::host::storage::StorageError;
use crate::policy::{Breach, Unseen};

pub(crate) const NO_LIBVIRT: &str = "this host's agent.toml has no [libvirt]";

/// What can go wrong with a VM of this host.
#[derive(Debug, thiserror::Error)]
pub enum VmError {
    /// The host has a VM of this name.
    #[error("VM {name} already exists on this host")]
    Exists {
        /// Name of the VM.
        name: String,
    },
    /// The host has no VM of this name.
    #[error("no VM {name} on this host")]
    Unknown {
        /// Name of the VM.
        name: String,
    },
    /// An earlier agent has left the VM, and its QEMU does not answer.
    #[error(
        "the QEMU of VM {name} has not answered since the agent started; the VM may be running. To end it: \
         rackferry-agent vm destroy {name}"
    )]
    Unreachable {
        /// Name of the VM.
        name: String,
    },
    /// Only what is left of a dead VM is forgotten.
    #[error("VM {name} is not dead, or is being migrated")]
    NotDead {
        /// Name of the VM.
        name: String,
    },
    /// Its backup may run.
    #[error("VM {name} is paused for a failover; see rackferry protection list")]
    HandedOver { name: String },
    #[error("the block devices of VM {name} are not rolled back yet; see rackferry doctor")]
    RollingBack { name: String },
    /// Only a paused VM is resumed.
    #[error("VM {name} is {state}, not paused")]
    NotPaused {
        /// Name of the VM.
        name: String,
        /// What it does.
        state: VmState,
    },
    /// The state directory was made on another machine.
    #[error(
        "{} was created on another machine: is this host a clone? If so, give it its own name and certificate, and an \
         empty state directory; if only its hardware was replaced, remove that file",
        path.display()
    )]
    OtherMachine {
        /// The file that says so.
        path: PathBuf,
    },
    /// The host's policy does not allow what the VM's spec has.
    #[error("VM {name}: {breach}: {}", breach.fix())]
    Policy {
        /// Name of the VM.
        name: String,
        /// What the policy does not allow.
        breach: Breach,
    },
    /// A path of the VM's spec cannot be looked at.
    #[error("VM {name}: {unseen}")]
    Unseen {
        /// Name of the VM.
        name: String,
        unseen: Unseen,
    },
    /// The VM does not fit into the memory for guests.
    #[error("VM {name} needs {} of memory, {} are free (guest_memory_mib)", show_size(*needed), show_size(*free))]
    NoMemory {
        /// Name of the VM.
        name: String,
        /// Bytes that the VM needs.
        needed: u64,
        /// Bytes left under the ceiling.
        free: u64,
    },
    /// An operator would end the VM in the middle of a migration.
    #[error(
        "VM {name} is being moved by {migration}: cancel that first (rackferry cancel {migration}), or use vm destroy \
         --force"
    )]
    InMigration {
        /// Name of the VM.
        name: String,
        migration: MigrationId,
    },
    /// It lends or lacks pages.
    #[error("VM {name} is in post-copy, and is lost if either QEMU ends: wait for its migration")]
    InPostCopy { name: String },
    /// An operator would remove the remains of a VM, and there is more than that.
    #[error(
        "nothing was changed: VM {name} runs here, or this copy may still be needed; ask rackferry doctor again"
    )]
    NoRemains { name: String },
    /// The agent's rules do not allow what was asked of the VM.
    #[error(transparent)]
    Refused(Refusal),
    /// QEMU ended while it was being started.
    #[error("QEMU of VM {name} did not start: {log}{hint}")]
    EndedAtOnce {
        /// Name of the VM.
        name: String,
        /// The end of QEMU's log.
        log: String,
        /// What to do, if its user may be why.
        hint: String,
    },
    /// A file, device or socket of the VM's spec cannot be opened for QEMU.
    #[error("VM {name}: cannot open {}", path.display())]
    Open {
        /// Name of the VM.
        name: String,
        path: PathBuf,
        source: StorageError,
    },
    /// A tap device cannot be opened for QEMU.
    #[error(
        "VM {name}: cannot open tap device {tap}: create it as on other hosts; only one VM can use it at a time"
    )]
    Tap {
        /// Name of the VM.
        name: String,
        /// Name of the device.
        tap: String,
        source: io::Error,
    },
    /// Each uid for QEMUs belongs to another VM.
    #[error(
        "no uid is free for the QEMU of VM {name}: raise count of qemu_uids in the agent's settings"
    )]
    NoUid {
        /// Name of the VM.
        name: String,
    },
    /// The host has no device for the VM.
    #[error("VM {name}: {source}")]
    Device {
        /// Name of the VM.
        name: String,
        source: NoDevice,
    },
    /// The guest keeps its devices.
    #[error(
        "the guest of VM {name} has not released its devices ({kinds}) within {} s: stop what uses them, or detach them when the VM is \
         off",
        limit.as_secs()
    )]
    NotReleased {
        /// Name of the VM.
        name: String,
        /// What it keeps.
        kinds: String,
        /// How long was waited.
        limit: Duration,
    },
    /// The guest runs on.
    #[error(
        "the guest of VM {name} has not shut down within {} s of pressing its power button: see that it obeys that",
        limit.as_secs()
    )]
    NotShutDown {
        /// Name of the VM.
        name: String,
        /// How long was waited.
        limit: Duration,
    },
    /// Only a guest that runs can shut down.
    #[error("VM {name} does not run ({state}), and so its guest cannot shut down")]
    DoesNotRun {
        /// Name of the VM.
        name: String,
        /// What it does.
        state: RunState,
    },
    /// The program cannot be run.
    #[error("cannot run {}", program.display())]
    Spawn {
        /// Path of the program.
        program: PathBuf,
        source: io::Error,
    },
    /// A process did not end although it was killed (stuck in the kernel).
    #[error("process {pid} does not end")]
    WillNotEnd {
        /// The process.
        pid: u32,
    },
    /// An attached VM has no process that could be killed.
    #[error(
        "VM {name} was started outside of Rackferry and does not answer QMP: end it where it was started"
    )]
    NotOurs {
        /// Name of the VM.
        name: String,
    },
    /// Only a VM that others have started runs on without the agent.
    #[error(
        "the QEMU of VM {name} was started by Rackferry: only attached VMs and domains of libvirt can be detached"
    )]
    Ours {
        /// Name of the VM.
        name: String,
    },
    /// Only a domain that was detached is taken back by its name.
    #[error(
        "no domain {name} was detached on this host; to manage another QEMU, use vm start with a spec that has [attach]"
    )]
    NotDetached {
        /// Name of the domain.
        name: String,
    },
    /// The VM has less or more memory than its spec says.
    #[error("VM {name} has {} of memory, but its spec has {}", show_size(*actual), show_size(*spec))]
    MemoryDiffers {
        /// Name of the VM.
        name: String,
        /// Bytes QEMU tells.
        actual: u64,
        /// Bytes of the spec.
        spec: u64,
    },
    /// The QEMU that a spec wants to attach to does not answer.
    #[error(
        "VM {name} has an [attach] section, and no QEMU answers there: start that QEMU first, as it was started before, or \
         remove the section, and the agent starts one"
    )]
    NotThere {
        /// Name of the VM.
        name: String,
        source: QmpError,
    },
    /// The QEMU that a spec wants to attach to has a manager with a database of its own.
    #[error(
        "VM {name} belongs to {manager}, which would start it again where it came from: have its manager move it"
    )]
    OfManager {
        /// Name of the VM.
        name: String,
        /// Who runs it.
        manager: &'static str,
    },
    /// A spec for a running VM lacks `[attach]`, or one to start has it where it cannot be used.
    #[error("spec of VM {name} has no [attach] section")]
    NoAttach {
        /// Name of the VM.
        name: String,
    },
    /// libvirt, or what is known of its domain, is not as it must be.
    #[error("domain {name}: {why}")]
    Domain {
        /// Name of the domain.
        name: String,
        why: String,
    },
    /// Its driver has failed.
    #[error("VM {name}")]
    Driver {
        /// Name of the VM.
        name: String,
        source: DriverError,
    },
    /// Another agent uses the state directory.
    #[error("{} is in use by another agent", path.display())]
    InUse {
        /// The state directory.
        path: PathBuf,
    },
    /// Socket paths below the state directory get too long for the kernel.
    #[error("{} is longer than the 107 bytes of a socket path: shorten state_dir or the VM's name", path.display())]
    PathTooLong {
        /// The socket.
        path: PathBuf,
    },
    /// A file of the state directory cannot be read or written.
    #[error("cannot use {}", path.display())]
    State { path: PathBuf, source: io::Error },
    /// A process cannot be watched or killed.
    #[error("cannot control process {pid}")]
    Process {
        /// The process.
        pid: u32,
        source: io::Error,
    },
    /// Trouble with its monitor.
    #[error("VM {name}")]
    Qmp {
        /// Name of the VM.
        name: String,
        source: QmpError,
    },
    /// QEMU failed while it was being started, and has said something.
    #[error("QEMU of VM {name} failed, and said last: {log}")]
    Failed {
        /// Name of the VM.
        name: String,
        /// The end of QEMU's log.
        log: String,
        /// How it failed.
        source: QmpError,
    },
    /// Trouble with its memory.
    #[error("VM {name}")]
    Memory {
        /// Name of the VM.
        name: String,
        source: MemoryError,
    },
    /// The task that worked on the VM was ended with the agent.
    #[error("the agent is ending")]
    Ending,
}

impl VmError {
    /// With the end of QEMU's log, if it is QEMU that has failed.
    pub(super) fn with_last_words(self, log: String) -> Self {
        match self {
            Self::Qmp { name, source } if !log.is_empty() => Self::Failed { name, log, source },
            other => other,
        }
    }
}

/// Gives an error of a lower layer the VM's name.
pub(super) trait Named<T> {
    fn of_vm(self, name: &str) -> Result<T, VmError>;
}

impl<T> Named<T> for Result<T, DriverError> {
    fn of_vm(self, name: &str) -> Result<T, VmError> {
        self.map_err(|error| match error {
            DriverError::Qmp(source) => VmError::Qmp { name: name.to_owned(), source },
            source => VmError::Driver { name: name.to_owned(), source },
        })
    }
}

impl<T> Named<T> for Result<T, QmpError> {
    fn of_vm(self, name: &str) -> Result<T, VmError> {
        self.map_err(|source| VmError::Qmp { name: name.to_owned(), source })
    }
}

impl<T> Named<T> for Result<T, MemoryError> {
    fn of_vm(self, name: &str) -> Result<T, VmError> {
        self.map_err(|source| VmError::Memory { name: name.to_owned(), source })
    }
}

/// Why a driver has failed.
#[derive(Debug, thiserror::Error)]
pub enum DriverError {
    /// QEMU's monitor.
    #[error(transparent)]
    Qmp(#[from] QmpError),
    /// libvirt's daemon.
    #[error(transparent)]
    Libvirt(#[from] rackferry_libvirt::client::Error),
    /// Saved settings cannot be read.
    #[error("saved migration settings: {0}")]
    Settings(#[from] serde_json::Error),
    /// The VM is not in a state for it.
    #[error("{0}")]
    State(String),
}

impl From<&str> for DriverError {
    fn from(why: &str) -> Self {
        Self::State(why.to_owned())
    }
}

/// Runs work that blocks, off the runtime.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, VmError> + Send + 'static,
) -> Result<T, VmError> {
    spawn_blocking(work).await.unwrap_or(Err(VmError::Ending))
}

impl From<DiskError> for VmError {
    fn from(error: DiskError) -> Self {
        match error {
            DiskError::Image { vm, path, source } => Self::Open { name: vm, path, source },
            DiskError::Note(error) => error.into(),
        }
    }
}

impl From<NoteError> for VmError {
    fn from(NoteError { path, source }: NoteError) -> Self {
        Self::State { path, source }
    }
}

/// Names the domain that something has failed for.
pub(crate) fn of_domain(name: &str) -> impl Fn(anyhow::Error) -> VmError {
    let name = name.to_owned();
    move |error| VmError::Domain { name: name.clone(), why: format!("{error:#}") }
}
