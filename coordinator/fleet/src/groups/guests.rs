//! The guests of a group: their orders, their answers, and what is known of them.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{
    HostName, MigrationId, RunState, VmName,
    control::{GuestOrder, GuestReport, Order, Step, StepState},
};

use super::{
    Groups,
    absent::{self, has_ended},
    moves,
    suspension::{Answer, Sight},
};
use crate::{
    records::{Moment, SuspensionRecord, SuspensionStage},
    state::State,
};

/// A guest answers each second. An older answer says nothing of the present.
const FRESH_NS: u64 = 3_000_000_000;
/// Agents find a new leader within this; no time limit runs meanwhile.
const HANDOVER_NS: u64 = 10_000_000_000;
/// A domain that somebody else has moved is on record again within this, if it ever is.
const FOUND_NS: u64 = 8_000_000_000;

/// What has become of the current order of a guest.
#[derive(Debug)]
pub(super) struct Heard {
    /// Its last answer.
    state: Option<StepState>,
    /// When it last said that it is done; before that, when it was ordered first.
    at: Moment,
}

impl Groups {
    pub(super) fn order_guests(&mut self, state: &mut State, group: &str) {
        let Some(record) = state.store.suspensions().get(group) else { return };
        let guests = ordered(state, record);
        let mut orders = Vec::new();
        let all = self.heard.entry(group.to_owned()).or_default();
        for vm in guests {
            let Some(step) = record.step_for(&vm) else { continue };
            // The time runs also for a guest that is not on record, and so gets no order.
            let heard = all.entry(vm.clone()).or_insert(Heard { state: None, at: state.now });
            let Some(known) = state.store.vm(&vm) else { continue };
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
            state.tell(&host, Order::Guest(order));
        }
    }

    /// Takes the answer of a guest.
    pub(crate) fn guest_reported(
        &mut self,
        state: &State,
        host: &HostName,
        vm: &VmName,
        report: GuestReport,
    ) {
        let is_owner = state.store.vm(vm).is_some_and(|known| known.owner == *host);
        let mut records = state.store.suspensions().values();
        let record = records.find(|record| record.number == report.suspension);
        let record = record.filter(|one| is_owner && one.step_for(vm) == Some(report.step));
        let Some(group) = record.map(|record| &record.group) else { return };
        let Some(heard) = self.heard.get_mut(group).and_then(|all| all.get_mut(vm)) else {
            return;
        };
        let is_done = matches!(report.state, StepState::Done { .. });
        let was_stale = is_done && state.now.since(heard.at) > FRESH_NS;
        if was_stale || heard.state.as_ref() != Some(&report.state) {
            self.due.insert(group.clone());
        }
        *heard =
            Heard { state: Some(report.state), at: if is_done { state.now } else { heard.at } };
    }

    pub(super) fn sight(&self, state: &State, record: &SuspensionRecord) -> Sight {
        let since = match self.began {
            began if record.since < began => began.after(HANDOVER_NS),
            _ => record.since,
        };
        let members = ordered(state, record);
        let answers: BTreeMap<_, _> =
            members.iter().map(|vm| (vm.clone(), self.answer(state, record, vm))).collect();
        let under_way = |id: &MigrationId| {
            let one = state.store.migrations().get(id).filter(|one| one.is_ordered())?;
            let is_heard = !state.is_written_off(&one.source) && !state.is_written_off(&one.target);
            is_heard.then(|| (*id, (one.vm.clone(), true)))
        };
        let moves = match record.stage {
            SuspensionStage::At(Step::Prepare) => moves::moves_of(state, &members),
            _ => record.moves.iter().filter_map(under_way).collect(),
        };
        Sight {
            answers,
            moves,
            waited: state.now.since(since),
            limit: state.limits.groups.limit_ns,
        }
    }

    /// The guests whose answers to the current order are missing.
    pub(super) fn awaited(&self, state: &State, record: &SuspensionRecord) -> Vec<VmName> {
        ordered(state, record)
            .into_iter()
            .filter(|vm| self.answer(state, record, vm).is_open())
            .collect()
    }

    pub(super) fn answer(&self, state: &State, record: &SuspensionRecord, vm: &VmName) -> Answer {
        let heard = self.heard.get(&record.group).and_then(|all| all.get(vm));
        let (said, age) =
            heard.map_or((None, 0), |one| (one.state.as_ref(), state.now.since(one.at)));
        // These stages may take hours, in which a guest may stop answering.
        let ages =
            matches!(record.stage, SuspensionStage::At(Step::Prepare) | SuspensionStage::Moving);
        // A VM whose move was undone is paused for a moment.
        let is_paused = run_state_of(state, vm) == Some(RunState::Paused)
            && (age > FRESH_NS || record.stage == SuspensionStage::At(Step::Prepare));
        let owner = state.store.vm(vm).map(|vm| &vm.owner);
        let doubt = absent::doubt(state, vm).filter(|_| age > FOUND_NS);
        match (said, doubt, owner.filter(|owner| state.is_written_off(owner))) {
            (Some(StepState::Failed { why }), ..) => Answer::Failed(why.clone()),
            (Some(StepState::Done { address }), ..) if !ages || age <= FRESH_NS => {
                Answer::Done(address.clone())
            }
            _ if has_ended(state, vm) => Answer::Failed("the VM has ended".to_owned()),
            _ if is_paused => Answer::Failed("the VM is paused".to_owned()),
            (_, Some(doubt), _) => Answer::Failed(format!("the VM {doubt}")),
            (.., Some(host)) => Answer::Failed(format!("the agent of {host} is not connected")),
            (said, ..) => Answer::Open { is_busy: said == Some(&StepState::Busy), for_ns: age },
        }
    }
}

/// The suspension that has suspended a VM.
pub(super) fn suspension_of<'a>(state: &'a State, vm: &VmName) -> Option<&'a SuspensionRecord> {
    state.store.suspensions().values().find(|record| record.members.contains(vm))
}

/// The guests that take part in the current stage.
fn ordered(state: &State, record: &SuspensionRecord) -> BTreeSet<VmName> {
    match record.stage {
        SuspensionStage::At(Step::Prepare) => members_of(state, &record.group),
        _ => record.members.clone(),
    }
}

/// The VMs of a group, except those that are known to have ended.
pub(super) fn members_of(state: &State, group: &str) -> BTreeSet<VmName> {
    state.store.labelled(group).iter().filter(|vm| !has_ended(state, vm)).cloned().collect()
}

pub(super) fn run_state_of(state: &State, name: &VmName) -> Option<RunState> {
    Some(state.listed_vm(&state.store.vm(name)?.owner, name)?.run_state)
}
