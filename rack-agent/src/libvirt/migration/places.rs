//! Makes the places ready to which the local files of a running domain come.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::fchown;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use rackferry_libvirt::disks::{Source, drives};

use crate::host::storage::folder::{self, Suffix};
use crate::host::storage::version::Version;
use crate::libvirt::off::variables_elsewhere;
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
        Some(path) => bring_variables(vms, vm, path, handover).await,
        None => Ok(()),
    }
}

/// Makes the file of UEFI variables that lie among the disks, unless it exists: libvirt may know no
/// template for it. QEMU writes them anew only when the guest runs.
async fn bring_variables(
    vms: &VmManager,
    vm: &str,
    path: PathBuf,
    handover: &Handover,
) -> Result<()> {
    if !vms.is_own_disk(&path).await? || vms.breach_of_disk(&path).await?.is_some() {
        return Ok(());
    }
    vms.supervisor().make_folders(vm, &path).await?;
    let content = handover.definition.as_ref().map(|it| it.variables.clone()).unwrap_or_default();
    let xml = handover.offer.xml.clone();
    let is_paused = handover.offer.paused;
    let make = move |parent: &File, name: &Path| {
        if content.is_empty() || !is_lacked(parent, name, &content, is_paused)? {
            return Ok(());
        }
        let hidden = Suffix::Unnamed.of(name);
        let mut file = folder::create_anew(parent, &hidden)?;
        let (uid, gid) = images::owner(&xml)?;
        fchown(&file, Some(uid), Some(gid))?;
        file.write_all(&content)?;
        file.sync_all()?;
        let written = Version::of(&file.metadata()?);
        drop(file);
        match folder::rename(parent, &hidden, name) {
            Err(why) if why.kind() == ErrorKind::AlreadyExists => {
                folder::delete(parent, &hidden, |about| written.matches(about)).map(drop)
            }
            renamed => renamed,
        }
    };
    Ok(vms.supervisor().disks.in_folder(vm, &path, make).await?)
}

/// Whether the file of variables has to be made. Fails if a paused domain would be left with other
/// ones, as from an earlier stay: it would boot with those unless it is resumed first. Blocks.
fn is_lacked(parent: &File, name: &Path, content: &[u8], is_paused: bool) -> io::Result<bool> {
    let is_free = folder::is_free(parent, name)?;
    if is_paused && !is_free {
        let mut found = Vec::new();
        if let Some(file) = folder::open(parent, name)? {
            file.take(content.len() as u64 + 1).read_to_end(&mut found)?;
        }
        if found != content {
            return Err(io::Error::other(
                "it has other UEFI variables, and a paused domain writes none: rename that file, or resume the domain",
            ));
        }
    }
    Ok(is_free)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_paused_domain_is_not_left_with_other_variables() {
        let temp = tempfile::tempdir().unwrap();
        let parent = File::open(temp.path()).unwrap();
        for (name, there, is_paused, expected) in [
            ("missing", None, true, Some(true)),
            ("equal", Some("new"), true, Some(false)),
            ("QEMU writes it", Some("old"), false, Some(false)),
            ("outdated", Some("old"), true, None),
            ("longer", Some("newer"), true, None),
        ] {
            if let Some(there) = there {
                std::fs::write(temp.path().join(name), there).unwrap();
            }
            assert_eq!(
                is_lacked(&parent, name.as_ref(), b"new", is_paused).ok(),
                expected,
                "{name}"
            );
        }
    }
}
