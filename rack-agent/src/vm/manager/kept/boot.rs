//! The boot of a VM from its kept copy (decision 127).
//!
//! **Invariant:** an image that somebody else has written is neither renamed nor given the rest of
//! its last checkpoint. It boots only if an operator has given it the name of its disk.

use std::fs::{self, File, Metadata};
use std::io;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};

use super::{ImageMark, metadata};
use crate::host::files::{unless_missing, with_suffix};
use crate::host::storage::lock::Against;
use crate::host::storage::version::{Version, changed};
use crate::host::storage::{folder, image};
use crate::vm::error::blocking;
use crate::vm::manager::replicas::{ReplicaNote, read_note};
use crate::vm::state_dir::{at, write_durably};
use crate::vm::{MigrationId, Supervisor, VmError, VmManager};

/// Tells whether nobody has written an image since it was kept.
type Proof = Box<dyn Fn(&Metadata) -> bool + Send>;

impl VmManager {
    /// The copy that this pair, or a later one, has left.
    pub(crate) fn kept_copy(&self, name: &str, pair: MigrationId) -> Result<ReplicaNote> {
        let note = read_note(&self.supervisor.kept_path(name)?)?;
        // Earlier agents have not flushed their backups, and have noted no marks.
        let is_usable = |it: &ReplicaNote| it.session >= pair && it.marks.len() == it.images.len();
        note.filter(is_usable).context("its agent has no record of a usable copy")
    }

    /// Gives the images of a copy their names back. May be repeated. Not cancel safe.
    pub(crate) async fn bring_back(&self, name: &str, note: &ReplicaNote) -> Result<()> {
        self.claim_for_kept(name, note).await?;
        let supervisor = &self.supervisor;
        let mut written = None;
        for (path, &mark) in note.images.iter().zip(&note.marks) {
            let (suffix, proof) = (note.suffix(), supervisor.proof(name, note, path)?);
            let whole = path.clone();
            let rename = move |folder: &File, file: &Path| {
                take_name(folder, (file, &whole), &suffix, mark, &proof)
            };
            if !supervisor.in_folder(name, path, rename).await? {
                written = Some(path);
            }
        }
        if let Some(journal) = note.journal()
            && self.storage().find(&journal).await?.is_some()
        {
            if let Some(path) = written {
                bail!(
                    "{} was written after it was kept, so {} no longer fits it; delete that \
                     journal, check the guest's file systems, and recover again",
                    path.display(),
                    journal.display()
                );
            }
            let completed = supervisor.complete_checkpoint(name, &note.in_place()).await;
            supervisor.seal_again(name).await?;
            completed?;
        }
        self.put_aside(name, &note.device_images()).await?;
        self.ensure_devices_fit(name, note).await
    }

    /// Undoes [`VmManager::bring_back`] for a VM that has not started. If one image has been
    /// written, all keep their names, and `doctor` reports them. Not cancel safe.
    pub(crate) async fn put_aside(&self, name: &str, note: &ReplicaNote) -> Result<()> {
        let supervisor = &self.supervisor;
        let mut named = Vec::new();
        let mut is_written = false;
        for (path, &mark) in note.images.iter().zip(&note.marks) {
            let about = supervisor.in_folder(name, path, metadata).await?;
            if let Some(about) = about.filter(|it| mark.matches(it)) {
                is_written |= !supervisor.proof(name, note, path)?(&about);
                named.push(path);
            }
        }
        for path in named {
            if is_written {
                supervisor.spare(name, path, "its kept copy has been written since").await;
                continue;
            }
            let (suffix, proof) = (note.suffix(), supervisor.proof(name, note, path)?);
            let rename = move |folder: &File, file: &Path| match folder::lock(
                folder,
                file,
                Against::Writers,
            )? {
                Some(lock) if proof(&lock.metadata()?) => {
                    folder::rename(folder, file, &with_suffix(file, &suffix))
                }
                _ => Err(io::Error::other("somebody else has just written or moved it")),
            };
            supervisor.in_folder(name, path, rename).await?;
        }
        Ok(())
    }
}

impl Supervisor {
    fn proof(&self, name: &str, note: &ReplicaNote, image: &Path) -> Result<Proof, VmError> {
        let file = self.kept_path(name)?;
        let kept = with_suffix(image, &note.suffix());
        if let Some(seal) = read_note(&file)?.and_then(|mut it| it.seals.remove(&kept)) {
            return Ok(Box::new(move |about| seal.matches(about)));
        }
        // Older agents have sealed nothing, but have stored the note after their last write.
        let kept_at = unless_missing(fs::metadata(&file)).map_err(at(&file))?.as_ref().map(changed);
        Ok(Box::new(move |about| {
            let (made, written) = (about.created().ok(), about.modified().ok());
            made <= written && written <= kept_at
        }))
    }

    /// Notes the versions of a copy's images, which have either of their names.
    pub(super) async fn seal(&self, name: &str, note: &mut ReplicaNote) -> Result<(), VmError> {
        for (path, mark) in note.images.clone().into_iter().zip(note.marks.clone()) {
            let suffix = note.suffix();
            let find = move |folder: &File, file: &Path| {
                let both =
                    [metadata(folder, file)?, metadata(folder, &with_suffix(file, &suffix))?];
                Ok(both.iter().flatten().find(|it| mark.matches(it)).map(Version::of))
            };
            if let Some(version) = self.in_folder(name, &path, find).await? {
                note.seals.insert(with_suffix(&path, &note.suffix()), version);
            }
        }
        Ok(())
    }

    /// Follows the agent's own writes to a kept copy.
    async fn seal_again(&self, name: &str) -> Result<()> {
        let file = self.kept_path(name)?;
        let mut note = read_note(&file)?.context("the note of its copy is gone")?;
        self.seal(name, &mut note).await?;
        let text = serde_json::to_vec(&note)?;
        let folder = self.config.state_dir.join(super::FOLDER);
        let file = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
        Ok(blocking(move || write_durably(&folder, &file, &text)).await?)
    }
}

/// Gives a kept image the name `file`, whose whole path is `path`. False if it has that name
/// already, and somebody has written it. Blocks.
fn take_name(
    parent: &File,
    (file, path): (&Path, &Path),
    suffix: &str,
    mark: ImageMark,
    proof: &Proof,
) -> io::Result<bool> {
    if let Some(about) = metadata(parent, file)?.filter(|it| mark.matches(it)) {
        return Ok(proof(&about));
    }
    let aside = with_suffix(file, suffix);
    let lock = folder::lock(parent, &aside, Against::Writers)?;
    let about = lock.as_ref().map(|lock| lock.metadata()).transpose()?;
    let check = || {
        let about = about.filter(|it| mark.matches(it));
        let about = about.context("was deleted, replaced or truncated")?;
        let by_hand = || format!("to boot it as it is, rename it to {path:?} and recover again");
        ensure!(proof(&about), "was written after it was kept; {}", by_hand());
        // The boot reports a base that is missing.
        for base in image::chain(&with_suffix(path, suffix)).unwrap_or_default().images {
            let is_older = fs::metadata(&base)?.modified()? <= about.modified()?;
            ensure!(is_older, "is older than its base {}; {}", base.display(), by_hand());
        }
        Ok(())
    };
    check().map_err(|why| io::Error::other(format!("its copy {} {why:#}", aside.display())))?;
    folder::rename(parent, &aside, file).map(|()| true)
}
