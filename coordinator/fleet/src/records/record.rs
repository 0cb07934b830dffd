//! Persistent records, replaced by key.
//!
//! A record is written before anything that depends on it leaves the fleet. A replicated log
//! carries the same [`Change`]s.

use rackferry_model::{
    BatchId, EvacuationId, EventId, HostName, LinkLimit, LinkName, MigrationId, PreparationId,
    VmName,
};
use serde::{Deserialize, Serialize};

use super::{
    batch::BatchRecord, evacuation::EvacuationRecord, event::EventRecord, host::HostRecord,
    migration::MigrationRecord, name::Moment, numbers::Numbers, preparation::PreparationRecord,
    protection::ProtectionRecord, recent::RecentRecord, suspension::SuspensionRecord,
    topology::Topology, vm::VmRecord,
};

/// One change of the durable state; changes of one batch are committed together.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Change {
    /// Writes a record in place of the one with the same key.
    Put(Record),
    /// Removes a record.
    Remove(Key),
}

/// A durable record. Serialised with its version so that old logs stay readable.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Record {
    /// The numbers handed out so far.
    #[serde(rename = "numbers.v1")]
    Numbers(Numbers),
    #[serde(rename = "host.v1")]
    Host(HostRecord),
    /// A VM and its owner.
    #[serde(rename = "vm.v1")]
    Vm(VmRecord),
    #[serde(rename = "migration.v1")]
    Migration(Box<MigrationRecord>),
    #[serde(rename = "evacuation.v1")]
    Evacuation(Box<EvacuationRecord>),
    /// Moves that a balancer asked for.
    #[serde(rename = "batch.v1")]
    Batch(Box<BatchRecord>),
    /// The moves of a VM that keep balancers from it.
    #[serde(rename = "recent.v1")]
    Recent(Box<RecentRecord>),
    /// The inventory that was imported.
    #[serde(rename = "inventory.v1")]
    Inventory(Box<InventoryRecord>),
    /// What a link may carry.
    #[serde(rename = "limit.v1")]
    Limit(LimitRecord),
    /// What lets a host in.
    #[serde(rename = "token.v1")]
    Token(TokenRecord),
    /// What was done, or has happened.
    #[serde(rename = "event.v1")]
    Event(Box<EventRecord>),
    /// A certificate that is expelled.
    #[serde(rename = "expelled.v1")]
    Expelled(ExpelledRecord),
    /// A group that is suspended, or that a VM has not rejoined.
    #[serde(rename = "suspension.v1")]
    Suspension(Box<SuspensionRecord>),
    #[serde(rename = "protection.v1")]
    Protection(Box<ProtectionRecord>),
    #[serde(rename = "preparation.v1")]
    Preparation(Box<PreparationRecord>),
}

/// What a record is found by.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Key {
    /// The one [`Record::Numbers`].
    Numbers,
    Host(HostName),
    Vm(VmName),
    Migration(MigrationId),
    Evacuation(EvacuationId),
    /// A batch of moves.
    Batch(BatchId),
    /// The recent moves of a VM.
    Recent(VmName),
    /// The one [`Record::Inventory`].
    Inventory,
    /// The limit of a link.
    Limit(LinkName),
    /// The token of a host.
    Token(HostName),
    Event(EventId),
    /// A name that is expelled, or one certificate of it, by its serial number.
    Expelled(String, Option<String>),
    /// The suspension of a group.
    Suspension(String),
    Protection(VmName),
    Preparation(PreparationId),
}

impl Record {
    /// What this record is found by.
    pub fn key(&self) -> Key {
        match self {
            Self::Numbers(_) => Key::Numbers,
            Self::Host(host) => Key::Host(host.name.clone()),
            Self::Vm(vm) => Key::Vm(vm.name.clone()),
            Self::Migration(migration) => Key::Migration(migration.id),
            Self::Evacuation(evacuation) => Key::Evacuation(evacuation.id),
            Self::Batch(batch) => Key::Batch(batch.id),
            Self::Recent(recent) => Key::Recent(recent.vm.clone()),
            Self::Inventory(_) => Key::Inventory,
            Self::Limit(limit) => Key::Limit(limit.link.clone()),
            Self::Token(token) => Key::Token(token.host.clone()),
            Self::Event(event) => Key::Event(event.id),
            Self::Expelled(one) => Key::Expelled(one.name.clone(), one.serial.clone()),
            Self::Protection(one) => Key::Protection(one.vm.clone()),
            Self::Preparation(one) => Key::Preparation(one.id),
            Self::Suspension(one) => Key::Suspension(one.group.clone()),
        }
    }
}

/// The inventory as it was imported.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InventoryRecord {
    pub text: String,
    /// What the fleet decides by.
    pub topology: Topology,
    /// When it was imported.
    pub imported: Moment,
}

/// What moves may put on a link, in each direction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitRecord {
    pub link: LinkName,
    /// How much.
    pub limit: LinkLimit,
}

/// What lets a host in, once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRecord {
    pub host: HostName,
    /// A digest of the token's secret.
    pub digest: String,
    /// When it is no longer good.
    pub expires: Moment,
}

/// A name, of whichever role, whose certificates are good no more; or one certificate of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpelledRecord {
    /// The name that the certificates state.
    pub name: String,
    /// The serial number, hexadecimal; none: every certificate of the name.
    pub serial: Option<String>,
    /// The certificate that asked for it; empty without TLS.
    pub by: String,
    /// When.
    pub at: Moment,
}
