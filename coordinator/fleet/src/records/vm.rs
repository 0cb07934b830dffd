//! The record of a VM, which says who owns it.

use std::sync::Arc;

use rackferry_model::{Generation, HostName, MigrationId, VmName, control::SpecText};
use serde::{Deserialize, Serialize};

use super::recovery::SavedDefinition;

/// A VM and its ownership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmRecord {
    pub name: VmName,
    /// Guest memory.
    pub memory_bytes: u64,
    /// The host that owns it.
    pub owner: HostName,
    /// The generation it owns it with.
    pub generation: Generation,
    /// Whether another host is about to own it, or has just come to.
    pub standing: OwnerState,
    /// How to start it, as registered; none in records of earlier versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spec: Option<SpecText>,
    /// The migration that it was in when it was taken from its host's list, if this log does not
    /// know that one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub found_in: Option<MigrationId>,
    /// Another host that was allowed to start it, and has not listed it yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub starting_on: Option<HostName>,
    /// The UUID of a domain, as its owner reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uuid: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub saved: Option<Arc<SavedDefinition>>,
}

impl VmRecord {
    /// A VM at rest, without spec or UUID.
    pub fn new(name: VmName, memory_bytes: u64, owner: HostName, generation: Generation) -> Self {
        Self {
            name,
            memory_bytes,
            owner,
            generation,
            standing: OwnerState::Stable,
            spec: None,
            found_in: None,
            starting_on: None,
            uuid: None,
            saved: None,
        }
    }

    /// Another host could boot it, if that has its disks.
    pub(crate) fn is_restartable(&self) -> bool {
        self.saved
            .as_ref()
            .is_some_and(|saved| !saved.packed.is_empty() && saved.obstacle.is_empty())
    }

    /// Whether it is a domain of libvirt.
    pub fn is_domain(&self) -> bool {
        self.uuid.is_some() || self.spec.as_ref().is_some_and(SpecText::is_domain)
    }
}

/// How sure ownership is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OwnerState {
    /// Only the owner may run it, and no other host ever can with what it was told so far.
    Stable,
    /// The owner runs it; a copy for the target of this migration may exist and must not run.
    Moving(MigrationId),
    /// The owner is the target of this migration. It may run once the source is attested stopped.
    Committed {
        migration: MigrationId,
        /// The source attested that it cannot run the VM any more.
        source_stopped: bool,
    },
}

impl OwnerState {
    /// The migration it stands in.
    pub const fn migration(self) -> Option<MigrationId> {
        match self {
            Self::Stable => None,
            Self::Moving(migration) | Self::Committed { migration, .. } => Some(migration),
        }
    }
}
