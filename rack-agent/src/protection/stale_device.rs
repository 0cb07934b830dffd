//! An image of a block device as it was before its rollback (decision 125).
//!
//! The image is a qcow2 overlay with the parts that differ, on the backup's copy of the device. So
//! the failover writes only those parts a second time.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use rackferry_migrator::replication::{Device, Rollback};
use tokio::task::spawn_blocking;

use super::session::Session;
use super::unmerged::{self, Stale};
use crate::host::files::{unless_missing, with_suffix};
use crate::host::storage::shared::UNMERGED;
use crate::vm::SharedDevice;

/// Precedes the first write of `plan`. May be repeated. Not cancel safe.
pub async fn keep(
    session: &Session,
    index: usize,
    device: &SharedDevice,
    mut plan: Rollback,
) -> Result<Rollback> {
    let (vms, pair) = (&session.context.vms, session.id.0);
    let copy = vms.device_copy(session.vm.as_str(), index, device);
    let folder = vms.supervisor().config.state_dir.join("devices");
    let overlay = folder.join(format!("{}-{index}{UNMERGED}{pair}", session.vm));
    // A hard link must be on the file system of the copy.
    let base = match device.copy {
        Some(_) => with_suffix(&copy, &format!("{UNMERGED}{pair}.base")),
        None => with_suffix(&overlay, ".base"),
    };
    let failed = format!(
        "cannot keep in {} what the rollback of {} would overwrite; mend that, or end the backup \
         with rackferry-agent vm destroy --force and boot the VM",
        overlay.display(),
        device.path.display()
    );
    let stale = Stale::Device { overlay: overlay.clone(), base: base.clone() };
    unmerged::note(session, vec![stale]).await;
    let socket = with_suffix(&vms.rollback_socket(pair, index), ".stale");
    let keep = move || {
        fs::create_dir_all(&folder)?;
        match fs::hard_link(&copy, &base) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            linked => linked?,
        }
        create_overlay(&overlay, &base)?;
        plan.save_differences(Device::qcow2(&overlay, &socket)?)?;
        for folder in base.parent().into_iter().chain(folder.ancestors().take(2)) {
            File::open(folder)?.sync_all()?;
        }
        io::Result::Ok(plan)
    };
    spawn_blocking(keep).await?.context(failed)
}

/// Replaces the file, which the tool of a killed agent may still have open. Blocks.
fn create_overlay(overlay: &Path, base: &Path) -> io::Result<()> {
    unless_missing(fs::remove_file(overlay))?;
    File::options().write(true).create_new(true).mode(0o600).open(overlay)?;
    let mut create = Command::new("qemu-img");
    create.args(["create", "-q", "-f", "qcow2", "-F", "raw", "-b"]).args([base, overlay]);
    let output = create.output().map_err(|it| io::Error::other(format!("qemu-img: {it}")))?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}
