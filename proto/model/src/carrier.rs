//! What carriers and coordinators tell each other about migrations that a manager makes.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::control::{Member, Progress};
pub use crate::session::CARRIED;
use crate::{Crossing, HostName, MigrationId, MoveOptions, Outcome, RackName, VmName};

/// The most addresses of one carrier.
pub const CARRIER_ADDRESSES: usize = 32;
/// The most migrations in a report.
pub const CARRIED_VMS: usize = 128;
/// The most VMs whose local disks a report has.
pub const CARRIER_DISKS: usize = 1024;

/// The crossing of the migrations to a rack that a manager begins by itself.
pub fn crossing_to(rack: &RackName) -> Crossing {
    let hash = |hash: u32, byte| hash.wrapping_mul(16_777_619) ^ u32::from(byte);
    Crossing(CARRIED | u64::from(rack.as_str().bytes().fold(0, hash)))
}

/// A host to which migrations are diverted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CarrierPeer {
    pub member: Member,
    pub rack: RackName,
    pub addresses: Vec<IpAddr>,
}

/// Answers the first report of a carried migration, and is repeated when it changes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Carry {
    pub session: u64,
    pub migration: MigrationId,
    pub crossing: Crossing,
    pub options: MoveOptions,
    /// Bytes per second; none: no limit.
    pub rate: Option<u64>,
    /// No other migration needs its links, and none of its evacuation its pages.
    pub is_alone: bool,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct CarrierReport {
    /// Where migrations to this host may go. Empty: it accepts none.
    pub addresses: Vec<IpAddr>,
    /// How many more it has than [`CARRIER_ADDRESSES`]. Migrations to those are not diverted.
    pub omitted_addresses: u32,
    /// Why it diverts nothing; empty if it does.
    pub trouble: String,
    /// Which migrations have lately left or reached this host in clear; empty if none.
    pub in_clear: String,
    /// Those that leave this host, or just have.
    pub vms: Vec<CarriedVm>,
    /// What the local disks of the manager's VMs on this host take, by their UUIDs in lower case.
    pub disk_bytes: BTreeMap<String, u64>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct CarriedVm {
    pub session: u64,
    /// From [`Carry`].
    pub migration: Option<MigrationId>,
    pub name: VmName,
    /// Empty if it has none.
    pub uuid: String,
    pub target: HostName,
    pub memory_bytes: u64,
    pub progress: Progress,
    pub outcome: Option<Outcome>,
    /// Why a connection broke.
    pub reason: String,
    /// QEMU encrypts its stream.
    pub is_encrypted: bool,
    /// Its memory is passed on without a look for another reason, such as QEMU's compression.
    pub is_unparsed: bool,
}
