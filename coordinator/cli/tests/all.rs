//! The integration tests of this crate, in one program: each more would be linked anew.
#![allow(clippy::unwrap_used, reason = "a test stops at what it does not expect")]

mod assess;
mod assess_large;
mod certificates;
mod common;
mod exit_codes;
mod files;
mod leader;
mod migrate;
