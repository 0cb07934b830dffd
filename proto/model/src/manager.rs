//! Calls to the manager of a site's VMs, and its answers. The serde form is the JSON of a driver
//! that is a program.

use std::collections::BTreeSet;
use std::fmt;

use serde::Deserialize;

use crate::{HostName, VmName, rules::RuleBook};

/// Hosts have the manager's names for them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ManagerCall {
    List(ListScope),
    /// Keeps new VMs off a host, or ends that.
    Disable {
        host: HostName,
        disabled: bool,
    },
    /// Repeated for one attempt only after [`ManagerError::Unavailable`].
    Start {
        uuid: String,
        source: HostName,
        target: HostName,
        /// The manager may choose the target itself, if it can choose none but these.
        or_any_of: Vec<HostName>,
    },
    /// Where the VMs of these hosts may go.
    Rules {
        hosts: Vec<HostName>,
    },
    Status {
        uuid: String,
    },
    Cancel {
        uuid: String,
        migration: String,
    },
}

/// What a list must have; a driver may list more. These hosts have the names of their agents.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ListScope {
    /// The hosts whose VMs are wanted.
    pub hosts: BTreeSet<HostName>,
    /// Those that this list may show to be empty, so that nothing remembered of them counts.
    pub sources: BTreeSet<HostName>,
    /// Work depends on this list. Otherwise a driver may spare its manager.
    pub is_thorough: bool,
    /// Only the hosts' names and states are wanted, perhaps beside another list.
    pub is_without_vms: bool,
}

/// Logs name the call that has failed.
impl fmt::Debug for ListScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} hosts", self.hosts.len())
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ManagerAnswer {
    Listing(Listing),
    Status(VmStatus),
    Rules(RuleBook),
    /// It has taken a request to migrate, and chooses the target.
    Chooses,
    Done,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ManagerError {
    /// Nothing was done.
    Refused(String),
    /// Nothing was done, and another request to migrate this VM would be refused, too.
    Unmovable(String),
    /// The call was turned away before the manager, as far as its driver can tell.
    Unavailable(String),
    /// Nothing was done, and no VM can migrate from this source to this target.
    Apart(String),
    /// The call may have been done.
    Unknown(String),
}

impl ManagerError {
    pub fn text(&self) -> &str {
        let (Self::Refused(text)
        | Self::Unmovable(text)
        | Self::Unavailable(text)
        | Self::Apart(text)
        | Self::Unknown(text)) = self;
        text
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct Listing {
    pub hosts: Vec<ManagedHost>,
    pub vms: Vec<ManagedVm>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ManagedHost {
    pub name: HostName,
    pub state: ManagedHostState,
    /// The manager does not reach the host, which `state` does not show of a disabled one.
    #[serde(default)]
    pub is_down: bool,
    /// VMs that the manager is moving there.
    #[serde(default)]
    pub arriving: Vec<VmName>,
    /// VMs that it has on other hosts, and whose data it still keeps there.
    #[serde(default)]
    pub leaving: Vec<VmName>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ManagedHostState {
    Enabled,
    /// Disabled by Rackferry.
    Cordoned,
    /// Disabled by others.
    Disabled,
    Down,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ManagedVm {
    pub name: VmName,
    /// The UUID of its QEMU.
    pub uuid: String,
    pub host: HostName,
    pub memory_bytes: u64,
    pub state: ManagedVmState,
    /// What to do if it cannot move.
    #[serde(default)]
    pub advice: String,
    /// Its tenant, by an id that tenants cannot choose.
    #[serde(default)]
    pub project: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ManagedVmState {
    Running,
    Paused,
    /// Its manager is working on it.
    Busy,
    /// The VM has no QEMU.
    Off,
    /// The VM is well, but its user has put it into a state in which it cannot move.
    Pinned,
    /// Something is wrong with it, and it cannot move until an operator acts.
    Blocked,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct VmStatus {
    /// None if it is gone. Must not be older than the list of migrations.
    #[serde(deserialize_with = "Option::deserialize")]
    pub vm: Option<ManagedVm>,
    /// Its latest live migrations, the oldest first.
    pub migrations: Vec<ManagedMigration>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ManagedMigration {
    pub id: String,
    pub state: ManagedMigrationState,
    #[serde(default)]
    pub reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ManagedMigrationState {
    Waiting,
    Running,
    Completed,
    /// Its target was not accepted, and the VM not touched.
    Vetoed,
    Failed,
}
