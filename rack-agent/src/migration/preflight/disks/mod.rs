//! The disks of a VM as its source lists them for targets, in checks and in every attempt
//! ([decision 62]).
//!
//! [decision 62]: ../../../../../docs/decisions/0062-disks-are-compared-in-every-attempt.md

pub mod apart;
pub mod attempt;
pub mod bases;
pub mod compared;
pub mod copied;
pub mod judge;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Error, Result, bail};
use futures::future::join_all;
use rackferry_libvirt::disks::Source;
use rackferry_libvirt::domain::Obstacle;
use rackferry_proto::v1::{self, DiskUsage, FindingCode};
use tokio::time::timeout;

use super::blocks;
use crate::host::storage::open_files::{Displaced, Named, OpenFile};
use crate::host::storage::{Storage, StorageError, disk_identity};
use crate::spec::VmSpec;
use crate::vm::{Vm, VmManager};

/// A check waits so long for libvirt and storage to say what disks a VM has.
const LISTED_WITHIN: Duration = Duration::from_secs(12);
/// A check waits so long for the digests of images. They are read on, for the next check or the
/// attempt.
const DIGESTS_WITHIN: Duration = Duration::from_secs(2);
/// A domain that is shut off waits so long for digests, because its move has no later comparison.
pub(super) const READ_OFF: Duration = Duration::from_secs(15);
const READS_ON: &str = "evacuate again in some minutes: the image is read meanwhile";
/// Bytes of a read-only disk that a check reads.
const READ_AHEAD_MAX: u64 = 128 << 20;

/// The cause of an obstacle that passes by itself.
#[derive(Debug, thiserror::Error)]
#[error("a digest is not ready")]
pub struct Unread;

/// An image that a VM uses.
#[derive(Clone, Debug)]
pub struct Image {
    pub source: Source,
    pub path: PathBuf,
    pub usage: DiskUsage,
    pub is_detached: bool,
    /// Its header names its bases.
    pub is_chained: bool,
    /// Its header may name a data file.
    pub is_qcow2: bool,
    /// The VM's QEMU has it open, and that file counts.
    pub is_open: bool,
    /// Its drive may be empty.
    pub is_optional: bool,
}

/// The image of a disk, and then the bases that the VM's definition names.
pub type Chain = Vec<Image>;

impl Image {
    pub fn at(path: PathBuf, usage: DiskUsage) -> Self {
        let source = Source::Path(path.clone());
        Self {
            source,
            path,
            usage,
            is_detached: false,
            is_chained: false,
            is_qcow2: false,
            is_open: true,
            is_optional: false,
        }
    }

    /// A file that its header or its XML names.
    pub fn part(&self, path: PathBuf, usage: DiskUsage) -> Self {
        Self { is_detached: self.is_detached, is_open: self.is_open, ..Self::at(path, usage) }
    }
}

/// What speaks against the move of a VM's disks, and the list that targets compare. `found` makes
/// that list, with its first findings.
pub async fn check(
    vms: &VmManager,
    found: impl Future<Output = Result<(Vec<v1::Finding>, Vec<v1::DiskPlace>)>>,
) -> (Vec<v1::Finding>, Vec<v1::DiskPlace>) {
    let found = timeout(LISTED_WITHIN, found).await.context("libvirt or storage is too slow");
    let (mut findings, mut disks) = match found.flatten() {
        Ok(found) => found,
        Err(error) => return (vec![refused(&error)], Vec::new()),
    };
    let unshared = disks.iter_mut().filter(|disk| is_read_ahead(disk));
    let digests = unshared.map(|disk| timeout(DIGESTS_WITHIN, add_digest(vms.storage(), disk)));
    let unread = join_all(digests).await.into_iter().flatten().filter_map(Result::err);
    findings.extend(unread.map(|error| refused(&error)));
    (findings, disks)
}

/// The images that a VM boots from and the other files of its `state`, with the digests that its
/// target may need. `running`: the VM, unless it is shut off, and which images it has open.
pub async fn with_digests(
    vms: &VmManager,
    spec: &VmSpec,
    named: Vec<Chain>,
    state: impl Iterator<Item = PathBuf>,
    running: Option<(&Vm, &[Source])>,
) -> Result<Vec<v1::DiskPlace>> {
    let storage = vms.storage();
    let state =
        state.map(|path| Image { is_detached: true, ..Image::at(path, DiskUsage::Written) });
    let mut images = Vec::new();
    for mut disk in of_vm(spec, named).into_iter().chain(state.map(|image| vec![image])) {
        // A boot may have a newer CD-ROM, but no other base under what was written.
        let is_open = disk[0].usage != DiskUsage::Read
            && running.is_some_and(|(_, open)| open.contains(&disk[0].source));
        disk.iter_mut().for_each(|image| image.is_open = is_open);
        images.extend(disk);
    }
    let mut disks = describe_all(storage, running.map(|(vm, _)| vm), images).await?;
    qualify_all(vms, &mut disks).await?;
    refuse_nameless(&disks)?;
    let asks_again = running.is_none() && disks.iter().any(|it| it.usage() == DiskUsage::Copied);
    add_digests(storage, &mut disks, asks_again).await?;
    Ok(disks)
}

/// A move that copies disks `asks_again` until its target has compared all images, so late digests
/// are left out.
async fn add_digests(
    storage: &Storage,
    disks: &mut [v1::DiskPlace],
    asks_again: bool,
) -> Result<()> {
    let patience = if asks_again { DIGESTS_WITHIN } else { READ_OFF };
    let unshared = disks
        .iter_mut()
        .filter(|disk| disk_identity::has_contents(disk) && !disk_identity::is_shared(disk));
    let digests = join_all(unshared.map(|disk| timeout(patience, add_digest(storage, disk)))).await;
    let is_late = digests.iter().any(Result::is_err);
    digests.into_iter().flatten().collect::<Result<()>>()?;
    if is_late && !asks_again {
        let cause = "its read-only images are not compared yet".to_owned();
        return Err(Error::new(Unread).context(Obstacle { cause, remedy: READS_ON }));
    }
    Ok(())
}

/// Whether a check reads an image for its digest, before any target is known to need that. Targets
/// reach what is on shared storage, and large ISO files are seldom worth it.
fn is_read_ahead(disk: &v1::DiskPlace) -> bool {
    let is_worth_it = disk.usage() == DiskUsage::BaseOfCopy || disk.bytes <= READ_AHEAD_MAX;
    disk_identity::has_contents(disk) && !disk_identity::is_shared(disk) && is_worth_it
}

pub fn refused(error: &Error) -> v1::Finding {
    match error.downcast_ref::<Obstacle>() {
        Some(Obstacle { cause, remedy }) => blocks(FindingCode::File, cause, *remedy),
        None => {
            let cause = format!("its disks cannot be examined: {error:#}");
            blocks(FindingCode::File, cause, "mend that on the VM's host, and check again")
        }
    }
}

pub async fn add_digest(storage: &Storage, disk: &mut v1::DiskPlace) -> Result<()> {
    // See `describe`.
    let path = if disk.place.starts_with("/proc/") { &disk.place } else { &disk.path };
    let digest = storage.digest(path.as_ref()).await;
    disk.digest = digest.with_context(|| disk.path.clone())?.to_vec();
    Ok(())
}

/// All images of a VM that runs, and where they are.
pub async fn list(vms: &VmManager, vm: &Vm, named: Vec<Chain>) -> Result<Vec<v1::DiskPlace>> {
    let mut disks = describe_all(vms.storage(), Some(vm), of_vm(vm.spec(), named).concat()).await?;
    qualify_all(vms, &mut disks).await?;
    Ok(disks)
}

async fn qualify_all(vms: &VmManager, disks: &mut [v1::DiskPlace]) -> Result<()> {
    // One that was replaced under its QEMU has no inode, and is compared by its contents anyway.
    for disk in disks.iter_mut().filter(|it| disk_identity::has_contents(it) && it.inode != 0) {
        let path = PathBuf::from(&disk.path);
        *disk = qualified(vms, disk.clone(), &path).await.with_context(|| disk.path.clone())?;
    }
    Ok(())
}

/// The place of a file that is only read, with what tells it from its look-alikes on other hosts.
async fn qualified(
    vms: &VmManager,
    mut disk: v1::DiskPlace,
    path: &Path,
) -> Result<v1::DiskPlace, StorageError> {
    let is_own = vms.is_own_disk(path).await?;
    let qualify = move |path: &Path| disk_identity::qualify(&mut disk, path, is_own).map(|()| disk);
    vms.storage().ask(path, qualify).await
}

/// The `named` disks, and those in further arguments of the spec.
fn of_vm(spec: &VmSpec, named: Vec<Chain>) -> Vec<Chain> {
    let disks = spec.further_disks().into_iter().map(|path| Image::at(path, DiskUsage::Written));
    // The monitor may have ejected them.
    let medium = |path| Image { is_optional: true, ..Image::at(path, DiskUsage::Read) };
    let further = disks.chain(spec.further_media().into_iter().map(medium));
    named.into_iter().chain(further.map(|image| vec![image])).collect()
}

/// These images and those that their headers name.
async fn describe_all(
    storage: &Storage,
    vm: Option<&Vm>,
    images: Vec<Image>,
) -> Result<Vec<v1::DiskPlace>> {
    vm.inspect(|vm| vm.note_user());
    // All of them: what is not waited for is not known to hang.
    let chains = join_all(images.into_iter().map(|image| with_bases(storage, image))).await;
    let images = chains.into_iter().collect::<Result<Vec<_>>>()?.concat();
    let open = images.iter().filter(|image| image.is_open).map(|image| Named {
        path: &image.path,
        is_written: matches!(image.usage, DiskUsage::Written | DiskUsage::Copied),
    });
    let displaced = match vm {
        Some(vm) => vm.displaced(storage, &open.collect::<Vec<_>>()).await?,
        None => Displaced::new(),
    };
    let disks = join_all(images.iter().map(|image| describe(storage, image, &displaced))).await;
    disks.into_iter().filter_map(Result::transpose).collect()
}

pub fn refuse_nameless(disks: &[v1::DiskPlace]) -> Result<()> {
    if let Some(disk) = disks.iter().find(|disk| is_nameless(disk)) {
        bail!(Obstacle {
            cause: nameless(disk),
            remedy: "use a volume that has a name of its own: LVM, SCSI, NVMe, multipath, Ceph",
        });
    }
    Ok(())
}

/// A device that is written, and has nothing that tells it from others.
fn is_nameless(disk: &v1::DiskPlace) -> bool {
    disk.usage() == DiskUsage::Written && disk.place.is_empty()
}

fn nameless(disk: &v1::DiskPlace) -> String {
    format!(
        "nothing tells whether {} is the same disk on other hosts: it may be one of this host",
        disk.path
    )
}

pub fn of_spec(spec: &VmSpec) -> Vec<Chain> {
    let is_chained = |path: &Path| spec.needs().images.contains(&path);
    let image = |disk: &crate::spec::Disk| {
        let usage = if disk.readonly { DiskUsage::Read } else { DiskUsage::Written };
        let is_chained = is_chained(&disk.path);
        Image { is_chained, is_qcow2: is_chained, ..Image::at(disk.path.clone(), usage) }
    };
    spec.disks().iter().map(|disk| vec![image(disk)]).collect()
}

/// An image and those that its header names.
async fn with_bases(storage: &Storage, image: Image) -> Result<Vec<Image>> {
    let shown = || image.path.display().to_string();
    let mut images = vec![image.clone()];
    if !image.is_qcow2 || storage.key(&image.path).await.with_context(shown)?.is_none() {
        return Ok(images);
    }
    // A copy has the contents itself.
    if image.usage != DiskUsage::Copied {
        let data = storage.data_file(&image.path).await.with_context(shown)?;
        images.extend(data.map(|path| image.part(path, image.usage)));
    }
    if image.is_chained {
        let chain = storage.chain(&image.path).await.with_context(shown)?;
        // QEMU still reads a base that was deleted.
        let gone = chain.broken.map(|(path, _)| path).filter(|_| image.is_open);
        let bases = chain.images.into_iter().chain(gone);
        images.extend(bases.map(|path| image.part(path, DiskUsage::Read)));
    }
    Ok(images)
}

/// None of an image that is gone and holds nothing that a move could lose, such as a deleted ISO
/// file in a definition.
async fn describe(
    storage: &Storage,
    image: &Image,
    displaced: &Displaced,
) -> Result<Option<v1::DiskPlace>> {
    let shown = || image.path.display().to_string();
    let path = image.path.to_str().context("its name is not UTF-8").with_context(shown)?;
    let is_read = matches!(image.usage, DiskUsage::Read | DiskUsage::BaseOfCopy);
    let may_be_gone = image.is_detached || image.usage == DiskUsage::Read;
    let mut disk = match displaced.get(&image.path).filter(|_| image.is_open) {
        None => match storage.place(&image.path).await {
            Err(StorageError::Failed(error))
                if may_be_gone && error.kind() == ErrorKind::NotFound =>
            {
                return Ok(None);
            }
            place => place.with_context(shown)?.of(path),
        },
        // No other host has this place, so contents decide; they are read from there.
        Some(Some(open)) if is_read => v1::DiskPlace {
            path: path.to_owned(),
            place: open.link.display().to_string(),
            bytes: open.bytes,
            ..Default::default()
        },
        Some(None) if is_read && image.is_optional => return Ok(None),
        Some(None) if is_read => {
            let remedy = "move that file back, or eject it if it is a CD-ROM";
            bail!(Obstacle { remedy, ..not_open(&image.path, None) });
        }
        Some(open) => bail!(not_open(&image.path, open.as_ref())),
    };
    disk.detached = image.is_detached;
    disk.set_usage(image.usage);
    if let Source::Volume(volume) = &image.source {
        (disk.pool, disk.volume) = (volume.pool.clone(), volume.name.clone());
    }
    Ok(Some(disk))
}

/// Why a VM stays that writes to another file than its path leads to.
pub fn not_open(path: &Path, open: Option<&OpenFile>) -> Obstacle {
    let instead = open.map(|open| format!(", and QEMU uses {}", open.name.display()));
    Obstacle {
        cause: format!(
            "{} is not the file that its QEMU has open: that was replaced, renamed or deleted{}",
            path.display(),
            instead.unwrap_or_default()
        ),
        remedy: "keep the VM running, as the open file may be the only one with its data; move that \
                 file back, or if it was deleted, save the data from inside the guest",
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn disks_bases_and_disks_of_further_arguments_are_listed() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        let mut header = vec![0; 512];
        header[..8].copy_from_slice(b"QFI\xfb\0\0\0\x02");
        (header[15], header[19]) = (200, 4);
        header[200..204].copy_from_slice(b"base");
        for name in ["base", "more"] {
            fs::write(at(name), "").unwrap();
        }
        fs::write(at("top"), header).unwrap();
        let [top, more, gone] = ["top", "more", "gone"].map(at);
        let text = format!(
            "name = 'a'\nmemory = '2MiB'\nextra_args = ['-hda', {more:?}]\n\
             [[disk]]\npath = {top:?}\nformat = 'qcow2'\n[[disk]]\npath = {gone:?}\nreadonly = true"
        );
        let storage = Storage::default();
        let spec = VmSpec::parse(&text).unwrap();
        let list =
            async || describe_all(&storage, None, of_vm(&spec, of_spec(&spec)).concat()).await;
        let disks = list().await.unwrap();
        let listed: Vec<_> =
            disks.iter().map(|disk| (disk.path.clone().into(), disk.usage())).collect();
        let written = DiskUsage::Written;
        let read = DiskUsage::Read;
        assert_eq!(listed, [(top.clone(), written), (at("base"), read), (more, written)]);
        fs::remove_file(top).unwrap();
        let unknown = list().await.unwrap_err();
        assert!(format!("{unknown:#}").contains("top: No such file"), "{unknown:#}");
    }

    #[tokio::test]
    async fn a_large_base_does_not_keep_a_shut_off_domain() {
        let base = tempfile::NamedTempFile::new().unwrap();
        base.as_file().set_len(1 << 40).unwrap();
        let path = base.path().display().to_string();
        let usage = DiskUsage::BaseOfCopy.into();
        let mut disks = [v1::DiskPlace { path, usage, ..Default::default() }];
        let added = add_digests(&Storage::default(), &mut disks, true).await;
        // Ends the read.
        base.as_file().set_len(0).unwrap();
        added.unwrap();
        assert!(disks[0].digest.is_empty());
    }
}
