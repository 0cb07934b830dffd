//! A program of the site that is called before and after a VM moves, on both hosts: `[hooks]` in
//! the agent's settings.
//!
//! A note of each move is written down before the first call and removed after the last one. Which
//! call is due follows from the note and the host's VMs alone (`due`): so it is made whatever ends
//! a move, and by the next agent if this one is killed.

mod call;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use rackferry_agent_core::{LocalRole, Mark, MigrationId, Role, Side};
use rackferry_hook::Settings;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::host::note::{Note, NoteError, kinds};
use crate::metrics;
use crate::vm::{ProcessId, VmManager};

const DUE: Note<HookedMove> = Note::json(&kinds::HOOK_DUE);
const RUNNING: Note<ProcessId> = Note::json(&kinds::HOOK_RUNNING);
/// Pause between two looks at VMs that move.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// When the program is called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum When {
    /// Before anything is done for the move.
    Begin,
    /// The VM has moved.
    End,
    /// The VM has not moved.
    Undo,
}

impl When {
    fn as_str(self) -> &'static str {
        match self {
            Self::Begin => "begin",
            Self::End => "end",
            Self::Undo => "undo",
        }
    }
}

/// A move, as it is written down.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HookedMove {
    pub vm: String,
    /// The migration, and what this host is in it.
    pub migration: Mark,
    /// The other host.
    pub other: String,
    /// The spec of the VM, or the XML of the domain.
    pub description: String,
}

/// Keeps a move from being taken for undone, while nothing else on this host says that it has
/// begun.
#[derive(Debug, Default)]
#[must_use]
pub struct Begun(Arc<()>);

/// Moves whose last call was not made yet.
type Open = BTreeMap<MigrationId, (HookedMove, Weak<()>)>;

/// The program, and what it is still to be told.
#[derive(Debug)]
pub struct Hooks {
    program: Option<PathBuf>,
    state_dir: PathBuf,
    /// Held during a call: scripts need no locks of their own.
    open: Mutex<Open>,
}

/// How many migrations still wait for their last call.
pub fn pending(state_dir: &Path) -> io::Result<usize> {
    Ok(DUE.names(state_dir)?.len())
}

impl Hooks {
    /// Reads what an earlier agent has left to do.
    pub fn open(settings: Option<&Settings>, state_dir: &Path) -> Self {
        let program = settings.map(|settings| settings.program.clone());
        let open = read(state_dir, program.is_some()).unwrap_or_else(|error| {
            metrics::Fallback::NoteUnread.report("", rackferry_text::causes(&error));
            Open::default()
        });
        Self { program, state_dir: state_dir.to_owned(), open: Mutex::new(open) }
    }

    pub fn program(&self) -> Option<&Path> {
        self.program.as_deref()
    }

    /// Calls the program before a move; nothing without one. The move is undone unless the VM takes
    /// part in it when what this gives is dropped.
    pub async fn begin(&self, vms: &VmManager, note: HookedMove) -> Result<Begun, String> {
        let begun = Begun::default();
        let Some(program) = &self.program else { return Ok(begun) };
        let mut open = self.open.lock().await;
        while self.tell_next(vms, &mut open, Some(&note.vm)).await {}
        let saved = DUE.of(&self.state_dir, note.migration.migration.0).save(&note).await;
        saved.map_err(|error| rackferry_text::causes(&error))?;
        open.insert(note.migration.migration, (note.clone(), Arc::downgrade(&begun.0)));
        let running = RUNNING.at(&self.state_dir);
        call::call(program, &note, When::Begin, &running).await.map(|()| begun)
    }

    /// Tells the program what it is to know of a VM before that is forgotten here.
    pub async fn settle(&self, vms: &VmManager, vm: &str) {
        while self.tell_next(vms, &mut *self.open.lock().await, Some(vm)).await {}
    }

    /// Tells the program the end of one move, if one is known: of this VM, or of any. What it makes
    /// of it changes nothing.
    async fn tell_next(&self, vms: &VmManager, open: &mut Open, vm: Option<&str>) -> bool {
        let Some(program) = &self.program else { return false };
        let next = open.values().find_map(|(note, begun)| {
            let is_meant = begun.strong_count() == 0 && vm.is_none_or(|vm| vm == note.vm);
            let when = is_meant.then(|| due(note, vms.standing(&note.vm))).flatten()?;
            Some((note.clone(), when))
        });
        let Some((note, when)) = next else { return false };
        let vm = &note.vm;
        let id = note.migration.migration;
        match call::call(program, &note, when, &RUNNING.at(&self.state_dir)).await {
            Ok(()) => info!(vm, %id, when = when.as_str(), "the hook was called"),
            Err(why) => {
                warn!(vm, %id, when = when.as_str(), why, "the hook has failed; the VM is not concerned");
                metrics::hook_failed();
            }
        }
        if let Err(error) = DUE.of(&self.state_dir, id.0).remove() {
            warn!(vm, %id, error = %error.source, "the next agent will call the hook again");
        }
        open.remove(&id);
        true
    }
}

/// What the program is to be told of a move, given what this host has of the VM; nothing while it
/// is under way.
fn due(note: &HookedMove, here: Option<LocalRole>) -> Option<When> {
    let Mark { migration, generation, side } = note.migration;
    let moves = |mark: Mark| mark.migration == migration;
    if here.and_then(|vm| vm.mark).is_some_and(moves) {
        return None;
    }
    let belongs = here.filter(|vm| vm.role == Role::Run);
    let has_moved = match side {
        Side::Source => belongs.is_none(),
        // One of that name that was here before is another one.
        Side::Target => belongs.is_some_and(|vm| vm.generation >= generation),
    };
    Some(if has_moved { When::End } else { When::Undo })
}

/// Tells the program how moves end, until the agent ends.
pub async fn watch(hooks: Arc<Hooks>, vms: VmManager) {
    while hooks.program.is_some() {
        // Others have their turn between two calls.
        while hooks.tell_next(&vms, &mut *hooks.open.lock().await, None).await {}
        sleep(LOOK_EVERY).await;
    }
}

/// Removes the notes that cannot be read, and all of them if there is no program to tell.
fn read(state_dir: &Path, has_program: bool) -> Result<Open, NoteError> {
    let mut open = Open::default();
    for name in DUE.names(state_dir)? {
        let file = DUE.of(state_dir, name);
        if let Some(note) = file.read()?.filter(|_| has_program) {
            open.insert(note.migration.migration, (note, Weak::new()));
        } else if let Err(error) = file.remove() {
            warn!(error = rackferry_text::causes(&error), "a void note for the hook stays");
        }
    }
    Ok(open)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn note(side: Side) -> HookedMove {
        let migration = Mark { migration: MigrationId(7), generation: 3, side };
        let [vm, other, description] = ["web", "r13-h01", "name = 'web'"].map(str::to_owned);
        HookedMove { vm, migration, other, description }
    }

    #[test]
    fn what_the_program_is_told_follows_from_the_vms_of_the_host() {
        let marked = |standing: LocalRole, side| {
            Some(LocalRole { mark: Some(note(side).migration), ..standing })
        };
        let other = Mark { migration: MigrationId(8), ..note(Side::Target).migration };
        for (side, here, expected) in [
            (Side::Source, marked(LocalRole::owned(2), Side::Source), None),
            (Side::Source, Some(LocalRole::owned(2)), Some(When::Undo)),
            (Side::Source, None, Some(When::End)),
            // The VM comes back already.
            (Side::Source, Some(LocalRole::incoming(other)), Some(When::End)),
            (Side::Target, Some(LocalRole::incoming(note(Side::Target).migration)), None),
            (Side::Target, Some(LocalRole::owned(3)), Some(When::End)),
            (Side::Target, None, Some(When::Undo)),
            (Side::Target, Some(LocalRole::owned(1)), Some(When::Undo)),
        ] {
            assert_eq!(due(&note(side), here), expected, "{side:?}, {here:?}");
        }
    }

    #[test]
    fn the_next_agent_knows_what_is_open() {
        let folder = tempfile::tempdir().unwrap();
        let settings: Settings = toml::from_str("program = '/bin/true'").unwrap();
        let notes = folder.path().join("hooks");
        DUE.of(folder.path(), 7).write(&note(Side::Source)).unwrap();
        assert!(notes.join(MigrationId(7).to_string()).exists(), "released agents name it so");
        fs::write(notes.join("mig-8"), "{").unwrap();
        fs::write(notes.join("running"), "{}").unwrap();
        let open = Hooks::open(Some(&settings), folder.path()).open.into_inner();
        let open: Vec<HookedMove> = open.into_values().map(|(note, _)| note).collect();
        assert_eq!(open, [note(Side::Source)]);
        assert!(!notes.join("mig-8").exists());
        assert!(notes.join("running").exists(), "its program may run still");
        drop(Hooks::open(None, folder.path()));
        assert_eq!(pending(folder.path()).unwrap(), 0, "there is no program any more");
        assert!(toml::from_str::<Settings>("program = 'bin/true'").is_err());
    }
}
