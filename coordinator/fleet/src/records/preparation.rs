//! A preparation as the log has it. What has been sent is not here: its targets report that.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{
    HostName, LinkLimit, LinkName, PreparationId, VmName, preparation::PreparedKind,
};
use serde::{Deserialize, Serialize};

use super::{name::Moment, remains::StayingVm};

/// Send the content of the VMs of these racks or hosts ahead.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreparationRequest {
    /// The client's id: the same id gives the same preparation.
    pub request: String,
    /// Racks or hosts.
    pub sources: Vec<String>,
    /// Racks or hosts; none: all other racks.
    pub targets: Vec<String>,
    /// How much its rounds together may put on links.
    pub link_limits: BTreeMap<LinkName, LinkLimit>,
    /// Content of this age is refreshed.
    pub every_ms: Option<u64>,
    /// The preparation ends at this age.
    pub for_ms: Option<u64>,
    /// VMs of the sources that are not prepared.
    pub exclude: BTreeSet<VmName>,
    /// Only VMs whose labels it selects are prepared; empty = all.
    pub selector: String,
}

/// Which VMs are prepared, and for which targets. No host is the source of two preparations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreparationRecord {
    pub id: PreparationId,
    pub request: PreparationRequest,
    /// The hosts of the request's sources that no later request has taken from it.
    pub source_hosts: Vec<HostName>,
    pub created: Moment,
    /// Never empty: the preparation ends with its last VM.
    pub vms: BTreeMap<VmName, PreparedMove>,
    /// VMs of the sources that its plan has left out.
    pub left_out: Vec<StayingVm>,
}

/// The way that is prepared for one VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreparedMove {
    pub source: HostName,
    pub target: HostName,
    pub kind: PreparedKind,
    pub uuid: Option<String>,
    /// Guest memory; 0 while a domain is shut off.
    pub memory_bytes: u64,
    /// Its dedup domain as it was last known. A new leader needs it before a manager has listed
    /// its VMs: with any other, the target would drop the content.
    pub domain: Option<String>,
}

impl PreparationRecord {
    /// When it ends by itself, if it does.
    pub fn ends(&self) -> Option<Moment> {
        self.request.for_ms.map(|ms| self.created.after_ms(ms))
    }
}
