//! The suspension of one group: its record, and the next stage by what is known of its guests and
//! moves.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use rackferry_model::{MigrationId, VmName, control::Step};

use crate::records::{Moment, SuspensionRecord, SuspensionStage, span};

const SECOND: u64 = 1_000_000_000;
/// A guest that has been left out and gives no sign is waited for this long before the others are
/// suspended without it.
const SPARE_NS: u64 = 3 * SECOND;
/// Pause before a guest that is apart is asked again: at first, and at most.
const ASK_NS: (u64, u64) = (2 * SECOND, 256 * SECOND);
/// The longest pause between two suspensions that do not fetch it back.
const IN_VAIN_NS: u64 = 24 * 3600 * SECOND;

/// What a guest has answered to the current order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    /// Nothing final, or nothing lately.
    Open {
        /// The guest has said that it works on the step.
        is_busy: bool,
        /// For so long.
        for_ns: u64,
    },
    /// The guest is done; after `reopen` with its address.
    Done(String),
    /// The guest has failed, or no answer can come.
    Failed(String),
}

/// What is known of a group.
#[derive(Debug)]
pub(super) struct Sight {
    /// The answers of the VMs that have an order.
    pub(super) answers: BTreeMap<VmName, Answer>,
    /// Migrations of the group that can still move their VMs; of each whether it is ready for the
    /// suspension.
    pub(super) moves: BTreeMap<MigrationId, (VmName, bool)>,
    /// Nanoseconds for which this leader has waited in this stage.
    pub(super) waited: u64,
    /// Nanoseconds for which VMs may move.
    pub(super) limit: u64,
}

/// The end of a stage.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Next {
    pub(super) stage: SuspensionStage,
    /// The moves must not go on, for this reason.
    pub(super) failure: Option<String>,
}

/// How long guests have for a step.
const fn limit_ns(step: Step) -> u64 {
    SECOND
        * match step {
            Step::Suspend => 10,
            Step::Prepare | Step::Close | Step::Resume | Step::Cancel => 30,
            // A device is attached meanwhile, which pins all memory of its guest.
            Step::Reopen => 120,
        }
}

impl Answer {
    pub(super) const fn is_open(&self) -> bool {
        matches!(self, Self::Open { .. })
    }

    /// Why the step is not done, once no answer is waited for any more.
    fn failure(&self, step: Step) -> Option<String> {
        match self {
            Self::Done(_) => None,
            Self::Open { .. } => {
                Some(format!("{step} was not done within {}", span(limit_ns(step))))
            }
            Self::Failed(why) => Some(format!("{step} failed: {why}")),
        }
    }
}

impl SuspensionRecord {
    /// What a guest is ordered to do.
    pub(super) fn step_for(&self, vm: &VmName) -> Option<Step> {
        match self.stage {
            SuspensionStage::Over => None,
            SuspensionStage::Moving => Some(Step::Close),
            // The guest would connect to guests that do not expect it.
            SuspensionStage::At(Step::Resume) if !self.table.contains_key(vm) => Some(Step::Cancel),
            SuspensionStage::At(step) => Some(step),
        }
    }

    /// Whether it is time to fetch back those who are apart.
    pub(super) fn is_repair_due(&self, now: Moment) -> bool {
        !self.apart.is_empty() && now.since(self.since) >= self.pause
    }

    /// The next stage, if this one is over.
    pub(super) fn next(&self, sight: &Sight) -> Option<Next> {
        use {Step as S, SuspensionStage::*};
        let to = |stage| Some(Next { stage, failure: None });
        let step = match self.stage {
            Over => return None,
            Moving if sight.moves.is_empty() => return to(At(S::Reopen)),
            Moving => {
                let why = format!(
                    "its VMs did not move within {} (groups.limit_seconds)",
                    span(sight.limit)
                );
                let late = Next { stage: At(S::Reopen), failure: Some(why) };
                return (sight.waited >= sight.limit).then_some(late);
            }
            At(S::Prepare) => return self.after_prepare(sight),
            At(step) => step,
        };
        let is_in = |vm| !self.apart.contains_key(vm);
        let is_late = sight.waited >= limit_ns(step);
        // The group works again without those that are not in its table.
        let mut awaited = sight.answers.iter().filter(|(vm, _)| self.step_for(vm) == Some(step));
        let is_open = !is_late && awaited.any(|(_, answer)| answer.is_open());
        let failure = first_failure(sight.answers.iter(), step, |_| is_late);
        match (step, failure) {
            (S::Suspend, failure @ Some(_)) => Some(Next { stage: At(S::Cancel), failure }),
            (S::Suspend, None) if sight.moves.is_empty() && self.members.iter().all(is_in) => {
                to(At(S::Cancel))
            }
            _ if is_open => None,
            (S::Suspend, None) => to(At(S::Close)),
            (S::Close, None) => to(Moving),
            (S::Close, failure) => Some(Next { stage: At(S::Reopen), failure }),
            (S::Reopen, _) => to(At(S::Resume)),
            _ => to(Over),
        }
    }

    fn after_prepare(&self, sight: &Sight) -> Option<Next> {
        let over = |failure| Some(Next { stage: SuspensionStage::Over, failure });
        let moving: BTreeSet<&VmName> = sight.moves.values().map(|(vm, _)| vm).collect();
        let is_needed = |vm: &VmName| !self.left_out.contains(vm) || moving.contains(vm);
        let is_late = |for_ns| for_ns >= limit_ns(Step::Prepare);
        let needed = sight.answers.iter().filter(|(vm, _)| is_needed(vm));
        if let failure @ Some(_) = first_failure(needed, Step::Prepare, is_late) {
            return over(failure);
        }
        let is_awaited = |(vm, answer): (&VmName, &Answer)| match *answer {
            Answer::Open { is_busy, for_ns } => {
                is_needed(vm) || for_ns < SPARE_NS || is_busy && !is_late(for_ns)
            }
            _ => false,
        };
        if sight.answers.iter().any(is_awaited) {
            return None;
        }
        let returns = |vm| matches!(sight.answers.get(vm), Some(Answer::Done(_)));
        if sight.moves.is_empty() && !self.apart.keys().any(returns) {
            return over(None);
        }
        let is_ready = sight.moves.values().all(|(_, is_ready)| *is_ready);
        is_ready.then_some(Next { stage: SuspensionStage::At(Step::Suspend), failure: None })
    }

    /// Enters the next stage, and keeps what the last one has brought.
    pub(super) fn enter(&mut self, stage: SuspensionStage, sight: &Sight, now: Moment) {
        use SuspensionStage::{At, Over};
        let done = sight.answers.iter().filter_map(|(vm, answer)| match answer {
            Answer::Done(address) => Some((vm.clone(), address.clone())),
            _ => None,
        });
        let failed = |step| {
            let failure = move |(vm, answer): (&VmName, &Answer)| {
                answer.failure(step).map(|why| (vm.clone(), why))
            };
            sight.answers.iter().filter_map(failure)
        };
        match (self.stage, stage) {
            (_, At(Step::Suspend)) => {
                self.members = done.map(|(vm, _)| vm).collect();
                self.moves = sight.moves.keys().copied().collect();
                (self.suspended, self.failure) = (now, None);
            }
            (_, At(Step::Resume)) => {
                let without: BTreeMap<_, _> = failed(Step::Reopen).collect();
                self.left_out.retain(|vm| !self.members.contains(vm));
                self.left_out.extend(without.keys().cloned());
                self.table = Arc::new(done.collect());
                self.set_apart(without);
            }
            (At(Step::Resume), _) => {
                let mut without: BTreeMap<_, _> = failed(Step::Resume).collect();
                without.retain(|vm, _| self.table.contains_key(vm));
                self.apart.retain(|vm, _| !self.table.contains_key(vm) || without.contains_key(vm));
                self.set_apart(without);
            }
            (At(Step::Cancel), _) => self.set_apart(failed(Step::Cancel).collect()),
            _ => {}
        }
        if stage == Over {
            self.pause = self.next_pause();
            (self.members, self.moves, self.table) = Default::default();
        }
        (self.stage, self.since) = (stage, now);
    }

    /// A guest that was not apart before is not kept waiting for those that were.
    fn set_apart(&mut self, guests: BTreeMap<VmName, String>) {
        if guests.keys().any(|vm| !self.apart.contains_key(vm)) {
            (self.asked, self.in_vain) = (0, 0);
        }
        self.apart.extend(guests);
    }

    /// Asking disturbs nobody. A suspension does, so those that fail become rare quickly.
    fn next_pause(&mut self) -> u64 {
        let (count, factor, most) = match self.stage {
            SuspensionStage::At(Step::Prepare) => (&mut self.asked, 2_u64, ASK_NS.1),
            _ => (&mut self.in_vain, 8, IN_VAIN_NS),
        };
        let pause = ASK_NS.0.saturating_mul(factor.saturating_pow(*count));
        *count = count.saturating_add(1);
        pause.min(most)
    }

    /// Nothing is left to do or to know.
    pub(super) fn is_settled(&self) -> bool {
        self.stage == SuspensionStage::Over && self.apart.is_empty()
    }
}

/// The first guest that has failed; or that has not answered, if it is late after so long.
fn first_failure<'a>(
    answers: impl Iterator<Item = (&'a VmName, &'a Answer)>,
    step: Step,
    is_late: impl Fn(u64) -> bool,
) -> Option<String> {
    let mut ended = answers.filter(|(_, answer)| match answer {
        Answer::Open { for_ns, .. } => is_late(*for_ns),
        _ => true,
    });
    ended.find_map(|(vm, answer)| Some(format!("in {vm}, {}", answer.failure(step)?)))
}
