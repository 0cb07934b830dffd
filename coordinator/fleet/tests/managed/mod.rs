//! Carriers, and a manager that fails, forgets and lies.

mod attempts;
mod carriers;
mod dedup_domains;
mod harm;
mod hosts;
mod preparations;
mod rules;
mod savings;

use std::collections::BTreeMap;

use rackferry_fleet::{EvacuationId, EvacuationState, HostName, Limits, log_version};
use rackferry_model::manager::{
    Listing, ManagedHost, ManagedHostState, ManagedMigration, ManagedMigrationState as Its,
    ManagedVm, ManagedVmState as Vm, ManagerAnswer, ManagerCall, ManagerError, VmStatus,
};
use rackferry_model::rules::{RuleBook, VmRules};

use crate::common::{Desk, MIB, SECOND, request};

/// A fleet with a played manager.
struct Cloud {
    desk: Desk,
    hosts: Vec<ManagedHost>,
    vms: Vec<ManagedVm>,
    migrations: BTreeMap<String, Vec<ManagedMigration>>,
    /// What a start call makes of its migration and its VM.
    result: (Its, Vm),
    fails: fn(&ManagerCall) -> bool,
    /// It vetoes targets whose names do not begin with this.
    accepted: &'static str,
    /// In the place of `result`, for a start call with this number; whether its VM leaves.
    mishap: fn(usize) -> Option<(Its, Vm, bool)>,
    refuses: fn(&str) -> Option<ManagerError>,
    /// The rules that every VM has.
    rules: VmRules,
    gaps: Vec<String>,
    /// The hosts that it does not accept are in another cell.
    has_cells: bool,
    /// It takes the last host that it is offered.
    chooses: bool,
    offered: Vec<HostName>,
    starts: usize,
    cancels: usize,
}

impl Cloud {
    fn new(vms: usize, result: (Its, Vm)) -> Self {
        Self::with(Limits { manager_per_host: 1, ..Limits::default() }, vms, result)
    }

    fn with(limits: Limits, vms: usize, result: (Its, Vm)) -> Self {
        let mut desk = Desk::with(limits);
        desk.fleet.set_log_version(log_version::MANAGERS);
        let hosts = ["a1", "b1", "b2", "b3"].map(|host| {
            desk.connect(host, &host[..1], "boot", vec![]);
            ManagedHost {
                name: host.into(),
                state: ManagedHostState::Enabled,
                is_down: false,
                arriving: vec![],
                leaving: vec![],
            }
        });
        let vm = |n| ManagedVm {
            name: format!("v{n}").as_str().into(),
            uuid: format!("u{n}"),
            host: "a1".into(),
            memory_bytes: 50 * MIB,
            state: Vm::Running,
            advice: "mend it".into(),
            project: None,
        };
        let mut cloud = Self {
            desk,
            hosts: hosts.into(),
            vms: (0..vms).map(vm).collect(),
            migrations: BTreeMap::new(),
            result,
            fails: |_| false,
            accepted: "",
            mishap: |_| None,
            refuses: |_| None,
            rules: VmRules::default(),
            gaps: vec![],
            has_cells: false,
            chooses: false,
            offered: vec![],
            starts: 0,
            cancels: 0,
        };
        cloud.pass(1);
        cloud
    }

    fn pass(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.desk.pass(SECOND);
            let tasks = self.desk.ask(|fleet, now, out| fleet.manager_tasks(now, out));
            for task in tasks {
                let answer = self.answer(&task.call);
                self.desk.ask(|fleet, now, out| fleet.manager_answered(&task, answer, now, out));
            }
        }
    }

    fn answer(&mut self, call: &ManagerCall) -> Result<ManagerAnswer, ManagerError> {
        match call {
            _ if (self.fails)(call) => return Err(ManagerError::Unknown("timed out".into())),
            ManagerCall::List(_) => {
                let (hosts, vms) = (self.hosts.clone(), self.vms.clone());
                return Ok(ManagerAnswer::Listing(Listing { hosts, vms }));
            }
            ManagerCall::Status { uuid } => {
                let vm = self.vms.iter().find(|vm| vm.uuid == *uuid).cloned();
                let migrations = self.migrations.get(uuid).cloned().unwrap_or_default();
                return Ok(ManagerAnswer::Status(VmStatus { vm, migrations }));
            }
            ManagerCall::Disable { host, disabled } => {
                self.hosts.iter_mut().find(|it| it.name == *host).unwrap().state =
                    if *disabled { ManagedHostState::Cordoned } else { ManagedHostState::Enabled };
            }
            ManagerCall::Rules { .. } => {
                let vms = self.vms.iter().map(|vm| (vm.name.clone(), self.rules.clone())).collect();
                return Ok(ManagerAnswer::Rules(RuleBook { vms, gaps: self.gaps.clone() }));
            }
            ManagerCall::Start { uuid, target, or_any_of, .. } => {
                self.starts += 1;
                self.offered.clone_from(or_any_of);
                let chosen = or_any_of.last().filter(|_| self.chooses);
                let target = chosen.unwrap_or(target);
                if self.has_cells && !target.as_str().starts_with(self.accepted) {
                    return Err(ManagerError::Apart("no such host".into()));
                }
                (self.refuses)(uuid).map_or(Ok(()), Err)?;
                let vm = self.vms.iter_mut().find(|vm| vm.uuid == *uuid).unwrap();
                let (id, state) = (
                    self.starts.to_string(),
                    if target.as_str().starts_with(self.accepted) {
                        self.result.0
                    } else {
                        Its::Vetoed
                    },
                );
                let usual = (state, self.result.1, state == Its::Completed);
                let (state, vm_state, leaves) = (self.mishap)(self.starts).unwrap_or(usual);
                vm.state = vm_state;
                if leaves {
                    vm.host = target.clone();
                }
                let its = ManagedMigration { id, state, reason: String::new() };
                self.migrations.entry(uuid.clone()).or_default().push(its);
                if chosen.is_some() {
                    return Ok(ManagerAnswer::Chooses);
                }
            }
            ManagerCall::Cancel { .. } => self.cancels += 1,
        }
        Ok(ManagerAnswer::Done)
    }

    fn evacuate(&mut self, seconds: u32) -> EvacuationId {
        let id = self.desk.evacuate("a", "b");
        self.pass(seconds);
        id
    }

    fn has_ended(&self, id: EvacuationId) -> bool {
        self.desk.evacuation(id).record.ended.is_some()
    }

    /// Its state, and how many VMs are done, failed and uncertain.
    fn outcome(&self, id: EvacuationId) -> (EvacuationState, [u32; 3]) {
        let view = self.desk.evacuation(id);
        (view.state, [view.totals.done, view.totals.failed, view.totals.uncertain])
    }

    fn is_reported_empty(&mut self) -> bool {
        let id = self.desk.try_evacuate(&request("a", "b"));
        self.pass(30);
        id.is_ok_and(|id| self.desk.state(id) == EvacuationState::Done)
    }
}

const WORKS: (Its, Vm) = (Its::Completed, Vm::Running);
