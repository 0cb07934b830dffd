//! This host's part in its rack: the pages that it offers its neighbours, and the ways to them.

pub(crate) mod contents;
pub(crate) mod images;
mod memories;
mod peers;
pub mod rdma;
pub(crate) mod sample;
pub(crate) mod scan;
mod tenancy;
mod traffic;

pub(crate) use memories::Memories;
pub(crate) use peers::Peers;
pub(crate) use tenancy::{Guest, Tenancy, solitary};
pub(crate) use traffic::Moving;
