//! Images that the agent has *spared*: it would have deleted or renamed them, but could not prove
//! that nobody else has used them (decision 114). Each has a note in `STATE/spared-images`, and
//! `doctor` names it until it is gone or has become the disk of its VM.

use std::fmt::Display;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use anyhow::Result;
use rackferry_model::ProblemCode;
use rackferry_model::control::HostProblem;
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::host::files::{names_in, read_all, read_json};
use crate::host::storage::open_files::Named;
use crate::metrics::Fallback;
use crate::vm::error::blocking;
use crate::vm::manager::ImageMark;
use crate::vm::state_dir::{at, remove_if_there, sync_dir};
use crate::vm::{Role, Supervisor, Vm, write_durably};

const FOLDER: &str = "spared-images";

#[derive(Serialize, Deserialize)]
struct Spared {
    vm: String,
    path: PathBuf,
    why: String,
    /// None if its storage did not answer.
    mark: Option<ImageMark>,
}

/// Blocks.
pub(super) fn paths(state: &Path) -> std::io::Result<Vec<PathBuf>> {
    Ok(read_all::<Spared>(&state.join(FOLDER))?.into_iter().map(|note| note.path).collect())
}

impl Supervisor {
    /// Has `doctor` name an image that stays as it is. A full disk must not keep a VM from ending,
    /// so a failure is only logged.
    pub(crate) async fn spare(&self, vm: &str, path: &Path, why: impl Display) {
        let why = why.to_string();
        let mark = match self.storage.find(path).await {
            Ok(None) => return,
            about => about.ok().flatten().as_ref().map(ImageMark::of),
        };
        Fallback::LeftImageStays.report(vm, format!("{}: {why}", path.display()));
        let name = format!("{}.json", &blake3::hash(path.as_os_str().as_bytes()).to_hex()[..16]);
        let note = Spared { vm: vm.to_owned(), path: path.to_owned(), why, mark };
        let state = self.config.state_dir.clone();
        let save = move || {
            let folder = state.join(FOLDER);
            fs::create_dir_all(&folder).map_err(at(&folder))?;
            let text = serde_json::to_vec(&note).map_err(|error| at(&folder)(error.into()))?;
            write_durably(&folder, &name, &text)?;
            sync_dir(&state)
        };
        if let Err(error) = blocking(save).await {
            warn!(vm, error = %rackferry_text::causes(&error), "doctor will not name that image");
        }
        self.left_images.wake.notify_one();
    }

    /// Looks at the spared images, and forgets those that need no operator any more.
    pub(crate) async fn spared_images(&self) -> Vec<HostProblem> {
        let folder = self.config.state_dir.join(FOLDER);
        let unread = |path: &Path, why: &dyn Display| HostProblem {
            code: ProblemCode::Disk,
            vm: None,
            cause: format!("an image may need attention, but {} fails: {why:#}", path.display()),
            fix: "check this host's storage; the agent's log names the image".to_owned(),
        };
        let names = match names_in(&folder) {
            Ok(names) => names,
            Err(why) => return vec![unread(&folder, &why)],
        };
        let mut problems = Vec::new();
        for file in names.iter().filter(|it| it.ends_with(".json")).map(|it| folder.join(it)) {
            let found = self.look_at_spared(&file).await;
            problems.extend(found.unwrap_or_else(|why| Some(unread(&file, &why))));
        }
        problems
    }

    async fn look_at_spared(&self, file: &Path) -> Result<Option<HostProblem>> {
        let Some(Spared { vm, path, why, mark }) = read_json(file)? else { return Ok(None) };
        let about = self.storage.find(&path).await?;
        let is_there = about.is_some_and(|about| mark.is_none_or(|it| it.is_same_file(&about)));
        if !is_there || self.runs_from(&vm, &path).await? {
            remove_if_there(file)?;
            return Ok(None);
        }
        Ok(Some(HostProblem {
            code: ProblemCode::Disk,
            vm: Some(vm.as_str().into()),
            cause: format!(
                "{} may be an outdated or unfinished disk of {vm}, and stays: {why}",
                path.display()
            ),
            fix: format!(
                "find out who has used it before {vm} is started here. If {vm} runs from a newer \
                 disk elsewhere, and fuser shows no user of this file just before, move it to another folder; if it is to stay, \
                 delete the note {}",
                file.display()
            ),
        }))
    }

    async fn runs_from(&self, name: &str, image: &Path) -> Result<bool> {
        let runs = |vm: &Vm| !vm.is_dead() && vm.status().standing.role == Role::Run;
        let Some(vm) = self.table.get(name).filter(|vm| runs(vm)) else { return Ok(false) };
        let Some(pid) = vm.process().map(|it| it.id().pid) else { return Ok(false) };
        let image = Named { path: image, is_written: true };
        // A QEMU that has just ended has no files.
        Ok(self.storage.displaced(pid, &[image]).await.is_ok_and(|it| it.is_empty()))
    }
}
