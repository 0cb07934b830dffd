//! The images of a domain that has left while it was shut off (decision 91). Its target has just
//! proved that it has their copies, so they are renamed at once. No limit deletes them: the domain
//! has not run from those copies.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rackferry_agent_core::disks::Left;
use rackferry_libvirt::wire::Domain;

use crate::disks::left::{Quota, Record};
use crate::host::storage::version::ImageMark;
use crate::libvirt::copied::users;
use crate::libvirt::files::Version;
use crate::libvirt::{FILES_WITHIN, Libvirt};
use crate::metrics::Fallback;
use crate::vm::identity::{uuid, vm_name};
use crate::vm::{MigrationId, VmManager};

impl Libvirt {
    /// Renames the images of a domain that was undefined. A failure is only reported.
    pub(in crate::libvirt) async fn leave_files(
        &self,
        vms: &VmManager,
        domain: &Domain,
        copy: MigrationId,
        images: &[(PathBuf, Version)],
    ) {
        if !self.keeps_images() {
            return;
        }
        if let Err(why) = self.leave_bases(vms, domain, copy, images).await {
            Fallback::LeftImageStays
                .report(&vm_name(domain), format!("its bases are not noted: {why:#}"));
        }
        let mut ordered = Vec::new();
        for (path, version) in images {
            let bases = vms.storage().chain(path).await.map_or(0, |chain| chain.images.len());
            ordered.push((bases, path, version));
        }
        // Overlays go first, or their bases would keep their names for them.
        ordered.sort_by_key(|(bases, ..)| std::cmp::Reverse(*bases));
        for (_, path, version) in ordered {
            if let Err(why) = self.leave_file(vms, domain, copy, path, *version).await {
                let why = format!("{} is not renamed: {why:#}", path.display());
                Fallback::LeftImageStays.report(&vm_name(domain), why);
            }
            vms.supervisor().disks.news.notify_one();
        }
    }

    async fn leave_bases(
        &self,
        vms: &VmManager,
        domain: &Domain,
        copy: MigrationId,
        images: &[(PathBuf, Version)],
    ) -> Result<()> {
        let mut bases = Vec::new();
        for (path, _) in images {
            bases.extend(vms.storage().chain(path).await?.images);
        }
        let records = self.former_files(vms.storage(), domain, copy, bases).await?;
        super::leave_named(vms.supervisor(), &vm_name(domain), records).await
    }

    async fn leave_file(
        &self,
        vms: &VmManager,
        domain: &Domain,
        copy: MigrationId,
        path: &Path,
        copied: Version,
    ) -> Result<()> {
        let about = vms.storage().ask_within(FILES_WITHIN, path, |it| fs::metadata(it)).await?;
        let record = Record {
            name: format!("{}-{copied}.json", copy.0),
            id: None,
            uuid: uuid(domain),
            quota: Quota::Libvirt,
            pinned: Some("its domain has left while it was shut off".to_owned()),
            // Beforehand, as the image collector knows of no migration by which it could rename it.
            is_renamed: true,
            ..Record::new(&vm_name(domain), copy, path.to_owned(), ImageMark::of(&about))
        };
        let Err(why) = self.rename_file(vms, record.clone(), copied, Vec::new()).await else {
            return Ok(());
        };
        // The image collector reports it for as long as the image is in the way.
        let why = format!("{why:#}");
        let record = Record { is_renamed: false, rename_error: Some(why.clone()), ..record };
        save(vms, record).await.context(why)
    }

    /// `outdated`: overlays that need the image no more.
    pub(super) async fn rename_file(
        &self,
        vms: &VmManager,
        record: Record,
        copied: Version,
        outdated: Vec<PathBuf>,
    ) -> Result<()> {
        let Record { vm, path, .. } = record.clone();
        users::ensure_unused(vms, Some(self), &path, FILES_WITHIN).await?;
        vms.supervisor().disks.ensure_no_overlay(&vm, &path, outdated).await?;
        let about = vms.storage().ask_within(FILES_WITHIN, &path, |it| fs::metadata(it)).await?;
        ensure!(copied.matches(&about), "it has changed since it was copied");
        save(vms, record.clone()).await?;
        let rename = move |folder: &File, file: &Path| record.follow(Left::Copied, folder, file);
        Ok(vms.supervisor().disks.in_folder(&vm, &path, rename).await?)
    }
}

async fn save(vms: &VmManager, record: Record) -> Result<()> {
    record.save_in_background(&vms.supervisor().config.state_dir).await
}
