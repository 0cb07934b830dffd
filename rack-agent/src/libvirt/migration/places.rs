//! Makes the places ready to which the local files of a running domain come.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::fchown;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use rackferry_libvirt::disks::{Source, drives};

use crate::host::storage::folder::{self, Suffix};
use crate::host::storage::lock::Against;
use crate::libvirt::off::{keep_earlier_in, variables_elsewhere};
use crate::libvirt::variables::{BYTES_MAX, in_the_way};
use crate::libvirt::volumes::Wanted;
use crate::libvirt::{Handover, Libvirt, images};
use crate::migration::preflight::Blocked;
use crate::vm::VmManager;

/// Makes their folders, has former bases make way, and makes sure that volumes may be written. The
/// XML goes before the source's list: libvirt opens what it names.
pub async fn prepare(
    vms: &VmManager,
    libvirt: &Libvirt,
    vm: &str,
    handover: &Handover,
) -> Result<()> {
    let drives = drives(&handover.offer.xml)?;
    let domain = rackferry_libvirt::identity::domain(&handover.offer.xml)?;
    for disk in &handover.copied {
        let drive = drives.iter().find(|drive| drive.name == disk.name);
        let drive = drive.with_context(|| format!("the domain has no disk {}", disk.name))?;
        let path = match &drive.source {
            Source::Path(path) => path.clone(),
            Source::Volume(it) if disk.is_device => it.path(&libvirt.connect().await?).await?,
            Source::Volume(it) => it.new_path(&libvirt.connect().await?).await?,
        };
        if disk.is_device {
            let volume = Wanted { libvirt, vms, path: &path, bytes: disk.bytes };
            volume.glance().await.map_err(Blocked)?;
        } else {
            vms.supervisor().make_folders(vm, &path).await?;
            libvirt.make_way(vms, &domain, &path).await?;
        }
    }
    match variables_elsewhere(&handover.offer.xml).filter(|path| libvirt.is_local(path)) {
        Some(path) => bring_variables(vms, libvirt, vm, path, handover).await,
        None => Ok(()),
    }
}

/// Puts UEFI variables that lie among the disks in place: libvirt may know no template for them, and
/// QEMU writes them only when the guest runs.
async fn bring_variables(
    vms: &VmManager,
    libvirt: &Libvirt,
    vm: &str,
    path: PathBuf,
    handover: &Handover,
) -> Result<()> {
    if !vms.is_own_disk(&path).await? || vms.breach_of_disk(&path).await?.is_some() {
        return Ok(());
    }
    let xml = handover.offer.xml.clone();
    let client = libvirt.connect().await?;
    if let Some(obstacle) = in_the_way(libvirt, vms.storage(), &client, &xml).await? {
        bail!(obstacle);
    }
    vms.supervisor().make_folders(vm, &path).await?;
    let content = handover.definition.as_ref().map(|it| it.variables.clone()).unwrap_or_default();
    let make = move |parent: &File, name: &Path| {
        put_variables(parent, name, &content, |file| {
            let (uid, gid) = images::owner(&xml)?;
            fchown(file, Some(uid), Some(gid))
        })
    };
    Ok(vms.supervisor().disks.in_folder(vm, &path, make).await?)
}

/// Gives a name to variables. Nothing proves whose the file is that has it, so that is kept under
/// another one. `content` is empty if the source has sent none, as for a transient domain. Blocks.
fn put_variables(
    parent: &File,
    name: &Path,
    content: &[u8],
    give: impl Fn(&File) -> io::Result<()>,
) -> io::Result<()> {
    let kept = Suffix::Replaced.of(name);
    let hidden = Suffix::Unnamed.of(name);
    let found = head(parent, name)?;
    if found == content {
        return Ok(());
    }
    if content.is_empty() {
        // QEMU needs the file, and will overwrite it.
        let is_kept = found.len() as u64 <= BYTES_MAX && head(parent, &kept)? == found;
        let Some(old) = folder::open(parent, name)?.filter(|_| !is_kept) else { return Ok(()) };
        write(parent, &hidden, old)?;
        keep_earlier_in(parent, &kept)?;
        return folder::rename(parent, &hidden, &kept);
    }
    let _unused = folder::lock(parent, name, Against::Everybody)?;
    give(&write(parent, &hidden, content)?)?;
    if !folder::is_free(parent, name)? {
        keep_earlier_in(parent, &kept)?;
        folder::rename(parent, name, &kept)?;
    }
    folder::rename(parent, &hidden, name)
}

/// As much of a file as tells it from any variables. Empty if there is none. Blocks.
fn head(parent: &File, name: &Path) -> io::Result<Vec<u8>> {
    let mut found = Vec::new();
    if let Some(file) = folder::open(parent, name)? {
        file.take(BYTES_MAX + 1).read_to_end(&mut found)?;
    }
    Ok(found)
}

fn write(parent: &File, name: &Path, mut content: impl Read) -> io::Result<File> {
    let mut file = folder::create_anew(parent, name)?;
    io::copy(&mut content, &mut file)?;
    file.sync_all()?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::host::storage::lock::tests::writer;

    #[test]
    fn arriving_variables_get_the_name_and_all_others_are_kept() {
        let temp = tempfile::tempdir().unwrap();
        let parent = File::open(temp.path()).unwrap();
        let read = |name: &str| fs::read_to_string(temp.path().join(name)).unwrap_or_default();
        for (sent, named, kept, files) in [
            ("", "", "", 0),
            ("1", "1", "", 1),
            ("1", "1", "", 1),
            ("2", "2", "1", 2),
            ("3", "3", "2", 3),
            ("", "3", "3", 4),
            ("", "3", "3", 4),
        ] {
            put_variables(&parent, "v".as_ref(), sent.as_bytes(), |_| Ok(())).unwrap();
            assert_eq!([read("v"), read("v.rackferry-replaced")], [named, kept]);
            assert_eq!(fs::read_dir(temp.path()).unwrap().count(), files);
        }
    }

    #[test]
    fn variables_that_a_qemu_has_are_not_replaced() {
        let temp = tempfile::tempdir().unwrap();
        let (parent, path) = (File::open(temp.path()).unwrap(), temp.path().join("v"));
        fs::write(&path, "theirs").unwrap();
        let _qemu = writer(&path);
        assert!(put_variables(&parent, "v".as_ref(), b"new", |_| Ok(())).is_err());
        assert_eq!(fs::read(&path).unwrap(), b"theirs");
    }
}
