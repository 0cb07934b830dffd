//! The life of a primary.
//!
//! **Invariant:** held packets leave, and a VM that was handed over runs again, only after its duty
//! is withdrawn: then the log says that its backup never runs.

use rackferry_model::MigrationId;
use rackferry_model::protection::ReplicaState::{Died, Done, Failed, Hung};
use rackferry_model::protection::ReplicaTask;

use super::{RESTARTED, Report, Wanted};
use crate::VmState;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Seed the backup, and send [checkpoints](super::checkpoints) until something fails.
    Replicate,
    /// Find out whether the VM has outlived its replication.
    Examine,
    /// Resume the VM, if a checkpoint has left it paused.
    EndPause,
    /// Wait for a second, or until a VM changes.
    Sleep,
    /// Let the held packets leave, and leave the VM as it was before it was protected.
    Release,
    /// Drop the held packets, end the VM, and set its disks aside.
    Remove,
    /// Send the host's list of VMs.
    SendList,
    /// Wait until the coordinator knows of the removal.
    AwaitWithdrawal,
    Exit,
}

impl Effect {
    /// Whether the shell cancels this effect of a pair for [`Event::Interrupted`].
    pub fn is_interrupted_by(
        self,
        pair: MigrationId,
        Wanted { task, session, .. }: Wanted,
    ) -> bool {
        match self {
            Self::Replicate | Self::Examine | Self::EndPause | Self::Sleep => {
                !matches!(task, Some(ReplicaTask::Replicate | ReplicaTask::HandOver))
            }
            // A further removal is reported under its own session.
            Self::AwaitWithdrawal => task != Some(ReplicaTask::Remove) || session != pair,
            Self::Release | Self::Remove | Self::SendList | Self::Exit => false,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    Interrupted(Wanted),
    ReplicationFailed(String),
    Examined(Findings),
    Done,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Findings {
    /// None if the VM is gone, has powered off, or was told to quit.
    pub vm: Option<VmState>,
    pub monitor: Monitor,
    pub note: Note,
}

impl Findings {
    /// Whether the VM has ended or gone on without its backup, which then must never take over.
    pub fn outdate_backup(self) -> bool {
        let is_restarted = self.note == Note::Absent && !planted!(RestartNotRevoked);
        self.vm.is_none()
            || is_restarted
            || matches!(self.note, Note::Destroyed | Note::Overwritten)
    }
}

/// What QEMU's monitor has just answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Monitor {
    Silent,
    DiskError,
    Healthy,
}

/// What the state directory says of the copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Note {
    /// Nothing was begun, or an operator has started the VM anew.
    Absent,
    Unreadable,
    Paired,
    /// Its packets are held, and it shares block devices. If it is paused it stays so until the log
    /// decides, because a further write would keep its backup from taking over.
    MuteOnDevices,
    HandedOver,
    /// An operator has ended the VM.
    Destroyed,
    /// Its QEMU has died, and another program may have used its local disks.
    Overwritten,
    /// Its QEMU has outlived the agent that took its checkpoints, free to confirm writes, and has
    /// ended since, perhaps by an operator's command (decision 216). A backup that has already got
    /// the order to run goes on.
    Outrun,
}

/// What an agent knows of a primary whose QEMU has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ending {
    /// An earlier agent has taken the checkpoints, so this one has not seen the end.
    pub is_inherited: bool,
    /// Its packets were held, so it has confirmed nothing that its backup lacks.
    pub was_mute: bool,
    pub has_host_booted: bool,
}

impl Ending {
    /// Whether the note is [`Note::Outrun`]. A host that has booted is a failed host, whose backups
    /// take over as they would have without its return.
    pub fn is_outrun(self) -> bool {
        self.is_inherited && !self.was_mute && !self.has_host_booted && !planted!(OutrunOverlooked)
    }
}

#[derive(Debug)]
pub struct Primary {
    session: MigrationId,
    effect: Effect,
    /// Why the replication has ended.
    failure: String,
    /// False if another pair's duty has ordered the removal: that duty's session reports it.
    reports_removal: bool,
}

impl Primary {
    /// `is_new` is false after the agent's restart.
    pub fn new(session: MigrationId, is_new: bool) -> Self {
        let effect = if is_new { Effect::Replicate } else { Effect::Examine };
        Self { session, effect, failure: RESTARTED.to_owned(), reports_removal: false }
    }

    pub fn effect(&self) -> Effect {
        self.effect
    }

    /// Takes the end of the current effect, and chooses the next one.
    #[must_use]
    pub fn handle(&mut self, event: Event) -> Option<Report> {
        let mut report = None;
        self.effect = match (self.effect, event) {
            (Effect::AwaitWithdrawal, _) => Effect::Exit,
            (_, Event::Interrupted(Wanted { task: Some(ReplicaTask::Remove), session, .. })) => {
                self.reports_removal = session == self.session;
                Effect::Remove
            }
            (_, Event::Interrupted(_)) => Effect::Release,
            (_, Event::ReplicationFailed(_)) if planted!(FailureReleases) => Effect::Release,
            (_, Event::ReplicationFailed(why)) => {
                self.failure = why;
                Effect::Examine
            }
            (_, Event::Examined(found)) => {
                let state = report.insert(self.diagnose(found)).state;
                let lives = state == Failed && found.vm.is_some();
                let may_run = found.note == Note::Paired || planted!(HandedOverResumes);
                if lives && may_run { Effect::EndPause } else { Effect::Sleep }
            }
            (Effect::Examine | Effect::EndPause, Event::Done) => Effect::Sleep,
            (Effect::Replicate | Effect::Sleep, Event::Done) => Effect::Examine,
            // The list comes first, or the coordinator would see a second copy.
            (Effect::Remove, Event::Done) if self.reports_removal => Effect::SendList,
            (Effect::SendList, Event::Done) => {
                report = Some(Report::new(Done, ""));
                Effect::AwaitWithdrawal
            }
            (Effect::Remove | Effect::Release | Effect::Exit, Event::Done) => Effect::Exit,
        };
        report
    }

    /// `Died` causes a failover, `Hung` only in full mode, and `Failed` ends the pair.
    fn diagnose(&self, found: Findings) -> Report {
        let why = &self.failure;
        match (found.vm, found.note, found.monitor) {
            (None, ..) | (_, Note::Destroyed, _) => Report::new(Failed, "the VM was shut down"),
            (_, Note::Absent, _) => Report::new(Failed, why),
            (_, Note::Overwritten, _) => {
                Report::new(Failed, "its QEMU died, and another program may have used its disks")
            }
            (_, Note::Outrun, _) => {
                Report::new(Failed, "it has ended after its agent, so its own disks are the newest")
            }
            (Some(VmState::Dead), ..) => Report::new(Died, "its QEMU died"),
            (.., Monitor::Silent) if planted!(HungIsDead) => Report::new(Died, why),
            // libvirt reports a domain as running for a moment after its QEMU has died.
            (Some(VmState::Unknown), ..) | (.., Monitor::Silent) => Report::new(Hung, why),
            // The backup may have the only disk that works.
            (.., Monitor::DiskError) => Report::disk_error(),
            (.., Monitor::Healthy) => Report::new(Failed, why),
        }
    }
}
