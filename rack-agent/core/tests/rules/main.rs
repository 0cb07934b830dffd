//! Tests of the rules: state x event -> exact effects and messages.

#![allow(clippy::unwrap_used, reason = "helpers of tests are tests as well")]

mod acts;
mod common;
mod protection;
mod sources;
mod stream;
mod targets;
