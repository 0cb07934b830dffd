//! Continuous replication of a running VM to a waiting QEMU on another host (decision 67).
//!
//! The [`Primary`] pauses the VM at the end of each *epoch*, and sends what changed in it while
//! the VM runs on. An epoch that has arrived whole is a *checkpoint*.
//!
//! **Invariant:** memory, devices and disks that the [`Backup`] loads are those of one pause, and
//! that pause is no older than the last checkpoint which the primary has reported.
//!
//! Neither side decides when an epoch ends, or which copy may run.

mod backup;
mod disks;
mod error;
mod layout;
mod ledger;
mod link;
mod output;
mod primary;
mod qemu;
mod tracker;

pub use backup::Backup;
pub use disks::Replicas;
pub use error::ReplicationError;
pub use ledger::Spoiled;
pub use output::OutputGate;
pub use primary::{Epoch, Outcome, Primary, Settings};
