//! Keeps each image with its [audience](super::owners), and the rack's public contents up to date.

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rackferry_dedup_index::PublicContents;
use rackferry_migrator::rack::Rack;
use rackferry_migrator::rack::images::DigestFile;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::{debug, info};

use super::owners::{Audience, User, Users};
use super::{Images, READ_WITHIN, identity};
use crate::host::files::unless_missing;
use crate::host::note::{Note, kinds};
use crate::host::storage::image;
use crate::host::storage::open_files::{self, FileKey};
use crate::host::storage::users::permitted;
use crate::metrics::Fallback;
use crate::rack::Guest;
use crate::vm::VmManager;
use crate::vm::foreign::ForeignQemu;

const LOOK_EVERY: Duration = Duration::from_secs(1);

impl Images {
    pub(super) fn audience(&self, rack: &Rack, image: &Path, about: &Metadata) -> Audience {
        self.owners.lock().audience(&self.tenancy, &identity(rack, image, about), about)
    }

    /// Finds out which VMs use which files, if that matters.
    pub(super) async fn find_users(&self) -> Result<()> {
        let mut users = Users::new();
        if !self.tenancy.all_share() || !self.owners.lock().declared.is_empty() {
            let vms = self.vms.clone();
            let found =
                self.storage.ask_within(READ_WITHIN, "/proc".as_ref(), move |_| users_of(&vms));
            users = found.await.context("cannot tell which VMs use images, so none is read")?;
        }
        self.owners.lock().users = users;
        Ok(())
    }

    /// Runs until the agent ends, also while the scanner reads or rests.
    pub(super) async fn keep_separate(self: Arc<Self>, rack: Arc<Rack>) {
        let mut changes = self.tenancy.changes();
        let mut saved = "{}".to_owned();
        loop {
            self.separate(&rack).await;
            if let Err(error) = self.save_owners(&mut saved).await {
                Fallback::SharingNotNoted.report("", error);
            }
            if timeout(LOOK_EVERY, changes.changed()).await.is_ok() {
                // Before the search too, which may hang on storage.
                self.withdraw(&rack);
                if let Err(why) = self.find_users().await {
                    // The scanner reports it.
                    debug!("{why:#}");
                }
            }
        }
    }

    /// Brings the index and the public contents in line with the audiences.
    pub(super) async fn separate(&self, rack: &Arc<Rack>) {
        let mut public = self.public.lock().await;
        let files = self.withdraw(rack);
        if !files.iter().map(Arc::as_ptr).eq(public.iter().map(Arc::as_ptr)) {
            public.clone_from(&files);
            let rack = rack.clone();
            let read = spawn_blocking(move || read_public(&rack, &files)).await;
            match read.map_err(Into::into).flatten() {
                Ok(()) => info!(images = public.len(), "public images are read"),
                Err(why) => Fallback::ImageNotPublic.report("", format!("{why:#}")),
            }
        }
    }

    /// Takes images out of the index whose audience has changed. Returns the public ones.
    fn withdraw(&self, rack: &Rack) -> Vec<Arc<DigestFile>> {
        let mut public = BTreeMap::new();
        for (path, known) in self.known.lock().iter_mut() {
            let audience = self.audience(rack, path, &known.about);
            if known.audience.take_if(|it| *it != audience).is_some() {
                (known.stored, known.content) = (None, None);
            }
            if let (Audience::Public, Some(stored)) = (audience, &known.stored) {
                public.insert(path.clone(), stored.digests());
            }
        }
        public.into_values().collect()
    }

    async fn save_owners(&self, saved: &mut String) -> io::Result<()> {
        let records = serde_json::to_string(&self.owners.lock().records)?;
        if *saved != records {
            saved.clone_from(&records);
            let state_dir = self.folder.parent().unwrap_or(&self.folder);
            Note::text(&kinds::IMAGE_OWNERS).at(state_dir).save(&records).await?;
        }
        Ok(())
    }
}

/// After a failure, only what was read until then is public. Blocks.
fn read_public(rack: &Rack, files: &[Arc<DigestFile>]) -> Result<()> {
    let mut contents = PublicContents::default();
    let mut has_room = true;
    let read = files.iter().try_for_each(|file| {
        file.each_segment(|blocks| has_room &= blocks.iter().all(|(_, it)| contents.insert(*it)))
    });
    rack.set_public(contents);
    ensure!(has_room, "scan.public_images names too many distinct blocks; the rest is private");
    read.context("cannot read a digest file")
}

/// The files that a pattern names, and whether each is an overlay or an agent's copy of a disk.
/// Blocks.
pub(super) fn declared(pattern: &Path) -> io::Result<Vec<(PathBuf, Metadata, bool)>> {
    if pattern.is_dir() {
        return Err(io::Error::other(
            "scan.public_images takes files; append /* for all of a folder",
        ));
    }
    // Unfinished copies are hidden files.
    let options =
        glob::MatchOptions { require_literal_leading_dot: true, ..glob::MatchOptions::new() };
    let look = |path: PathBuf| -> io::Result<_> {
        let path = fs::canonicalize(path)?;
        let about = fs::metadata(&path)?;
        if !about.is_file() {
            return Ok(None);
        }
        let is_overlay = !matches!(image::sole_base(&image::open(&path)?, &path), Ok(None));
        // No QEMU has these open.
        let is_copy =
            path.file_name().is_some_and(|it| it.to_string_lossy().contains(".rackferry-"));
        Ok(Some((path, about, is_overlay || is_copy)))
    };
    let mut files = Vec::new();
    for path in glob::glob_with(&pattern.to_string_lossy(), options).map_err(io::Error::other)? {
        let path = path.map_err(|why| io::Error::new(why.error().kind(), why));
        files.extend(unless_missing(path.and_then(look))?.flatten());
    }
    if files.is_empty() {
        return Err(io::Error::other("this entry of scan.public_images matches no file"));
    }
    Ok(files)
}

/// Blocks.
fn users_of(vms: &VmManager) -> io::Result<Users> {
    let mut qemus = BTreeMap::new();
    for qemu in ForeignQemu::all().map_err(io::Error::other)? {
        qemus.insert(qemu.pid(), Guest::foreign(&qemu.name, &qemu.uuid));
    }
    for vm in vms.all() {
        let process = vm.process().filter(|it| !it.has_ended());
        qemus.extend(process.map(|it| (it.id().pid, Guest::own(vm.name()))));
    }
    let mut users = Users::new();
    for (pid, guest) in &qemus {
        for file in unless_missing(open_files::of_process(*pid))?.unwrap_or_default() {
            if let FileKey::File { device, inode } = file.key {
                let user = User { guest: guest.clone(), writes: file.is_written };
                users.entry((device, inode)).or_default().push(user);
            }
        }
    }
    let running: HashSet<_> = qemus.values().map(|guest| &guest.name).collect();
    for (vm, copied) in vms.copied_disks().into_iter().filter(|(vm, _)| !running.contains(vm)) {
        for (paths, writes) in [(copied.disks, true), (copied.bases, false)] {
            for (path, _) in paths {
                let Some(about) = unless_missing(permitted(|| fs::metadata(&path)))? else {
                    continue;
                };
                let user = User { guest: Guest::own(&vm), writes };
                users.entry((about.dev(), about.ino())).or_default().push(user);
            }
        }
    }
    Ok(users)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_must_match_a_file() {
        let folder = tempfile::tempdir().unwrap();
        let why = unless_missing(declared(&folder.path().join("*"))).unwrap_err();
        assert!(why.to_string().contains("matches no file"), "{why}");
    }

    #[test]
    fn copies_of_disks_are_never_public() {
        let folder = tempfile::tempdir().unwrap();
        for name in ["debian", "web.rackferry-backup", "web.rackferry-left-7"] {
            fs::write(folder.path().join(name), [1; 4096]).unwrap();
        }
        let files = declared(&folder.path().join("*")).unwrap();
        let private: Vec<_> = files.iter().map(|(_, _, is_private)| *is_private).collect();
        assert_eq!(private, [false, true, true]);
    }
}
