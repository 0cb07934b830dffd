//! Restarts after the death of a host. They are fields of the records of hosts and VMs, which
//! earlier coordinators ignore.

use std::collections::BTreeMap;

use rackferry_model::{HostName, VmName, protection::RestartState};
use serde::{Deserialize, Serialize};

use super::name::Moment;

/// What a restart needs beside the spec, as the VM's owner last reported it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedDefinition {
    pub digest: String,
    /// Only agents read it.
    pub packed: String,
    /// Why there is none. Without both, the VM is powered off. With both, its disks are shared, but
    /// it needs the state of its TPM from a kept copy.
    pub obstacle: String,
    /// All disks that it writes are files on shared storage.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_shared: bool,
    /// What a boot from a kept copy compares, if nothing else is saved. Only agents read it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub network_disks: String,
    /// It has autostart, and no lock keeps two hosts from writing its disks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub autostarts_unlocked: bool,
    /// The same, with or without autostart. An agent of 0.5 does not say.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unlocked: bool,
}

/// No agent gives this digest. So one that is asked by it sends its definition anew.
const UNWATCHED: &str = "unwatched";

impl SavedDefinition {
    /// Whether its host has run without an agent since it was saved.
    pub(crate) fn is_unwatched(&self) -> bool {
        self.digest == UNWATCHED
    }

    pub(crate) fn set_unwatched(&mut self) {
        UNWATCHED.clone_into(&mut self.digest);
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    pub since: Moment,
    pub stage: RecoveryStage,
    /// Racks and hosts; empty: any.
    pub places: Vec<String>,
    pub restarts: BTreeMap<VmName, Restart>,
    /// No operator has asked for it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_automatic: bool,
    /// An operator has made sure that the saved definitions are current.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_as_saved: bool,
    /// An operator keeps the host off until its domains have no autostart.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stays_off: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecoveryStage {
    Fencing,
    NotFenced(String),
    /// The host is declared dead.
    Fenced,
    /// Its agent is back.
    Returned,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restart {
    pub uuid: Option<String>,
    pub state: RestartState,
    /// Where it is starting or started.
    pub host: Option<HostName>,
    pub refused_by: Vec<HostName>,
    pub reason: String,
    /// Describes the kept copy that it boots from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<String>,
    /// Its pair had turned its autostart off when its host was declared dead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_paired: bool,
}

impl Restart {
    pub(crate) const fn is_over(&self) -> bool {
        matches!(self.state, RestartState::Started | RestartState::Failed)
    }
}

impl Recovery {
    pub fn is_over(&self) -> bool {
        self.stage != RecoveryStage::Fencing && self.restarts.values().all(Restart::is_over)
    }
}
