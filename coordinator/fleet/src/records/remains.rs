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
    /// Why it stays.
    pub why: String,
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
