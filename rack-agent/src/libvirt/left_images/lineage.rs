//! The proof that a domain's disk continues a left image (decision 89).
//!
//! A copied disk carries the ids of its ancestors. They hold while the QEMU that received the disk
//! keeps that file attached. A host reports them, and passes them on, only after checking that.

use std::collections::{BTreeSet, HashSet};
use std::fs::{self, Metadata};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use rackferry_libvirt::disks::drives;
use rackferry_libvirt::wire::{Domain, call};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use super::OFFERED;
use super::record::Record;
use crate::host::files::read_json;
use crate::libvirt::{CopiedDisk, FILES_WITHIN, Libvirt};
use crate::metrics::Fallback;
use crate::vm::manager::ImageMark;
use crate::vm::{MigrationId, ProcessId, QemuProcess, Vm, VmDir, VmManager};

/// In the folder of a VM.
const FILE: &str = "lineage.json";
/// Of one disk. Older images are left to the operator.
const ANCESTORS_MAX: usize = 64;
const CHECK_EVERY: Duration = Duration::from_secs(10);
const CHECKED_WITHIN: Duration = Duration::from_secs(10);
/// A check that hangs must not keep the last result alive.
const VALID_FOR: Duration = Duration::from_secs(30);

/// A disk as it has arrived.
#[derive(Debug, Serialize, Deserialize)]
struct Lineage {
    attachment: Attachment,
    mark: ImageMark,
    /// The newest first.
    ancestors: Vec<u64>,
}

/// Differs once the domain was started again, or the disk attached again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Attachment {
    process: ProcessId,
    disk: String,
    index: String,
    path: PathBuf,
}

/// A disk as it is now.
struct Attached {
    attachment: Attachment,
    about: Metadata,
}

impl Attached {
    fn ancestors<'a>(&self, arrived: &'a [Lineage]) -> &'a [u64] {
        let is_same =
            |it: &&Lineage| it.attachment == self.attachment && it.mark.matches(&self.about);
        arrived.iter().find(is_same).map_or(&[], |it| &it.ancestors)
    }

    /// Those of its copy: this image too, if it is to be kept.
    fn ancestors_of_copy(&self, arrived: &[Lineage], offered: &[Record]) -> Vec<u64> {
        let is_same =
            |it: &&Record| it.path == self.attachment.path && it.mark.matches(&self.about);
        let own = offered.iter().filter(is_same).filter_map(|it| it.id);
        own.chain(self.ancestors(arrived).iter().copied()).take(ANCESTORS_MAX).collect()
    }
}

/// The result of a VM's last check.
#[derive(Debug)]
pub(super) struct Proof {
    process: ProcessId,
    ancestors: Vec<u64>,
    at: Instant,
}

/// A domain's QEMU. Unlike its [`Vm`], this does not keep an incoming one from ending.
struct Guest<'a> {
    libvirt: &'a Libvirt,
    vms: &'a VmManager,
    name: String,
    domain: Domain,
    dir: VmDir,
    process: ProcessId,
}

impl Libvirt {
    /// Gives the disks of an offer their ancestors. libvirt must have locked the domain.
    pub(in crate::libvirt) async fn pass_lineage(
        &self,
        vms: &VmManager,
        vm: &Vm,
        migration: MigrationId,
        copied: &mut [CopiedDisk],
    ) {
        if let Some(guest) = self.guest(vms, vm)
            && let Err(why) = guest.pass(migration, copied).await
        {
            guest.report(&why);
        }
    }

    /// Binds the ancestors of arriving disks to the QEMU that waits for them.
    pub(in crate::libvirt) async fn note_lineage(
        &self,
        vms: &VmManager,
        vm: &Vm,
        copied: &[CopiedDisk],
    ) {
        if let Some(guest) = self.guest(vms, vm)
            && let Err(why) = guest.note(copied).await
        {
            guest.report(&why);
        }
    }

    /// Runs until the agent ends, also on a host that keeps no images itself.
    pub async fn check_lineages(&self, vms: &VmManager) {
        let mut failed = HashSet::new();
        loop {
            let guests: Vec<_> = vms.all().iter().filter_map(|vm| self.guest(vms, vm)).collect();
            let reported = std::mem::take(&mut failed);
            for guest in guests {
                if let Err(why) = guest.check().await {
                    self.left.proofs.lock().remove(&guest.name);
                    if !reported.contains(&guest.name) {
                        guest.report(&why);
                    }
                    failed.insert(guest.name);
                }
            }
            sleep(CHECK_EVERY).await;
        }
    }

    /// The left images that the disks of this host's domains are known to continue.
    pub(super) fn continued(&self, vms: &VmManager) -> BTreeSet<u64> {
        let all = vms.all();
        let mut proofs = self.left.proofs.lock();
        proofs.retain(|_, proof| proof.at.elapsed() < VALID_FOR);
        let valid = all.iter().filter(|vm| !vm.is_dead()).filter_map(|vm| {
            let process = vm.process()?.id();
            proofs.get(vm.name()).filter(|proof| proof.process == *process)
        });
        valid.flat_map(|proof| &proof.ancestors).copied().collect()
    }

    fn guest<'a>(&'a self, vms: &'a VmManager, vm: &Vm) -> Option<Guest<'a>> {
        Some(Guest {
            libvirt: self,
            vms,
            name: vm.name().to_owned(),
            domain: self.driver(vm)?.domain().clone(),
            dir: vm.dir().clone(),
            process: vm.process()?.id().clone(),
        })
    }
}

impl Guest<'_> {
    async fn pass(&self, migration: MigrationId, copied: &mut [CopiedDisk]) -> Result<()> {
        let arrived = self.arrived()?;
        let mut offered: Vec<Record> =
            read_json(&self.dir.path().join(OFFERED))?.unwrap_or_default();
        offered.retain(|it| it.migration == migration);
        if arrived.is_empty() && offered.is_empty() {
            return Ok(());
        }
        for disk in copied {
            if let Some(attached) = self.attached(&disk.name).await? {
                disk.ancestors = attached.ancestors_of_copy(&arrived, &offered);
            }
        }
        Ok(())
    }

    async fn note(&self, copied: &[CopiedDisk]) -> Result<()> {
        let mut arrived = Vec::new();
        for disk in copied {
            if !disk.ancestors.is_empty()
                && let Some(Attached { attachment, about }) = self.attached(&disk.name).await?
            {
                let ancestors = disk.ancestors.iter().copied().take(ANCESTORS_MAX).collect();
                arrived.push(Lineage { attachment, mark: ImageMark::of(&about), ancestors });
            }
        }
        if !arrived.is_empty() {
            self.dir.save(FILE, serde_json::to_vec(&arrived)?).await?;
        }
        self.check().await
    }

    async fn check(&self) -> Result<()> {
        let at = Instant::now();
        let arrived = self.arrived()?;
        let mut ancestors = Vec::new();
        for lineage in &arrived {
            if let Some(attached) = self.attached(&lineage.attachment.disk).await? {
                ancestors.extend_from_slice(attached.ancestors(&arrived));
            }
        }
        let proof = Proof { process: self.process.clone(), ancestors, at };
        self.libvirt.left.proofs.lock().insert(self.name.clone(), proof);
        Ok(())
    }

    fn arrived(&self) -> Result<Vec<Lineage>> {
        Ok(read_json(&self.dir.path().join(FILE))?.unwrap_or_default())
    }

    /// None if this QEMU has ended, or has no such disk.
    async fn attached(&self, disk: &str) -> Result<Option<Attached>> {
        let looked = timeout(CHECKED_WITHIN, self.look(disk)).await;
        // Afterwards, so that libvirt has described no later QEMU.
        if QemuProcess::find(&self.process)?.is_none_or(|it| it.has_ended()) {
            return Ok(None);
        }
        looked.context("libvirt or storage does not answer")?
    }

    async fn look(&self, disk: &str) -> Result<Option<Attached>> {
        let client = self.libvirt.connect().await?;
        let all = drives(&client.call(call::live_xml(&self.domain)).await?)?;
        let Some(drive) = all.into_iter().find(|it| it.name == disk) else { return Ok(None) };
        let index = drive.index.context("libvirt does not number its images")?;
        let path = drive.source.path(&client).await?;
        let about = self.vms.storage().ask_within(FILES_WITHIN, &path, |it| fs::metadata(it)).await;
        let about = about.with_context(|| path.display().to_string())?;
        let process = self.process.clone();
        let attachment = Attachment { process, disk: drive.name, index, path };
        Ok(Some(Attached { attachment, about }))
    }

    fn report(&self, why: &anyhow::Error) {
        let why = format!("cannot prove that its disks continue their old images: {why:#}");
        Fallback::LeftImageStays.report(&self.name, why);
    }
}

#[cfg(test)]
mod tests {
    use super::super::record::tests::left;
    use super::*;

    #[test]
    fn only_a_disk_that_stayed_attached_passes_its_ancestors_on() {
        let temp = tempfile::tempdir().unwrap();
        let offered = [Record { id: Some(3), ..left(temp.path().join("a")) }];
        let path = offered[0].path.clone();
        let process = ProcessId { pid: 7, start_time: 1, boot_id: String::new() };
        let attachment =
            Attachment { process, disk: "vda".into(), index: "1".into(), path: path.clone() };
        let arrived = [Lineage { attachment, mark: offered[0].mark, ancestors: vec![2, 1] }];
        let after = |change: fn(&mut Attachment)| {
            let mut attachment = arrived[0].attachment.clone();
            change(&mut attachment);
            let attached = Attached { attachment, about: fs::metadata(&path).unwrap() };
            attached.ancestors_of_copy(&arrived, &offered)
        };
        assert_eq!(after(|_| {}), [3, 2, 1]);
        assert_eq!(after(|it| it.process.start_time = 2), [3], "started again");
        assert_eq!(after(|it| it.index = "2".into()), [3], "attached again");
        fs::rename(left(temp.path().join("backup")).path, &path).unwrap();
        assert!(after(|_| {}).is_empty(), "its next start would be from the backup");
    }
}
