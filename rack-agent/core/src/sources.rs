//! Departing VMs: their orders and the reports of their sessions.

use std::collections::BTreeMap;

use rackferry_model::Generation;
use rackferry_model::control::{SessionEnd, StartSource};

use crate::{MigrationId, SourceCommand};

/// A VM that leaves.
#[derive(Debug)]
pub(crate) struct Source {
    /// The target will own with it.
    pub(crate) generation: Generation,
    pub(crate) state: State,
}

/// How far it is.
#[derive(Debug)]
pub(crate) enum State {
    /// It is being written down that it leaves.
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

/// What becomes of a command.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Command {
    /// The session gets it.
    Deliver(SourceCommand),
    /// The session gets it when it begins, or there is none that could use it.
    Kept,
}

/// All of them.
#[derive(Debug)]
pub(crate) struct Sources(BTreeMap<MigrationId, Source>);

impl Sources {
    pub(crate) fn new() -> Self {
        Self(BTreeMap::new())
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = MigrationId> {
        self.0.keys().copied()
    }

    pub(crate) fn get(&self, migration: MigrationId) -> Option<&Source> {
        self.0.get(&migration)
    }

    pub(crate) fn get_mut(&mut self, migration: MigrationId) -> Option<&mut Source> {
        self.0.get_mut(&migration)
    }

    pub(crate) fn remove(&mut self, migration: MigrationId) -> Option<Source> {
        self.0.remove(&migration)
    }

    /// A VM is to leave; false if it leaves already.
    pub(crate) fn start(&mut self, start: StartSource) -> bool {
        let fresh = !self.0.contains_key(&start.migration);
        if fresh {
            let migration = start.migration;
            let generation = start.generation;
            let state = State::Marking { start, cancelled: None, forced: false };
            self.0.insert(migration, Source { generation, state });
        }
        fresh
    }

    /// A command for a session; the answers to its questions cannot come before it begins.
    pub(crate) fn command(&mut self, migration: MigrationId, command: SourceCommand) -> Command {
        match self.0.get_mut(&migration).map(|source| &mut source.state) {
            Some(State::Running) => return Command::Deliver(command),
            Some(State::Marking { cancelled, forced, .. }) => match command {
                SourceCommand::Cancel(why) => *cancelled = Some(why),
                SourceCommand::ForceSwitchover => *forced = true,
                SourceCommand::SlotGranted | SourceCommand::Decision { .. } => {}
            },
            Some(State::Ending(_)) | None => {}
        }
        Command::Kept
    }

    /// It is written down that the VM leaves: the session begins, and gets what was ordered
    /// meanwhile.
    pub(crate) fn begin(
        &mut self,
        migration: MigrationId,
    ) -> Option<(StartSource, Vec<SourceCommand>)> {
        let source = self.0.get_mut(&migration)?;
        if !matches!(source.state, State::Marking { .. }) {
            return None;
        }
        let State::Marking { start, cancelled, forced } =
            std::mem::replace(&mut source.state, State::Running)
        else {
            return None;
        };
        let mut early: Vec<SourceCommand> =
            cancelled.map(SourceCommand::Cancel).into_iter().collect();
        if forced {
            early.push(SourceCommand::ForceSwitchover);
        }
        Some((start, early))
    }
}
