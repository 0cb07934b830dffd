//! The TPM that belongs to the kept disks of a protected domain (decision 100). A failover needs
//! none of this: checkpoints have the TPM's state.
//!
//! **Invariant:** no domain boots from kept disks with a new TPM, the state of a replaced primary is
//! not deleted with its definition, and no kept state is overwritten.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context, Result, ensure};
use prost::Message;
use rackferry_libvirt::domain::Description;
use rackferry_libvirt::identity;
use rackferry_proto::v1::{Definition, TpmFile};

use super::FILES_WITHIN;
use super::migration::dialogue::{FromPrimary, ToBackup};
use super::off::{keep_earlier, keep_tpm_as, read_tpm};
use super::preflight::domain::shared_tpm;
use super::variables::TPMS;
use crate::host::files::{unless_missing, with_suffix};
use crate::host::storage::Storage;
use crate::host::storage::folder::{self, Suffix};
use crate::metrics::Fallback;
use crate::migration::preflight::ensure_unblocked;
use crate::peer::{Call, CallError};
use crate::vm::identity::uuid;

/// The state when the last pair began.
const OF_PAIR: &str = Suffix::Backup.text();
/// The last state of a domain that was replaced.
const OF_REPLACED: &str = Suffix::Stale.text();

/// None if the domain has no TPM.
fn folder(xml: &str) -> Result<Option<PathBuf>> {
    let folder = Path::new(TPMS).join(uuid(&identity::domain(xml)?));
    Ok(Description::read(xml)?.has_tpm.then_some(folder))
}

/// Keeps the state of a primary's TPM, and has its backup [`receive`] it.
pub async fn send(storage: &Storage, call: &mut Call, xml: &str) -> Result<()> {
    let Some(folder) = folder(xml)? else { return Ok(()) };
    // swtpm replaces its files.
    let read = |folder: &Path| read_tpm(folder).or_else(|_| read_tpm(folder));
    let tpm_files = at(storage, &folder, read).await?;
    keep(storage, &folder, tpm_files.clone()).await?;
    let state = Definition { tpm_files, ..Definition::default() }.encode_to_vec();
    match ToBackup(call).send_tpm(&state).await {
        Err(why @ CallError::Refused(_)) => Err(why).context("the backup's host refuses"),
        answer => answer.context("the backup's agent takes no TPM, and may be too old"),
    }
}

pub async fn receive(storage: &Storage, call: &mut Call, xml: &str) -> Result<Vec<TpmFile>> {
    if folder(xml)?.is_none() {
        return Ok(Vec::new());
    }
    let mut primary = FromPrimary(call);
    let state = primary.read_tpm().await?;
    ensure_unblocked(shared_tpm(storage, true).await.as_slice())?;
    primary.confirm_tpm().await?;
    Ok(Definition::decode(&state[..])?.tpm_files)
}

/// Keeps what was received, once libvirt has taken the domain.
pub async fn store(storage: &Storage, xml: &str, files: Vec<TpmFile>) -> Result<()> {
    let Some(folder) = folder(xml)? else { return Ok(()) };
    keep(storage, &folder, files).await
}

async fn keep(storage: &Storage, folder: &Path, files: Vec<TpmFile>) -> Result<()> {
    at(storage, &with_suffix(folder, OF_PAIR), move |kept| keep_as_newest(kept, &files)).await
}

/// The domain may have got a new TPM since the last pair, whose state is then the only key to its
/// disks. Blocks.
fn keep_as_newest(kept: &Path, files: &[TpmFile]) -> io::Result<()> {
    keep_tpm_as(kept, files)?;
    let folder = fs::File::open(kept)?;
    folder.set_modified(std::time::SystemTime::now())?;
    folder.sync_all()
}

/// Saves the state of a domain that is about to be removed. Needs no space. May be repeated.
pub async fn set_aside(storage: &Storage, vm: &str, xml: &str) {
    // Nothing may keep a second copy from being ended.
    if let Err(error) = rename(storage, xml).await {
        Fallback::TpmNotKept.report(vm, format!("{error:#}"));
    }
}

async fn rename(storage: &Storage, xml: &str) -> Result<()> {
    let Some(folder) = folder(xml)? else { return Ok(()) };
    let rename = |folder: &Path| {
        if !folder.try_exists()? {
            return Ok(());
        }
        keep_earlier(&with_suffix(folder, OF_REPLACED))?;
        let (parent, name) = folder::of(folder)?;
        folder::rename(&parent, name, &with_suffix(name, OF_REPLACED))?;
        parent.sync_all()
    };
    at(storage, &folder, rename).await
}

/// The newest state that this host has kept. An error if the domain needs one, and there is none.
pub async fn kept(storage: &Storage, xml: &str) -> Result<Vec<TpmFile>> {
    let Some(folder) = folder(xml)? else { return Ok(Vec::new()) };
    let read = |folder: &Path| {
        let mut all = Vec::new();
        for path in [OF_PAIR, OF_REPLACED].map(|suffix| with_suffix(folder, suffix)) {
            let about = unless_missing(fs::metadata(&path))?;
            all.extend(about.map(|about| (about.ctime(), about.ctime_nsec(), path)));
        }
        all.iter().max().map_or(Ok(Vec::new()), |(.., path)| read_tpm(path))
    };
    let files = at(storage, &folder, read).await?;
    let shown = folder.display();
    ensure!(!files.is_empty(), "the state of its TPM is missing; restore {shown}{OF_PAIR}");
    Ok(files)
}

async fn at<T: Send + 'static>(
    storage: &Storage,
    folder: &Path,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<T> {
    let done = storage.ask_within(FILES_WITHIN, folder, work).await;
    done.with_context(|| format!("the state of its TPM in {}", folder.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_pair_keeps_each_earlier_state_once_and_a_failed_one_changes_nothing() {
        let all = tempfile::tempdir().unwrap();
        let kept = Suffix::Backup.of(&all.path().join("uuid"));
        let file = |path: &str, byte| TpmFile { path: path.to_owned(), content: vec![byte] };
        keep_as_newest(&kept, &[file("tpm2/state", 1)]).unwrap();
        keep_as_newest(&kept, &[file("tpm2/state", 9), file("../outside", 9)]).unwrap_err();
        assert_eq!(read_tpm(&kept).unwrap(), [file("tpm2/state", 1)]);
        for byte in [2, 2, 3] {
            keep_as_newest(&kept, &[file("tpm2/state", byte)]).unwrap();
            assert_eq!(read_tpm(&kept).unwrap(), [file("tpm2/state", byte)]);
        }
        let folders = fs::read_dir(all.path()).unwrap().map(|entry| entry.unwrap().path());
        let mut states = Vec::from_iter(folders.map(|it| read_tpm(&it).unwrap()[0].content[0]));
        states.sort_unstable();
        assert_eq!(states, [1, 2, 3]);
    }
}
