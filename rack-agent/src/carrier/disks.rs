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
use crate::host::storage::Storage;
use crate::host::storage::users::permitted;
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
    for (uuid, qemu) in ForeignQemu::by_uuid()? {
        let bytes = unless_gone(taken_by(&qemu))?.unwrap_or(0);
        if bytes > 0 && all.len() < CARRIER_DISKS {
            all.insert(uuid, bytes);
        }
    }
    Ok(all)
}

/// The space that a QEMU's local images take. Blocks.
fn taken_by(qemu: &ForeignQemu) -> io::Result<u64> {
    let mut bytes = 0;
    for file in qemu.local_images()? {
        bytes += permitted(|| fs::metadata(&file.link))?.blocks() * 512;
    }
    Ok(bytes)
}
