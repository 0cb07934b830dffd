//! What a VM's manager has against hosts, in the form that placement needs (decision 106).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use rackferry_model::HostName;

use crate::records::shorten;

pub(super) const NO_TARGET: &str = "its manager would refuse every target that has room";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// Hosts that the manager would refuse, each with its rule.
    pub barred: BTreeMap<HostName, Arc<str>>,
    /// Hosts that it may refuse. They get the VM only if no less doubted host has room.
    pub doubted: BTreeMap<HostName, Doubt>,
    pub quota: Option<Quota>,
    pub soft: Option<SoftGroup>,
}

/// The VM is in a group that its manager would rather keep apart, or together. That orders hosts
/// which are equally doubted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SoftGroup {
    pub group: Arc<str>,
    pub is_apart: bool,
    /// The other members that are on each host, or on their way to it.
    pub members: BTreeMap<HostName, u32>,
}

impl SoftGroup {
    /// The warning for a host that has a member of a group that is to stay apart.
    pub fn joins(group: &str) -> String {
        format!("it would share this host with another member of its {group}")
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Doubt {
    /// More than 0.
    pub weight: u64,
    /// The gravest reason.
    pub why: Arc<str>,
}

/// The VM is in a group of which a host takes only so many.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quota {
    pub group: Arc<str>,
    pub per_host: u32,
    /// The other members that are on each host, or on their way to it.
    pub taken: BTreeMap<HostName, u32>,
}

impl Quota {
    /// How many more members a host takes.
    pub fn left(&self, host: &HostName) -> u32 {
        self.per_host.saturating_sub(self.taken.get(host).copied().unwrap_or(0))
    }
}

impl Rules {
    pub(crate) fn doubt(&self, host: &HostName) -> u64 {
        self.doubted.get(host).map_or(0, |doubt| doubt.weight)
    }

    /// The name of the group whose members a plan must count on each host.
    pub(crate) fn group(&self) -> Option<&Arc<str>> {
        self.quota.as_ref().map(|it| &it.group).or(self.soft.as_ref().map(|it| &it.group))
    }

    /// How badly a host suits the VM if a plan sends `placed` others of its group there: its doubt,
    /// then its members of a soft group. The least is best.
    pub(crate) fn rank(&self, host: &HostName, placed: u32) -> (u64, i64) {
        let soft = self.soft.as_ref().map_or(0, |soft| {
            let members = i64::from(soft.members.get(host).copied().unwrap_or(0) + placed);
            if soft.is_apart { members } else { -members }
        });
        (self.doubt(host), soft)
    }

    /// Whether some hosts rank before others.
    pub(crate) fn ranks(&self) -> bool {
        !self.doubted.is_empty() || self.soft.is_some()
    }

    /// The rule that keeps the VM from a host to which a plan sends `placed` others of its group.
    pub fn against(&self, host: &HostName, placed: u32) -> Option<Arc<str>> {
        self.barred.get(host).cloned().or_else(|| {
            let Quota { group, per_host, .. } =
                self.quota.as_ref().filter(|quota| quota.left(host) <= placed)?;
            Some(format!("its {group} allows {per_host} per host").into())
        })
    }
}

/// Why a VM stays that these rules keep from its targets; none without a rule.
pub(crate) fn no_target(rules: BTreeSet<Arc<str>>) -> Option<String> {
    let rules = Some(Vec::from_iter(rules)).filter(|rules| !rules.is_empty())?;
    Some(format!("{NO_TARGET}: {}", shorten(&rules)))
}
