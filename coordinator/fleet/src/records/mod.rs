//! The persistent state: records, their indexes and their names. Only the store changes a record,
//! and each change marks it.

pub(crate) mod definition;
pub(crate) mod event;
pub(crate) mod expelled;
pub(crate) mod index;
pub(crate) mod name;
mod prune;
pub(crate) mod record;
pub(crate) mod store;
pub(crate) mod time;
pub(crate) mod tokens;
