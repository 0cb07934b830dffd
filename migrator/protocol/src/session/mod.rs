//! The control half of a migration session, as pure state machines.
//!
//! [`source::Source`] and [`target::Target`] take events and answer with effects; the tokio shell
//! carries them out. What concerns single pages is beside them: which references are outstanding
//! ([`outstanding`]), how many bytes may be under way ([`window`], [`read_ahead`]), which contents
//! the target is asked about first ([`asking`]), which are supplied unasked ([`open`]), how hard
//! pages are compressed ([`ladder`]), how long a stop would last ([`predict`]), whether passes get
//! better ([`convergence`]), when and with how much left the VM may be stopped ([`stop`]), and how
//! long its load is waited for ([`patience`]).

pub mod asking;
pub mod convergence;
pub mod ladder;
pub mod open;
pub mod outstanding;
mod passes;
pub mod patience;
pub mod pipelines;
pub mod predict;
pub mod read_ahead;
pub mod source;
pub mod stop;
pub mod target;
pub mod window;
