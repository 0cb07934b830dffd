//! What `doctor` says of [spared](crate::disks::spared) images.

use std::fmt::Display;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use anyhow::Result;
use rackferry_model::ProblemCode;
use rackferry_model::control::HostProblem;

use crate::disks::spared::{SPARED, Spared};
use crate::host::boot_id;
use crate::host::note::NoteFile;
use crate::host::storage::open_files::Named;
use crate::host::storage::version::ImageMark;
use crate::vm::{Role, Supervisor, Vm};

impl Supervisor {
    /// Looks at the spared images, and forgets those that need no operator any more.
    pub(crate) async fn spared_images(&self) -> Vec<HostProblem> {
        let state = &self.config.state_dir;
        let unread = |path: &Path, why: &dyn Display| HostProblem {
            code: ProblemCode::Disk,
            vm: None,
            cause: format!("an image may need attention, but {} fails: {why:#}", path.display()),
            fix: "check this host's storage; the agent's log names the image".to_owned(),
        };
        let names = match SPARED.names(state) {
            Ok(names) => names,
            Err(why) => return vec![unread(&why.path, &why.source)],
        };
        let mut problems = Vec::new();
        for file in names.iter().map(|name| SPARED.of(state, name)) {
            let found = self.look_at_spared(&file).await;
            problems.extend(found.unwrap_or_else(|why| Some(unread(file.path(), &why))));
        }
        problems
    }

    async fn look_at_spared(&self, file: &NoteFile<Spared>) -> Result<Option<HostProblem>> {
        let Some(mut note) = file.read()? else { return Ok(None) };
        let about = self.storage.find(&note.path).await?;
        let boot = Some(boot_id()?);
        if note.boot.is_some() && note.boot != boot {
            // Its volume group may become active later.
            let Some(about) = &about else { return Ok(None) };
            note = Spared { mark: Some(ImageMark::of(about)), boot, ..note };
            file.save(&note).await?;
        }
        let Spared { vm, path, why, mark, .. } = note;
        let put_away = match about.as_ref().is_some_and(|it| it.file_type().is_block_device()) {
            // A domain that is shut off may have it by now, and fuser does not show that.
            true => "rename the volume (lvrename)",
            false => "move it to another folder",
        };
        let is_there = about.is_some_and(|about| mark.is_none_or(|it| it.is_same_file(&about)));
        if !is_there || self.runs_from(&vm, &path).await? {
            file.remove()?;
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
                 disk elsewhere, no overlay is based on this file, and fuser shows no user of it just \
                 before, {put_away}; if it is to stay, delete the note {}",
                file.path().display()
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
