//! Groups of VMs whose applications are suspended while members move (docs/groups.md).
//!
//! Invariants: no VM of a group loses its devices while a member is connected to it; and every
//! suspension ends. Each stage is durable before its orders leave, has a time limit, and its orders
//! are repeated until it ends, so any leader can continue. Who owns a VM is decided by its own
//! migration, as for any other.

mod guests;
mod moves;
mod suspension;

use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::control::Step;

use crate::{Action, Fleet, HostName, Moment, Record, Refusal, RunState, Topology, VmName};
use guests::Heard;
use suspension::{Answer, Next, Sight};
pub use suspension::{SuspensionRecord, SuspensionStage};

/// A guest that takes longer to rejoin its group is named as a problem.
const SLOW_NS: u64 = 10_000_000_000;
/// A cluster that begins anew knows a VM only when its agent has connected. So long a new leader
/// remembers unknown ones as apart.
const UNKNOWN_NS: u64 = 600_000_000_000;

/// `[groups]` in the coordinator's settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupLimits {
    /// Memory is sent to the targets before a group is suspended.
    pub seed: bool,
    /// Nanoseconds for which a suspended group waits for its migrations.
    pub limit_ns: u64,
}

impl Default for GroupLimits {
    fn default() -> Self {
        Self { seed: true, limit_ns: 600_000_000_000 }
    }
}

/// What a leader has heard from guests. The next one asks again.
#[derive(Debug)]
pub(crate) struct Groups {
    began: Moment,
    /// By group, for its current stage.
    heard: BTreeMap<String, BTreeMap<VmName, Heard>>,
    /// Groups of which something was heard in this turn.
    due: BTreeSet<String>,
    /// Every coordinator reads records of suspensions.
    are_known: bool,
}

impl Groups {
    pub(crate) const fn new(now: Moment) -> Self {
        Self { began: now, heard: BTreeMap::new(), due: BTreeSet::new(), are_known: true }
    }
}

impl Fleet {
    /// The group that is suspended when this VM moves.
    pub fn suspend_group_of(&self, vm: &VmName) -> Option<&String> {
        self.topology()?.suspend_groups.get(vm)
    }

    /// The stage of the suspension of a VM's group, if there is one.
    pub fn group_stage(&self, vm: &VmName) -> Option<String> {
        match self.store.suspensions().get(self.suspend_group_of(vm)?)?.stage {
            SuspensionStage::Over => None,
            SuspensionStage::At(step) => Some(step.to_string()),
            SuspensionStage::Moving => Some("move".to_owned()),
        }
    }

    /// Whether every coordinator has said that it knows groups.
    pub const fn know_groups(&mut self, all_do: bool) {
        self.groups.are_known = all_do;
    }

    /// Refuses the first inventory with groups while a coordinator could not read what follows from
    /// it.
    pub fn may_import(&self, topology: &Topology) -> Result<(), Refusal> {
        let has_groups = |topology: &Topology| !topology.suspend_groups.is_empty();
        let is_first = has_groups(topology) && !self.topology().is_some_and(has_groups);
        if is_first && !self.groups.are_known { Err(Refusal::OlderCoordinator) } else { Ok(()) }
    }

    /// VMs that have not rejoined their groups, or keep them waiting for that; each with its host,
    /// and the reason.
    pub fn vms_apart(&self) -> Vec<(VmName, HostName, String)> {
        let mut all = Vec::new();
        for record in self.store.suspensions().values() {
            let mut apart = record.apart.clone();
            if let SuspensionStage::At(step @ (Step::Reopen | Step::Resume)) = record.stage
                && self.now.since(record.since) > SLOW_NS
            {
                let why = format!("the group is suspended until it has done {step}");
                apart.extend(self.awaited(record).into_iter().map(|vm| (vm, why.clone())));
            }
            all.extend(apart.into_iter().filter_map(|(vm, why)| {
                let why = format!("VM {vm} has not rejoined its group {}: {why}", record.group);
                Some((vm.clone(), self.store.vms().get(&vm)?.owner.clone(), why))
            }));
        }
        all
    }

    /// Why the group of a VM cannot be suspended now, whatever its guests say.
    pub(crate) fn group_obstacle(&self, vm: &VmName) -> Option<String> {
        let group = self.suspend_group_of(vm)?;
        let record = self.store.suspensions().get(group);
        let is_needed =
            |other: &VmName| other != vm && record.is_none_or(|one| !one.left_out.contains(other));
        self.members_of(group).into_iter().filter(is_needed).find_map(|other| {
            let why = match self.run_state_of(&other) {
                Some(RunState::Paused) => "is paused",
                None => "is on a host whose agent is not connected",
                Some(_) => return None,
            };
            Some(format!("its group {group} cannot be suspended: {other} {why}"))
        })
    }

    /// A move has begun or is over: its group may go on at the end of the turn.
    pub(crate) fn look_at_group_of(&mut self, vm: &VmName) {
        self.groups.due.extend(self.suspend_group_of(vm).cloned());
    }

    pub(crate) fn advance_due_groups(&mut self) {
        for group in std::mem::take(&mut self.groups.due) {
            self.advance(&group);
        }
    }

    /// Time has passed: limits may have, and orders are repeated.
    pub(crate) fn watch_groups(&mut self) {
        let moving = self.store.index().begun().filter_map(|id| self.store.migrations().get(&id));
        let mut groups: BTreeSet<String> =
            moving.filter_map(|one| self.suspend_group_of(&one.vm).cloned()).collect();
        groups.extend(self.store.suspensions().keys().cloned());
        for group in groups {
            if !self.advance(&group) {
                self.order_guests(&group);
            }
        }
    }

    /// Takes a group through all stages that are over. True if there was one.
    fn advance(&mut self, group: &str) -> bool {
        let fresh = SuspensionRecord { group: group.to_owned(), ..SuspensionRecord::default() };
        let record = self.store.suspensions().get(group).unwrap_or(&fresh);
        if record.stage == SuspensionStage::Over {
            return self.open(record.clone());
        }
        let sight = self.sight(record);
        let Some(Next { stage, failure }) = self.next_stage(record, &sight) else { return false };
        let mut record = record.clone();
        let (before, planned) = (record.stage, record.moves.clone());
        record.enter(stage, &sight, self.now);
        record.failure = failure.clone().or(record.failure);
        self.tell_of_stage(&record, before, failure.as_deref());
        self.put_suspension(record);
        // Those that are not waited for any more, too: their sources may come back.
        let moves = planned.into_iter().chain(sight.moves.into_keys());
        for id in moves.collect::<BTreeSet<_>>() {
            match (&failure, stage) {
                (Some(why), _) => self.give_up(id, &format!("suspension of group {group}: {why}")),
                (None, SuspensionStage::Moving) => self.let_move(id),
                (None, SuspensionStage::At(Step::Reopen)) => {
                    self.give_up(id, &format!("group {group} could not wait for it any longer"));
                }
                (None, _) => {}
            }
        }
        if stage != SuspensionStage::Over {
            self.advance(group);
        }
        true
    }

    fn next_stage(&self, record: &SuspensionRecord, sight: &Sight) -> Option<Next> {
        let one_is_done = sight.answers.values().any(|answer| matches!(answer, Answer::Done(_)));
        let closes = record.stage == SuspensionStage::At(Step::Close);
        if planted!(self, MovesBeforeClosed) && closes && one_is_done {
            return Some(Next { stage: SuspensionStage::Moving, failure: None });
        }
        record.next(sight)
    }

    /// Begins a suspension if a VM of the group moves, or one can be fetched back.
    fn open(&mut self, mut record: SuspensionRecord) -> bool {
        let members = self.members_of(&record.group);
        let known = record.apart.len();
        let is_early = self.now.since(self.groups.began) < UNKNOWN_NS;
        let may_return =
            |vm: &VmName| members.contains(vm) || is_early && !self.store.vms().contains_key(vm);
        record.apart.retain(|vm, _| may_return(vm));
        record.left_out.retain(may_return);
        let runs = |vm| self.run_state_of(vm) == Some(RunState::Running);
        let repairs = record.is_repair_due(self.now)
            && record.apart.keys().any(runs)
            && !planted!(self, ApartForgotten);
        // Labels may have changed in the middle of a suspension.
        let is_taken = |vm| self.suspension_of(vm).is_some();
        let opens =
            (repairs || !self.moves_of(&members).is_empty()) && !members.iter().any(is_taken);
        if opens {
            record.number = self.store.next_suspension();
            (record.stage, record.since) = (SuspensionStage::At(Step::Prepare), self.now);
            self.tell_of_stage(&record, SuspensionStage::Over, None);
        }
        if opens || record.apart.len() != known {
            self.put_suspension(record);
        }
        opens
    }

    fn put_suspension(&mut self, record: SuspensionRecord) {
        let group = record.group.clone();
        // While VMs move, guests get the same order as before.
        if record.stage != SuspensionStage::Moving {
            self.groups.heard.remove(&group);
        }
        if record.is_settled() {
            return self.store.remove_suspension(&group);
        }
        self.store.put(Record::Suspension(Box::new(record)));
        self.order_guests(&group);
    }

    fn tell_of_stage(
        &mut self,
        record: &SuspensionRecord,
        was: SuspensionStage,
        why: Option<&str>,
    ) {
        let SuspensionRecord { group, number, .. } = record;
        let subject = format!("group {group}");
        if let Some(why) = why {
            self.note(true, format!("{subject}: suspension {number} fails: {why}"));
        }
        match record.stage {
            SuspensionStage::At(step) => {
                self.note(false, format!("{subject}: suspension {number}: {step}"));
                if step == Step::Suspend {
                    let back = record.apart.keys().filter(|vm| record.members.contains(*vm));
                    let back = back.map(|vm| format!("the return of {vm}"));
                    let causes: Vec<_> =
                        record.moves.iter().map(ToString::to_string).chain(back).collect();
                    self.happened(
                        Action::GroupSuspended,
                        subject,
                        &format!("for {}", causes.join(", ")),
                    );
                }
            }
            SuspensionStage::Moving => {
                self.note(false, format!("{subject}: suspension {number}: move"))
            }
            SuspensionStage::Over if was == SuspensionStage::At(Step::Prepare) => {}
            SuspensionStage::Over => {
                let apart = record.apart.iter().map(|(vm, why)| format!("; without {vm}: {why}"));
                let ms = self.now.since(record.suspended) / 1_000_000;
                let failure = record.failure.iter().map(|why| format!("; it has failed: {why}"));
                let detail = format!("after {ms} ms{}", failure.chain(apart).collect::<String>());
                self.note(!record.apart.is_empty(), format!("{subject} works again {detail}"));
                self.happened(Action::GroupResumed, subject, &detail);
            }
        }
    }
}
