//! The rules of an agent: events and time in, effects out. No task, no clock, no socket.
//!
//! * [`Core`] keeps which moves run on this host and in which role, which sources are expected,
//!   what was asked and not answered, and what waits to be said. Its shell hands in [`Event`]s,
//!   carries out [`Effect`]s, and sends what [`Core::next_word`] gives.
//! * [`Act`] is something that is done to one VM. The shell finds the VM with [`Act::concerns`],
//!   takes it so that nothing else happens to it, looks what it does, and does the [`Step`]s that
//!   [`Act::verdict`] names.
//! * [`scan`] says which guest memory is scanned next for contents, and how fast.
//! * [`adopt`] says what a QEMU does, and what is done about one that an earlier agent has left.
//! * [`definition`] says which host may have a domain's definition, and start the domain by it.
//! * [`redefinition`] says which changes of a definition an agent has overwritten.
//! * [`chains`] says whether a restart may boot the images that a saved definition names.
//! * [`disks`] says which copy of a disk may be named, set aside, booted or deleted.
//! * [`loan`] says when a source stops lending its pages, and what its shutdown waits for.
//! * [`protection`] has the machines of a protected VM's primary and backup.
//! * [`locks`] says whether a lock stops a second start of a VM on another host.
//! * [`restarted`] says whether a returning host ends a QEMU of a VM that was restarted elsewhere.
//! * [`epochs`] says how long a protected VM runs between two checkpoints.
//! * [`sharing`] says which dedup domain may use the blocks of an image.
//! * [`silent`] says what is known of one that does not answer, or whose session was lost.
//!
//! Two shells drive it: the daemon (`rack-agent`) with QEMU, files and streams, and the simulation
//! (`sim/control`).

/// Is this bug planted? One line at its place; nothing in a build without the feature
/// `planted-bugs`.
#[cfg(feature = "planted-bugs")]
macro_rules! planted {
    ($bug:ident) => {
        crate::planted::is(crate::PlantedBug::$bug)
    };
}
#[cfg(not(feature = "planted-bugs"))]
macro_rules! planted {
    ($bug:ident) => {
        false
    };
}

mod act;
pub mod adopt;
pub mod chains;
mod core;
pub mod definition;
pub mod disks;
pub mod domain;
pub mod epochs;
mod event;
pub mod loan;
pub mod locks;
#[cfg(feature = "planted-bugs")]
mod planted;
pub mod protection;
pub mod redefinition;
pub mod restarted;
pub mod scan;
pub mod sharing;
pub mod silent;
mod sources;
mod stream;
mod targets;
mod time;
mod vm;

pub use crate::core::Core;
pub use act::{
    Act, Preparation, Refusal, Remains, Step, What, Writing, may_be_in_use, preparation, remains,
    start,
};
pub use event::{Effect, Event, SourceWord, TargetCommand, TargetEnd};
#[cfg(feature = "planted-bugs")]
pub use planted::{PlantedBug, plant};
pub use rackferry_migrator_protocol::session::source::Command as SourceCommand;
pub use rackferry_model::{HostName, MigrationId, Outcome, PostCopyPart, Side};
pub use stream::OUTBOX;
pub use time::Moment;
pub use vm::{Facts, LocalRole, Mark, Role};

/// QEMU has a `RunState` of its own.
pub use rackferry_model::RunState as VmState;
