//! Looks at this host for what failovers and restarts can leave behind: a QEMU on a copy of its
//! disk, a mount without a pair, an image that libvirt has taken from its QEMU, and stale images.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use rackferry_model::control::HostProblem;
use rackferry_model::{ProblemCode, VmName};
use rustix::fs::{Mode, OFlags, open};
use tokio::time::sleep;

use super::unmerged;
use crate::host::files::{uncached_metadata, unless_missing, with_suffix};
use crate::host::process::Process;
use crate::host::storage::disk_identity::place;
use crate::host::storage::open_files::{self, FileKey, OpenFile};
use crate::host::storage::real;
use crate::host::storage::shared::{self, OF_BACKUP, OF_PRIMARY, cover};
use crate::host::storage::users::{is_denied, permitted, run_as};
use crate::host::user::User;
use crate::metrics::Fallback;
use crate::vm::{Role, VmManager};

const TOPIC: &str = "failovers";
const EVERY: Duration = Duration::from_secs(3);
/// One round uses one thread, and the next one does not begin while it hangs.
const ROUND_LIMIT: Duration = Duration::from_secs(60);

/// A QEMU that runs a VM of this host.
struct Qemu {
    vm: String,
    pid: u32,
    disks: Vec<PathBuf>,
    has_managed_owners: bool,
    /// A replaced primary has the stale image until it is removed.
    is_paired: bool,
}

pub async fn run(vms: VmManager) -> ! {
    let mut has_failed = false;
    loop {
        sleep(EVERY).await;
        match round(&vms).await {
            Ok(found) => {
                has_failed = false;
                vms.supervisor().problems.set(TOPIC, found);
            }
            // The last findings stay.
            Err(error) if !std::mem::replace(&mut has_failed, true) => {
                Fallback::OpenFilesUnknown.report("", format!("{error:#}"));
            }
            Err(_) => {}
        }
    }
}

async fn round(vms: &VmManager) -> Result<Vec<HostProblem>> {
    let mut qemus = Vec::new();
    for vm in vms.all() {
        let standing = vm.status().standing;
        let is_settled = standing.role == Role::Run && standing.mark.is_none() && !vm.is_dead();
        qemus.extend(vm.process().filter(|_| is_settled).map(|process| Qemu {
            vm: vm.name().to_owned(),
            pid: process.id().pid,
            disks: vm.spec().writable().map(|disk| disk.path.clone()).collect(),
            has_managed_owners: vm.driver().has_managed_owners(),
            is_paired: vms.is_paired(vm.name()),
        }));
    }
    let own = vms.clone();
    let look = move |state_dir: &Path| {
        let daemon = own.supervisor().daemon();
        let strays = daemon.map(|daemon| stray_mounts(&own, daemon)).transpose()?;
        let mut strays = strays.unwrap_or_default();
        let mut found = unmerged::problems(state_dir, |vm| own.is_paired(vm))?;
        for qemu in &qemus {
            // It may end at any moment, and its storage may deny the agent.
            let Ok(mut open) = open_files::of_process(qemu.pid) else { continue };
            open.retain(|it| it.is_written && matches!(it.key, FileKey::File { .. }));
            found.extend(qemu.on_copies(&open, &mut strays));
            found.extend(
                open.iter().filter(|_| qemu.has_managed_owners).filter_map(|it| qemu.owner_of(it)),
            );
        }
        found.extend(strays.iter().filter_map(|image| Some(stray(image, daemon?))));
        Ok(found)
    };
    Ok(vms.storage().ask_within(ROUND_LIMIT, &vms.supervisor().config.state_dir, look).await?)
}

/// The images that are covered although no pair has them.
fn stray_mounts(vms: &VmManager, daemon: u32) -> io::Result<Vec<PathBuf>> {
    // A note comes before its mount, and goes after it.
    let mut notes = vms.replica_notes().map_err(io::Error::other)?;
    let mut covered = cover::covered(daemon)?;
    notes.extend(vms.replica_notes().map_err(io::Error::other)?);
    covered.retain(|path| notes.iter().flat_map(|(_, it)| &it.shared).all(|it| it.real != *path));
    Ok(covered)
}

fn stray(image: &Path, daemon: u32) -> HostProblem {
    HostProblem {
        code: ProblemCode::Leftover,
        vm: None,
        cause: format!(
            "an outdated copy is mounted over {}, and belongs to no backup; a domain that starts \
             or arrives here would get that copy",
            image.display()
        ),
        fix: format!(
            "on this host: nsenter --target {daemon} --mount umount --recursive {image:?}"
        ),
    }
}

fn key(path: &Path) -> Option<FileKey> {
    let about = permitted(|| fs::metadata(path)).ok()?;
    Some(FileKey::File { device: about.dev(), inode: about.ino() })
}

impl Qemu {
    /// Takes the mounts that it uses out of `strays`: those must stay while it runs.
    fn on_copies(&self, open: &[OpenFile], strays: &mut Vec<PathBuf>) -> Vec<HostProblem> {
        let is_open =
            |path: &Path| key(path).is_some_and(|key| open.iter().any(|it| it.key == key));
        let covered = strays.extract_if(.., |path| is_open(path));
        let mut copies = Vec::from_iter(
            covered.map(|it| format!("the copy that is mounted over {}", it.display())),
        );
        if !self.is_paired {
            // The kernel may not know the name that another host has given to an open file.
            let displaced = self.disks.iter().filter(|it| !is_open(it)).filter_map(|it| real(it));
            let beside =
                displaced.flat_map(|it| [OF_PRIMARY, OF_BACKUP].map(|end| with_suffix(&it, end)));
            let named = open.iter().map(|it| it.name.clone()).filter(|it| shared::is_copy(it));
            copies.extend(
                beside.chain(named).filter(|it| is_open(it)).map(|it| it.display().to_string()),
            );
        }
        copies.sort();
        copies.dedup();
        let problem = |copy| {
            let cause = format!(
                "it writes to {copy}, which a protection has left, and not to its image; each of \
                 the two may lack writes of the other"
            );
            let fix = "delete neither; shut the VM down, check the data of both, and give the right \
                       one the image's name before you start it again";
            self.problem(cause, fix.to_owned())
        };
        copies.into_iter().map(problem).collect()
    }

    /// libvirt gives a shared image to root when a start of its domain fails on another host, such
    /// as the autostart of a recovered one. NFS then refuses the writes of the QEMU that has it.
    fn owner_of(&self, file: &OpenFile) -> Option<HostProblem> {
        let process = Process::of(self.pid).metadata().ok()?;
        let (uid, gid) = (process.uid(), process.gid());
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let about = || uncached_metadata(&open(&file.link, flags, Mode::empty())?.into());
        let owner = permitted(about).ok()?.uid();
        if owner == uid || key(&file.name) != Some(file.key) || !place(&file.name).ok()?.is_shared()
        {
            return None;
        }
        let write = || File::options().read(true).write(true).open(&file.name);
        if !is_denied(&run_as(User { uid, gid }, write)) {
            return None;
        }
        let path = &file.name;
        // The link leads to the very file, and to none once QEMU has closed it.
        let restore = || unless_missing(chown(&file.link, Some(uid), Some(gid)));
        if owner == 0 && restore().is_ok() {
            let why = format!("{} was given to root, and has its owner back", path.display());
            Fallback::FileOwner.report(&self.vm, why);
            return None;
        }
        let cause = format!("its QEMU's user may no longer write {}", path.display());
        Some(
            self.problem(
                cause,
                format!("on this host or the storage's: chown {uid}:{gid} {path:?}"),
            ),
        )
    }

    fn problem(&self, cause: String, fix: String) -> HostProblem {
        HostProblem { code: ProblemCode::Disk, vm: Some(VmName::new(self.vm.clone())), cause, fix }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_qemu_on_a_copy_is_found_by_its_name_its_inode_or_its_mount() {
        // The file that it has open, whether the kernel knows that name, and the problems.
        for (suffix, is_named, is_covered, count) in [
            ("", true, false, 0),
            ("", true, true, 1),
            (OF_PRIMARY, true, false, 1),
            (OF_BACKUP, false, false, 1),
            (".rackferry-copy-7", true, false, 1),
            (".old", true, false, 0),
        ] {
            let folder = tempfile::tempdir().unwrap();
            let image = folder.path().canonicalize().unwrap().join("image");
            fs::write(&image, "").unwrap();
            let path = with_suffix(&image, suffix);
            let _file = File::create(&path).unwrap();
            let pid = std::process::id();
            let mut open = open_files::of_process(pid).unwrap();
            open.retain(|it| it.name == path);
            open.iter_mut().filter(|_| !is_named).for_each(|it| it.name = "/".into());
            let mut strays = Vec::from_iter(is_covered.then(|| image.clone()));
            let disks = vec![image];
            let qemu =
                Qemu { vm: "db".into(), pid, disks, has_managed_owners: true, is_paired: false };
            assert_eq!(
                (qemu.on_copies(&open, &mut strays).len(), strays),
                (count, vec![]),
                "{suffix}"
            );
        }
    }
}
