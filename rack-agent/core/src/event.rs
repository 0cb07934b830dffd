//! Inputs and outputs of the rules.

use rackferry_model::VmName;
use rackferry_model::control::{Order, PrepareTarget, Progress, SessionEnd, StartSource};

use crate::{Act, HostName, MigrationId, SourceCommand};

/// Something that happened.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// An order of the coordinator.
    Ordered(Order),
    /// A VM was to leave in a way that this agent does not know.
    NotSupported(MigrationId, String),
    /// A stream to a coordinator is being opened: what is told from now on is not in its first
    /// message.
    Dialling,
    /// The coordinator takes the stream.
    Connected,
    /// The stream is gone.
    Disconnected,
    /// The list of VMs has changed.
    Changed,
    /// An operator has removed the copy that this migration had marked.
    Destroyed(MigrationId),
    /// Time has passed.
    Tick,
    /// A report was sent, or dropped.
    Reported,
    /// The source of a session calls.
    Called {
        migration: MigrationId,
        /// The generation the target will own with.
        generation: u64,
        /// The host in the caller's certificate; none without TLS.
        caller: Option<HostName>,
    },
    /// [`Effect::Prepare`] is done, or why not.
    Prepared(MigrationId, Result<(), String>),
    /// [`Effect::Act`] is done, or why not; false: there was no such VM.
    Acted(Act, Result<bool, String>),
    /// A source session says something.
    SourceSaid(MigrationId, SourceWord),
    /// A source session is over.
    SourceOver(MigrationId, SessionEnd),
    /// A target session is over.
    TargetOver(MigrationId, TargetEnd),
    /// A target session did not take a command: it is about to end.
    Undelivered(MigrationId, TargetCommand),
}

/// What the shell must do, in this order. Each may take its time unless it says otherwise.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Make memory and a QEMU for a VM that arrives, as [`crate::preparation`] says;
    /// [`Event::Prepared`] follows.
    Prepare(PrepareTarget),
    /// Do this to a VM; [`Event::Acted`] follows.
    Act(Act),
    /// Run a source session. It takes commands at once; [`Event::SourceOver`] follows.
    Send(StartSource),
    /// Run a target session with the caller. It takes commands at once; [`Event::TargetOver`]
    /// follows.
    Receive(PrepareTarget),
    /// The caller is not the one that is expected: hang up.
    Refuse(MigrationId),
    /// Tell a source session.
    TellSource(MigrationId, SourceCommand),
    /// Tell a target session; [`Event::Undelivered`] if it does not take it.
    TellTarget(MigrationId, TargetCommand),
    /// What a source session may send.
    SetRate(MigrationId, Option<u64>),
    /// Remove what is left of a VM that is dead and takes part in no migration.
    Forget(VmName),
    /// List every VM for the coordinator; [`Event::Reported`] follows.
    Report,
    /// Drop the report that is being made, unless it is complete; [`Event::Reported`] follows.
    DropReport,
    /// End the stream: the first message of the next says how everything is.
    RestartStream,
}

/// What a target session is told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TargetCommand {
    /// Ownership has passed, with this generation, and the source is stopped for good: run.
    Resume(u64),
    /// The move is off.
    Discard(String),
}

/// What a source session says.
#[derive(Clone, Debug, PartialEq)]
pub enum SourceWord {
    /// A switchover slot is wanted.
    AskSlot,
    /// May ownership pass?
    AskCommit,
    /// The source QEMU cannot run any more.
    Stopped,
    /// How far it is.
    Progress(Progress),
}

/// How a target session ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TargetEnd {
    /// The VM runs here.
    Running,
    /// The incoming QEMU must be killed.
    Discard(String),
    /// Everything is loaded and paused; the coordinator says what becomes of it.
    LeftLoaded,
    /// QEMU refused to run the VM.
    Stuck(String),
    /// The caller was gone, or the VM, before anything was received.
    NotBegun,
}
