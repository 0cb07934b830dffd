//! The VMs of this host: QEMU processes, and files that outlive the agent.
//!
//! A VM is described by a spec. The agent makes its memory as a memfd, opens its files, and
//! starts QEMU with them, as a user and in a session of its own, so that it goes on when the agent
//! ends; everything needed to find it again lies in the state directory. [`VmManager`] is the door:
//! it starts, prepares, adopts, lists and ends VMs. What may be done to one, and when, are the
//! rules of `rackferry_agent_core`.
//!
//! What depends on who runs a QEMU is behind two traits: `Driver` for a VM that has one, and
//! `VmBackend` for the time before and after.

pub(crate) mod driver;
pub(crate) mod error;
pub(crate) mod foreign;
mod foreign_managers;
pub(crate) mod identity;
pub(crate) mod left_images;
pub(crate) mod logs;
pub(crate) mod machine;
pub(crate) mod manager;
pub(crate) mod precedence;
pub(crate) mod process;
pub(crate) mod state_dir;

pub use error::{DriverError, VmError};
pub(crate) use machine::devices::{RELEASE_LIMIT, is_of_host};
pub use machine::{Vm, VmSummary};
pub(crate) use manager::backend::{Backends, Direct, Toolstack, VmBackend};
pub use manager::{Adoption, DeadVm, ManagerConfig, VmManager, duties};
pub(crate) use manager::{Destruction, DiskKind, Supervisor};
pub use process::{ProcessId, QemuProcess, Start};
pub use rackferry_agent_core::{
    Act, LocalRole, Mark, MigrationId, Role, Side, VmState, What, Writing,
};
pub use state_dir::{StateDir, Status, VmDir};

pub(crate) use crate::disks::replica::{NotedDomain, ReplicaNote, SharedDevice};
