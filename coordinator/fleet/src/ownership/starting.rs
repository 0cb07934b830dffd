//! May an operator start a VM on a host? A second copy would write to the same disks. What has been
//! started is on record once its host lists it; until then the host that has asked keeps the name.

use std::collections::BTreeMap;

use crate::{Condition, Fleet, HostName, Moment, RunState, VmName, VmReport, VmView};

/// A start takes no longer: files are opened, and QEMU answers.
const STARTED_WITHIN_NS: u64 = 60_000_000_000;
/// Names that are kept at a time, whoever asks.
const NAMES: usize = 10_000;

/// The host that has a VM, and what an operator does who wants the VM on another one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnedElsewhere {
    /// Its owner, or the host that is starting it.
    pub host: HostName,
    /// What to do.
    pub advice: String,
}

/// VMs that hosts are starting, and since when. A new leader does not know them.
#[derive(Debug, Default)]
pub(crate) struct Starting(BTreeMap<VmName, (HostName, Moment)>);

impl Starting {
    /// Another host that is starting a VM; none: this one is, from now on.
    fn keep(&mut self, vm: &VmName, host: &HostName, now: Moment) -> Option<HostName> {
        self.0.retain(|_, (_, since)| now.since(*since) <= STARTED_WITHIN_NS);
        if let Some((other, _)) = self.0.get(vm).filter(|(other, _)| other != host) {
            return Some(other.clone());
        }
        if self.0.len() < NAMES {
            self.0.insert(vm.clone(), (host.clone(), now));
        }
        None
    }

    /// A host has started what it lists, unless that is what is left of an earlier copy.
    pub(super) fn end(&mut self, host: &HostName, listed: &BTreeMap<VmName, VmReport>) {
        let is_dead = |vm: &VmName| listed.get(vm).is_none_or(|vm| vm.run_state == RunState::Dead);
        self.0.retain(|vm, (by, _)| by != host || is_dead(vm));
    }
}

impl Fleet {
    /// Lets a host start a VM, or says why not.
    pub fn begin_start(
        &mut self,
        name: &VmName,
        host: &HostName,
        now: Moment,
    ) -> Option<OwnedElsewhere> {
        self.begin(now);
        let owned = self.vm(name).filter(|vm| !self.is_declared_dead(&vm.owner));
        let elsewhere = |host, advice| Some(OwnedElsewhere { host, advice });
        if let Some(vm) = owned.as_ref().filter(|vm| vm.owner != *host) {
            let connected = self.ownership.agents.contains_key(&vm.owner);
            return elsewhere(vm.owner.clone(), advice(vm, host, connected));
        }
        // Also one that is on no record, or on this host's.
        if let Some(other) = self.alive_beside(name, &[host]).cloned() {
            let advice = if self.unmanaged_copies(name).any(|host| *host == other) {
                "a QEMU of that name runs there, which its agent does not manage; if that is another VM with other \
                 disks, choose another name"
                    .to_owned()
            } else {
                format!(
                    "a copy of it runs there, or may; if it is not needed, on {other}: rackferry-agent vm destroy {name}"
                )
            };
            return elsewhere(other, advice);
        }
        if owned.is_some() {
            return None;
        }
        let other = self.ownership.starting.keep(name, host, self.now)?;
        let advice =
            format!("{other} is starting it; if it does not run there in a minute, try again");
        elsewhere(other, advice)
    }

    /// A host that was let start a VM has failed to.
    pub fn give_up_start(&mut self, name: &VmName, host: &HostName) {
        self.ownership.starting.0.retain(|vm, (by, _)| vm != name || by != host);
    }
}

fn advice(vm: &VmView, host: &HostName, connected: bool) -> String {
    let VmView { name, owner, .. } = vm;
    match vm.condition {
        _ if !connected => format!(
            "the agent of {owner} is not connected, and the VM may run there; if {owner} is dead for good: rackferry host \
             declare-dead {owner}"
        ),
        Condition::Dead => {
            format!("it is dead there; to start it here: rackferry vm forget {name}")
        }
        _ => format!("to move it here: rackferry migrate {name} --to {host}"),
    }
}
