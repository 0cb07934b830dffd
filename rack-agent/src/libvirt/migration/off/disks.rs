//! The part of local disks in those steps (decision 91).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use rackferry_libvirt::domain::Obstacle;
use rackferry_libvirt::wire::{Domain, call};
use rackferry_proto::v1::{self, DiskUsage};
use tracing::warn;

use super::Host;
use crate::host::storage::lock::Lock;
use crate::libvirt::copied::{Located, Survey};
use crate::libvirt::files::{Arrived, Permit, Version, lock_originals};
use crate::libvirt::variables;
use crate::migration::preflight::disks::{bases, judge};
use crate::vm::MigrationId;
use crate::vm::identity::vm_name;

pub fn is_copied(disk: &v1::DiskPlace) -> bool {
    disk.usage() == DiskUsage::Copied
}

/// A digest of a definition that also changes when one of its local disks does.
pub fn with_versions(digest: &str, versions: impl Iterator<Item = String>) -> String {
    let versions: BTreeSet<_> = versions.filter(|version| !version.is_empty()).collect();
    versions.iter().fold(digest.to_owned(), |digest, version| {
        blake3::hash(format!("{digest} {version}").as_bytes()).to_string()
    })
}

impl Host<'_> {
    fn copy(&self) -> Result<MigrationId> {
        self.copy.context("the order names no copy of disks")
    }

    fn arrived(&self) -> Result<Arrived> {
        Ok(Arrived::new(&self.context.config.state_dir, self.uuid, self.copy()?))
    }

    /// Takes the files that would be copied here out of a list. Gives what speaks against that.
    pub(super) async fn check_files(
        &self,
        domain: &Domain,
        disks: &mut Vec<v1::DiskPlace>,
    ) -> Result<Vec<v1::Finding>> {
        // Headers arrive unchanged, and must lead to the bases that were compared.
        let has_bases = disks.iter().any(|disk| disk.usage() == DiskUsage::BaseOfCopy);
        for disk in disks.iter().filter(|disk| has_bases && is_copied(disk)) {
            if judge::locate(self.vms, disk).await.is_ok_and(|here| here != Path::new(&disk.path)) {
                bail!(Obstacle {
                    cause: format!(
                        "it has base images, and the pool {} has another path here",
                        disk.pool
                    ),
                    remedy: "start it, and it moves while it runs: virsh start --paused",
                });
            }
        }
        Ok(judge::take_copies(&self.context.preflight, &vm_name(domain), disks, &[]).await)
    }

    /// Takes the same files out of a list. True if one has yet to arrive.
    pub(super) async fn lacks_files(
        &self,
        domain: &Domain,
        disks: &mut Vec<v1::DiskPlace>,
    ) -> Result<bool> {
        let mut lacks = !bases::take_lacked(self.vms, disks).await.is_empty();
        for disk in disks.iter().filter(|disk| is_copied(disk)) {
            if let Ok(path) = judge::locate(self.vms, disk).await {
                self.libvirt.make_way(self.vms, domain, &path).await?;
            }
            lacks |= self.arrived()?.lacked(self.vms, disk).await?.is_some();
        }
        disks.retain(|disk| !is_copied(disk));
        Ok(lacks)
    }

    pub(super) fn expect(
        &self,
        domain: &Domain,
        source: &str,
        xml: String,
        listed: Vec<v1::DiskPlace>,
    ) -> Result<()> {
        let disks = Some((listed, self.arrived()?));
        let permit = Permit::new(vm_name(domain), Some(source.into()), xml, disks);
        self.libvirt.files.permit(self.copy()?, permit);
        Ok(())
    }

    pub(super) async fn send(&self, domain: &Domain, order: v1::DefinitionOrder) -> Result<()> {
        let route = order.route.context("the order has no target")?.try_into()?;
        // No order names the files: it could then have any file of this host.
        let mut files = self.read(domain, true).await?.definition.unwrap_or_default().disks;
        files.retain(|file| file.sendable || is_copied(file));
        self.libvirt.start_job(self.context, route, files);
        Ok(())
    }

    /// Whether its disks are still being sent.
    pub(super) async fn poll(
        &self,
        domain: &Domain,
        order: v1::DefinitionOrder,
    ) -> Result<v1::CheckReport> {
        self.is_off(domain).await?;
        self.libvirt.poll_job(self.copy()?, order.route.map(|route| route.bytes_per_second)).await
    }

    /// Its local disks, if such go along.
    pub(super) async fn own_disks(&self, domain: &Domain) -> Result<Vec<(PathBuf, Version)>> {
        match self.copy {
            Some(_) => self.versions(&self.survey(domain).await?).await,
            None => Ok(Vec::new()),
        }
    }

    async fn survey(&self, domain: &Domain) -> Result<Survey> {
        let xml = self.client.call(call::definition(domain)).await?;
        Survey::of_definition(self.vms, self.libvirt, domain, &xml).await
    }

    async fn versions(&self, survey: &Survey) -> Result<Vec<(PathBuf, Version)>> {
        let mut own = Vec::new();
        for disk in survey.own() {
            let about = self.vms.storage().find(&disk.path).await?;
            let about = about.with_context(|| format!("{} is gone", disk.path.display()))?;
            own.push((disk.path.clone(), Version::strict(&about)));
        }
        Ok(own)
    }

    /// Keeps writers from its local disks and its UEFI variables, so that they stay as they were
    /// copied.
    pub(super) async fn lock_files(&self, domain: &Domain) -> Result<Vec<Lock>> {
        let mut paths: Vec<_> = self.own_disks(domain).await?.into_iter().map(|it| it.0).collect();
        let xml = self.client.call(call::definition(domain)).await?;
        paths.extend(variables::file_of(domain, &xml));
        lock_originals(self.vms.storage(), &paths).await
    }

    /// In doubt it has: the other host then keeps its files.
    pub(super) async fn has_lost_disks(&self, domain: &Domain) -> bool {
        let has_none = async {
            let survey = self.survey(domain).await?;
            // A domain with shared disks may have brought only files that it reads.
            let is_brought = |it: &Located| it.drive.readonly && self.libvirt.is_local(&it.path);
            let has_brought = !survey.boot.is_empty() || survey.disks.iter().any(is_brought);
            anyhow::Ok(self.versions(&survey).await?.is_empty() && !has_brought)
        };
        if self.copy.is_none() {
            return false;
        }
        match has_none.await {
            Ok(has_none) => has_none,
            Err(why) => {
                warn!(vm = vm_name(domain), why = format!("{why:#}"), "a disk is not found");
                true
            }
        }
    }

    /// The disks that have arrived are no longer the move's to delete.
    pub(super) async fn keep_disks(&self) -> Result<()> {
        match self.copy {
            Some(_) => self.arrived()?.forget().await,
            None => Ok(()),
        }
    }

    /// Undoes a move on its target, unless the domain was used here.
    pub(super) async fn clear(
        &self,
        known: Option<Domain>,
        order: &v1::DefinitionOrder,
    ) -> Result<()> {
        if self.copy.is_some() {
            let is_written = self.arrived()?.is_written(self.vms).await?;
            ensure!(!is_written, "the copy of a disk was changed here, and stays");
        }
        if let Some(domain) = known {
            self.remove(&domain, order).await?;
        }
        if self.copy.is_some() && order.with_disks {
            self.arrived()?.delete(self.vms, self.libvirt).await?;
        }
        self.keep_disks().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_local_disks_change_a_digest() {
        let with =
            |versions: [&str; 2]| with_versions("xml", versions.map(String::from).into_iter());
        assert_eq!(with(["", ""]), "xml");
        assert_eq!(with(["a", "b"]), with(["b", "a"]));
        assert_ne!(with(["a", "b"]), with(["a", "c"]));
    }
}
