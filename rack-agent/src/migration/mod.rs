//! This host's side of migrations: the checks before them, the site's hooks, both sessions, and
//! what goes along with a VM.
//!
//! Each folder imports only those before it: `hooks`, `console`, `preflight`. `moves`
//! calls them in their order; `disks` is its part for local disks.

pub(crate) mod console;
pub(crate) mod convert;
pub(crate) mod disks;
pub(crate) mod group;
pub mod hooks;
pub mod inputs;
pub(crate) mod moves;
mod pipelines;
pub(crate) mod preflight;
