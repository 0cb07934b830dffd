//! A program for each release, written against the client as it was then, and as
//! `docs/api/rust.md` asks. They are compiled with the tests, and never run.
//!
//! **Never change a program here to make it compile:** mend the crates instead. A new release adds
//! a module that uses what is new in it.

#![allow(clippy::needless_update, reason = "later releases add fields")]

pub mod v0_4;
pub mod v0_5;
