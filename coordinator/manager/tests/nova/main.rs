//! What the Nova driver asks of a stand-in for Keystone and Nova (decision 107).
#![allow(clippy::unwrap_used, reason = "a test stops at what it does not expect")]

mod endpoints;
mod lists;
mod stand_in;
