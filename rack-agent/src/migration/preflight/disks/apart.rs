//! Proves that the volume which takes a copy is not the source's own storage under another name
//! (decision 204). The target's volume has only zeros, so data in the source's proves that. Only
//! between two logical volumes of LVM do the names suffice.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rackferry_libvirt::domain::Obstacle;
use rackferry_proto::v1::{self, FindingCode};

use crate::host::storage::{Storage, disk_identity, volume};
use crate::migration::preflight::blocks;

/// Busy storage gives the head of a volume within this.
const HEAD_WITHIN: Duration = Duration::from_secs(10);

/// The source's part of the proof.
pub async fn ensure_provable(storage: &Storage, path: &Path) -> Result<()> {
    let look = |path: &Path| {
        let name = disk_identity::place(path)?.name;
        Ok(is_logical(&name) || volume::has_head(path)?)
    };
    let is_provable = storage.ask_within(HEAD_WITHIN, path, look).await;
    let shown = path.display();
    ensure!(
        is_provable.with_context(|| shown.to_string())?,
        Obstacle {
            cause: format!(
                "its volume {shown} begins with nothing but zeros, so a target's blank volume may be the same storage"
            ),
            remedy: "if the hosts share it, take its folder out of libvirt.local_volumes; \
                     if the guest does not use it yet, partition it there, or detach it",
        }
    );
    Ok(())
}

/// The target's part: what the names say against a copy from `there` into the volume `here`.
pub fn objection(here: &v1::DiskPlace, there: &v1::DiskPlace) -> Option<v1::Finding> {
    let (what, fix) = if !there.place.is_empty() && disk_identity::is_same(here, there) {
        (
            "is the volume that the VM uses, but its host calls it its own",
            "keep the volume, and take its folder out of libvirt.local_volumes",
        )
    } else if is_logical(&there.place) && !is_logical(&here.place) {
        (
            "is no logical volume here, so it may be an export of the one that the VM uses",
            "keep the device, and give this host a logical volume of its own under that name",
        )
    } else {
        return None;
    };
    Some(blocks(FindingCode::File, format!("{} {what}", there.path), fix))
}

/// Every host that activates a logical volume gives it the same name.
fn is_logical(place: &str) -> bool {
    place.starts_with("LVM-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_refuse_a_volume_that_is_or_may_be_the_sources() {
        let disk = |place: &str| v1::DiskPlace { place: place.to_owned(), ..Default::default() };
        for (here, there, is_refused) in [
            ("LVM-1", "LVM-1", true),
            ("mpath-36001", "naa.6001", true),
            ("naa.6001", "LVM-1", true),
            ("", "LVM-1", true),
            ("LVM-2", "LVM-1", false),
            // The source has shown that these have data.
            ("naa.6002", "naa.6001", false),
            ("", "", false),
        ] {
            assert_eq!(
                objection(&disk(here), &disk(there)).is_some(),
                is_refused,
                "{here} {there}"
            );
        }
    }

    #[tokio::test]
    async fn a_blank_volume_without_a_name_of_lvm_is_not_copied() {
        let (storage, disk) = (Storage::default(), tempfile::NamedTempFile::new().unwrap());
        let mut content = vec![0; volume::HEAD_BYTES as usize];
        std::fs::write(&disk, &content).unwrap();
        let why = ensure_provable(&storage, disk.path()).await.unwrap_err();
        assert!(why.downcast_ref::<Obstacle>().unwrap().cause.contains("the same storage"));
        *content.last_mut().unwrap() = 1;
        std::fs::write(&disk, &content).unwrap();
        ensure_provable(&storage, disk.path()).await.unwrap();
    }
}
