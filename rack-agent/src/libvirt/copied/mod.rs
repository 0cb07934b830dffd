//! Where the disks of a domain are, and which of them are copied along with it.

mod ahead;
mod bitmaps;
mod off;
mod straight;
pub mod users;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Error, Result, bail};
use futures::future::join_all;
use rackferry_libvirt::client::Client;
use rackferry_libvirt::disks::{Drive, PoolError, Source, Startup, drives};
use rackferry_libvirt::domain::{Description, Obstacle};
use rackferry_libvirt::identity::nvram;
use rackferry_libvirt::wire::Domain;
use rackferry_libvirt::wire::call::{self, storage};
use tokio::time::timeout;

use super::off::variables_elsewhere;
use super::{CopiedDisk, Libvirt, note_user, xml};
use crate::host::storage::open_files::Named;
use crate::host::storage::{Storage, StorageError};
use crate::metrics::Fallback;
use crate::migration::preflight::disks::{apart, not_open};
use crate::vm::{Toolstack, Vm, VmManager};

/// `qemu-img` has looked at an image within this, or its storage counts as hung.
const LOOKED_AT_WITHIN: Duration = Duration::from_secs(10);
/// It has read the tables of a qcow2 image within this, or the size of the file counts.
const MEASURED_WITHIN: Duration = Duration::from_secs(5);

/// A disk of a domain on this host.
#[derive(Clone, Debug)]
pub struct Located {
    /// As the XML has it.
    pub drive: Drive,
    /// Its image.
    pub path: PathBuf,
    /// The images on this host that the XML bases it on.
    pub bases: Vec<(Source, PathBuf)>,
    /// It is only in the definition: the domain gets it at its next start.
    pub is_detached: bool,
    /// It is written and this host's own, so it has to go along.
    pub is_own: bool,
    /// It is own, and a block device.
    pub is_device: bool,
}

/// The disks of a domain, and of its definition.
#[derive(Debug)]
pub struct Survey {
    client: Client,
    domain: Domain,
    /// The file of UEFI variables that it runs with.
    pub variables: Option<PathBuf>,
    /// Its kernel and initrd, if they are this host's own.
    pub boot: Vec<PathBuf>,
    /// Those that it runs with come first.
    pub disks: Vec<Located>,
}

impl Survey {
    /// The disks of a managed domain.
    pub async fn of(vms: &VmManager, libvirt: &Libvirt, vm: &Vm) -> Result<Self> {
        let driver = libvirt.driver(vm).context("it is no domain")?;
        vm.note_user();
        let survey = Self::of_running(vms.storage(), libvirt, driver.domain().clone()).await?;
        let volumes =
            survey.disks.iter().filter(|disk| matches!(disk.drive.source, Source::Volume(_)));
        let volumes = volumes.filter(|disk| disk.is_own).map(|disk| disk.path.clone());
        vms.note_volumes(vm.name(), volumes.collect());
        Ok(survey)
    }

    /// The disks of a running domain, whether or not an agent manages it.
    pub async fn of_running(storage: &Storage, libvirt: &Libvirt, domain: Domain) -> Result<Self> {
        let client = libvirt.connect().await?;
        // The XML for other hosts leaves out the bases that libvirt has found in headers.
        let xml = xml::live(&client, &domain).await?;
        let live = drives(&xml)?;
        let variables = nvram(&xml);
        let next = drives(&xml::or_live(&client, &domain, storage::next_xml(&domain)).await?)?;
        let detached = detached(&live, next).into_iter().map(|drive| (drive, true));
        let all = live.into_iter().map(|drive| (drive, false)).chain(detached);
        let host = (libvirt, &client);
        let all = all.map(|(drive, is_detached)| async move {
            // An ISO that was ejected and deleted, say: nothing of it can stay behind.
            let may_be_gone = is_detached || drive.startup != Startup::Mandatory;
            let located = locate(storage, host, drive, is_detached).await;
            Some(located).filter(|located| !(may_be_gone && is_gone(located)))
        });
        // All of them: what is not waited for is not known to hang.
        let disks: Vec<_> = join_all(all).await.into_iter().flatten().collect::<Result<_>>()?;
        let mut survey = Self {
            client,
            domain,
            variables,
            boot: own_boot_files(storage, libvirt, &xml).await?,
            disks,
        };
        survey.straighten_bases(storage).await?;
        Ok(survey)
    }

    /// The disks of a domain that is shut off.
    pub async fn of_definition(
        vms: &VmManager,
        libvirt: &Libvirt,
        domain: &Domain,
        xml: &str,
    ) -> Result<Self> {
        note_user(xml);
        let client = libvirt.connect().await?;
        let all = drives(xml)?.into_iter().map(async |drive| {
            let is_optional = drive.startup == Startup::Optional;
            let located = locate(vms.storage(), (libvirt, &client), drive, false).await;
            Some(located).filter(|located| !(is_optional && is_gone(located)))
        });
        let mut disks: Vec<_> = join_all(all).await.into_iter().flatten().collect::<Result<_>>()?;
        // Its variables go along like a disk if they lie among its disks.
        if let Some(path) = variables_elsewhere(xml).filter(|path| libvirt.is_local(path))
            && vms.storage().find(&path).await?.is_some()
        {
            let drive = Drive::of_file("nvram", path);
            let variables = locate(vms.storage(), (libvirt, &client), drive, false).await?;
            disks.extend(variables.is_own.then_some(variables));
        }
        let boot = own_boot_files(vms.storage(), libvirt, xml).await?;
        Ok(Self { client, domain: domain.clone(), variables: None, boot, disks })
    }

    /// Whether the disks of a running domain may arrive without their bases. libvirt would open a
    /// base that its XML or its definition names.
    pub async fn may_drop_bases(&self) -> Result<bool> {
        let Self { client, domain, .. } = self;
        for described in [call::migratable_xml(domain), storage::next_xml(domain)] {
            let named = drives(&xml::or_live(client, domain, described).await?)?;
            if named
                .iter()
                .any(|it| it.base().is_some() && self.own().any(|own| own.drive.name == it.name))
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub fn own(&self) -> impl Iterator<Item = &Located> {
        self.disks.iter().filter(|disk| disk.is_own)
    }

    /// Why one of the host's own disks cannot go along, by its XML.
    pub fn obstacle(&self) -> Option<Obstacle> {
        let has_overlays = self.own().any(|disk| disk.drive.base().is_some());
        self.own().find_map(|disk| obstacle(disk, has_overlays))
    }

    /// The disks that go along.
    ///
    /// # Errors
    /// An [`Obstacle`] if one must not be copied; libvirt or storage does not answer.
    pub async fn copied(
        &self,
        vms: &VmManager,
        libvirt: &Libvirt,
        vm: &Vm,
    ) -> Result<Vec<CopiedDisk>> {
        let own: Vec<_> = self.own().collect();
        if let Some(obstacle) = self.obstacle() {
            bail!(obstacle);
        }
        // At the end of a migration QEMU opens what it writes to again by its path, and aborts if
        // it cannot.
        let written = own.iter().map(|disk| &disk.path).chain(&self.variables);
        let written: Vec<_> = written.map(|path| Named { path, is_written: true }).collect();
        if let Some((path, open)) = vm.displaced(vms.storage(), &written).await?.iter().next() {
            bail!(not_open(path, open.as_ref()));
        }
        for disk in own.iter().filter(|disk| disk.is_device) {
            apart::ensure_provable(vms.storage(), &disk.path).await?;
        }
        let looks = join_all(own.iter().map(|disk| look(vms.storage(), vm.name(), disk))).await;
        let copied: Vec<_> = looks.into_iter().collect::<Result<_>>()?;
        if let Some(obstacle) = users::other(vms.storage(), libvirt, self, &vms.all()).await? {
            bail!(obstacle);
        }
        Ok(copied)
    }
}

async fn own_boot_files(storage: &Storage, libvirt: &Libvirt, xml: &str) -> Result<Vec<PathBuf>> {
    let mut own = Vec::new();
    // XML that is not understood is reported elsewhere.
    let Some((kernel, initrd)) = Description::read(xml).ok().and_then(|it| it.boot) else {
        return Ok(own);
    };
    for path in [kernel].into_iter().chain(initrd) {
        if libvirt.is_own(storage, &path).await.with_context(|| path.display().to_string())? {
            own.push(path);
        }
    }
    Ok(own)
}

/// Its pool has no such volume.
fn is_gone(located: &Result<Located>) -> bool {
    located.as_ref().is_err_and(|error| error.downcast_ref().is_some_and(PoolError::is_gone))
}

/// Disks of the definition that the running domain does not have, or does not write to.
fn detached(live: &[Drive], mut next: Vec<Drive>) -> Vec<Drive> {
    next.retain(|drive| {
        !live.iter().any(|has| has.source == drive.source && (drive.readonly || !has.readonly))
    });
    next
}

async fn locate(
    storage: &Storage,
    (libvirt, client): (&Libvirt, &Client),
    drive: Drive,
    is_detached: bool,
) -> Result<Located> {
    let path = drive.source.path(client).await?;
    let mut bases = Vec::new();
    for source in drive.bases.iter().flatten().filter_map(|base| base.source.as_ref()) {
        bases.push((source.clone(), source.path(client).await?));
    }
    let shown = || path.display().to_string();
    let is_device =
        !drive.readonly && libvirt.is_volume(storage, &path).await.with_context(shown)?;
    let is_own =
        is_device || !drive.readonly && libvirt.is_own(storage, &path).await.with_context(shown)?;
    Ok(Located { drive, path, bases, is_detached, is_own, is_device })
}

/// Why one of this host's own disks cannot go along.
fn obstacle(disk: &Located, has_overlays: bool) -> Option<Obstacle> {
    let (what, remedy) = if disk.is_detached {
        (
            "is only in the domain's definition, so it would stay behind",
            "attach it, so that it is copied: virsh attach-disk --live; or take it out of the definition: virsh detach-disk --config",
        )
    } else if disk.drive.shareable {
        (
            "is shareable: a copy would make two disks of it",
            "move it to storage that all hosts share",
        )
    } else if disk.is_device
        && (disk.drive.format != "raw" || disk.drive.encrypted || disk.drive.is_slice)
    {
        (
            "is a volume, and only those that are plain raw disks are copied",
            "move it into a file or a raw volume: virsh blockcopy",
        )
    } else if disk.drive.bases.iter().flatten().any(|base| base.source.is_none()) {
        ("is based on an image on the network", "merge that first: virsh blockpull")
    } else if has_overlays && !matches!(&*disk.drive.format, "raw" | "qcow2") {
        (
            "is neither raw nor qcow2, so a copy without bases cannot be checked",
            "convert it, or merge the bases of all local disks: virsh blockpull",
        )
    } else {
        return None;
    };
    let cause = format!("its local disk {} {what}", disk.path.display());
    Some(Obstacle { cause, remedy })
}

/// What a copy of a disk would be.
pub async fn look(storage: &Storage, vm: &str, disk: &Located) -> Result<CopiedDisk> {
    let drive = disk.drive.clone();
    let base = disk.bases.first().zip(drive.base());
    let base = base.map(|((_, path), base)| (path.clone(), base.format.clone()));
    let look = move |path: &Path| CopiedDisk::look(&drive, path, base).map_err(io::Error::other);
    let looked = storage.ask_within(LOOKED_AT_WITHIN, &disk.path, look).await;
    let mut copy = looked.map_err(|error| match error {
        StorageError::Failed(error) => error.into(),
        silent => Error::new(silent).context(disk.path.display().to_string()),
    })?;
    // An encrypted one opens only with its secret, and has no compressed clusters.
    if copy.format == "qcow2" && copy.luks.is_none() {
        let measured = timeout(MEASURED_WITHIN, copy.measure(storage)).await;
        match measured.context("qemu-img is too slow").flatten() {
            Ok(bytes) => copy.used = copy.used.max(bytes),
            Err(why) => Fallback::DiskNotMeasured.report(vm, format!("{why:#}")),
        }
    }
    Ok(copy)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drive(path: &str, more: &str) -> Drive {
        let disk = format!("<disk><source file='{path}'/><target dev='vda'/>{more}</disk>");
        drives(&format!("<domain><devices>{disk}</devices></domain>")).unwrap().remove(0)
    }

    #[test]
    fn a_definition_may_have_disks_that_the_domain_has_not() {
        let live = [drive("/a", ""), drive("/b", "<readonly/>")];
        let next = [drive("/a", "<readonly/>"), drive("/b", ""), drive("/c", "")];
        assert_eq!(detached(&live, next.to_vec()), next[1..]);
        assert_eq!(detached(&live, live.to_vec()), []);
    }

    #[test]
    fn what_a_copy_would_split_or_break_is_refused() {
        let cause = |more: &str, is_detached| {
            let drive = drive("/a", more);
            let path = "/a".into();
            let bases = Vec::new();
            let found = obstacle(
                &Located { drive, path, bases, is_detached, is_own: true, is_device: false },
                true,
            );
            found.map(|found| found.cause).unwrap_or_default()
        };
        assert_eq!(cause("", false), "");
        assert!(cause("", true).contains("only in the domain's definition"));
        assert!(cause("<shareable/>", false).contains("two disks"));
        let remote = "<backingStore><format type='raw'/><source protocol='nbd'/></backingStore>";
        assert!(cause(remote, false).contains("on the network"));
        assert!(cause("<driver type='qed'/>", false).contains("cannot be checked"));
    }
}
