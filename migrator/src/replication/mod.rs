//! Continuous replication of a running VM to a waiting QEMU on another host (decision 67).
//!
//! The [`Primary`] pauses the VM at the end of each *epoch*, and sends what changed in it while
//! the VM runs on. An epoch that has arrived whole is a *checkpoint*.
//!
//! **Invariant:** memory, devices and disks that the [`Backup`] loads are those of one pause, and
//! that pause is no older than the last checkpoint which the primary has reported.
//!
//! **Invariant:** from its first checkpoint on, a backup's images and journal durably hold the
//! disks of one pause, no older than the last checkpoint that it has confirmed.
//!
//! Neither side decides when an epoch ends, or which copy may run.

mod backup;
mod brake;
mod disks;
mod error;
mod hot;
mod kernel;
pub mod ksm;
pub(crate) mod layout;
mod ledger;
mod link;
mod output;
mod primary;
mod progress;
mod qemu;
mod quick_pause;
mod tracker;

pub use backup::Backup;
pub use disks::{
    Device, DeviceCopy, Files, FirstCopy, Image, Replicas, Rollback, Seals, check_image_tool,
    check_room, redo,
};
pub use error::{ReplicationError, Unfit};
pub use ledger::Spoiled;
pub use output::OutputGate;
pub use primary::{Epoch, Outcome, Primary, Settings};
pub use progress::Progress;
