//! Migrations that a manager makes (decision 73). The manager owns their VMs: the log has only the
//! intention, and the fleet follows what the manager and the agents report.
//!
//! Invariants:
//! 1. At most one start call of an attempt reaches the manager, whichever coordinator leads.
//! 2. An attempt ends as moved only if the manager has its VM at the target, and the source's agent,
//!    if it is connected, sees no QEMU of it.
//! 3. A VM that has left its source and is not well ends as lost, never as moved.
//! 4. The manager is not asked for a migration that is known to escape a link limit.

mod carriers;
mod delegation;
mod listing;
mod pace;
mod rules;
mod savings;
mod verdict;
mod vetoes;

use rackferry_model::carrier::CarrierReport;
use rackferry_model::manager::{ManagerAnswer, ManagerCall, ManagerError};
use rackferry_model::{End, HostName, MigrationId, VmName};

use self::{carriers::Carriers, delegation::Delegations, listing::Lister, rules::RuleReader};
use crate::records::{Delegation, MigrationRecord, Stage, Store, log_version};
use crate::scheduling::Scheduling;
use crate::state::State;

const SECOND_NS: u64 = 1_000_000_000;

type Answer = Result<ManagerAnswer, ManagerError>;

/// A call to the manager. Each must be answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManagerTask {
    pub call: ManagerCall,
    pub migration: Option<MigrationId>,
    /// When the leader began that has made it.
    leader: crate::records::Moment,
}

#[derive(Debug, Default)]
pub(crate) struct Managed {
    /// Every coordinator reads the records of such migrations. Once true it stays so, because the
    /// manager's VMs are listed long before there is such a record.
    is_readable: bool,
    lister: Lister,
    rules: RuleReader,
    delegations: Delegations,
    carriers: Carriers,
}

impl Managed {
    pub(crate) fn new(store: &Store) -> Self {
        Self {
            is_readable: store.migrations().values().any(|it| it.managed.is_some()),
            ..Self::default()
        }
    }

    pub(crate) const fn begin_when_readable(&mut self, state: &State) {
        self.is_readable |= state.log_version >= log_version::MANAGERS;
    }

    pub(crate) fn want_listing(&mut self, state: &State) {
        self.lister.want(state.now);
    }

    pub(crate) const fn awaits_listing(&self) -> bool {
        self.lister.wanted.is_some()
    }

    pub(crate) fn want_rules(&mut self, state: &State, vms: &[VmName]) {
        self.rules.want(state, vms);
    }

    pub(crate) fn awaits_rules(&self) -> bool {
        self.rules.is_awaited()
    }

    pub(crate) fn tasks(&mut self, state: &mut State) -> Vec<ManagerTask> {
        if !self.is_readable {
            let why = "a coordinator is of an earlier version, or does not answer";
            state.manager.listed = Some(Err(why.to_owned()));
            return Vec::new();
        }
        let leader = state.reports.began;
        let mut tasks = Vec::new();
        tasks.extend(self.lister.calls(state).into_iter().map(|call| ManagerTask {
            call,
            migration: None,
            leader,
        }));
        tasks.extend(self.rules.call(state).map(|call| ManagerTask {
            call,
            migration: None,
            leader,
        }));
        let calls = self.delegations.calls(state).into_iter();
        tasks.extend(calls.map(|(id, call)| ManagerTask { call, migration: Some(id), leader }));
        tasks
    }

    pub(crate) fn answered(&mut self, state: &mut State, task: &ManagerTask, answer: Answer) {
        match task.migration {
            _ if task.leader != state.reports.began => {}
            Some(id) => {
                if let (ManagerCall::Status { uuid }, Ok(ManagerAnswer::Status(status))) =
                    (&task.call, &answer)
                {
                    self.lister.see_vm(state, uuid, status.vm.clone());
                }
                vetoes::hear(state, id, &task.call, &answer);
                self.delegations.answered(state, id, &task.call, answer);
                // The cause may be that the source is down, which the next attempts must know.
                if has_failed(state, id) {
                    self.lister.hurry();
                }
            }
            None if matches!(task.call, ManagerCall::Rules { .. }) => {
                self.rules.answered(state, answer)
            }
            None => {
                self.lister.answered(state, &task.call, answer);
                verdict::revise(state);
            }
        }
    }

    pub(crate) fn carrier_reported(
        &mut self,
        state: &mut State,
        scheduling: &mut Scheduling,
        host: &HostName,
        mut report: CarrierReport,
    ) {
        if !self.is_readable {
            report.vms.clear();
        }
        for vm in report.vms.iter().filter(|vm| vm.migration.is_none() && vm.outcome.is_none()) {
            if state.manager.by_uuid(&vm.uuid).is_some_and(|it| it.host == *host) {
                vetoes::follow_choice(state, &vm.uuid, &vm.target);
            }
        }
        if self.carriers.reported(state, scheduling, host, report) {
            self.lister.hurry();
        }
    }

    pub(crate) fn tick(&mut self, state: &mut State) {
        if self.is_readable {
            self.carriers.tick(state);
        }
        if state.limits.manager_per_host == 0 {
            Delegations::end_all(state);
        }
    }
}

fn has_failed(state: &State, id: MigrationId) -> bool {
    let stage = state.store.migration(id).map(|it| &it.stage);
    matches!(stage, Some(Stage::Ended { end: End::RolledBack, .. }))
}

fn under_way(state: &State) -> impl Iterator<Item = (&MigrationRecord, &Delegation)> {
    state.store.index().begun().filter_map(|id| match state.store.migration(id)? {
        record @ MigrationRecord { stage: Stage::Managed(delegation), .. } => {
            Some((record, delegation))
        }
        _ => None,
    })
}
