//! Restarts of the VMs of a dead host (decision 70). The caller carries out [`RecoveryTask`]s.
//!
//! **Invariant:** a VM is started only after its host is declared dead, and on a second host only
//! after the first one has refused its last order, or is declared dead too.

pub(crate) mod autostart;
mod fencing;
mod restarts;
mod round;
mod saved;
pub(crate) mod unheard;
pub(crate) mod unwatched;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rackferry_model::{Connection, HostName, MigrationId, VmName};

use crate::{
    ownership::Ownership,
    protection::Protector,
    records::{Moment, Recovery, RecoveryStage, SavedDefinition},
    state::State,
};

pub(crate) use fencing::recover;
pub(crate) use round::rank;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryTask {
    pub host: HostName,
    /// None for fencing.
    pub connection: Option<Connection>,
    pub step: RecoveryStep,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecoveryStep {
    /// Powers the host off for the recovery that began at this moment.
    Fence(Moment),
    /// Asks for the definitions that no longer have these digests. Without any, it asks for a report
    /// of the host.
    Save(BTreeMap<VmName, String>),
    Start {
        vm: VmName,
        uuid: Option<String>,
        from: HostName,
        spec: String,
        packed: String,
        /// The VM boots from the disks that this pair has left on the host.
        copy: Option<MigrationId>,
        is_repeated: bool,
        /// The domain may have other disks than `packed` names, so it must not boot by that.
        is_unwatched: bool,
        /// This host may run the domain, so it must not boot unless its disks rule that out.
        unheard: Option<HostName>,
        /// So many QEMUs that do not run it may have its disks open.
        stopped_copies: usize,
    },
    Remove {
        vm: VmName,
        uuid: Option<String>,
        /// No other host has, or may have, a QEMU of the VM.
        runs_nowhere_else: bool,
        /// The recovery began at least so long ago.
        age_ms: u64,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecoveryAnswer {
    Done,
    /// The VM was started, and its operator should know this.
    Warned(String),
    Saved(BTreeMap<VmName, SavedDefinition>),
    /// Nothing was done.
    Refused(String),
    /// Nothing was done, because a disk is locked.
    Locked(String),
    /// Nothing was done, because a disk does not answer, as while NFS recalls a delegation.
    Hung(String),
    Unknown(String),
}

#[derive(Debug, Default)]
pub(crate) struct Recoverer {
    pub(crate) saver: saved::Saver,
    /// Unanswered tasks other than saving: one per host.
    open: BTreeMap<HostName, RecoveryTask>,
    /// Hosts that were asked for definitions, and have not answered.
    saving: BTreeSet<HostName>,
    /// When a removal has last failed there.
    rests: BTreeMap<HostName, Moment>,
    /// The locks that open restarts have found.
    locked: BTreeMap<VmName, round::Lock>,
    roll_call: unheard::RollCall,
    outage: Moment,
}

impl Recoverer {
    /// Each must be [answered](Self::answered).
    pub(crate) fn tasks(
        &mut self,
        state: &mut State,
        ownership: &mut Ownership,
        protector: &mut Protector,
    ) -> Vec<RecoveryTask> {
        fencing::apply_policy(state, &mut self.outage);
        self.rests.retain(|_, at| state.now.since(*at) < restarts::REST_NS);
        let mut tasks = self.saver.tasks(state, &mut self.saving);
        let before: BTreeSet<_> = self.open.keys().cloned().collect();
        let hosts = state.store.hosts().values();
        let all: Vec<_> =
            hosts.filter_map(|it| Some((it.name.clone(), it.recovery.clone()?))).collect();
        let mut fenced = Vec::new();
        for (host, recovery) in all {
            match recovery.stage {
                RecoveryStage::Fencing if !fencing::may_fence(state, &host, recovery.since) => {}
                RecoveryStage::Fencing => {
                    self.order(state, &host, RecoveryStep::Fence(recovery.since))
                }
                RecoveryStage::Fenced => fenced.push((host, recovery)),
                _ => self.remove_old_copies(state, &host, &recovery),
            }
        }
        tasks.extend(self.ask_for_reports(state, &fenced));
        self.restart(state, ownership, protector, &fenced);
        tasks.extend(self.open.values().filter(|task| !before.contains(&task.host)).cloned());
        tasks
    }

    /// The questions to other hosts while a domain of a dead one is to be restarted.
    fn ask_for_reports(
        &mut self,
        state: &State,
        fenced: &[(HostName, Arc<Recovery>)],
    ) -> Vec<RecoveryTask> {
        fenced.iter().for_each(|(_, recovery)| self.roll_call.note_death(state, recovery.since));
        let mut restarts = fenced.iter().flat_map(|(_, recovery)| recovery.restarts.values());
        let mut tasks = Vec::new();
        if restarts.any(|it| it.uuid.is_some() && !it.is_over()) {
            for host in self.roll_call.due(state) {
                if self.saving.insert(host.clone()) {
                    self.roll_call.ask(state, &host);
                    let (connection, none) = (state.connection_of(&host), BTreeMap::new());
                    tasks.push(RecoveryTask { host, connection, step: RecoveryStep::Save(none) });
                }
            }
        }
        tasks
    }

    /// Does nothing while the host has another task.
    fn order(&mut self, state: &State, host: &HostName, step: RecoveryStep) {
        let task = RecoveryTask { host: host.clone(), connection: state.connection_of(host), step };
        self.open.entry(host.clone()).or_insert(task);
    }

    pub(crate) fn answered(
        &mut self,
        state: &mut State,
        ownership: &mut Ownership,
        task: &RecoveryTask,
        answer: RecoveryAnswer,
    ) {
        let host = &task.host;
        match &task.step {
            RecoveryStep::Save(asked) => {
                self.saving.remove(host);
                self.roll_call.end(host, matches!(answer, RecoveryAnswer::Saved(_)));
                return saved::store(state, task, asked, answer);
            }
            // The task is of an earlier term, and this one may have repeated the order.
            _ if self.open.get(host) != Some(task) => return,
            RecoveryStep::Fence(since) => {
                self.roll_call.note_death(state, state.now);
                fencing::answered(state, host, *since, answer);
            }
            RecoveryStep::Start { vm, from, .. } => {
                if matches!(answer, RecoveryAnswer::Locked(_) | RecoveryAnswer::Hung(_)) {
                    let hangs = matches!(answer, RecoveryAnswer::Hung(_));
                    let lock = self.locked.entry(vm.clone()).or_default();
                    (lock.at, lock.host) = (state.now, (!hangs).then(|| host.clone()));
                    *lock.hangs.entry(host.clone()).or_default() += u32::from(hangs);
                }
                restarts::answered(state, ownership, vm, from, host, answer)
            }
            RecoveryStep::Remove { vm, .. } => self.removed(state, host, vm, answer),
        }
        self.open.remove(host);
    }
}

pub(crate) fn of<'a>(state: &'a State, host: &HostName) -> Option<&'a Recovery> {
    state.store.host(host)?.recovery.as_deref()
}

fn change(state: &mut State, host: &HostName, change: impl FnOnce(&mut Recovery)) {
    state.store.change_host(host, |host| {
        if let Some(recovery) = &mut host.recovery {
            change(Arc::make_mut(recovery));
        }
    });
}
