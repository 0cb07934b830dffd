//! All that libvirt keeps of a domain that is shut off: XML, UEFI variables and the state of its
//! TPM.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result};
use rackferry_libvirt::client::Client;
use rackferry_libvirt::passwords;
use rackferry_libvirt::wire::{Domain, call};
use rackferry_proto::v1::{Definition, TpmFile};

use super::definitions::file_of_libvirt;
use super::variables::{self, TPMS};
use super::{FILES_WITHIN, saved_xml};
use crate::host::files::{unless_missing, with_suffix};
use crate::host::storage::Storage;
use crate::host::storage::disk_identity::place;
use crate::host::storage::folder::{self, Suffix};
use crate::vm::Supervisor;
use crate::vm::identity::{uuid, vm_name};

pub use super::definitions::set_autostart;

/// A definition travels in one message of at most 4 MiB. A TPM's state has a few KiB, as has most
/// XML.
const XML_BYTES_MAX: usize = 512 << 10;
const TPM_BYTES_MAX: u64 = 512 << 10;

/// The file of a domain's UEFI variables if it does not go along: its target must have it.
#[must_use]
pub fn variables_elsewhere(xml: &str) -> Option<PathBuf> {
    rackferry_libvirt::identity::nvram(xml).filter(|_| variables::file(xml).is_none())
}

/// Whether the file of a domain's UEFI variables exists on shared storage.
pub async fn shares_variables(storage: &Storage, domain: &Domain, xml: &str) -> bool {
    let Some(path) = variables::file_of(domain, xml) else { return false };
    storage.place(&path).await.is_ok_and(|place| place.is_shared())
}

/// Reads a definition; without its disks.
///
/// # Errors
/// libvirt does not answer, or a part cannot be read or is too large.
pub async fn read(client: &Client, storage: &Storage, domain: &Domain) -> Result<Definition> {
    let xml = client.call(call::definition(domain)).await?;
    anyhow::ensure!(xml.len() <= XML_BYTES_MAX, "its XML has more than 512 KiB");
    let mut variables = Vec::new();
    if let Some(path) = variables::file_of(domain, &xml) {
        let domain = domain.clone();
        let read = move |path: &Path| read_variables(&domain, path);
        let read = storage.ask_within(FILES_WITHIN, &path, read).await;
        variables = read.with_context(|| format!("cannot read {}", path.display()))?;
    }
    let folder = Path::new(TPMS).join(uuid(domain));
    let tpm_files = storage.ask_within(FILES_WITHIN, &folder, read_tpm).await;
    let tpm_files = tpm_files.with_context(|| format!("cannot read {}", folder.display()))?;
    let mut hasher = blake3::Hasher::new();
    let tpm = tpm_files.iter().flat_map(|file| [file.path.as_bytes(), &file.content]);
    for part in [&variables[..]].into_iter().chain(tpm) {
        hasher.update(blake3::hash(part).as_bytes());
    }
    Ok(Definition {
        // The digest reaches the log, where it would let a short password be guessed.
        xml_digest: blake3::hash(passwords::withhold(&xml).as_bytes()).to_string(),
        firmware_digest: hasher.finalize().to_string(),
        autostart: client.call(call::autostart(domain)).await?,
        xml,
        variables,
        tpm_files,
        ..Definition::default()
    })
}

fn read_variables(domain: &Domain, path: &Path) -> io::Result<Vec<u8>> {
    match variables::read_current(domain, path)? {
        None if path.exists() => Err(io::Error::other("it is no file of at most 2 MiB")),
        read => Ok(read.unwrap_or_default()),
    }
}

/// libvirt keeps a folder for each version of TPMs, and swtpm its files in that.
pub(super) fn read_tpm(folder: &Path) -> io::Result<Vec<TpmFile>> {
    let mut files = Vec::new();
    let mut bytes = 0;
    for version in unless_missing(fs::read_dir(folder))?.into_iter().flatten() {
        for file in fs::read_dir(version?.path())? {
            let file = file?;
            let about = file.metadata()?;
            let whole = file.path();
            bytes += about.len();
            let path = whole.strip_prefix(folder).ok().and_then(Path::to_str);
            let Some(path) = path.filter(|_| about.is_file() && bytes <= TPM_BYTES_MAX) else {
                return Err(io::Error::other("it has more than files of 512 KiB in all"));
            };
            files.push(TpmFile { path: path.to_owned(), content: fs::read(&whole)? });
        }
    }
    files.sort_by(|one, other| one.path.cmp(&other.path));
    Ok(files)
}

/// libvirt gives the files to the user of swtpm when it starts the domain.
fn write_tpm(folder: &Path, files: &[TpmFile]) -> io::Result<()> {
    for TpmFile { path, content } in files {
        let parts: Vec<_> = Path::new(path).components().collect();
        let [Component::Normal(version), Component::Normal(name)] = parts[..] else {
            return Err(io::Error::other(format!("{path:?} is no file of a TPM")));
        };
        DirBuilder::new().recursive(true).mode(0o711).create(folder)?;
        DirBuilder::new().recursive(true).mode(0o700).create(folder.join(version))?;
        rackferry_text::file::replace(&folder.join(version).join(name), content, 0o600)?;
    }
    match folder.parent().filter(|_| !files.is_empty()) {
        Some(all) => variables::sync_all(folder).and_then(|()| fs::File::open(all)?.sync_all()),
        None => Ok(()),
    }
}

/// Frees the name of a kept state for a newer one. Nothing proves that the earlier one is of no use,
/// so that gets the time of its last change appended, in seconds since 1970.
pub(super) fn keep_earlier(kept: &Path) -> io::Result<()> {
    if unless_missing(fs::symlink_metadata(kept))?.is_none() {
        return Ok(());
    }
    let (parent, name) = folder::of(kept)?;
    keep_earlier_in(&parent, name)?;
    parent.sync_all()
}

/// As [`keep_earlier`]. The caller syncs the folder.
pub(super) fn keep_earlier_in(parent: &fs::File, name: &Path) -> io::Result<()> {
    if folder::is_free(parent, name)? {
        return Ok(());
    }
    // A link may lead nowhere.
    let changed = folder::metadata(parent, name)?.map_or(0, |about| about.ctime());
    let dated = with_suffix(name, &format!(".{changed}"));
    folder::rename(parent, name, &folder::free_name(parent, &dated)?)
}

/// Nothing proves whose variables a file has, so those that others replace are kept. Those on shared
/// storage are never replaced. `new` is empty if QEMU alone brings them. Blocks.
pub(super) fn keep_variables(path: &Path, new: &[u8]) -> io::Result<()> {
    match variables::read(path)? {
        Some(old) if old != new && !place(path)?.is_shared() => {
            let kept = Suffix::Replaced.of(path);
            if variables::read(&kept)?.as_ref() != Some(&old) {
                keep_earlier(&kept)?;
            }
            rackferry_text::file::replace(&kept, &old, 0o600)
        }
        None if !new.is_empty()
            && fs::symlink_metadata(path).is_ok_and(|it| it.is_file())
            && !place(path)?.is_shared() =>
        {
            Err(io::Error::other("it has more than 2 MiB, so it is another domain's: rename it"))
        }
        _ => Ok(()),
    }
}

/// Keeps the state of a TPM that another one replaces. It may have the only key to a disk.
fn keep_tpm(folder: &Path, new: &[TpmFile]) -> io::Result<()> {
    let old = if new.is_empty() { Vec::new() } else { read_tpm(folder)? };
    if old.is_empty() || old == new {
        return Ok(());
    }
    keep_tpm_as(&Suffix::Replaced.of(folder), &old)
}

/// Saves a state in the folder `kept`. Another state that lies there gives up that name only when
/// the new one is whole, and is kept too.
pub(super) fn keep_tpm_as(kept: &Path, files: &[TpmFile]) -> io::Result<()> {
    // A state that cannot be read is another one.
    if files.is_empty() || read_tpm(kept).is_ok_and(|earlier| earlier == files) {
        return Ok(());
    }
    let unfinished = Suffix::Unfinished.of(kept);
    folder::unlink_all(&unfinished)?;
    write_tpm(&unfinished, files)?;
    keep_earlier(kept)?;
    let (parent, name) = folder::of(kept)?;
    folder::rename(&parent, &Suffix::Unfinished.of(name), name)?;
    parent.sync_all()
}

/// Defines a domain without autostart. Durable when this returns.
pub async fn define(
    client: &Client,
    supervisor: &Supervisor,
    domain: &Domain,
    Definition { xml, variables, tpm_files, .. }: Definition,
) -> Result<()> {
    let storage = &supervisor.storage;
    // The files first: a domain that is started without them makes new ones.
    if let Some(path) = variables::file_of(domain, &xml).filter(|_| !variables.is_empty()) {
        let write = move |path: &Path| {
            keep_variables(path, &variables)?;
            variables::write(path, &variables)
        };
        let written = storage.ask_within(FILES_WITHIN, &path, write).await;
        written.with_context(|| format!("cannot write {}", path.display()))?;
    }
    let folder = Path::new(TPMS).join(uuid(domain));
    let write = move |folder: &Path| {
        keep_tpm(folder, &tpm_files)?;
        write_tpm(folder, &tpm_files)
    };
    let written = storage.ask_within(FILES_WITHIN, &folder, write).await;
    written.with_context(|| format!("cannot write {}", folder.display()))?;
    let state_dir = &supervisor.config.state_dir;
    saved_xml::keep_replaced(state_dir, &vm_name(domain), &file_of_libvirt(domain)).await?;
    client.call(call::define(&xml)).await.context("cannot define it")?;
    set_autostart(client, domain, false).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_and_a_tpm_that_are_replaced_are_kept() {
        let all = tempfile::tempdir().unwrap();
        let [variables, tpm] = ["vars", "uuid"].map(|name| all.path().join(name));
        let state = |byte| vec![TpmFile { path: "tpm2/state".to_owned(), content: vec![byte] }];
        fs::write(&variables, [1]).unwrap();
        write_tpm(&tpm, &state(1)).unwrap();
        for (new, kept) in [(1, None), (2, Some(1))] {
            keep_variables(&variables, &[new]).unwrap();
            keep_tpm(&tpm, &state(new)).unwrap();
            assert_eq!(fs::read(Suffix::Replaced.of(&variables)).ok(), kept.map(|it| vec![it]));
            let tpm = read_tpm(&Suffix::Replaced.of(&tpm)).unwrap();
            assert_eq!(tpm, kept.map(state).unwrap_or_default());
        }
    }

    #[test]
    fn a_file_of_no_domain_is_kept_or_refused() {
        let all = tempfile::tempdir().unwrap();
        let path = all.path().join("vars");
        keep_variables(&path, &[]).unwrap();
        assert_eq!(fs::read_dir(all.path()).unwrap().count(), 0);
        fs::write(&path, [1]).unwrap();
        keep_variables(&path, &[]).unwrap();
        assert_eq!(fs::read(Suffix::Replaced.of(&path)).unwrap(), [1]);
        fs::File::create(&path).unwrap().set_len(variables::BYTES_MAX + 1).unwrap();
        assert!(keep_variables(&path, &[2]).is_err());
    }

    #[test]
    fn a_later_replacement_keeps_each_earlier_state_once() {
        let all = tempfile::tempdir().unwrap();
        let [variables, tpm] = ["vars", "uuid"].map(|name| all.path().join(name));
        let state = |byte| vec![TpmFile { path: "tpm2/state".to_owned(), content: vec![byte] }];
        for old in [1, 2, 2, 3] {
            fs::write(&variables, [old]).unwrap();
            write_tpm(&tpm, &state(old)).unwrap();
            keep_variables(&variables, &[9]).unwrap();
            keep_tpm(&tpm, &state(9)).unwrap();
        }
        let (mut kept_variables, mut kept_tpms) = (Vec::new(), Vec::new());
        for path in fs::read_dir(all.path()).unwrap().map(|entry| entry.unwrap().path()) {
            match path.extension() {
                None => {}
                Some(_) if path.is_dir() => kept_tpms.push(read_tpm(&path).unwrap()[0].content[0]),
                Some(_) => kept_variables.push(fs::read(&path).unwrap()[0]),
            }
        }
        for mut kept in [kept_variables, kept_tpms] {
            kept.sort_unstable();
            assert_eq!(kept, [1, 2, 3]);
        }
    }

    #[test]
    fn the_state_of_a_tpm_is_written_into_its_folder_only() {
        let all = tempfile::tempdir().unwrap();
        let folder = all.path().join("uuid");
        let file = |path: &str| vec![TpmFile { path: path.to_owned(), content: vec![7] }];
        assert_eq!(read_tpm(&folder).unwrap(), []);
        for wrong in ["../x", "/etc/x", "tpm2/../../x", "x"] {
            assert!(write_tpm(&folder, &file(wrong)).is_err(), "{wrong}");
        }
        write_tpm(&folder, &file("tpm2/state")).unwrap();
        assert_eq!(read_tpm(&folder).unwrap(), file("tpm2/state"));
    }
}
