//! Who may run a domain, after each phase of its migration and after each failure: one machine for
//! each of both hosts.
//!
//! # Why no two copies run
//! * The source's copy runs again by QEMU itself as long as QEMU was not told `SHUT`, and then only
//!   by [`Step::Back`]. That needs [`SourceEvent::Stays`]: the target's copy is gone and never ran.
//! * The target's copy runs only by [`Step::Finish`]. That needs [`TargetEvent::Go`]: the source's
//!   copy is [`Copy::Stopped`] or [`Copy::Gone`].
//!
//! # Why one of them runs in the end
//! libvirt kills an unfinished copy at the target when the connection that prepared it closes, and
//! leaves the source's copy stopped when that connection closes after the stream. So each failure
//! ends in a state that a look tells apart.

use crate::wire::{DomainState, Reason};

/// What a host knows of its copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Copy {
    /// Its guest runs, or runs again by itself. One that its operator has paused stands, and runs
    /// when he says so.
    Runs,
    /// The copy stands still until its host lets it run.
    Stopped,
    /// There is none, and none has run here since the migration began.
    Gone,
    /// There is none any more. It may have run here: what the other host has may be older.
    Ended,
    /// Its host cannot tell yet.
    Unknown,
}

/// What the shell has to do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Step {
    /// Close QEMU's stream, so that QEMU goes back by itself; then [`Step::Look`].
    CloseStream,
    /// Ask libvirt for the domain's state, once it has done what it does after its own restart.
    Look,
    /// Confirm the migration as cancelled, or resume the domain if the connection is another one:
    /// it runs again.
    Back,
    /// Confirm the migration, or end the domain if the connection is another one: it is removed. At
    /// the target: kill what is left of a copy that was never let run; then [`Step::Look`].
    End,
    /// Finish the migration: the guest runs.
    Finish,
    /// Finish the migration as cancelled: the copy is killed.
    Discard,
    /// Remove the definition that libvirt has left of a copy that is gone.
    Undefine,
}

/// What the source's machine is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SourceEvent {
    /// QEMU is told that the target has everything. To be said before it is.
    Shut,
    /// libvirt says that the stream was sent, and the domain is stopped.
    Performed,
    /// libvirt says that the stream failed.
    Failed,
    /// The connection that began the migration is lost.
    Lost,
    /// In answer to [`Step::Look`]; None: there is no such domain.
    Seen(Option<DomainState>),
    /// The target's copy runs.
    Moved,
    /// The target's copy is gone, and never ran.
    Stays,
}

/// The source's side of a migration.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Source {
    copy: Copy,
    /// The connection that began the migration lives.
    held: bool,
    /// QEMU may know that the target has everything.
    shut: bool,
}

impl Default for Source {
    fn default() -> Self {
        Self { copy: Copy::Runs, held: true, shut: false }
    }
}

impl Source {
    /// The phases of a copy that an earlier connection has left stopped after its stream. `held`:
    /// the domain is locked.
    #[must_use]
    pub fn left(held: bool) -> Self {
        Self { copy: Copy::Stopped, held, shut: true }
    }

    /// What is known of the copy here.
    #[must_use]
    pub fn copy(&self) -> Copy {
        self.copy
    }

    /// The connection that began the migration lives: its phases can go on.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.held
    }

    /// Takes what happened; what has to be done about it.
    pub fn handle(&mut self, event: SourceEvent) -> Option<Step> {
        let (copy, step) = match (event, self.copy) {
            (SourceEvent::Shut, copy) => {
                self.shut = true;
                (copy, None)
            }
            (SourceEvent::Performed, Copy::Runs | Copy::Unknown) => (Copy::Stopped, None),
            (SourceEvent::Failed, Copy::Runs | Copy::Unknown) if planted!(FailedIsSent) => {
                (Copy::Stopped, None)
            }
            (SourceEvent::Failed, Copy::Runs | Copy::Unknown) => (Copy::Unknown, Some(Step::Look)),
            (SourceEvent::Lost, copy) => {
                self.held = false;
                match copy {
                    Copy::Runs | Copy::Unknown if planted!(LostIsOver) => (Copy::Stopped, None),
                    Copy::Stopped if planted!(StoppedGoesOn) => (Copy::Runs, Some(Step::Back)),
                    Copy::Runs | Copy::Unknown => (Copy::Unknown, Some(Step::CloseStream)),
                    settled => (settled, None),
                }
            }
            (SourceEvent::Seen(standing), Copy::Unknown) => self.seen(standing),
            (SourceEvent::Moved, Copy::Stopped) => (Copy::Gone, Some(Step::End)),
            (SourceEvent::Stays, Copy::Stopped) => (Copy::Runs, Some(Step::Back)),
            (_, copy) => (copy, None),
        };
        self.copy = copy;
        step
    }

    fn seen(&self, standing: Option<DomainState>) -> (Copy, Option<Step>) {
        match standing {
            // libvirt keeps the domain locked for the migration until that is confirmed.
            Some(DomainState::Running) => (Copy::Runs, self.held.then_some(Step::Back)),
            Some(DomainState::Paused(Reason::Migration))
                if self.shut && !planted!(PausedGoesOn) =>
            {
                (Copy::Stopped, None)
            }
            // The target cannot have been let run without SHUT.
            Some(DomainState::Paused(Reason::Migration)) => (Copy::Runs, Some(Step::Back)),
            // Its operator or its guest has stopped it, and it stays. 6: crashed; 7: asleep.
            Some(DomainState::Paused(_) | DomainState::Other(6 | 7)) => {
                (Copy::Runs, self.held.then_some(Step::Back))
            }
            Some(DomainState::Other(_)) => (Copy::Unknown, Some(Step::Look)),
            Some(DomainState::Off(_)) | None => (Copy::Ended, None),
        }
    }
}

/// What is left to do at the source after the migration was confirmed, or cancelled, if libvirt has
/// left its copy like this.
#[must_use]
pub fn after_confirm(standing: DomainState, cancelled: bool) -> Option<Step> {
    match standing {
        DomainState::Paused(Reason::Migration) if cancelled => Some(Step::Back),
        // The copy runs, or stays as its operator or a fault has left it.
        _ if cancelled => None,
        DomainState::Off(_) => None,
        _ => Some(Step::End),
    }
}

/// What the target's machine is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TargetEvent {
    /// The source's copy is stopped for good, or gone, and everything is loaded here.
    Go,
    /// The migration is off.
    Abort,
    /// libvirt says that the domain runs.
    Finished,
    /// libvirt says that it has killed the copy.
    Failed,
    /// The connection that prepared the copy is lost.
    Lost,
    /// The connection was lost during [`Step::Finish`], and QEMU was ended before its guest ran.
    Withdrawn,
    /// In answer to [`Step::Look`]; None: there is no such domain.
    Seen(Option<DomainState>),
}

/// The target's side of a migration.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Target {
    copy: Copy,
    /// The connection that prepared the copy lives, and so does the copy.
    held: bool,
    /// libvirt was told to let it run, and has not said that it did not.
    may_run: bool,
    /// The domain was defined here before it came.
    was_defined: bool,
}

impl Target {
    /// The phases of a copy that libvirt has prepared.
    #[must_use]
    pub fn new(was_defined: bool) -> Self {
        Self { copy: Copy::Stopped, held: true, may_run: false, was_defined }
    }

    /// What is known of the copy here.
    #[must_use]
    pub fn copy(&self) -> Copy {
        self.copy
    }

    /// Takes what happened; what has to be done about it.
    pub fn handle(&mut self, event: TargetEvent) -> Option<Step> {
        let (copy, step) = match (event, self.copy) {
            (TargetEvent::Go, Copy::Stopped) => {
                self.may_run = true;
                (Copy::Unknown, Some(Step::Finish))
            }
            (TargetEvent::Abort, Copy::Stopped) => (Copy::Unknown, Some(Step::Discard)),
            (TargetEvent::Finished, Copy::Unknown) if self.held => (Copy::Runs, None),
            (TargetEvent::Failed, Copy::Unknown) => {
                self.may_run = false;
                (Copy::Unknown, Some(Step::Look))
            }
            (TargetEvent::Lost | TargetEvent::Withdrawn, Copy::Stopped | Copy::Unknown) => {
                self.held = false;
                self.may_run &= event == TargetEvent::Lost;
                (Copy::Unknown, Some(Step::Look))
            }
            (TargetEvent::Seen(standing), Copy::Unknown) => self.seen(standing),
            (_, copy) => (copy, None),
        };
        self.copy = copy;
        step
    }

    fn seen(&self, standing: Option<DomainState>) -> (Copy, Option<Step>) {
        match standing {
            Some(DomainState::Running) => (Copy::Runs, None),
            // libvirt says so only of what has arrived.
            Some(DomainState::Paused(Reason::Operator)) if self.may_run => (Copy::Runs, None),
            // libvirt kills it, unless its daemon has died before it had written down that it must.
            Some(DomainState::Paused(_)) if !self.may_run => (Copy::Unknown, Some(Step::End)),
            // libvirt is about to kill it, or to let it run.
            Some(DomainState::Paused(_) | DomainState::Other(_)) => {
                (Copy::Unknown, Some(Step::Look))
            }
            // The domain has a definition, so libvirt keeps why it ended.
            Some(DomainState::Off(reason)) if reason == Reason::NeverRan || !self.may_run => {
                (Copy::Gone, (!self.was_defined).then_some(Step::Undefine))
            }
            Some(DomainState::Off(_)) if planted!(OffNeverRan) => (Copy::Gone, None),
            Some(DomainState::Off(_)) => (Copy::Ended, None),
            None if self.may_run => (Copy::Ended, None),
            None => (Copy::Gone, None),
        }
    }
}

#[cfg(test)]
mod tests;
