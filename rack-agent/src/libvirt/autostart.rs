//! The domains that have missed their autostart, because a migration or a pair had turned it off when
//! their host booted. They may have been started elsewhere since, so the daemon asks before it starts them.
//!
//! **Invariant:** none is started whose disks show that somebody has worked on them since that boot.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use rackferry_libvirt::disks::{drives, remotes};
use rackferry_libvirt::wire::{Domain, DomainState, call};
use tokio::sync::Notify;

use super::definitions::autostarted;
use super::{FILES_WITHIN, Libvirt, locks};
use crate::host::files::unless_missing;
use crate::host::storage::{image, lock};
use crate::vm::VmManager;
use crate::vm::process::{TICKS, uptime};

/// Hosts that have lost their power together are back within this. A later start would surprise
/// whoever has found the domain off.
pub(crate) const BACK_WITHIN: Duration = Duration::from_mins(10);

#[derive(Debug, Default)]
pub(super) struct Missed {
    /// By the names of their VMs. Held for a change only.
    domains: Mutex<BTreeMap<String, Domain>>,
    added: Notify,
}

impl Missed {
    pub(super) fn add(&self, name: &str, domain: Domain) {
        self.domains.lock().insert(name.to_owned(), domain);
        self.added.notify_one();
    }
}

impl Libvirt {
    /// Waits for the next such domain, and gives it with the name of its VM. Cancel safe.
    pub(crate) async fn missed_autostart(&self) -> (String, Domain) {
        loop {
            if let Some(first) = self.missed.domains.lock().pop_first() {
                return first;
            }
            self.missed.added.notified().await;
        }
    }

    /// Whether a domain is still shut off, and still has autostart.
    pub(crate) async fn awaits_autostart(&self, domain: &Domain) -> Result<bool> {
        let client = self.connect().await?;
        let is_off = matches!(client.state(domain).await?, Some(DomainState::Off(_)));
        Ok(is_off && client.call(call::autostart(domain)).await?)
    }

    /// Starts a domain that runs nowhere else. False if it no longer waits for that.
    pub(crate) async fn autostart(&self, vms: &VmManager, domain: &Domain) -> Result<bool> {
        let is_due = self.awaits_autostart(domain).await?;
        if is_due {
            self.bar_from_next_boot(&domain.name).await?;
            let xml = self.connect().await?.call(call::definition(domain)).await?;
            ensure_untouched(vms, &xml).await?;
            self.connect().await?.call(call::start(domain)).await?;
        }
        Ok(is_due)
    }
}

/// An operator who finds a domain off may restore its disks, and `cp` takes no lock.
async fn ensure_untouched(vms: &VmManager, xml: &str) -> Result<()> {
    let missed = missed_at()?;
    let mut is_proved = !remotes(xml)?.iter().any(|it| it.is_written);
    for drive in drives(xml)?.into_iter().filter(|it| !it.readonly) {
        // Other domains write a shareable disk all the time.
        if drive.is_direct || drive.shareable {
            is_proved = false;
            continue;
        }
        let (path, is_qcow2) = (locks::path_of(vms, &drive).await?, drive.format == "qcow2");
        // libvirt refuses to start without a disk, unless that is optional.
        let look = move |path: &Path| unless_missing(are_unwritten(path, is_qcow2, missed));
        let proved = vms.storage().ask_within(FILES_WITHIN, &path, look).await;
        is_proved &= proved.with_context(|| format!("its disk {}", path.display()))? != Some(false);
    }
    ensure!(
        is_proved || !missed.elapsed().is_ok_and(|late| late > BACK_WITHIN),
        "that was more than ten minutes ago, and its devices, network disks or shareable disks do \
         not show whether somebody has worked on them since"
    );
    Ok(())
}

/// When libvirt has started the other domains. The clock may have been behind then.
fn missed_at() -> Result<SystemTime> {
    let noted = autostarted().context("libvirt does not show when it has autostarted domains")?;
    let uptime = Duration::from_secs(uptime("/proc".as_ref()) / TICKS + 1);
    Ok(SystemTime::now().checked_sub(uptime).map_or(noted, |booted| booted.max(noted)))
}

/// As [`is_unwritten`], also for the files that the header of a qcow2 image names. Blocks.
fn are_unwritten(path: &Path, is_qcow2: bool, since: SystemTime) -> io::Result<bool> {
    let mut is_proved = is_unwritten(path, since)?;
    if is_qcow2 {
        for other in image::chain(path)?.images.into_iter().chain(image::data_file(path)?) {
            let named = |why: io::Error| io::Error::other(format!("{}: {why}", other.display()));
            is_proved &= is_unwritten(&other, since).map_err(named)?;
        }
    }
    Ok(is_proved)
}

/// Fails if the image has a writer, or has had one. False if that is unknown, because only a file
/// shows earlier writes. Blocks.
fn is_unwritten(path: &Path, since: SystemTime) -> io::Result<bool> {
    // Opening makes NFS ask its server for the times.
    let image = image::open(path)?;
    lock::ensure_no_writer(&image)?;
    let about = image.metadata()?;
    if about.is_file() && about.modified()? > since {
        return Err(io::Error::other("somebody has written it since then"));
    }
    Ok(about.is_file())
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::process::Command;

    use super::*;
    use crate::host::storage::lock::tests::unlocked_writer;

    #[test]
    fn a_disk_is_unwritten_only_with_an_old_time_and_without_a_writer() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("web.img");
        let (hour, now) = (Duration::from_hours(1), SystemTime::now());
        File::create(&path).unwrap().set_modified(now - hour).unwrap();
        assert!(is_unwritten(&path, now).unwrap());
        let why = is_unwritten(&path, now - 2 * hour).unwrap_err();
        assert!(why.to_string().contains("has written it"), "{why}");

        let mut writer = unlocked_writer(&path);
        assert!(lock::is_busy(&is_unwritten(&path, now).unwrap_err()));
        writer.wait().unwrap();
    }

    #[test]
    fn a_write_to_the_base_of_an_overlay_counts_too() {
        let folder = tempfile::tempdir().unwrap();
        let [base, top] = ["base.img", "web.qcow2"].map(|it| folder.path().join(it));
        File::create(&base).unwrap().set_len(1 << 20).unwrap();
        let mut create = Command::new("qemu-img");
        create.args(["create", "-q", "-fqcow2", "-Fraw", "-bbase.img"]).arg(&top);
        assert!(create.status().unwrap().success());
        let (hour, now) = (Duration::from_hours(1), SystemTime::now());
        assert!(are_unwritten(&top, true, now + hour).unwrap());
        File::open(&base).unwrap().set_modified(now + 2 * hour).unwrap();
        let why = are_unwritten(&top, true, now + hour).unwrap_err();
        assert!(why.to_string().contains("base.img: somebody has written"), "{why}");
        assert!(are_unwritten(&top, false, now + hour).unwrap(), "its guest wrote that header");
    }
}
