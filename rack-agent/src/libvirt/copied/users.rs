//! Other VMs of this host that have a disk which is to be copied.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Error, Result, bail};
use futures::{StreamExt, stream};
use rackferry_libvirt::client::Client;
use rackferry_libvirt::disks::{PoolError, drives};
use rackferry_libvirt::domain::{Description, Obstacle};
use rackferry_libvirt::wire::Domain;
use rackferry_libvirt::wire::call::{self, storage};
use rustix::io::Errno;
use tokio::time::timeout;
use tracing::info;

use super::{Located, Survey};
use crate::host::files::unless_missing;
use crate::host::storage::disk_identity::{Place, place};
use crate::host::storage::{STORAGE_LIMIT, Storage, StorageError, image};
use crate::libvirt::off::variables_elsewhere;
use crate::libvirt::{FILES_WITHIN, Libvirt, xml};
use crate::vm::{Vm, VmManager};

/// Images that are looked up at a time.
const AT_A_TIME: usize = 4;

/// Reports one of a domain's own disks that another domain or one of these VMs has too, under
/// whichever name. Domains that are shut off count, with the bases in their images' headers.
pub async fn other(
    storage: &Storage,
    libvirt: &Libvirt,
    survey: &Survey,
    vms: &[Arc<Vm>],
) -> Result<Option<Obstacle>> {
    let mut own = Vec::new();
    for Located { path, .. } in survey.own() {
        let place = storage.place(path).await.with_context(|| path.display().to_string())?;
        own.push((place.file(), path));
    }
    if own.is_empty() {
        return Ok(None);
    }
    let images = images(&survey.client, Some(&survey.domain), vms).await?;
    let look = |(path, used): (PathBuf, Use)| async move {
        let places = places_of(storage, &path, &used).await;
        (path, used, places)
    };
    let mut places = stream::iter(images).map(look).buffer_unordered(AT_A_TIME);
    let mut found = None;
    while let Some((path, used, place)) = places.next().await {
        match place {
            Ok(parts) => {
                let same = own.iter().find(|(file, _)| parts.iter().any(|it| it.file() == *file));
                if let Some((file, path)) = same
                    && found.is_none()
                {
                    let is_base = used.is_base || parts[0].file() != *file;
                    found = Some(used_twice(path, &used.user, is_base));
                }
            }
            Err(error @ (StorageError::Hangs | StorageError::Full)) if libvirt.is_local(&path) => {
                return Err(Error::new(error).context(path.display().to_string()));
            }
            // It is missing, or on storage that hangs, whereas these disks have answered.
            Err(_) => {}
        }
    }
    Ok(found)
}

/// Refuses a read-only local disk that another domain or VM may write to: its copy would not follow.
pub async fn refuse_writer(vms: &VmManager, survey: &Survey) -> Result<()> {
    let mut read = Vec::new();
    for disk in survey.disks.iter().filter(|disk| disk.drive.readonly) {
        // An optional medium may be gone.
        if vms.is_own_disk(&disk.path).await? && vms.storage().find(&disk.path).await?.is_some() {
            read.push(disk.path.clone());
        }
    }
    if read.is_empty() {
        return Ok(());
    }
    let others = images(&survey.client, Some(&survey.domain), &vms.all()).await?;
    refuse_writer_among(vms.storage(), &read, others).await
}

async fn refuse_writer_among(
    storage: &Storage,
    read: &[PathBuf],
    others: BTreeMap<PathBuf, Use>,
) -> Result<()> {
    let mut files = BTreeMap::new();
    for path in read {
        files.insert(storage.place(path).await?.file(), path);
    }
    for (path, used) in others {
        let Some(writer) = used.writer else { continue };
        // It is missing, or on storage that hangs, whereas these disks have answered.
        let Ok(place) = storage.place(&path).await else { continue };
        if let Some(own) = files.get(&place.file()) {
            let own = own.display();
            bail!(Obstacle {
                cause: format!(
                    "its read-only disk {own} is a writable disk of {writer}: a copy would not get later changes"
                ),
                remedy: "move it to storage that all hosts share, make it read-only for both, or detach it from one",
            });
        }
    }
    Ok(())
}

fn used_twice(path: &Path, user: &str, is_base: bool) -> Obstacle {
    let path = path.display();
    if is_base {
        return Obstacle {
            cause: format!("its disk {path} is a base image of {user}"),
            remedy: "keep the file, and give this domain an overlay of it while it is shut off: \
                     qemu-img create -f qcow2 -F FORMAT -b FILE NEW; then make NEW its qcow2 disk: virsh edit",
        };
    }
    Obstacle {
        cause: format!("{path} is a disk of {user} as well: a copy would make two disks of it"),
        remedy: "move it to storage that all hosts share, or detach it from one of both",
    }
}

/// An image, and the parts of it that libvirt does not name.
async fn places_of(storage: &Storage, path: &Path, used: &Use) -> Result<Vec<Place>, StorageError> {
    let mut places = vec![storage.place(path).await?];
    if used.is_off && !used.is_raw {
        match storage.ask_within(STORAGE_LIMIT, path, |it| parts(it, false, &BTreeSet::new())).await
        {
            Ok(parts) => places.extend(parts),
            // That domain cannot start either, and must not keep all others on this host.
            Err(why) => info!(image = %path.display(), %why, "its bases are not known"),
        }
    }
    Ok(places)
}

/// Fails if the definition of a domain or VM leads to an image, or if that is not known `within` this
/// time. Open files and locks are looked at later, under the lock that changes the image.
pub async fn ensure_unused(
    vms: &VmManager,
    libvirt: Option<&Libvirt>,
    image: &Path,
    within: Duration,
) -> Result<()> {
    ensure_unused_by(vms.storage(), &vms.all(), libvirt, image, within).await
}

/// As [`ensure_unused`], for these VMs and all domains.
pub async fn ensure_unused_by(
    storage: &Storage,
    vms: &[Arc<Vm>],
    libvirt: Option<&Libvirt>,
    image: &Path,
    within: Duration,
) -> Result<()> {
    let user = timeout(within, any(storage, vms, libvirt, image)).await;
    match user.context("libvirt does not answer")?? {
        Some(user) => bail!("{user} uses it"),
        None => Ok(()),
    }
}

/// A domain or VM that has this image, or one whose header leads to it. Fails if one cannot be read.
async fn any(
    storage: &Storage,
    vms: &[Arc<Vm>],
    libvirt: Option<&Libvirt>,
    image: &Path,
) -> Result<Option<String>> {
    let wanted = storage.place(image).await?.file();
    let used = match libvirt {
        Some(libvirt) => images(&libvirt.connect().await?, None, vms).await?,
        None => files_of(vms),
    };
    let open_bases = used.iter().filter(|(_, it)| it.is_base && !it.is_off);
    let open_bases = Arc::new(BTreeSet::from_iter(open_bases.map(|(path, _)| path.clone())));
    for (path, Use { user, is_raw, .. }) in used {
        let listed = open_bases.clone();
        let parts =
            storage.ask_within(FILES_WITHIN, &path, move |it| parts(it, is_raw, &listed)).await;
        let parts = parts.with_context(|| format!("{} of {user}", path.display()))?;
        if parts.iter().any(|part| part.file() == wanted) {
            return Ok(Some(user));
        }
    }
    Ok(None)
}

/// An image with its bases and their data files: definitions do not name those. A chain may break off
/// at a base of a running domain, because libvirt has `listed` all that follow that one. Blocks.
fn parts(path: &Path, is_raw: bool, listed: &BTreeSet<PathBuf>) -> io::Result<Vec<Place>> {
    let is_no_image = |error: &io::Error| {
        matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidInput)
            || Errno::from_io_error(error) == Some(Errno::NOMEDIUM)
    };
    // Its guest may have written anything where a header would be.
    if is_raw {
        return Ok(unless_missing(place(path))?.into_iter().collect());
    }
    let bases = match image::chain(path) {
        Err(error) if is_no_image(&error) => return Ok(Vec::new()),
        Ok(image::Chain { broken: Some((base, why)), .. }) if !listed.contains(&base) => {
            return Err(io::Error::other(format!("its base {}: {why}", base.display())));
        }
        chain => chain?.images,
    };
    let mut parts = Vec::new();
    for path in bases.iter().map(PathBuf::as_path).chain([path]) {
        parts.push(place(path)?);
        if let Some(data) = image::data_file(path)? {
            parts.extend(unless_missing(place(&data))?);
        }
    }
    Ok(parts)
}

/// One of the VMs that have an image.
struct Use {
    user: String,
    is_raw: bool,
    is_base: bool,
    /// libvirt reads the headers of a domain's images only when it starts.
    is_off: bool,
    /// One of all that have the image, and may write to it.
    writer: Option<String>,
}

/// The later use of an image counts, but hides no writer.
fn note(images: &mut BTreeMap<PathBuf, Use>, path: PathBuf, used: Use) {
    let earlier = images.remove(&path).and_then(|it| it.writer);
    images.insert(path, Use { writer: used.writer.or(earlier), ..used });
}

/// The images of these VMs and of all domains `except` one. Without that, a pool that does not
/// answer is an error.
async fn images(
    client: &Client,
    except: Option<&Domain>,
    vms: &[Arc<Vm>],
) -> Result<BTreeMap<PathBuf, Use>> {
    let active = client.call(call::list_active()).await?;
    let off = client.call(call::list_inactive()).await?;
    let all = active.iter().map(|it| (it, false)).chain(off.iter().map(|it| (it, true)));
    let mut images = BTreeMap::new();
    for (other, is_off) in all.filter(|(other, _)| except.is_none_or(|it| it.uuid != other.uuid)) {
        let mut sources = Vec::new();
        for described in [call::live_xml(other), storage::next_xml(other)] {
            let xml = match xml::or_live(client, other, described).await {
                Err(error) if error.is_no_domain() => continue,
                xml => xml?,
            };
            for path in beside_drives(&xml) {
                let used = Use {
                    user: other.name.clone(),
                    is_raw: true,
                    is_base: false,
                    is_off,
                    writer: None,
                };
                images.entry(path).or_insert(used);
            }
            for drive in drives(&xml).with_context(|| format!("the domain {}", other.name))? {
                sources.extend(
                    drive
                        .bases
                        .into_iter()
                        .flatten()
                        .filter_map(|base| Some((base.source?, base.format == "raw", true, false))),
                );
                let is_written = !drive.readonly && !drive.is_transient;
                sources.push((drive.source, drive.format == "raw", false, is_written));
            }
        }
        sources.dedup();
        for (source, is_raw, is_base, is_written) in sources {
            match source.path(client).await {
                Ok(path) => {
                    let user = other.name.clone();
                    let writer = is_written.then(|| user.clone());
                    note(&mut images, path, Use { user, is_raw, is_base, is_off, writer });
                }
                Err(PoolError::Libvirt(_, error)) if error.code().is_none() => {
                    return Err(error.into());
                }
                Err(error @ PoolError::Libvirt(..)) if except.is_none() && !error.is_gone() => {
                    return Err(error.into());
                }
                // A volume that is no file of this host.
                Err(_) => {}
            }
        }
    }
    for (path, used) in files_of(vms) {
        note(&mut images, path, used);
    }
    Ok(images)
}

/// The files of a domain that may lie among disks, and are none: its UEFI variables, kernel and initrd.
fn beside_drives(xml: &str) -> Vec<PathBuf> {
    let (kernel, initrd) = Description::read(xml).ok().and_then(|it| it.boot).unzip();
    [variables_elsewhere(xml), kernel, initrd.flatten()].into_iter().flatten().collect()
}

/// The files of the VMs that are no domains.
fn files_of(vms: &[Arc<Vm>]) -> BTreeMap<PathBuf, Use> {
    let mut images = BTreeMap::new();
    for other in vms.iter().filter(|other| !other.spec().is_domain()) {
        for (path, is_written) in other.spec().needs().files {
            let user = other.name().to_owned();
            let writer = is_written.then(|| user.clone());
            let used = Use { user, is_raw: false, is_base: false, is_off: false, writer };
            note(&mut images, path.to_owned(), used);
        }
    }
    images
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_domain_also_uses_its_variables_kernel_and_initrd() {
        for (os, expected) in [
            ("", &[][..]),
            ("<nvram>/var/lib/libvirt/qemu/nvram/a_VARS.fd</nvram>", &[]),
            ("<nvram>/srv/v</nvram>", &["/srv/v"]),
            ("<kernel>/srv/k</kernel><initrd>/srv/i</initrd>", &["/srv/k", "/srv/i"]),
        ] {
            let xml = format!(
                "<domain type='qemu'><name>a</name><uuid/><memory unit='KiB'>1024</memory><vcpu>1</vcpu>
                <os><type machine='pc'>hvm</type>{os}</os><devices><emulator>/q</emulator></devices></domain>"
            );
            assert_eq!(beside_drives(&xml), Vec::from_iter(expected.iter().map(Path::new)), "{os}");
        }
    }

    #[test]
    fn a_reader_of_an_image_hides_no_writer() {
        for (writes, expected) in
            [([true, false], Some("a")), ([false, true], Some("b")), ([false, false], None)]
        {
            let mut images = BTreeMap::new();
            for (user, is_written) in ["a", "b"].map(str::to_owned).into_iter().zip(writes) {
                let writer = is_written.then(|| user.clone());
                let used = Use { user, is_raw: true, is_base: false, is_off: true, writer };
                note(&mut images, "/srv/a".into(), used);
            }
            assert_eq!(images[Path::new("/srv/a")].writer.as_deref(), expected);
        }
    }

    #[tokio::test]
    async fn a_read_only_disk_that_another_domain_writes_is_refused() {
        let temp = tempfile::tempdir().unwrap();
        let [disk, link, other] = ["disk", "link", "other"].map(|name| temp.path().join(name));
        fs::write(&disk, b"a").unwrap();
        fs::write(&other, b"a").unwrap();
        std::os::unix::fs::symlink(&disk, &link).unwrap();
        for (path, is_written, is_refused) in
            [(&disk, true, true), (&link, true, true), (&disk, false, false), (&other, true, false)]
        {
            let (user, writer) = ("db".to_owned(), is_written.then(|| "db".to_owned()));
            let used = Use { user, is_raw: true, is_base: false, is_off: true, writer };
            let others = BTreeMap::from([(path.clone(), used)]);
            let read = std::slice::from_ref(&disk);
            let refusal = refuse_writer_among(&Storage::default(), read, others).await.err();
            assert_eq!(
                refusal.map(|it| it.is::<Obstacle>()),
                is_refused.then_some(true),
                "{path:?}"
            );
        }
    }

    #[test]
    fn a_deleted_base_hides_nothing_only_if_libvirt_lists_it() {
        let temp = tempfile::tempdir().unwrap();
        let [base, top] = ["base", "top"].map(|name| temp.path().join(name));
        fs::write(&top, b"QFI\xfb\0\0\0\x02\0\0\0\0\0\0\0\x14\0\0\0\x04base").unwrap();
        assert!(parts(&top, false, &BTreeSet::new()).is_err());
        assert_eq!(parts(&top, false, &[base].into()).unwrap(), [place(&top).unwrap()]);
    }

    #[tokio::test]
    async fn the_header_of_a_shut_off_domain_names_its_base() {
        let temp = tempfile::tempdir().unwrap();
        let [base, top] = ["base", "top"].map(|name| temp.path().join(name));
        let mut header = vec![0; 1 << 16];
        header[..8].copy_from_slice(b"QFI\xfb\0\0\0\x02");
        header[8..16].copy_from_slice(&128_u64.to_be_bytes());
        header[16..20].copy_from_slice(&4_u32.to_be_bytes());
        header[20..24].copy_from_slice(&16_u32.to_be_bytes());
        header[128..132].copy_from_slice(b"base");
        fs::write(&top, header).unwrap();
        fs::write(&base, [0; 512]).unwrap();
        for is_raw in [false, true] {
            let used = Use {
                user: "clone".to_owned(),
                is_raw,
                is_base: false,
                is_off: true,
                writer: None,
            };
            let places = places_of(&Storage::default(), &top, &used).await.unwrap();
            assert_eq!(places.iter().any(|it| it.file() == place(&base).unwrap().file()), !is_raw);
        }
    }
}
