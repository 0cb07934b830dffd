//! Disks on block devices that each host has for itself, such as local LVM volumes (decision 186).
//!
//! **Invariant:** a copy is written only into a device that has nothing but zeros, so no copy can
//! destroy data. That is proved last, when the QEMU that is to write has locked the device.

use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rackferry_proto::v1::{self, FindingCode};
use tokio::time::Instant;

use super::copied::users;
use super::left_images::volume::note_arriving;
use super::{FILES_WITHIN, Libvirt};
use crate::host::storage::open_files::Named;
use crate::host::storage::{READ_WITHIN, Storage, StorageError, real, volume};
use crate::migration::preflight::disks::apart;
use crate::migration::preflight::disks::judge::{self, Verdict};
use crate::migration::preflight::{blocks, files, warns};
use crate::policy;
use crate::vm::{Vm, VmManager};

/// A check reads a volume for so long. The migration reads all of it.
const GLANCED_WITHIN: Duration = Duration::from_secs(1);
/// So much is read by one call into storage.
const STEP_BYTES: u64 = 16 << 20;
const SECTOR_BYTES: u64 = 512;

impl Libvirt {
    /// Whether a disk is a block device in `libvirt.local_volumes`.
    pub(super) async fn is_volume(
        &self,
        storage: &Storage,
        path: &Path,
    ) -> Result<bool, StorageError> {
        if !self.names_volume(path) {
            return Ok(false);
        }
        match storage.metadata(path).await {
            Err(StorageError::Failed(why)) if why.kind() == ErrorKind::NotFound => Ok(false),
            about => Ok(about?.file_type().is_block_device()),
        }
    }

    fn names_volume(&self, path: &Path) -> bool {
        self.settings.local_volumes.iter().any(|folder| path.starts_with(folder))
    }

    /// What speaks against copying a listed volume here. `arriving` is the domain whose QEMU waits for
    /// that copy; without it this is a check.
    pub(super) async fn check_volume(
        &self,
        vms: &VmManager,
        there: &v1::DiskPlace,
        arriving: Option<&Vm>,
    ) -> Option<v1::Finding> {
        let path = match judge::locate(vms, there).await {
            Ok(path) => path,
            Err(Verdict::Missing(finding) | Verdict::Refused(finding)) => return Some(finding),
            Err(_) => PathBuf::from(&there.path),
        };
        let bytes = there.extent.as_ref().map_or(0, |it| it.sectors.saturating_mul(SECTOR_BYTES));
        let volume = Wanted { libvirt: self, vms, path: &path, bytes };
        let objection = match judge::counterpart(vms, there, &path).await {
            Ok(here) => apart::objection(&here, there),
            // For a volume that is missing, the advice says how to make it.
            Err(why) => volume.ensure_fit().await.err().or(Some(files::out_of_reach(&path, &why))),
        };
        if objection.is_some() {
            return objection;
        }
        match arriving {
            Some(vm) => volume.prove(vm).await.err(),
            None => match volume.glance().await {
                Ok(is_read) => (!is_read).then(|| volume.is_read_later()),
                Err(finding) => Some(finding),
            },
        }
    }
}

/// The volume of this host that is to take the copy of a disk with so many bytes.
pub(super) struct Wanted<'a> {
    pub libvirt: &'a Libvirt,
    pub vms: &'a VmManager,
    pub path: &'a Path,
    pub bytes: u64,
}

impl Wanted<'_> {
    /// Makes sure that it fits, that nobody uses it, and that it begins with zeros. True if all of it
    /// was read.
    pub async fn glance(&self) -> Result<bool, v1::Finding> {
        self.ensure_fit().await?;
        let idle =
            self.vms.storage().ask_within(FILES_WITHIN, self.path, volume::ensure_idle).await;
        idle.map_err(|why| self.is_taken(&format!("is in use ({why})")))?;
        let unused =
            users::ensure_unused(self.vms, Some(self.libvirt), self.path, FILES_WITHIN).await;
        unused.map_err(|why| self.is_taken(&format!("is not known to be free ({why:#})")))?;
        self.read(GLANCED_WITHIN).await
    }

    /// Makes sure that the QEMU of `vm` has it, and that it has only zeros. From then on `doctor`
    /// names it until the domain belongs here.
    async fn prove(&self, vm: &Vm) -> Result<(), v1::Finding> {
        self.ensure_fit().await?;
        let named = [Named { path: self.path, is_written: true }];
        if !vm.displaced(self.vms.storage(), &named).await.is_ok_and(|it| it.is_empty()) {
            return Err(self.is_taken("is not the device that QEMU has opened for the copy"));
        }
        if !self.read(READ_WITHIN).await? {
            return Err(self.is_taken("was not read to its end in time"));
        }
        if let Err(why) = note_arriving(self.vms.supervisor(), vm, self.path).await {
            let cause = format!("the copy into {} cannot be noted: {why:#}", self.path.display());
            return Err(blocks(FindingCode::File, cause, "check this host's state directory"));
        }
        Ok(())
    }

    async fn ensure_fit(&self) -> Result<(), v1::Finding> {
        let Self { libvirt, vms, path, bytes } = *self;
        let shown = path.display();
        let folders = libvirt.settings.local_volumes.clone();
        let size = move |path: &Path| {
            policy::inside(&folders, path, real).map(|_| volume::bytes(path)).transpose()
        };
        let cause = match vms.storage().ask_within(FILES_WITHIN, path, size).await {
            Ok(Some(here)) if here == bytes => return Ok(()),
            Ok(Some(here)) => format!("{shown} has {here} bytes, and the VM's volume has {bytes}"),
            Ok(None) => {
                let cause =
                    format!("no copy of {shown} is taken: it is not in libvirt.local_volumes");
                let fix = "give all hosts the same libvirt.local_volumes, or choose another target";
                return Err(blocks(FindingCode::File, cause, fix));
            }
            Err(StorageError::Failed(why)) if why.kind() == ErrorKind::NotFound => {
                format!("its disk is copied into the volume {shown}, which this host lacks")
            }
            Err(error) => return Err(files::out_of_reach(path, &error)),
        };
        Err(blocks(FindingCode::File, cause, how_to_make(path, bytes)))
    }

    /// Fails at the first data. False if the time has not sufficed.
    async fn read(&self, limit: Duration) -> Result<bool, v1::Finding> {
        let began = Instant::now();
        let mut start = 0;
        while start < self.bytes && (start == 0 || began.elapsed() < limit) {
            let end = self.bytes.min(start + STEP_BYTES);
            let read = move |path: &Path| volume::is_blank(path, start..end);
            match self.vms.storage().ask_within(FILES_WITHIN, self.path, read).await {
                Ok(true) => start = end,
                Ok(false) => return Err(self.is_taken("has data")),
                Err(error) => return Err(files::out_of_reach(self.path, &error)),
            }
        }
        Ok(start == self.bytes)
    }

    /// The volume may be the only disk of somebody, so no advice destroys it.
    fn is_taken(&self, what: &str) -> v1::Finding {
        let cause = format!("the volume {} {what}, and is not overwritten", self.path.display());
        let fix = format!(
            "find out whose it is: a volume keeps its data when its domain has left, or when a copy has failed. \
             If no domain uses it, rename it (lvrename), and {}",
            how_to_make(self.path, self.bytes)
        );
        blocks(FindingCode::File, cause, fix)
    }

    fn is_read_later(&self) -> v1::Finding {
        let cause = format!("only the beginning of {} is known to be blank", self.path.display());
        let fix = "allow for the time: all of it is read before the copy, and must be zeros";
        warns(FindingCode::File, cause, fix)
    }
}

/// LVM names a volume `/dev/GROUP/NAME`, and does not clear a new one. `path` itself may lead to
/// another device, which has data.
fn how_to_make(path: &Path, bytes: u64) -> String {
    let name = path.file_name().unwrap_or_default().display();
    let group = path.parent().and_then(Path::file_name).unwrap_or_default().display();
    format!(
        "make a blank volume of that size: lvcreate -L {bytes}b -n {name} {group} && blkdiscard --zeroout /dev/{group}/{name}"
    )
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_advice_zeroes_only_a_volume_that_it_has_made() {
        for path in ["/dev/vg0/db", "/dev/zvol/vg0/db", "/srv/links/vg0/db"] {
            let advice = super::how_to_make(path.as_ref(), 4096);
            let command = "lvcreate -L 4096b -n db vg0 && blkdiscard --zeroout /dev/vg0/db";
            assert!(advice.ends_with(command), "{advice}");
        }
    }
}
