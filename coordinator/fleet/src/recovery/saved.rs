//! Keeps the saved definitions of VMs current.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rackferry_model::{HostName, VmName};

use super::{RecoveryAnswer, RecoveryStep, RecoveryTask, unwatched};
use crate::{
    protection::can_protect,
    state::{Signal, State},
};

/// Agents do not see every change, and older ones name none. So each host is asked once in so many
/// ticks.
const EVERY_TICKS: u32 = 30;

#[derive(Debug, Default)]
pub(crate) struct Saver {
    due: BTreeSet<VmName>,
    tick: u32,
}

impl Saver {
    pub(crate) fn hear(&mut self, state: &State, signal: &Signal) {
        match signal {
            Signal::VmReported(vm) => _ = self.due.insert(vm.clone()),
            Signal::Listed { host, hello: true } => self.add(state, host),
            _ => {}
        }
    }

    pub(crate) fn ask_for(&mut self, state: &State, vms: Vec<VmName>) {
        self.due.extend(vms.into_iter().filter(|vm| !state.store.is_managed(vm)));
    }

    pub(crate) fn tick(&mut self, state: &State) {
        let tick = (self.tick + 1) % EVERY_TICKS;
        let hosts = state.store.hosts().values().filter(|host| host.id.0 % EVERY_TICKS == tick);
        hosts.for_each(|host| self.add(state, &host.name));
        self.tick = tick;
    }

    fn add(&mut self, state: &State, host: &HostName) {
        self.due.extend(
            state.store.index().vms_of_host(host).filter(|vm| !state.store.is_managed(vm)).cloned(),
        );
    }

    pub(super) fn tasks(
        &mut self,
        state: &State,
        busy: &mut BTreeSet<HostName>,
    ) -> Vec<RecoveryTask> {
        let mut asked: BTreeMap<&HostName, BTreeMap<_, _>> = BTreeMap::new();
        self.due.retain(|name| {
            let vm = state.store.vm(name).filter(|vm| can_protect(state, &vm.owner));
            let Some(vm) = vm else { return false };
            let waits = busy.contains(&vm.owner) || vm.standing.migration().is_some();
            if !waits {
                let digest = vm.saved.as_ref().map(|saved| saved.digest.clone());
                asked
                    .entry(&vm.owner)
                    .or_default()
                    .insert(name.clone(), digest.unwrap_or_default());
            }
            waits
        });
        let task = |(host, vms): (&HostName, _)| {
            busy.insert(host.clone());
            let connection = state.connection_of(host);
            let step = RecoveryStep::Save(vms);
            RecoveryTask { host: host.clone(), connection, step }
        };
        asked.into_iter().map(task).collect()
    }
}

pub(super) fn store(
    state: &mut State,
    task: &RecoveryTask,
    asked: &BTreeMap<VmName, String>,
    answer: RecoveryAnswer,
) {
    // Else they are asked for in the next round.
    let RecoveryAnswer::Saved(all) = answer else { return };
    let host = &task.host;
    // Its agent may have ended since it has answered.
    let is_late = state.connection_of(host) != task.connection;
    for (name, saved) in all.into_iter().filter(|(name, _)| asked.contains_key(name)) {
        if state.store.vm(&name).is_some_and(|vm| vm.owner == *host) {
            state.store.change_vm(&name, |vm| vm.saved = Some(Arc::new(saved)));
            if is_late {
                unwatched::doubt(state, &name);
            }
        }
    }
}
