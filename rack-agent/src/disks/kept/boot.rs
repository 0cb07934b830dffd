//! The boot of a VM from its kept copy (decision 127).

use std::fs::File;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use rackferry_agent_core::MigrationId;

use super::image::{KeptImage, Seal};
use crate::disks::replica::ReplicaNote;
use crate::disks::{DiskError, Disks, IMAGE_LIMIT};
use crate::host::files::with_suffix;
use crate::host::storage::folder::metadata;
use crate::host::storage::shared::{OF_BACKUP, OF_PRIMARY};

impl Disks {
    /// The copy that this pair, or a later one, has left.
    pub(crate) fn kept_copy(&self, name: &str, pair: MigrationId) -> Result<ReplicaNote> {
        let note = self.kept_file(name).read()?;
        // Earlier agents have not flushed their backups, and have noted no marks.
        let is_usable = |it: &ReplicaNote| it.session >= pair && it.marks.len() == it.images.len();
        note.filter(is_usable).context("its agent has no record of a usable copy")
    }

    /// Precedes [`Disks::bring_back`]: the local disks of a kept copy fit only its own shared ones.
    pub(crate) async fn ensure_shared_fit(&self, name: &str, note: &ReplicaNote) -> Result<()> {
        let has_live_disks = note.images.is_empty()
            && (!note.devices.is_empty() || note.shared.iter().any(|file| !file.is_unmirrored));
        ensure!(
            note.domain.is_none() || !has_live_disks,
            "its definition in STATE/kept/{name}.json may be older than its shared disks, and name \
             the base of a snapshot; check its disks, copy the newer of UUID.rackferry-backup and \
             UUID.rackferry-stale in /var/lib/libvirt/swtpm to UUID if it has a TPM, then define and \
             start it here with virsh"
        );
        ensure!(
            note.is_backup() || note.images.is_empty() || !note.is_mixed(),
            "its block devices may have changed since a failover replaced its local disks here; \
             bring its host back, or rename PATH{OF_PRIMARY} to PATH and check the guest's data"
        );
        for file in if note.images.is_empty() { Vec::new() } else { note.shared.clone() } {
            let path = file.real.clone();
            let suffix = if note.is_backup() { OF_BACKUP } else { OF_PRIMARY };
            let is_in_place =
                self.storage.ask_within(IMAGE_LIMIT, &path, move |_| file.is_in_place());
            ensure!(
                is_in_place.await.with_context(|| path.display().to_string())?,
                "{0} is newer than the copy of its local disks; to go back to that time, move it \
                 away, rename {0}{suffix} to it, and recover again",
                path.display()
            );
        }
        Ok(())
    }

    /// Gives the images of a copy their names back. May be repeated. Not cancel safe.
    pub(crate) async fn bring_back(&self, name: &str, note: &ReplicaNote) -> Result<()> {
        let mut written = None;
        for (path, image) in note.images.iter().zip(note.each_image()) {
            let seal = self.seal_of(name, &image)?;
            if !image.bring_back(self, name, seal).await? {
                written = Some(path);
            }
        }
        if let Some(journal) = note.journal()
            && self.storage.find(&journal).await?.is_some()
        {
            if let Some(path) = written {
                bail!(
                    "{} was written after it was kept, so {} no longer fits it; delete that \
                     journal, check the guest's file systems, and recover again",
                    path.display(),
                    journal.display()
                );
            }
            let completed = self.complete_checkpoint(name, &note.in_place()).await;
            self.seal_again(name).await?;
            completed?;
        }
        self.put_aside(name, &note.device_images()).await?;
        self.ensure_devices_fit(name, note).await
    }

    /// Undoes [`Disks::bring_back`] for a VM that has not started. If one image has been
    /// written, all keep their names, and `doctor` reports them. Not cancel safe.
    pub(crate) async fn put_aside(&self, name: &str, note: &ReplicaNote) -> Result<()> {
        let mut named = Vec::new();
        let mut is_written = false;
        for image in note.each_image() {
            let about = self.in_folder(name, &image.path, metadata).await?;
            if let Some(about) = about.filter(|it| image.is(it)) {
                let seal = self.seal_of(name, &image)?;
                is_written |= !seal.holds(&about);
                named.push((image, seal));
            }
        }
        for (image, seal) in named {
            if is_written {
                self.spare(name, &image.path, "its kept copy has been written since").await;
            } else {
                image.put_aside(self, name, seal).await?;
            }
        }
        Ok(())
    }

    /// The local disks of a kept copy fit only the devices of their checkpoint.
    async fn ensure_devices_fit(&self, name: &str, note: &ReplicaNote) -> Result<()> {
        for device in &note.devices {
            let Some(copy) = &device.copy else { continue };
            let (receipt, noted) = (note.receipt(copy), note.clone());
            let find = move |folder: &File, file: &Path| metadata(folder, &noted.receipt(file));
            let (path, kept) = (&device.path, with_suffix(copy, &note.suffix()));
            let format = if device.is_qcow2() { "qcow2" } else { "raw" };
            ensure!(
                self.in_folder(name, copy, find).await?.is_some(),
                "{} may be newer than the copy of its local disks; to go back to that time, give it \
                 room for its whole disk, run this there, and recover again: qemu-img convert -n \
                 -t none -f raw -O {format} {kept:?} {path:?} && touch {receipt:?}",
                path.display()
            );
        }
        Ok(())
    }

    /// The seal of an image in the stored note of the VM's kept copy.
    fn seal_of(&self, name: &str, image: &KeptImage) -> Result<Seal, DiskError> {
        let sealed = self.kept_file(name).read()?.and_then(|note| note.seal_of(image));
        sealed.map_or_else(|| self.time_of_note(name), Ok)
    }

    /// Notes the versions of a copy's images, which have either of their names.
    pub(super) async fn seal(&self, name: &str, note: &mut ReplicaNote) -> Result<(), DiskError> {
        for image in note.each_image() {
            let kept = with_suffix(&image.path, &image.suffix);
            if let Some(version) = image.version(self, name).await? {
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
