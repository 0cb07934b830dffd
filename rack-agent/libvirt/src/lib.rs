//! A client of libvirt's daemon, without its C library: that hides the phases of a migration, and
//! an agent linked with it would not start on hosts without libvirt.
//!
//! * [`wire`]: packets, values and procedures of the RPC protocol. No I/O.
//! * [`client`]: a connection to the daemon of this host.
//! * [`phases`]: what each phase of a migration means for who may run the domain. No I/O.
//! * [`moves`]: both ends of a migration, driven by the phases.
//! * [`domain`]: what is read from a domain's XML. No I/O.
//! * [`identity`]: which domain an XML describes. No I/O.
//! * [`needs`]: what a domain needs of the host that it comes to. No I/O.
//! * [`passwords`]: XML without the passwords of displays. No I/O.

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

pub mod client;
pub mod disks;
pub mod domain;
pub mod functions;
pub mod identity;
pub mod moves;
pub mod needs;
pub mod passwords;
pub mod phases;
#[cfg(feature = "planted-bugs")]
mod planted;
pub mod status;
pub mod wire;

#[cfg(feature = "planted-bugs")]
pub use planted::{PlantedBug, plant};
