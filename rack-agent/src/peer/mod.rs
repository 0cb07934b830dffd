//! Calls between agents: dialling, requests and refusals, and which calls are expected.
//!
//! Sessions, pipelines and rack neighbours are dialled by `rackferry_migrator`.

mod call;
mod expected;
#[cfg(test)]
pub mod script;

pub use call::{Address, Call, CallError, Dialer, not_expected};
pub use expected::{ExpectedCalls, Purpose, is_host};
