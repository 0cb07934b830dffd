//! Safe types over the verbs library. Callers must keep one promise, that of [`Qp::post`] and
//! [`Mr::register`]: memory outlives the device's use of it.
//!
//! Ownership is the library's own order, by `Arc`: context, then domain and completion queue, then
//! registration and queue pair. So none can be destroyed before what lives in it.
#![allow(unsafe_code, reason = "the library is C")]

mod completions;
mod context;
mod domain;
mod qp;

pub(crate) use completions::{Completion, Completions};
pub(crate) use context::{Context, device_names};
pub(crate) use domain::{Access, Mr, Pd};
pub(crate) use qp::{Entry, Local, Qp, Read};
