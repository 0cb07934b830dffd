//! Groups of VMs whose applications are suspended while members move (docs/groups.md).
//!
//! Invariants: no VM of a group loses its devices while a member is connected to it; and every
//! suspension ends. Each stage is durable before its orders leave, has a time limit, and its orders
//! are repeated until it ends, so any leader can continue. Who owns a VM is decided by its own
//! migration, as for any other.

mod absent;
mod guests;
pub(crate) mod moves;
mod suspension;

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::{Action, HostName, RunState, VmName, control::Step};

use self::{
    absent::Doubt,
    guests::Heard,
    suspension::{Answer, Next, Sight},
};
use crate::{
    ownership::reconcile::give_up,
    records::{Moment, Record, SuspensionRecord, SuspensionStage, Topology, log_version},
    refusal::Refusal,
    state::{Signal, State},
};

/// A guest that takes longer to rejoin its group is named as a problem.
const SLOW_NS: u64 = 10_000_000_000;
/// A cluster that begins anew knows a VM only when its agent has connected. So long a new leader
/// remembers unknown ones as apart.
const UNKNOWN_NS: u64 = 600_000_000_000;

/// What a leader has heard from guests. The next one asks again.
#[derive(Debug)]
pub(crate) struct Groups {
    began: Moment,
    /// By group, for its current stage.
    heard: BTreeMap<String, BTreeMap<VmName, Heard>>,
    /// Groups of which something was heard in this turn.
    due: BTreeSet<String>,
}

impl Groups {
    pub(crate) const fn new(now: Moment) -> Self {
        Self { began: now, heard: BTreeMap::new(), due: BTreeSet::new() }
    }

    /// Refuses the first inventory with groups while a coordinator could not read what follows from
    /// it.
    pub(crate) fn may_import(state: &State, topology: &Topology) -> Result<(), Refusal> {
        let has_groups = |topology: &Topology| !topology.suspend_groups.is_empty();
        let is_first = has_groups(topology) && !state.topology().is_some_and(has_groups);
        let is_readable = state.log_version >= log_version::GROUPS;
        if is_first && !is_readable { Err(Refusal::OlderCoordinator) } else { Ok(()) }
    }

    /// VMs that have not rejoined their groups, or keep them waiting for that; each with its host,
    /// and the reason.
    pub(crate) fn vms_apart(&self, state: &State) -> Vec<(VmName, HostName, String)> {
        let mut all = Vec::new();
        for record in state.store.suspensions().values() {
            let mut apart = record.apart.clone();
            if let SuspensionStage::At(step @ (Step::Reopen | Step::Resume)) = record.stage
                && state.now.since(record.since) > SLOW_NS
            {
                let why = format!("the group is suspended until it has done {step}");
                apart.extend(self.awaited(state, record).into_iter().map(|vm| (vm, why.clone())));
            }
            all.extend(apart.into_iter().filter_map(|(vm, why)| {
                let why = format!("VM {vm} has not rejoined its group {}: {why}", record.group);
                Some((vm.clone(), state.store.vm(&vm)?.owner.clone(), why))
            }));
        }
        all
    }

    /// A move has begun or is over: its group may go on at the end of the turn.
    pub(crate) fn hear(&mut self, state: &State, signal: &Signal) {
        let vm = match signal {
            Signal::SourceStarted(vm) => vm,
            Signal::Settled(migration) | Signal::Ended { migration, .. } => &migration.vm,
            _ => return,
        };
        self.due.extend(suspend_group_of(state, vm).cloned());
    }

    pub(crate) fn advance_due_groups(&mut self, state: &mut State) {
        for group in std::mem::take(&mut self.due) {
            self.advance(state, &group);
        }
    }

    /// Time has passed: limits may have, and orders are repeated.
    pub(crate) fn watch_groups(&mut self, state: &mut State) {
        let moving = state.store.index().begun().filter_map(|id| state.store.migration(id));
        let mut groups: BTreeSet<String> =
            moving.filter_map(|one| suspend_group_of(state, &one.vm).cloned()).collect();
        groups.extend(state.store.suspensions().keys().cloned());
        for group in groups {
            if !self.advance(state, &group) {
                self.order_guests(state, &group);
            }
        }
    }

    /// Takes a group through all stages that are over. True if there was one.
    fn advance(&mut self, state: &mut State, group: &str) -> bool {
        let fresh = SuspensionRecord { group: group.to_owned(), ..SuspensionRecord::default() };
        let record = state.store.suspensions().get(group).unwrap_or(&fresh);
        if record.stage == SuspensionStage::Over {
            return self.open(state, record.clone());
        }
        let sight = self.sight(state, record);
        let Some(Next { stage, failure }) = next_stage(state, record, &sight) else { return false };
        let mut record = record.clone();
        let before = record.stage;
        let planned = record.moves.clone();
        record.enter(stage, &sight, state.now);
        record.failure = failure.clone().or(record.failure);
        tell_of_stage(state, &record, before, failure.as_deref());
        self.put_suspension(state, record);
        // Those that are not waited for any more, too: their sources may come back.
        let moves = planned.into_iter().chain(sight.moves.into_keys());
        for id in moves.collect::<BTreeSet<_>>() {
            match (&failure, stage) {
                (Some(why), _) => {
                    give_up(state, id, &format!("suspension of group {group}: {why}"))
                }
                (None, SuspensionStage::Moving) => moves::let_move(state, id),
                (None, SuspensionStage::At(Step::Reopen)) => {
                    give_up(state, id, &format!("group {group} could not wait for it any longer"));
                }
                (None, _) => {}
            }
        }
        if stage != SuspensionStage::Over {
            self.advance(state, group);
        }
        true
    }

    /// Begins a suspension if a VM of the group moves, or one can be fetched back.
    fn open(&mut self, state: &mut State, mut record: SuspensionRecord) -> bool {
        let members = guests::members_of(state, &record.group);
        let known = record.apart.len();
        let is_early = state.now.since(self.began) < UNKNOWN_NS;
        let may_return =
            |vm: &VmName| members.contains(vm) || is_early && !state.store.vms().contains_key(vm);
        record.apart.retain(|vm, _| may_return(vm));
        record.left_out.retain(may_return);
        let runs = |vm| guests::run_state_of(state, vm) == Some(RunState::Running);
        let repairs = record.is_repair_due(state.now)
            && record.apart.keys().any(runs)
            && !planted!(state, ApartForgotten);
        // Labels may have changed in the middle of a suspension.
        let is_taken = |vm| guests::suspension_of(state, vm).is_some();
        let opens = (repairs || !moves::moves_of(state, &members).is_empty())
            && !members.iter().any(is_taken);
        if opens {
            record.number = state.store.next_suspension();
            (record.stage, record.since) = (SuspensionStage::At(Step::Prepare), state.now);
            tell_of_stage(state, &record, SuspensionStage::Over, None);
        }
        if opens || record.apart.len() != known {
            self.put_suspension(state, record);
        }
        opens
    }

    fn put_suspension(&mut self, state: &mut State, record: SuspensionRecord) {
        let group = record.group.clone();
        // While VMs move, guests get the same order as before.
        if record.stage != SuspensionStage::Moving {
            self.heard.remove(&group);
        }
        if record.is_settled() {
            return state.store.remove_suspension(&group);
        }
        state.store.put(Record::Suspension(Box::new(record)));
        self.order_guests(state, &group);
    }
}

/// The group that is suspended when this VM moves.
pub(crate) fn suspend_group_of<'a>(state: &'a State, vm: &VmName) -> Option<&'a String> {
    state.topology()?.suspend_groups.get(vm)
}

/// The stage of the suspension of a VM's group, if there is one.
pub(crate) fn group_stage(state: &State, vm: &VmName) -> Option<String> {
    match state.store.suspensions().get(suspend_group_of(state, vm)?)?.stage {
        SuspensionStage::Over => None,
        SuspensionStage::At(step) => Some(step.to_string()),
        SuspensionStage::Moving => Some("move".to_owned()),
    }
}

/// Why the group of a VM cannot be suspended now, whatever its guests say.
pub(crate) fn group_obstacle(state: &State, vm: &VmName) -> Option<String> {
    let group = suspend_group_of(state, vm)?;
    let record = state.store.suspensions().get(group);
    let is_needed =
        |other: &VmName| other != vm && record.is_none_or(|one| !one.left_out.contains(other));
    guests::members_of(state, group).into_iter().filter(is_needed).find_map(|other| {
        let why = match (absent::doubt(state, &other), guests::run_state_of(state, &other)) {
            // That list comes in a moment, and the suspension waits for it.
            (Some(Doubt::AwaitsList(_)), _) => return None,
            (Some(doubt), _) => doubt.to_string(),
            (None, Some(RunState::Paused)) => "is paused".to_owned(),
            (None, None) => "is on a host whose agent is not connected".to_owned(),
            (None, Some(_)) => return None,
        };
        Some(format!("its group {group} cannot be suspended: {other} {why}"))
    })
}

fn next_stage(state: &State, record: &SuspensionRecord, sight: &Sight) -> Option<Next> {
    let one_is_done = sight.answers.values().any(|answer| matches!(answer, Answer::Done(_)));
    let closes = record.stage == SuspensionStage::At(Step::Close);
    if planted!(state, MovesBeforeClosed) && closes && one_is_done {
        return Some(Next { stage: SuspensionStage::Moving, failure: None });
    }
    record.next(sight)
}

fn tell_of_stage(
    state: &mut State,
    record: &SuspensionRecord,
    was: SuspensionStage,
    why: Option<&str>,
) {
    let SuspensionRecord { group, number, .. } = record;
    let subject = format!("group {group}");
    if let Some(why) = why {
        state.note(true, format!("{subject}: suspension {number} fails: {why}"));
    }
    match record.stage {
        SuspensionStage::At(step) => {
            state.note(false, format!("{subject}: suspension {number}: {step}"));
            if step == Step::Suspend {
                let back = record.apart.keys().filter(|vm| record.members.contains(*vm));
                let back = back.map(|vm| format!("the return of {vm}"));
                let causes: Vec<_> =
                    record.moves.iter().map(ToString::to_string).chain(back).collect();
                state.happened(
                    Action::GroupSuspended,
                    subject,
                    &format!("for {}", causes.join(", ")),
                );
            }
        }
        SuspensionStage::Moving => {
            state.note(false, format!("{subject}: suspension {number}: move"))
        }
        SuspensionStage::Over if was == SuspensionStage::At(Step::Prepare) => {}
        SuspensionStage::Over => {
            let apart = record.apart.iter().map(|(vm, why)| format!("; without {vm}: {why}"));
            let ms = state.now.since(record.suspended) / 1_000_000;
            let failure = record.failure.iter().map(|why| format!("; it has failed: {why}"));
            let detail = format!("after {ms} ms{}", failure.chain(apart).collect::<String>());
            state.note(!record.apart.is_empty(), format!("{subject} works again {detail}"));
            state.happened(Action::GroupResumed, subject, &detail);
        }
    }
}
