//! Departing VMs: their orders and the reports of their sessions.

use rackferry_model::control::{SessionEnd, StartSource};
use rackferry_model::{Generation, VmName};

use crate::{Effect, SourceCommand};

/// A VM that leaves.
#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) vm: VmName,
    /// The target will own with it.
    pub(crate) generation: Generation,
    pub(crate) state: State,
}

/// How far it is.
#[derive(Debug)]
pub(crate) enum State {
    /// The VM's mark is being saved.
    Marking {
        start: StartSource,
        /// What was ordered meanwhile, each at most once.
        cancelled: Option<String>,
        forced: bool,
    },
    /// Its session runs.
    Running,
    /// Its session is over; this is said when what is left to do is done.
    Ending(SessionEnd),
}

impl Source {
    pub(crate) fn new(start: StartSource) -> Self {
        let (vm, generation) = (start.vm.clone(), start.generation);
        Self { vm, generation, state: State::Marking { start, cancelled: None, forced: false } }
    }

    /// Returns the command if the session runs. Before that, a cancel or a forced switchover is kept.
    pub(crate) fn command(&mut self, command: SourceCommand) -> Option<SourceCommand> {
        match &mut self.state {
            State::Running => return Some(command),
            State::Marking { cancelled, forced, .. } => match command {
                SourceCommand::Cancel(why) => *cancelled = Some(why),
                SourceCommand::ForceSwitchover => *forced = true,
                SourceCommand::SlotGranted | SourceCommand::Decision { .. } => {}
            },
            State::Ending(_) => {}
        }
        None
    }

    /// The VM's mark is saved: the session begins, and gets the commands that were kept for it.
    pub(crate) fn begin(&mut self, out: &mut Vec<Effect>) {
        let State::Marking { start, cancelled, forced } = &self.state else { return };
        let tell = |command| Effect::TellSource(start.migration, command);
        out.push(Effect::Send(start.clone()));
        out.extend(cancelled.clone().map(SourceCommand::Cancel).map(tell));
        out.extend(forced.then_some(SourceCommand::ForceSwitchover).map(tell));
        self.state = State::Running;
    }
}
