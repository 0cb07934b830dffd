//! libvirt gives an image to root when its QEMU ends. At the end of a copy of a pair, a mount leads
//! it away from the shared image that the other host's QEMU has (decision 97).

use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fs, io};

use anyhow::{Context, Result};
use tokio::time::sleep;

use super::shared::SWAPPED_WITHIN;
use crate::host::files::unless_missing;
use crate::host::process::Process;
use crate::host::storage::shared::SharedFile;
use crate::host::storage::shared::cover::{self, Cover, Qemu};
use crate::metrics::Fallback;
use crate::vm::{ReplicaNote, Supervisor, Vm, VmError};

/// libvirt has cleaned up after a QEMU within this.
const CLEANED_WITHIN: Duration = Duration::from_secs(5);
const LOOK_AGAIN: Duration = Duration::from_millis(20);

impl Supervisor {
    /// Kills a backup's QEMU without libvirt. Its mounts may be removed afterwards.
    pub(crate) async fn kill_backup(&self, vm: &Vm) -> Result<()> {
        let Some(process) = vm.process() else { return Ok(()) };
        if !vm.is_dead() {
            // A libvirt that is down finds the disks marked by the guard.
            self.shield_primary(vm.name()).await;
        }
        process.kill().await?;
        vm.died().await;
        let Some(note) = self.note_of_covered(vm.name())? else { return Ok(()) };
        let (file, until) = (self.pid_file(&note)?, Instant::now() + CLEANED_WITHIN);
        let pid = process.id().pid.to_string();
        // libvirt removes that file after it has reset the owners.
        while unless_missing(fs::read_to_string(&file))?.is_some_and(|it| it.trim() == pid) {
            if Instant::now() > until {
                Fallback::FileOwner.report(vm.name(), "libvirt may still give an image to root");
                break;
            }
            sleep(LOOK_AGAIN).await;
        }
        Ok(())
    }

    /// Precedes the end of any QEMU. A backup that has loaded outlives a restart of libvirt, which
    /// then lacks the mounts of its copies if it runs in a container. False if libvirt must not be
    /// asked yet: a daemon listens before it writes its process down.
    pub(super) async fn shield_primary(&self, name: &str) -> bool {
        // The removal reports a note that cannot be read.
        let Ok(Some(note)) = self.note_of_covered(name) else { return true };
        let runs = |daemon: &u32| Process::of(*daemon).mount_namespace().is_ok();
        let Some(daemon) = self.daemon().filter(runs) else { return false };
        let cover = move |files: &[SharedFile]| {
            let covered = cover::covered(daemon)?;
            let bare = files.iter().filter(|file| !covered.contains(&file.real));
            // A failover may have renamed the copy.
            Ok(Vec::from_iter(bare.map(|file| unless_missing(file.cover_with_copy(daemon)))))
        };
        self.shield(name, &note, cover).await;
        true
    }

    /// The note of a domain's backup that has copies of shared files.
    fn note_of_covered(&self, name: &str) -> Result<Option<ReplicaNote>, VmError> {
        let is_backup = self.table.standing(name).is_some_and(|it| it.is_backup());
        let note = if is_backup { self.replica_note(name)? } else { None };
        Ok(note.filter(|note| note.domain.is_some() && !note.shared.is_empty()))
    }

    /// Precedes the end of a replaced primary's QEMU, which nothing may hold up for long.
    pub(super) async fn shield_successor(&self, name: &str, note: &ReplicaNote) {
        let runs = self.table.get(name).is_some_and(|vm| !vm.is_dead());
        let is_due = runs && !note.is_backup() && note.domain.is_some();
        let Some(daemon) = self.daemon().filter(|_| is_due) else { return };
        let until = Instant::now() + SWAPPED_WITHIN;
        let cover = move |files: &[SharedFile]| {
            Ok(Vec::from_iter(files.iter().map(|file| file.cover_with_stale(daemon, until))))
        };
        self.shield(name, note, cover).await;
    }

    async fn shield(
        &self,
        name: &str,
        note: &ReplicaNote,
        cover: impl FnOnce(&[SharedFile]) -> io::Result<Vec<io::Result<Option<Cover>>>> + Send + 'static,
    ) {
        let covers = self.with_shared(name, note, 2 * SWAPPED_WITHIN, cover).await;
        for cover in covers.unwrap_or_else(|error| vec![Err(io::Error::other(error))]) {
            let keep =
                |cover: Option<_>| cover.map_or(Ok(()), |it| self.keep_cover(note, it, Qemu::Runs));
            if let Err(error) = cover.map_err(Into::into).and_then(keep) {
                Fallback::FileOwner.report(name, format!("{error:#}"));
            }
        }
    }

    pub(super) fn keep_cover(&self, note: &ReplicaNote, cover: Cover, qemu: Qemu) -> Result<()> {
        let kept = cover.keep(&self.pid_file(note)?, qemu);
        kept.context("cannot start the process that keeps a mount")
    }

    fn pid_file(&self, note: &ReplicaNote) -> Result<PathBuf> {
        let domain = self.toolstack.as_ref().zip(note.domain.as_ref());
        let (toolstack, domain) = domain.context("it is no domain")?;
        toolstack.pid_file(&domain.xml)
    }
}
