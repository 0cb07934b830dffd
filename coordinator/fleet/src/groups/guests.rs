//! The guests of a group: their orders, their answers, and what is known of them.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::control::{GuestOrder, GuestReport, Step, StepState};

use super::suspension::{Answer, Sight};
use super::{SuspensionRecord, SuspensionStage};
use crate::{Fleet, HostName, MigrationId, Moment, Order, RunState, Standing, VmName};

/// A guest answers each second. An older answer says nothing of the present.
const FRESH_NS: u64 = 3_000_000_000;
/// Agents find a new leader within this; no time limit runs meanwhile.
const HANDOVER_NS: u64 = 10_000_000_000;

/// What has become of the current order of a guest.
#[derive(Debug)]
pub(super) struct Heard {
    /// Its last answer.
    state: Option<StepState>,
    /// When it last said that it is done; before that, when it was ordered first.
    at: Moment,
}

impl Fleet {
    /// The suspension that has suspended a VM.
    pub(super) fn suspension_of(&self, vm: &VmName) -> Option<&SuspensionRecord> {
        self.store.suspensions().values().find(|record| record.members.contains(vm))
    }

    pub(super) fn order_guests(&mut self, group: &str) {
        let Some(record) = self.store.suspensions().get(group) else { return };
        let (guests, mut orders) = (self.ordered(record), Vec::new());
        let all = self.groups.heard.entry(group.to_owned()).or_default();
        for vm in guests {
            let (Some(known), Some(step)) = (self.store.vms().get(&vm), record.step_for(&vm))
            else {
                continue;
            };
            let heard = all.entry(vm.clone()).or_insert(Heard { state: None, at: self.now });
            // A guest that works again has no lease to renew, and tables are large.
            let has_ended = !matches!(heard.state, None | Some(StepState::Busy));
            if has_ended && matches!(step, Step::Resume | Step::Cancel) {
                continue;
            }
            let table =
                if step == Step::Resume { record.table.clone() } else { Default::default() };
            orders.push((
                known.owner.clone(),
                GuestOrder { vm, suspension: record.number, step, table },
            ));
        }
        for (host, order) in orders {
            self.tell(&host, Order::Guest(order));
        }
    }

    /// Takes the answer of a guest.
    pub(crate) fn guest_reported(&mut self, host: &HostName, vm: &VmName, report: GuestReport) {
        let is_owner = self.store.vms().get(vm).is_some_and(|known| known.owner == *host);
        let mut records = self.store.suspensions().values();
        let record = records.find(|record| record.number == report.suspension);
        let record = record.filter(|one| is_owner && one.step_for(vm) == Some(report.step));
        let Some(group) = record.map(|record| &record.group) else { return };
        let Some(heard) = self.groups.heard.get_mut(group).and_then(|all| all.get_mut(vm)) else {
            return;
        };
        let is_done = matches!(report.state, StepState::Done { .. });
        let was_stale = is_done && self.now.since(heard.at) > FRESH_NS;
        if was_stale || heard.state.as_ref() != Some(&report.state) {
            self.groups.due.insert(group.clone());
        }
        *heard = Heard { state: Some(report.state), at: if is_done { self.now } else { heard.at } };
    }

    /// The guests that take part in the current stage.
    fn ordered(&self, record: &SuspensionRecord) -> BTreeSet<VmName> {
        match record.stage {
            SuspensionStage::At(Step::Prepare) => self.members_of(&record.group),
            _ => record.members.clone(),
        }
    }

    /// The VMs of a group, except those that are known to have ended.
    pub(super) fn members_of(&self, group: &str) -> BTreeSet<VmName> {
        self.store.labelled(group).iter().filter(|vm| !self.has_ended(vm)).cloned().collect()
    }

    fn has_ended(&self, name: &VmName) -> bool {
        let Some(vm) = self.store.vms().get(name) else { return true };
        match self.run_state_of(name) {
            // A migration may still find another copy.
            Some(state) => state == RunState::Dead && vm.standing == Standing::Stable,
            None => self.is_lost_with_its_host(vm),
        }
    }

    pub(super) fn run_state_of(&self, name: &VmName) -> Option<RunState> {
        Some(self.listed_vm(&self.store.vms().get(name)?.owner, name)?.run_state)
    }

    /// A host has been silent for so long that nothing waits for it.
    fn is_written_off(&self, host: &HostName) -> bool {
        self.silent_for(host).is_some_and(|ns| ns > self.limits.host_silence_timeout_ns)
    }

    pub(super) fn sight(&self, record: &SuspensionRecord) -> Sight {
        let since = match self.groups.began {
            began if record.since < began => Moment(began.0.saturating_add(HANDOVER_NS)),
            _ => record.since,
        };
        let members = self.ordered(record);
        let answers: BTreeMap<_, _> =
            members.iter().map(|vm| (vm.clone(), self.answer(record, vm))).collect();
        let under_way = |id: &MigrationId| {
            let one = self.store.migrations().get(id).filter(|one| one.is_ordered())?;
            let is_heard = !self.is_written_off(&one.source) && !self.is_written_off(&one.target);
            is_heard.then(|| (*id, (one.vm.clone(), true)))
        };
        let moves = match record.stage {
            SuspensionStage::At(Step::Prepare) => self.moves_of(&members),
            _ => record.moves.iter().filter_map(under_way).collect(),
        };
        Sight { answers, moves, waited: self.now.since(since), limit: self.limits.groups.limit_ns }
    }

    /// The guests whose answers to the current order are missing.
    pub(super) fn awaited(&self, record: &SuspensionRecord) -> Vec<VmName> {
        self.ordered(record).into_iter().filter(|vm| self.answer(record, vm).is_open()).collect()
    }

    pub(super) fn answer(&self, record: &SuspensionRecord, vm: &VmName) -> Answer {
        let heard = self.groups.heard.get(&record.group).and_then(|all| all.get(vm));
        let (state, age) =
            heard.map_or((None, 0), |one| (one.state.as_ref(), self.now.since(one.at)));
        // These stages may take hours, in which a guest may stop answering.
        let ages =
            matches!(record.stage, SuspensionStage::At(Step::Prepare) | SuspensionStage::Moving);
        // A VM whose move was undone is paused for a moment.
        let is_paused = self.run_state_of(vm) == Some(RunState::Paused)
            && (age > FRESH_NS || record.stage == SuspensionStage::At(Step::Prepare));
        let owner = self.store.vms().get(vm).map(|vm| &vm.owner);
        match (state, owner.filter(|owner| self.is_written_off(owner))) {
            (Some(StepState::Failed { why }), _) => Answer::Failed(why.clone()),
            (Some(StepState::Done { address }), _) if !ages || age <= FRESH_NS => {
                Answer::Done(address.clone())
            }
            _ if self.has_ended(vm) => Answer::Failed("the VM has ended".to_owned()),
            _ if is_paused => Answer::Failed("the VM is paused".to_owned()),
            (_, Some(host)) => Answer::Failed(format!("the agent of {host} is not connected")),
            (state, None) => Answer::Open { is_busy: state == Some(&StepState::Busy), for_ns: age },
        }
    }
}
