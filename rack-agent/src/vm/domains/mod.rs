//! Work on domains that needs all VMs of this host, and so cannot lie with their driver.

pub(crate) mod copied;
mod discovery;
pub(crate) mod functions;

pub use discovery::watch;
