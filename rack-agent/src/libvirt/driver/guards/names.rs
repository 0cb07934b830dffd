//! The guard of the names of a target's copied disks (decision 148). They get their names just before
//! Finish. If the agent dies in between, libvirt kills the domain, and its source may go on. The
//! guard then hides the copies again, so that no outdated one has the name of its disk.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use rackferry_libvirt::wire::Domain;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::super::withdrawal::is_arriving;
use super::{Guard, Kind, NAME};
use crate::metrics::Fallback;
use crate::vm::VmDir;
use crate::vm::state_dir::note;

const KIND: Kind = Kind { name: "names", failure: Fallback::NamesNotKept, is_needed };
const LOOK_EVERY: Duration = Duration::from_millis(200);

pub(in super::super) fn start(domain: &Domain, dir: &VmDir) {
    let guard = Guard::new(KIND, domain, dir);
    let spawned = guard.spawn(Stdio::null());
    tokio::spawn(guard.supervise(spawned));
}

fn is_needed(dir: &VmDir, file: &Path) -> bool {
    // The guard of the monitor writes the note again before it ends the arrival.
    is_arriving(file).unwrap_or(true) || note::never_resumed(dir)
}

/// The process that guards the names, for a VM's folder and libvirt's status file.
pub async fn keep_names(folder: PathBuf, file: PathBuf) -> Result<()> {
    rustix::thread::set_name(NAME)?;
    let dir = VmDir::at(folder);
    if let Some(qemu) = dir.process()? {
        while !qemu.has_ended() {
            if !is_needed(&dir, &file) {
                return Ok(());
            }
            timeout(LOOK_EVERY, qemu.gone()).await.unwrap_or(Ok(()))?;
        }
    }
    if !note::never_resumed(&dir) {
        return Ok(());
    }
    spawn_blocking(move || dir.copies().take_names_back()).await?.context("cannot hide a copy")
}
