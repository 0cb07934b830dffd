//! What is known of the manager's placement rules: read from it, or learned from its vetoes.

use std::{collections::BTreeMap, sync::Arc};

use rackferry_model::{HostName, RackName, VmName, rules::VmRules};

use crate::records::Moment;

/// Hosts, each with the time of its last veto.
pub(crate) type Vetoes = BTreeMap<HostName, Moment>;

#[derive(Debug, Default)]
pub(crate) struct KnownRules {
    /// Only of VMs that are about to move, or were lately.
    pub(crate) read: BTreeMap<VmName, Reading>,
    pub(crate) vetoes: BTreeMap<VmName, Vetoes>,
    /// The vetoes for the VMs of one kind from one rack.
    pub(crate) vetoes_of_kind: BTreeMap<(u64, RackName), Vetoes>,
    /// The hosts to which the manager migrates no VM from a host.
    pub(crate) apart: BTreeMap<HostName, Vetoes>,
}

#[derive(Debug)]
pub(crate) struct Reading {
    pub(crate) at: Moment,
    pub(crate) rules: VmRules,
    /// What could not be read.
    pub(crate) gaps: Arc<[String]>,
}

impl KnownRules {
    pub(crate) fn has_vetoed(&self, vm: &VmName, host: &HostName) -> bool {
        self.vetoes.get(vm).is_some_and(|hosts| hosts.contains_key(host))
    }

    pub(crate) fn forget_before(&mut self, limit: Moment) {
        let keep = |hosts: &mut Vetoes| {
            hosts.retain(|_, at| *at >= limit);
            !hosts.is_empty()
        };
        self.read.retain(|_, reading| reading.at >= limit);
        self.vetoes.retain(|_, hosts| keep(hosts));
        self.vetoes_of_kind.retain(|_, hosts| keep(hosts));
        self.apart.retain(|_, hosts| keep(hosts));
    }
}
