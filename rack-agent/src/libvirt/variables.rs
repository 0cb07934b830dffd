//! The state of a domain's firmware: UEFI variables and TPM. QEMU carries both in its stream, but
//! they must be on the target's disk before the commit, for the target may lose power after it.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown};
use std::path::{Path, PathBuf};

use rackferry_libvirt::client::{Client, Error};
use rackferry_libvirt::domain::Obstacle;
use rackferry_libvirt::wire::{Domain, call};

use super::{Libvirt, OF_QEMU};
use crate::host::files::unless_missing;
use crate::host::storage::disk_identity::place;
use crate::host::storage::users::permitted;
use crate::host::storage::{Storage, StorageError, image, open_files, real};
use crate::vm::identity::uuid;

/// Where libvirt keeps UEFI variables unless a domain names another place.
const FOLDER: &str = "/var/lib/libvirt/qemu/nvram";
/// Where it keeps the state of emulated TPMs, by UUID.
pub const TPMS: &str = "/var/lib/libvirt/swtpm";
/// Variables of x86 have a quarter of this.
pub(super) const BYTES_MAX: u64 = 2 << 20;

/// The file of a domain's UEFI variables, if it is in libvirt's folder. No other file is written
/// for a peer.
pub(super) fn file(xml: &str) -> Option<PathBuf> {
    let path = rackferry_libvirt::identity::nvram(xml)?;
    (path.parent() == Some(Path::new(FOLDER)) && path.file_name().is_some()).then_some(path)
}

/// As [`file()`]. Where libvirt chooses the firmware a definition may name no file, and has the one
/// of its name.
pub(super) fn file_of(domain: &Domain, xml: &str) -> Option<PathBuf> {
    if rackferry_libvirt::identity::nvram(xml).is_some() {
        return file(xml);
    }
    let path = Path::new(FOLDER).join(format!("{}_VARS.fd", domain.name));
    (rackferry_libvirt::identity::has_firmware(xml) && path.parent() == Some(Path::new(FOLDER)))
        .then_some(path)
}

/// The file that an arriving domain's variables are written to, by the agent or by QEMU: one in
/// libvirt's folder, or among the host's own disks.
fn written(domain: &Domain, xml: &str, is_local: impl Fn(&Path) -> bool) -> Option<PathBuf> {
    file_of(domain, xml)
        .or_else(|| rackferry_libvirt::identity::nvram(xml).filter(|it| is_local(it)))
}

/// Refuses a domain whose UEFI variables would replace those of another one here. `virsh domrename`
/// does not rename their file.
pub async fn in_the_way(
    libvirt: &Libvirt,
    storage: &Storage,
    client: &Client,
    xml: &str,
) -> Result<Option<Obstacle>, Error> {
    let Ok(domain) = rackferry_libvirt::identity::domain(xml) else { return Ok(None) };
    let is_local = |path: &Path| libvirt.is_local(path);
    let Some(path) = written(&domain, xml, is_local) else { return Ok(None) };
    let mut own = None;
    let mut all = client.call(call::list_active()).await?;
    all.extend(client.call(call::list_inactive()).await?);
    for other in all.iter().filter(|other| other.uuid != domain.uuid) {
        let its = match super::xml::live(client, other).await {
            Err(error) if error.is_no_domain() => continue,
            xml => xml?,
        };
        let its = file_of(other, &its).or_else(|| rackferry_libvirt::identity::nvram(&its));
        let Some(its) = its else { continue };
        if own.is_none() {
            own = match storage.ask(&path, |it| Ok(Lead::of(it))).await {
                Ok(lead) => Some(lead),
                Err(why) => return Ok(Some(not_compared(&path, &why))),
            };
        }
        let is_same = match storage.ask(&its, |it| Ok(Lead::of(it))).await {
            Ok(lead) => own == Some(lead),
            Err(why) if is_local(&its) => return Ok(Some(not_compared(&its, &why))),
            // That storage hangs, whereas the file of the arriving domain has answered.
            Err(_) => false,
        };
        if is_same || its == path {
            return Ok(Some(Obstacle {
                cause: format!(
                    "{} has the UEFI variables of the domain {}",
                    path.display(),
                    other.name
                ),
                remedy: "shut one of both down, rename its file, and name that in its <nvram>: virsh edit",
            }));
        }
    }
    Ok(None)
}

fn not_compared(path: &Path, why: &StorageError) -> Obstacle {
    Obstacle {
        cause: format!("the UEFI variables {} cannot be compared: {why}", path.display()),
        remedy: "check this host's storage",
    }
}

/// Where a path leads.
#[derive(PartialEq, Eq)]
enum Lead {
    File((u64, u64)),
    /// A file that is not made yet has only this.
    Name(PathBuf),
}

impl Lead {
    /// Blocks.
    fn of(path: &Path) -> Self {
        match place(path) {
            Ok(place) => Self::File(place.file()),
            Err(_) => Self::Name(real(path).unwrap_or_else(|| path.to_owned())),
        }
    }
}

/// The variables; none if the domain has not made them yet, or if they are too large to be sent.
/// Blocks.
pub(super) fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    permitted(|| match fs::symlink_metadata(path) {
        Ok(about) if about.is_file() && about.len() <= BYTES_MAX => fs::read(path).map(Some),
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(None),
    })
}

/// The variables that a domain's QEMU has, if their file was replaced, renamed or deleted under it;
/// else as [`read`].
pub(super) fn read_current(domain: &Domain, path: &Path) -> io::Result<Option<Vec<u8>>> {
    let open = unless_missing(super::pid(domain).map(open_files::of_process).transpose())?;
    let open = open.flatten().unwrap_or_default();
    let file = real(path);
    let folder = path.parent().and_then(real);
    let mut beside =
        open.iter().filter(|it| it.is_written && it.name.parent() == folder.as_deref());
    if open.iter().any(|it| Some(&it.name) == file.as_ref()) {
        return read(path);
    }
    match beside.find(|it| it.bytes <= BYTES_MAX) {
        Some(own) => {
            let mut content = Vec::new();
            image::open(&own.link)?.read_to_end(&mut content)?;
            Ok(Some(content))
        }
        None => read(path),
    }
}

fn is_shared(path: &Path) -> io::Result<bool> {
    Ok(unless_missing(place(path))?.is_some_and(|place| place.is_shared()))
}

/// Saves the variables of a domain that arrives, unless their file is the source's. QEMU writes
/// them again when the guest runs. Blocks.
pub(super) fn write_unless_shared(path: &Path, content: &[u8]) -> io::Result<()> {
    if is_shared(path)? { Ok(()) } else { write(path, content) }
}

/// Saves variables, but replaces none on shared storage: they may be newer, or of an earlier stay.
/// Blocks.
pub(super) fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    if read(path)?.as_deref() == Some(content) {
        return Ok(());
    }
    if is_shared(path)? {
        return Err(io::Error::other(
            "shared storage has other variables there; rename that file if it is not the source's own",
        ));
    }
    let user = fs::metadata(OF_QEMU)?;
    permitted(|| {
        fs::DirBuilder::new().recursive(true).mode(0o755).create(FOLDER)?;
        rackferry_text::file::replace(path, content, 0o600)?;
        lchown(path, Some(user.uid()), Some(user.gid()))
    })
}

/// The folder with the state of a domain's emulated TPM, if it has one.
pub(super) fn tpm_folder(domain: &Domain) -> Option<PathBuf> {
    Some(Path::new(TPMS).join(uuid(domain))).filter(|folder| folder.is_dir())
}

/// Brings a folder to its disk with all that is in it. Blocks.
pub(super) fn sync_all(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let synced = match entry.file_type()? {
            kind if kind.is_dir() => sync_all(&entry.path()),
            kind if kind.is_file() => File::open(entry.path()).and_then(|file| file.sync_all()),
            _ => Ok(()),
        };
        // swtpm replaces its files.
        unless_missing(synced)?;
    }
    File::open(folder)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_among_local_disks_can_be_in_the_way_too() {
        let domain = Domain::new("a".to_owned(), [0; 16]);
        let usual = format!("{FOLDER}/a_VARS.fd");
        for (path, is_written) in [(usual.as_str(), true), ("/srv/v", true), ("/nfs/v", false)] {
            let xml = format!("<domain><name/><uuid/><os><nvram>{path}</nvram></os></domain>");
            let found = written(&domain, &xml, |it| it.starts_with("/srv"));
            assert_eq!(found, is_written.then(|| PathBuf::from(path)));
        }
    }

    #[test]
    fn no_link_hides_that_two_domains_have_one_file() {
        let temp = tempfile::tempdir().unwrap();
        let at = |name: &str| temp.path().join(name);
        fs::write(at("a"), "equal").unwrap();
        fs::write(at("b"), "equal").unwrap();
        fs::hard_link(at("a"), at("hard")).unwrap();
        std::os::unix::fs::symlink("a", at("soft")).unwrap();
        std::os::unix::fs::symlink(".", at("here")).unwrap();
        for (one, other, is_same) in [
            ("a", "hard", true),
            ("a", "soft", true),
            ("new", "here/new", true),
            ("a", "b", false),
            ("new", "newer", false),
        ] {
            assert_eq!(Lead::of(&at(one)) == Lead::of(&at(other)), is_same, "{other}");
        }
    }

    #[test]
    fn only_files_in_the_folder_of_libvirt_are_written() {
        let of = |path: &str| {
            file(&format!("<domain><name/><uuid/><os><nvram>{path}</nvram></os></domain>"))
        };
        assert!(of(&format!("{FOLDER}/web_VARS.fd")).is_some());
        for other in ["/etc/passwd", &format!("{FOLDER}/../x"), &format!("{FOLDER}/.."), FOLDER] {
            assert_eq!(of(other), None, "{other}");
        }
    }
}
