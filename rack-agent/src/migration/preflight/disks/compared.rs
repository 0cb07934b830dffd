//! A comparison of contents holds only while nobody writes or replaces one of the two files. So
//! each host notes the version of its file before it reads that, and looks again before the VM
//! depends on it. Files that both hosts share need no such proof: a change is the same for both.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use futures::future::try_join_all;
use rackferry_migrator::vm::{ArrivingVm, VmFailure};
use rackferry_proto::v1;
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};

use super::READ_OFF;
use crate::host::storage::Storage;
use crate::host::storage::open_files::Named;
use crate::host::storage::version::Compared;
use crate::metrics::Fallback;
use crate::vm::Vm;

/// A backup looks at its files so often.
const LOOK_EVERY: Duration = Duration::from_secs(2);

fn has_changed(path: &Path) -> String {
    format!("{} was written or replaced after both hosts had compared it", path.display())
}

/// Fails unless all files are known to be unchanged. Reads none of them. Cancel safe.
pub async fn ensure_unchanged(storage: &Storage, files: &[Compared]) -> Result<()> {
    let looks = files.iter().map(async |file| {
        ensure!(file.is_unchanged(storage).await?, has_changed(&file.path));
        anyhow::Ok(())
    });
    try_join_all(looks).await.map(drop)
}

/// Notes the files whose contents this host is about to compare for a VM that arrives. Its QEMU has
/// opened them already, so a file that has got its path since then proves nothing.
pub async fn note(storage: &Storage, vm: &Vm, files: Vec<(PathBuf, &v1::DiskPlace)>) -> Result<()> {
    let mut named = Vec::new();
    for (path, disk) in &files {
        vm.note_compared(Compared::note(storage, path, disk).await?);
        named.push(Named { path, is_written: false });
    }
    let displaced = vm.displaced(storage, &named).await?;
    let is_backup = vm.status().standing.is_backup();
    for Compared { path, is_base, .. } in vm.compared() {
        let Some(Some(open)) = displaced.get(&path) else { continue };
        // QEMU need not have the other files open, so what it has instead may be a wrong guess.
        let must_be_open = is_base && !is_backup;
        let deleted = format!("{} (deleted)", path.display());
        if must_be_open || open.name == Path::new(&deleted) {
            bail!("{} was replaced after the QEMU here had opened it", path.display());
        }
    }
    Ok(())
}

/// Completes when a file of a backup has changed, so that the pair ends while its primary still
/// runs. Cancel safe.
pub async fn watch(storage: &Storage, vm: &Vm) -> anyhow::Error {
    loop {
        sleep(LOOK_EVERY).await;
        for file in vm.compared() {
            // Silent storage ends no pair: the next look, or that of a failover, has its answer.
            if matches!(file.is_unchanged(storage).await, Ok(false)) {
                return anyhow::Error::msg(has_changed(&file.path));
            }
        }
    }
}

/// Fails if a backup would continue on other contents than its primary has read. It may be the last
/// copy of its VM, so a new version alone does not refuse it. Cancel safe.
pub async fn ensure_fit_for_failover(storage: &Storage, vm: &Vm) -> Result<()> {
    for file in vm.compared() {
        if file.is_unchanged(storage).await? {
            continue;
        }
        let why = has_changed(&file.path);
        let named = [Named { path: &file.path, is_written: false }];
        if vm.displaced(storage, &named).await?.is_empty() {
            let digest = storage.digest(&file.path).await.with_context(|| why.clone())?;
            ensure!(digest[..] == file.digest[..], "{why}, and has other contents");
        } else {
            let why = format!("{why}: put the old file back before the VM's next start");
            Fallback::DisksNotCompared.report(vm.name(), why);
        }
    }
    Ok(())
}

/// Fails unless the bases of a backup's kept copy have the contents that its primary has read. A boot
/// may have a newer CD-ROM or kernel. Cancel safe.
pub async fn ensure_fit_for_boot(storage: &Storage, files: &[Compared]) -> Result<()> {
    for file in files {
        if !file.is_base || file.is_unchanged(storage).await? {
            continue;
        }
        let why = has_changed(&file.path);
        let Ok(digest) = timeout(READ_OFF, storage.digest(&file.path)).await else {
            bail!("{why}, and is still being read: recover again in some minutes");
        };
        let digest = digest.with_context(|| why.clone())?;
        ensure!(digest[..] == file.digest[..], "{why}: put the old base back, and recover again");
    }
    Ok(())
}

/// Has a VM that arrives count as loaded only if its compared files are unchanged. That is the
/// target's last word before the commit.
pub fn guarding(storage: &Storage, vm: &Vm, qemu: Arc<dyn ArrivingVm>) -> Arc<dyn ArrivingVm> {
    Arc::new(WithCompared { qemu, storage: storage.clone(), files: vm.compared() })
}

#[derive(Debug)]
struct WithCompared {
    qemu: Arc<dyn ArrivingVm>,
    storage: Storage,
    files: Vec<Compared>,
}

#[async_trait]
impl ArrivingVm for WithCompared {
    async fn connect(&self) -> io::Result<UnixStream> {
        self.qemu.connect().await
    }

    async fn loaded(&self) -> Result<(), VmFailure> {
        // First, because a copy on another base must not be noted as whole.
        let unchanged = ensure_unchanged(&self.storage, &self.files).await;
        unchanged.map_err(|error| VmFailure::Storage(format!("{error:#}")))?;
        self.qemu.loaded().await
    }

    async fn finish(&self) -> Result<(), VmFailure> {
        self.qemu.finish().await
    }

    async fn hangs(&self) {
        self.qemu.hangs().await;
    }

    async fn ends(&self) {
        self.qemu.ends().await;
    }

    fn explain(&self, what: &str) -> String {
        self.qemu.explain(what)
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File, Permissions};
    use std::os::unix::fs::PermissionsExt;
    use std::time::SystemTime;

    use super::*;

    #[tokio::test]
    async fn a_kept_copy_boots_only_on_the_contents_of_its_base() {
        let (storage, base) = (Storage::default(), tempfile::NamedTempFile::new().unwrap());
        let digest = blake3::hash(b"old").as_bytes().to_vec();
        let usage = v1::DiskUsage::BaseOfCopy.into();
        let listed = v1::DiskPlace { digest, usage, ..Default::default() };
        let files = [Compared::note(&storage, base.path(), &listed).await.unwrap()];
        for (contents, boots) in [("other", false), ("old", true)] {
            fs::write(base.path(), contents).unwrap();
            assert_eq!(ensure_fit_for_boot(&storage, &files).await.is_ok(), boots);
        }
    }

    #[tokio::test]
    async fn a_comparison_outlasts_new_permissions_but_no_new_contents() {
        fn write_old(path: &Path) {
            fs::write(path, "old").unwrap();
            File::open(path).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        }
        fn replace(path: &Path) {
            write_old(&path.with_extension("new"));
            fs::rename(path.with_extension("new"), path).unwrap();
        }
        type Change = fn(&Path);
        let changes: [(Change, bool); 5] = [
            (|path| fs::set_permissions(path, Permissions::from_mode(0o600)).unwrap(), true),
            (|path| fs::write(path, "new").unwrap(), false),
            // The file keeps its inode, size and time, as after `cp -p`.
            (write_old, false),
            (replace, false),
            (|path| fs::remove_file(path).unwrap(), false),
        ];
        let (storage, folder) = (Storage::default(), tempfile::tempdir().unwrap());
        let path = folder.path().join("base");
        for (change, holds) in changes {
            write_old(&path);
            let files = [Compared::note(&storage, &path, &Default::default()).await.unwrap()];
            change(&path);
            let found = ensure_unchanged(&storage, &files).await.map_err(|why| why.to_string());
            assert_eq!(found, if holds { Ok(()) } else { Err(has_changed(&path)) });
        }
    }
}
