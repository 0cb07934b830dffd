//! The integration tests of this crate, in one program: each more would be linked anew.
#![allow(clippy::unwrap_used, reason = "a test stops at what it does not expect")]

mod anew;
mod answers;
mod common;
mod doors;
mod expelled;
mod hostile;
mod moves;
mod orders;
mod qemus;
mod vm_qemu;
