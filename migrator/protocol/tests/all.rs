//! The integration tests of this crate, in one program: each more would be linked anew.
#![allow(clippy::unwrap_used, reason = "a test stops at what it does not expect")]

mod carried;
mod frame_damage;
mod return_path;
mod stream_captures;
mod stream_damage;
mod stream_multifd;
mod stream_parser;
mod stream_properties;
mod stream_replay;
mod stream_writer;
mod support;
