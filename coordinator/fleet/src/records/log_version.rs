//! The version of the log that introduced each kind of record. Versions 1 and 2 are formats of
//! entries, and no entry has a higher one.
//!
//! The first record of a kind waits until every coordinator has said that it reads that version.
//! Later ones do not: a coordinator that cannot read the first one cannot come back anyway.

pub const EVENTS: u32 = 3;
pub const BATCHES: u32 = 4;
/// Suspensions of groups.
pub const GROUPS: u32 = 5;
pub const PROTECTIONS: u32 = 6;
/// Migrations that a manager makes.
pub const MANAGERS: u32 = 7;
/// Inventories whose policies protect VMs.
pub const PROTECT_POLICIES: u32 = 8;
/// Inventories that name dedup domains.
pub const DEDUP_DOMAINS: u32 = 9;
pub const PREPARATIONS: u32 = 10;
/// What this program reads.
pub const LATEST: u32 = PREPARATIONS;
