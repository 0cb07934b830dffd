//! What an evacuation leaves on its sources.

use std::fmt;

use rackferry_model::{HostName, VmName};
use serde::{Deserialize, Serialize};

use super::name::shorten;

/// A VM that is left in place.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StayingVm {
    pub vm: VmName,
    /// Where it is, if anywhere.
    pub host: Option<HostName>,
    /// Why it stays, for people.
    pub why: String,
    /// Only a plan that the fleet has just made has this. Clients and older coordinators lose it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<StayCause>,
}

/// The reasons for a VM to stay that something is decided by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StayCause {
    /// The request leaves the VM out, though it may be able to move.
    Unwanted,
    /// The rules of the VM's manager keep it from all targets.
    NoTarget,
}

impl StayingVm {
    pub const EXCLUDED: &str = "excluded";

    pub const fn new(vm: VmName, host: Option<HostName>, why: String) -> Self {
        Self { vm, host, why, cause: None }
    }

    pub fn is_unwanted(&self) -> bool {
        self.cause == Some(StayCause::Unwanted)
    }

    pub fn has_no_target(&self) -> bool {
        self.cause == Some(StayCause::NoTarget)
    }
}

impl fmt::Display for StayingVm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "VM {} ({})", self.vm, self.why)
    }
}

/// What is on hosts that should be empty, as far as is known.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remains {
    /// VMs that run, are paused, unknown or shut off, or shall come there; QEMUs that no agent has
    /// started.
    pub vms: Vec<StayingVm>,
    /// Hosts whose list is not known: their agents are not connected.
    pub silent: Vec<HostName>,
}

impl Remains {
    /// The hosts are empty, and that is certain.
    pub fn is_empty(&self) -> bool {
        self.vms.is_empty() && self.silent.is_empty()
    }
}

impl fmt::Display for Remains {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let vms = self.vms.iter().map(ToString::to_string);
        let silent = self.silent.iter().map(|host| format!("the agent of {host} is not connected"));
        let all: Vec<String> = vms.chain(silent).collect();
        f.write_str(&shorten(&all))
    }
}
