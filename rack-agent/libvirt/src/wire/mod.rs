//! libvirt's RPC protocol as far as moves of domains need it.

pub mod call;
mod error;
mod packet;
mod types;
mod xdr;

pub use call::Call;
pub use error::{Fault, WireError};
pub use packet::{Header, Kind, LENGTH_MAX, Packet, Packets, Program};
pub use types::{Domain, DomainState, Event, Lifecycle, Parameter, Reason, Value};
pub use xdr::{Reader, Writer};
