//! The guard of a domain that arrives. If the agent dies before Finish, libvirt kills the domain, and
//! its source may go on. The guard then notes that durably, because the host may boot before the next
//! agent starts (decision 188). Copied disks get their names just before Finish, so it also hides them
//! again: no outdated one may have the name of its disk (decision 148).

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use rackferry_agent_core::domain::unrun::outlasts_boot;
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
/// libvirt drops its job just before it kills a QEMU. One that lives for more looks without that job
/// is open to `virsh resume`.
const KILLED_WITHIN_LOOKS: u32 = 10;

pub(in super::super) fn start(domain: &Domain, dir: &VmDir) {
    let guard = Guard::new(KIND, domain, dir);
    let spawned = guard.spawn(Stdio::null());
    tokio::spawn(guard.supervise(spawned));
}

fn is_needed(dir: &VmDir, file: &Path) -> bool {
    // The guard of the monitor writes the note again before it ends the arrival.
    is_arriving(file).unwrap_or(true) || note::never_resumed(dir)
}

/// The process that guards an arrival, for a VM's folder and libvirt's status file.
pub async fn keep_names(folder: PathBuf, file: PathBuf) -> Result<()> {
    rustix::thread::set_name(NAME)?;
    let dir = VmDir::at(folder);
    let mut noted = Ok(());
    if let Some(qemu) = dir.process()? {
        let mut without_job = 0;
        while !qemu.has_ended() {
            if !is_needed(&dir, &file) {
                return Ok(());
            }
            without_job += u32::from(!is_arriving(&file).unwrap_or(false));
            timeout(LOOK_EVERY, qemu.gone()).await.unwrap_or(Ok(()))?;
        }
        if outlasts_boot(note::never_resumed(&dir), without_job > KILLED_WITHIN_LOOKS) {
            noted = note::mark_ended_unrun(&dir, qemu.id());
        }
    }
    // A living agent may have removed the folder meanwhile.
    if !note::never_resumed(&dir) {
        return Ok(());
    }
    spawn_blocking(move || dir.copies().take_names_back()).await?.context("cannot hide a copy")?;
    noted.context("cannot note that the domain has not run")
}
