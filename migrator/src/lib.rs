//! Migration sessions over tokio: QMP, the page path, the switchover.
//!
//! A moving VM has a [`source`] session on the host it leaves and a [`target`] session on the host
//! it goes to. Both are thin shells around the state machines of `rackferry-migrator-protocol`.
//! They steer a [`sender`] and a [`receiver`] of pages, and so do [`replication`], [`carrier`] and
//! [`preparation`]. [`rack`] is what they know of the rest of their rack.

pub mod carrier;
pub mod channel;
pub mod compress;
pub mod conn;
pub mod cores;
mod cpu_wait;
pub mod dscp;
pub mod ladders;
pub mod limits;
pub mod memory;
pub mod nbd;
pub mod pace;
pub mod postcopy;
pub mod precedence;
pub mod preparation;
pub mod process;
pub mod qemu;
pub mod qmp;
pub mod rack;
pub mod reading;
pub mod receiver;
pub mod replication;
pub mod sender;
pub mod socket;
pub mod source;
pub mod stats;
pub mod target;
pub mod tcp_diag;
pub mod uplink;
pub mod vm;
