//! The file with a domain's firmware. QEMU opens it itself, and libvirt does not change its owner.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::Path;

use rackferry_libvirt::needs::Needs;
use rackferry_proto::v1;

use crate::host::storage::{STORAGE_LIMIT, Storage, StorageError, users};
use crate::libvirt::user;
use crate::migration::preflight::files::{blocks_at, out_of_reach};

/// Says so if QEMU could not read the firmware here, or could not load a running guest's flash of
/// `bytes` into it. That is 0 for a domain that will boot.
pub async fn unfit(storage: &Storage, xml: &str, bytes: u64) -> Option<v1::Finding> {
    // Other checks report an XML that is not understood, and a file that is missing.
    let path = Needs::read(xml).ok()?.loader?;
    let xml = xml.to_owned();
    let look = move |path: &Path| users::run_as(user::user_of(&xml)?, || flash_bytes(path));
    match storage.ask_within(STORAGE_LIMIT, &path, look).await {
        Ok(here) => {
            let here = here.filter(|here| bytes != 0 && *here != bytes)?;
            let cause = format!(
                "its firmware {} has {here} bytes here, but the VM runs with {bytes}",
                path.display()
            );
            let fix = "install the firmware that the VM was started with, or restart the VM";
            Some(blocks_at(&path, cause, fix))
        }
        Err(StorageError::Failed(error)) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => Some(out_of_reach(&path, &error)),
    }
}

/// None for a qcow2 image, whose file has another size than its flash. Blocks.
fn flash_bytes(path: &Path) -> io::Result<Option<u64>> {
    let file = File::open(path)?;
    let mut magic = [0; 4];
    file.read_exact_at(&mut magic, 0)?;
    Ok((magic != *b"QFI\xfb").then_some(file.metadata()?.len()))
}
