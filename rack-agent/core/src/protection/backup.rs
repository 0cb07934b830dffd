//! The life of a backup.
//!
//! **Invariant:** a backup runs only when its duty says so, and is removed only when the log has
//! given it up, even if it has failed.

use rackferry_model::Generation;
use rackferry_model::protection::ReplicaState::{Done, Failed, Loaded};
use rackferry_model::protection::ReplicaTask;

use super::{RESTARTED, Report, Wanted};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Wait for the primary, start a QEMU, and store and report checkpoints. The last one outlives
    /// the primary.
    StandBy,
    /// Find out what an earlier agent has left.
    Examine,
    /// Load the last checkpoint. The VM stays paused.
    Load,
    /// Wait for the log's decision; fails if the QEMU dies.
    Watch,
    /// Wait for the log's decision after a failure.
    AwaitDecision,
    /// Make the copy the VM, also if its QEMU has died.
    Run(Generation),
    /// Wait until the coordinator knows that the failover is over.
    AwaitWithdrawal,
    /// End the QEMU, and set whole disks aside.
    Remove,
    Exit,
}

impl Effect {
    /// Whether the shell ends this effect with [`Event::Interrupted`], as soon as that is safe.
    pub fn is_interrupted_by(self, task: Option<ReplicaTask>) -> bool {
        match self {
            Self::StandBy => task != Some(ReplicaTask::StandBy),
            Self::Watch | Self::AwaitDecision => {
                !matches!(task, Some(ReplicaTask::StandBy | ReplicaTask::Load))
            }
            Self::AwaitWithdrawal => task != Some(ReplicaTask::Run),
            Self::Examine | Self::Load | Self::Run(_) | Self::Remove | Self::Exit => false,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    Interrupted(Wanted),
    Examined { is_loaded: bool },
    Failed(String),
    Done,
}

#[derive(Debug)]
pub struct Backup {
    effect: Effect,
}

impl Backup {
    /// `task` is `None` after the agent's restart.
    pub fn new(task: Option<ReplicaTask>) -> Self {
        let is_new = task == Some(ReplicaTask::StandBy);
        Self { effect: if is_new { Effect::StandBy } else { Effect::Examine } }
    }

    pub fn effect(&self) -> Effect {
        self.effect
    }

    /// Takes the end of the current effect, and chooses the next one.
    #[must_use]
    pub fn handle(&mut self, event: Event) -> Option<Report> {
        let failed = |why: &str| (Effect::AwaitDecision, Some(Report::new(Failed, why)));
        let (effect, report) = match (self.effect, event) {
            (Effect::AwaitWithdrawal, _) => (Effect::Exit, None),
            (_, Event::Interrupted(wanted)) => match wanted.task {
                Some(ReplicaTask::Load) => (Effect::Load, None),
                Some(ReplicaTask::Run) => (Effect::Run(wanted.generation), None),
                _ => (Effect::Remove, None),
            },
            (_, Event::Failed(why)) => failed(&why),
            (_, Event::Examined { is_loaded: false }) => failed(RESTARTED),
            (Effect::Load, Event::Done) if planted!(RunsOnceLoaded) => {
                (Effect::Run(Generation::default()), None)
            }
            (_, Event::Examined { is_loaded: true }) | (Effect::Load, Event::Done) => {
                (Effect::Watch, Some(Report::new(Loaded, "")))
            }
            (Effect::Run(_), Event::Done) => (Effect::AwaitWithdrawal, Some(Report::new(Done, ""))),
            (_, Event::Done) => (Effect::Exit, None),
        };
        self.effect = effect;
        report
    }
}
