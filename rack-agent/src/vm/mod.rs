//! The VMs of this host: specs, QEMU processes, and files that outlive the agent.
//!
//! A VM is described by a [`VmSpec`]. The agent makes its memory as a memfd, opens its files, and
//! starts QEMU with them, as a user and in a session of its own, so that it goes on when the agent
//! ends; everything needed to find it again lies in the state directory. [`VmManager`] is the door:
//! it starts, prepares, adopts, lists and ends VMs. What may be done to one, and when, are the
//! rules of `rackferry_agent_core`.

mod adopt;
mod descriptors;
mod devices;
mod driver;
mod error;
mod found;
mod image;
mod installation;
pub(crate) mod libvirt;
pub(crate) mod logs;
mod machine;
mod manager;
mod managers;
mod memory;
mod paused;
mod process;
mod spec;
mod state_dir;
mod strangers;
mod user;

pub use adopt::{Adoption, DeadVm};
pub use descriptors::{Descriptors, OpenDisk};
pub(crate) use devices::{RELEASE_LIMIT, is_of_host};
pub use driver::DriverError;
pub use error::VmError;
pub use image::Base;
pub(crate) use image::{Chain, chain, data_file, open as open_image};
pub(crate) use libvirt::images::{is_made, not_own};
pub use libvirt::{
    CopiedDisk, Libvirt, Room, Settings as LibvirtSettings, disk_socket, in_the_way,
    listen_for_disks,
};
pub use machine::{Vm, VmSummary};
pub use manager::{ManagerConfig, VmManager};
pub use process::{ProcessId, QemuProcess, Start};
pub use rackferry_agent_core::{
    Act, Mark, MigrationId, Role, Side, Standing, VmState, What, Writing,
};
pub use spec::{
    Attach, Claims, Detach, Disk, Launch, Needs, Nic, Qemu, SPEC_BYTES_MAX, SpecError, VmSpec,
};
pub(crate) use state_dir::write_durably;
pub use state_dir::{StateDir, Status, VmDir};
pub use strangers::Stranger;
pub(crate) use user::{Access, barred, kvm_barrier};
pub use user::{QemuUids, UidRange, User};
