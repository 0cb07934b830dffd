//! An image of a block device as it was before its rollback (decision 125).
//!
//! The image is a qcow2 overlay with the parts that differ, on the backup's copy of the device. So
//! the failover writes only those parts a second time.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use rackferry_migrator::replication::{Device, Rollback};
use tokio::task::spawn_blocking;

use super::session::Session;
use super::unmerged::{self, Stale};
use crate::host::files::with_suffix;
use crate::host::storage::folder::{self, Suffix};
use crate::host::storage::version::ImageMark;
use crate::metrics::Fallback;
use crate::vm::SharedDevice;

/// The files of one kept device.
struct Kept {
    /// The backup's copy of the device, of which `base` is a second name.
    copy: PathBuf,
    base: PathBuf,
    overlay: PathBuf,
}

/// Precedes the first write of `plan`. May be repeated. Not cancel safe.
pub async fn keep(
    session: &Session,
    index: usize,
    device: &SharedDevice,
    mut plan: Rollback,
) -> Result<Rollback> {
    let (vms, pair) = (&session.context.vms, session.id.0);
    let copy = vms.device_copy(session.vm.as_str(), index, device);
    let devices = vms.supervisor().config.state_dir.join("devices");
    let overlay = Suffix::Unmerged.numbered(&devices.join(format!("{}-{index}", session.vm)), pair);
    // A hard link must be on the file system of the copy.
    let base = match device.copy {
        Some(_) => with_suffix(&Suffix::Unmerged.numbered(&copy, pair), ".base"),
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
        fs::create_dir_all(&devices)?;
        Kept { copy, base, overlay }.save(&mut plan, &socket).map(|()| plan)
    };
    spawn_blocking(keep).await?.context(failed)
}

impl Kept {
    /// Replaces no file. The overlay gets its name only once it is whole. Blocks.
    fn save(&self, plan: &mut Rollback, socket: &Path) -> io::Result<()> {
        let (parent, overlay) = folder::of(&self.overlay)?;
        // Without its base, an overlay is not one of this copy.
        if folder::is_free(&parent, &self.base)? {
            folder::ensure_free(&parent, &self.overlay)?;
        }
        folder::link(&parent, &self.copy, &self.base)?;
        folder::of(&self.base)?.0.sync_all()?;
        if folder::is_free(&parent, overlay)? {
            let unfinished = Suffix::Unfinished.of(&self.overlay);
            let own = ImageMark::of(&folder::create_anew(&parent, &unfinished)?.metadata()?);
            let saved = format_overlay(&unfinished, &self.base)
                .and_then(|()| plan.save_differences(Device::qcow2(&unfinished, socket)?));
            // The next attempt needs the room. The overlay needs no version: this call has made it
            // for root alone, and it has only blocks that the device still has.
            if saved.is_err()
                && let Err(why) = folder::delete(&parent, &unfinished, |it| own.is_same_file(it))
            {
                Fallback::LeftImageStays.report("", format!("{}: {why}", unfinished.display()));
            }
            saved?;
            folder::rename(&parent, &unfinished, overlay)?;
        }
        self.overlay.ancestors().skip(1).take(2).try_for_each(|it| File::open(it)?.sync_all())
    }
}

/// Blocks.
fn format_overlay(overlay: &Path, base: &Path) -> io::Result<()> {
    let mut create = Command::new("qemu-img");
    create.args(["create", "-q", "-f", "qcow2", "-F", "raw", "-b"]).args([base, overlay]);
    let output = create.output().map_err(|it| io::Error::other(format!("qemu-img: {it}")))?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// A device whose second MiB differs from its copy. The folder is on a disk, for `O_DIRECT`.
    fn setup() -> (tempfile::TempDir, Kept) {
        let temp = tempfile::Builder::new().tempdir_in("/var/tmp").unwrap();
        let [copy, base, overlay] = ["copy", "base", "overlay"].map(|it| temp.path().join(it));
        fs::write(&copy, vec![1; 2 * MIB]).unwrap();
        fs::write(temp.path().join("device"), [vec![1; MIB], vec![2; MIB]].concat()).unwrap();
        (temp, Kept { copy, base, overlay })
    }

    fn save(kept: &Kept) -> io::Result<()> {
        let device = Device::Raw(File::open(kept.copy.with_file_name("device"))?);
        let mut plan = Rollback::plan(File::open(&kept.copy)?, device)?;
        kept.save(&mut plan, &kept.copy.with_file_name("socket"))
    }

    #[tokio::test]
    async fn the_kept_image_has_the_contents_of_the_device_and_outlasts_the_copy() {
        let test = || {
            let (temp, kept) = setup();
            fs::write(Suffix::Unfinished.of(&kept.overlay), "of a killed agent").unwrap();
            (0..2).for_each(|_| save(&kept).unwrap());
            assert!(with_suffix(&Suffix::Unfinished.of(&kept.overlay), "+").exists());
            fs::remove_file(&kept.copy).unwrap();
            let [raw, device] = ["raw", "device"].map(|it| temp.path().join(it));
            let converted =
                Command::new("qemu-img").arg("convert").args([&kept.overlay, &raw]).status();
            assert!(converted.unwrap().success());
            assert!(fs::read(raw).unwrap() == fs::read(device).unwrap());
        };
        spawn_blocking(test).await.unwrap();
    }

    #[test]
    fn attempts_that_fail_leave_no_overlays() {
        let (temp, kept) = setup();
        let device = Device::Raw(File::open(temp.path().join("device")).unwrap());
        let mut plan = Rollback::plan(File::open(&kept.copy).unwrap(), device).unwrap();
        // Without a base, qemu-img makes no overlay.
        fs::remove_file(&kept.copy).unwrap();
        for _ in 0..2 {
            assert!(kept.save(&mut plan, &temp.path().join("socket")).is_err());
        }
        assert_eq!(crate::host::files::names_in(temp.path()).unwrap(), ["device"]);
    }

    #[test]
    fn the_files_of_an_earlier_pair_with_the_same_number_are_neither_used_nor_replaced() {
        for names in [&["base"][..], &["overlay"], &["base", "overlay"]] {
            let (temp, kept) = setup();
            let paths = Vec::from_iter(names.iter().map(|it| temp.path().join(it)));
            paths.iter().for_each(|it| fs::write(it, "earlier").unwrap());
            for _ in 0..2 {
                assert_eq!(save(&kept).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
            }
            assert!(paths.iter().all(|it| fs::read(it).unwrap() == b"earlier"), "{names:?}");
        }
    }
}
