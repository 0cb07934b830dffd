//! The VMs of this host: QEMU processes, and files that outlive the agent.
//!
//! A VM is described by a spec. The agent makes its memory as a memfd, opens its files, and
//! starts QEMU with them, as a user and in a session of its own, so that it goes on when the agent
//! ends; everything needed to find it again lies in the state directory. [`VmManager`] is the door:
//! it starts, prepares, adopts, lists and ends VMs. What may be done to one, and when, are the
//! rules of `rackferry_agent_core`.
//!
//! Each folder imports only those before it: `state_dir`, `driver`, `machine`, `manager`,
//! `domains`.

pub(crate) mod domains;
pub(crate) mod driver;
mod error;
pub(crate) mod foreign;
mod foreign_managers;
pub(crate) mod logs;
mod machine;
mod manager;
pub(crate) mod precedence;
mod process;
mod state_dir;

pub(crate) use driver::libvirt::images::{is_made, not_own};
pub use driver::libvirt::{
    CopiedDisk, Libvirt, Room, Settings as LibvirtSettings, disk_socket, in_the_way,
    listen_for_disks,
};
pub use error::{DriverError, VmError};
pub(crate) use machine::devices::{RELEASE_LIMIT, is_of_host};
pub use machine::{Vm, VmSummary};
pub use manager::{Adoption, DeadVm, ManagerConfig, VmManager, duties};
pub(crate) use manager::{NotedDomain, ReplicaNote};
pub use process::{ProcessId, QemuProcess, Start};
pub use rackferry_agent_core::{
    Act, LocalRole, Mark, MigrationId, Role, Side, VmState, What, Writing,
};
pub(crate) use state_dir::write_durably;
pub use state_dir::{StateDir, Status, VmDir};
