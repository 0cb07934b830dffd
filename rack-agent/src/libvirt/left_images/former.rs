//! The files that keep their names when their domain leaves: its bases, and its UEFI variables.
//! Other domains may come to need a base, so such a file counts as a left image only when its domain
//! returns with a disk of that name, as after a snapshot was merged. It is never deleted. It keeps
//! its new name if that move is undone: by then it is known to be an outdated copy of that disk.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rackferry_agent_core::disks::Name;
use rackferry_libvirt::wire::Domain;

use crate::disks::left::{Quota, Record};
use crate::host::note::{Note, kinds};
use crate::host::storage::Storage;
use crate::host::storage::folder::Proofs;
use crate::host::storage::version::{ImageMark, Version};
use crate::libvirt::copied::users;
use crate::libvirt::{FILES_WITHIN, Libvirt};
use crate::vm::identity::{uuid, vm_name};
use crate::vm::{MigrationId, VmManager};

pub(super) const FORMER: Note<Vec<Record>> = Note::json(&kinds::FORMER_FILES);

impl Libvirt {
    /// The records of those of these files that are this host's own.
    pub(super) async fn former_files(
        &self,
        storage: &Storage,
        domain: &Domain,
        migration: MigrationId,
        paths: Vec<PathBuf>,
    ) -> Result<Vec<Record>> {
        let mut records = Vec::new();
        for path in paths {
            if storage.is_own(self.local_disks(), &path).await?
                && let Some(about) = storage.find(&path).await?
            {
                records.push(Record {
                    uuid: uuid(domain),
                    quota: Quota::Libvirt,
                    pinned: Some("no disk is known to continue it".to_owned()),
                    keeps_name: true,
                    ..Record::new(&vm_name(domain), migration, path, ImageMark::of(&about))
                });
            }
        }
        Ok(records)
    }

    /// The record and the version of the file at `path`, if that may make way for a disk of `vm`.
    pub(in crate::libvirt) async fn former_file(
        &self,
        vms: &VmManager,
        vm: &str,
        path: &Path,
    ) -> Result<Option<(Record, Version)>> {
        let noted = FORMER.of(&vms.supervisor().config.state_dir, vm).read()?.unwrap_or_default();
        let record = noted.into_iter().find(|it| it.path == path && self.keeps_images());
        let Some(record) = record else { return Ok(None) };
        let about = vms.storage().find(path).await?;
        let Some(about) = about.filter(|it| record.prove(Name::Disk, it).is_ok()) else {
            return Ok(None);
        };
        users::ensure_unused(vms, Some(self), path, FILES_WITHIN).await?;
        Ok(Some((record, Version::of(&about))))
    }

    /// Gives such a file the name of a left image. Any other file stays in the way.
    pub(in crate::libvirt) async fn make_way(
        &self,
        vms: &VmManager,
        domain: &Domain,
        path: &Path,
    ) -> Result<()> {
        let stays = || format!("{} exists already, and is not renamed", path.display());
        let former = self.former_file(vms, &vm_name(domain), path).await.with_context(stays)?;
        let Some((record, version)) = former else { return Ok(()) };
        ensure_same_domain(&record, domain).with_context(stays)?;
        let record = Record { is_renamed: true, keeps_name: false, ..record };
        // The other former bases of the domain may have been merged into this one.
        let noted = FORMER.of(&vms.supervisor().config.state_dir, record.vm.as_str()).read()?;
        let outdated = Vec::from_iter(noted.into_iter().flatten().map(|it| it.path));
        self.rename_file(vms, record, version, outdated).await.with_context(stays)?;
        vms.supervisor().disks.news.notify_one();
        Ok(())
    }
}

/// The records are found by the name of their VM, which another domain may have by now.
fn ensure_same_domain(record: &Record, domain: &Domain) -> Result<()> {
    ensure!(
        record.uuid == uuid(domain),
        "another domain of that name has left it, with the UUID {}; rename the file if nobody needs it",
        record.uuid
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_former_base_does_not_make_way_for_a_namesake() {
        let [own, namesake] = [1, 2].map(|it| Domain::new("web".to_owned(), [it; 16]));
        let left = Record::new("web", MigrationId(1), "base".into(), ImageMark::noted(1, None));
        let record = Record { uuid: uuid(&own), ..left };
        assert!(ensure_same_domain(&record, &own).is_ok());
        assert!(ensure_same_domain(&record, &namesake).is_err());
    }
}
