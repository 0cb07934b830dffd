//! The boot of a VM from its kept copy (decision 127).

use anyhow::{Context, Result, bail};

use crate::disks::kept::{KeptImage, Seal};
use crate::host::files::with_suffix;
use crate::host::storage::folder::metadata;
use crate::vm::manager::replicas::ReplicaNote;
use crate::vm::{MigrationId, Supervisor, VmError, VmManager};

impl VmManager {
    /// The copy that this pair, or a later one, has left.
    pub(crate) fn kept_copy(&self, name: &str, pair: MigrationId) -> Result<ReplicaNote> {
        let note = self.supervisor.kept_file(name).read()?;
        // Earlier agents have not flushed their backups, and have noted no marks.
        let is_usable = |it: &ReplicaNote| it.session >= pair && it.marks.len() == it.images.len();
        note.filter(is_usable).context("its agent has no record of a usable copy")
    }

    /// Gives the images of a copy their names back. May be repeated. Not cancel safe.
    pub(crate) async fn bring_back(&self, name: &str, note: &ReplicaNote) -> Result<()> {
        self.claim_for_kept(name, note).await?;
        let supervisor = &self.supervisor;
        let mut written = None;
        for (path, image) in note.images.iter().zip(note.each_image()) {
            let seal = supervisor.seal_of(name, &image)?;
            if !image.bring_back(&supervisor.disks, name, seal).await? {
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
        for image in note.each_image() {
            let about = supervisor.disks.in_folder(name, &image.path, metadata).await?;
            if let Some(about) = about.filter(|it| image.is(it)) {
                let seal = supervisor.seal_of(name, &image)?;
                is_written |= !seal.holds(&about);
                named.push((image, seal));
            }
        }
        for (image, seal) in named {
            if is_written {
                supervisor
                    .disks
                    .spare(name, &image.path, "its kept copy has been written since")
                    .await;
            } else {
                image.put_aside(&supervisor.disks, name, seal).await?;
            }
        }
        Ok(())
    }
}

impl Supervisor {
    /// The seal of an image in the stored note of the VM's kept copy.
    fn seal_of(&self, name: &str, image: &KeptImage) -> Result<Seal, VmError> {
        let sealed = self.kept_file(name).read()?.and_then(|note| note.seal_of(image));
        sealed.map_or_else(|| self.time_of_note(name), Ok)
    }

    /// Notes the versions of a copy's images, which have either of their names.
    pub(super) async fn seal(&self, name: &str, note: &mut ReplicaNote) -> Result<(), VmError> {
        for image in note.each_image() {
            let kept = with_suffix(&image.path, &image.suffix);
            if let Some(version) = image.version(&self.disks, name).await? {
                note.seals.insert(kept, version);
            }
        }
        Ok(())
    }

    /// Follows the agent's own writes to a kept copy.
    async fn seal_again(&self, name: &str) -> Result<()> {
        let file = self.kept_file(name);
        let mut note = file.read()?.context("the note of its copy is gone")?;
        self.seal(name, &mut note).await?;
        Ok(file.save(&note).await?)
    }
}
