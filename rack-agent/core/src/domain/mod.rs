//! The handover of a libvirt domain. libvirt's state alone does not say how far that is, so these
//! rules also take the agent's notes and QEMU's own answers.
//!
//! * [`leaving`]: whether a domain has moved out, and when its definition is barred.
//! * [`arriving`]: whether a domain may have run on its target.

pub mod arriving;
pub mod leaving;
pub mod unrun;

/// What libvirt shows of a domain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shown {
    Running,
    /// libvirt says this of anybody's migration, and of any pause during one.
    PausedByMigration,
    /// Its operator has paused it, or it has arrived paused.
    PausedByOperator,
    /// Its guest has crashed, sleeps, or waits for a disk.
    Stopped,
    /// Its QEMU ends, or has ended.
    Off,
}
