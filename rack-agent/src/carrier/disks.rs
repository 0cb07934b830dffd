//! Measures the local disks of the manager's VMs, so that plans count what a block migration copies.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use rackferry_model::carrier::CARRIER_DISKS;
use tokio::time::sleep;

use super::shared::Shared;
use crate::host::process::{PROC, unless_gone};
use crate::host::storage::users::permitted;
use crate::host::storage::{Storage, disk_identity, open_files};
use crate::metrics::Fallback;
use crate::vm::foreign::ForeignQemu;

const LOOK_EVERY: Duration = Duration::from_secs(10);

pub(super) async fn measure(shared: Arc<Shared>) {
    // With a thread of its own, because a VM's storage may hang.
    let storage = Storage::new(LOOK_EVERY, 1);
    let mut has_failed = false;
    loop {
        let found = storage.ask(PROC.as_ref(), |_| of_all()).await;
        let failed_before = std::mem::replace(&mut has_failed, found.is_err());
        match found {
            Ok(disks) => {
                shared.state().disk_bytes = disks;
                shared.changed.notify_one();
            }
            Err(_) if failed_before => {}
            Err(why) => Fallback::CarriedDiskUnmeasured.report("", why),
        }
        sleep(LOOK_EVERY).await;
    }
}

/// By the UUIDs of the VMs that have any. Blocks.
fn of_all() -> io::Result<BTreeMap<String, u64>> {
    let mut all = BTreeMap::new();
    for qemu in ForeignQemu::all().map_err(io::Error::other)? {
        let bytes = unless_gone(of_process(qemu.pid()))?.unwrap_or(0);
        if bytes > 0 && !qemu.uuid.is_empty() && all.len() < CARRIER_DISKS {
            all.insert(qemu.uuid.clone(), bytes);
        }
    }
    Ok(all)
}

/// What the images take that a QEMU writes, and that no other host reaches. Their links in `/proc`
/// also lead into a container. Blocks.
fn of_process(pid: u32) -> io::Result<u64> {
    let mut bytes = 0;
    for file in open_files::of_process(pid)?.iter().filter(|it| it.is_written && it.is_locked) {
        if !disk_identity::place(&file.link)?.is_shared() {
            bytes += permitted(|| fs::metadata(&file.link))?.blocks() * 512;
        }
    }
    Ok(bytes)
}
