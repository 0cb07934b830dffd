//! The keeper of a source's status file: no daemon finds the migration saved as cancelled, for it
//! would resume the domain.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result};
use rackferry_libvirt::status::{is_leaving, outgoing_job, undecided};
use rackferry_libvirt::wire::Domain;
use tokio::runtime::Handle;
use tracing::{info, warn};

use super::super::limits;
use super::{Keeper, Kind, NAME};
use crate::metrics::Fallback;
use crate::vm::VmDir;

pub(super) const KIND: Kind = Kind { name: "status", failure: Fallback::StatusNotKept, is_needed };
/// A new daemon takes longer to reach its status files.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// A file that was not replaced is read again after so many looks.
const LOOKS: u32 = 25;

/// Starts the keeper of a locked source.
pub(in super::super) fn start(domain: &Domain, dir: &VmDir) -> Keeper {
    let keeper = Keeper::new(KIND, domain, dir);
    tokio::spawn(keeper.clone().supervise(keeper.spawn(Stdio::null())));
    keeper
}

fn is_needed(_: &VmDir, path: &Path) -> bool {
    match fs::read_to_string(path) {
        Ok(text) => is_leaving(&text),
        Err(error) => error.kind() != ErrorKind::NotFound,
    }
}

/// The process that keeps libvirt's status file, until the domain stays or its QEMU has ended.
/// It then lifts the limits of the migration.
pub fn keep_status(folder: PathBuf, path: PathBuf) -> Result<()> {
    rustix::thread::set_name(NAME)?;
    let dir = VmDir::at(folder);
    let Some(qemu) = dir.process()? else { return Ok(()) };
    let mut kept = correct(&path).with_context(|| format!("cannot keep {}", path.display()))?;
    while let Some(file) = kept.as_ref().filter(|_| !qemu.has_ended()) {
        for _ in 0..LOOKS {
            sleep(LOOK_EVERY);
            if !file.metadata().is_ok_and(|it| it.nlink() > 0) {
                break;
            }
        }
        // The agent relies on this process by now.
        match correct(&path) {
            Ok(found) => kept = found,
            Err(error) => warn!(status = %path.display(), %error, "cannot read or write it"),
        }
    }
    if !qemu.has_ended()
        && let Err(error) = Handle::current().block_on(limits::lift_all(&dir, &path))
    {
        warn!(status = %path.display(), error = format!("{error:#}"), "its limits are left to the agent");
    }
    Ok(())
}

/// Gives the file, if the domain is leaving.
fn correct(path: &Path) -> io::Result<Option<File>> {
    let file = match File::options().read(true).write(true).open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let text = io::read_to_string(&file)?;
    if let Some((at, job)) = outgoing_job(&text)
        && let Some(job) = undecided(job)
    {
        // libvirt replaces the file by another, so this overwrites nothing newer.
        file.write_all_at(job.as_bytes(), at as u64)?;
        info!(status = %path.display(), "libvirt's next daemon will not resume the domain");
    }
    Ok(is_leaving(&text).then_some(file))
}
