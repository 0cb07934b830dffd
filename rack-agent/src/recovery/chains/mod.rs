//! Whether a saved definition still names the images that its VM has last used (decision 126). A
//! host may die between a snapshot, a commit or a block copy and the next save.
//!
//! The owner saves what it sees of each image, in the `seen` of its definition. The host of a restart
//! compares that with what it finds, by the rules of [`rackferry_agent_core::chains`].

mod look;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rackferry_agent_core::chains::{
    self as rules, BaseVerdict, FoundBase, Merge, SavedBase, SavedOverlay, Time, Times,
};
use rackferry_proto::v1::seen_image::Kind;
use rackferry_proto::v1::{
    Definition, DiskPlace, DiskUsage, FileTimes, SeenBase, SeenDisk, SeenImage, SeenOverlay,
};

use crate::host::files::unless_missing;
use crate::host::process::Process;
use crate::host::storage::disk_identity::times;
use crate::host::storage::open_files::{self, FileKey, OpenFile};
use crate::host::storage::users::{is_denied, permitted};
use crate::host::storage::{disk_identity, image, lock};
use crate::metrics::Fallback;
use crate::migration::preflight::disks::judge;
use crate::vm::{Vm, VmManager};
pub(super) use look::Memo;
use look::{Neighbour, is_same_file, metadata};

/// The coordinator waits a little longer for an answer.
const LOOKED_AT_WITHIN: Duration = Duration::from_secs(18);
/// libvirt keeps UEFI variables below this folder.
const OF_LIBVIRT: &str = "/var/lib/libvirt/qemu";

static SAMPLES: Memo<String> = Memo::new();
static FOLDERS: Memo<Vec<Neighbour>> = Memo::new();

/// The VM may have a newer disk than the one that its definition names.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Outdated(pub(super) String);

/// The images of a definition.
#[derive(Default)]
struct Images {
    /// Each one has a path if this host has that very image.
    all: Vec<(DiskPlace, Option<PathBuf>)>,
    /// What their owner has seen of them, in the same order. Older agents have saved nothing.
    seen: Vec<SeenImage>,
}

/// Adds what a restart compares to the disks of a running VM.
pub async fn note(vms: &VmManager, vm: &Vm, definition: &mut Definition) -> Result<()> {
    let here = |disk: &DiskPlace| (disk.clone(), Some(PathBuf::from(&disk.path)));
    let images = Images { all: definition.disks.iter().map(here).collect(), seen: Vec::new() };
    let Some(folder) = images.folder() else { return Ok(()) };
    let (pid, xml) = (vm.process().map(|it| it.id().pid), definition.xml.clone());
    let describe = move |_: &Path| images.describe(pid, &xml);
    let seen = vms.storage().ask_within(LOOKED_AT_WITHIN, &folder, describe).await;
    definition.seen = seen.with_context(|| format!("the images in {}", folder.display()))?;
    // A restart judges a base by what was seen of it, and a device may have grown by then.
    definition.disks.iter_mut().for_each(|disk| (disk.times, disk.extent) = (None, None));
    Ok(())
}

/// Precedes the comparison of disks for a boot, and leaves to that only what this host does not
/// have. Gives what the operator should know.
///
/// # Errors
/// [`Outdated`], another base, or storage that fails.
pub async fn verify(vms: &VmManager, definition: &mut Definition) -> Result<Vec<String>> {
    let mut images = Images { seen: definition.seen.clone(), ..Images::default() };
    for (at, disk) in definition.disks.iter_mut().enumerate() {
        let saved = disk.clone();
        // The comparison reports whatever fails here.
        let mut own = None;
        if let Ok(path) = judge::locate(vms, &saved).await
            && let Ok(here) = judge::counterpart(vms, &saved, &path).await
            && disk_identity::is_same(&here, &saved)
        {
            // A base grows in a commit.
            if images.seen_base(at).is_some_and(|base| base.top.is_some()) {
                disk.bytes = disk.bytes.max(here.bytes);
            }
            own = Some(path);
        }
        images.all.push((saved, own));
    }
    let Some(folder) = images.folder() else { return Ok(Vec::new()) };
    let judged = vms.storage().ask_within(LOOKED_AT_WITHIN, &folder, move |_| Ok(images.judge()));
    judged.await.with_context(|| format!("the images in {}", folder.display()))?
}

/// The users of a VM's disks before its boot. libvirt changes them if the start fails, which the next
/// attempt would take for the end of a block copy.
#[derive(Default)]
pub struct DiskOwners(Vec<(PathBuf, DiskOwner)>);

impl DiskOwners {
    pub async fn read(vms: &VmManager, disks: &[DiskPlace]) -> Result<Self> {
        let mut all = Vec::new();
        for disk in disks.iter().filter(|disk| is_written(disk) && !disk.device) {
            // The comparison of disks has reported those that are not here.
            let Ok(path) = judge::locate(vms, disk).await else { continue };
            let owner = vms.storage().ask(&path, DiskOwner::of).await;
            all.push((path, owner.with_context(|| disk.path.clone())?));
        }
        Ok(Self(all))
    }

    /// Follows a start that has failed.
    pub async fn restore(self, vms: &VmManager, vm: &str) {
        for (path, before) in self.0 {
            let restore = move |path: &Path| before.restore(path);
            if let Err(error) = vms.storage().ask(&path, restore).await {
                Fallback::FileOwner.report(vm, format!("{}: {error}", path.display()));
            }
        }
    }
}

/// A disk, and who owned it.
struct DiskOwner {
    /// While the file is held, no new one gets its inode. On NFS it becomes stale instead.
    held: File,
    uid: u32,
    gid: u32,
}

impl DiskOwner {
    /// Blocks.
    fn of(path: &Path) -> io::Result<Self> {
        let held =
            permitted(|| File::options().read(true).custom_flags(nix::libc::O_PATH).open(path))?;
        let about = held.metadata()?;
        Ok(Self { held, uid: about.uid(), gid: about.gid() })
    }

    /// Leaves a file alone that has replaced this one, or that another QEMU has by now. Blocks.
    fn restore(&self, path: &Path) -> io::Result<()> {
        let file = image::open(path)?;
        let now = file.metadata()?;
        let is_same = FileKey::of(&now) == FileKey::of(&self.held.metadata()?);
        if !is_same || now.uid() == self.uid {
            return Ok(());
        }
        lock::ensure_no_qemu_writes(&file)?;
        fchown(&file, Some(self.uid), Some(self.gid))
    }
}

fn is_written(disk: &DiskPlace) -> bool {
    disk.usage() == DiskUsage::Written && !disk.detached
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn is_among(open: &[OpenFile], path: &Path) -> bool {
    metadata(path).is_ok_and(|about| open.iter().any(|it| it.key == FileKey::of(&about)))
}

impl Images {
    fn seen_disk(&self, at: usize) -> Option<&SeenDisk> {
        if let Kind::Disk(disk) = self.seen.get(at)?.kind.as_ref()? { Some(disk) } else { None }
    }

    fn seen_base(&self, at: usize) -> Option<&SeenBase> {
        if let Kind::Base(base) = self.seen.get(at)?.kind.as_ref()? { Some(base) } else { None }
    }

    fn here(&self) -> impl Iterator<Item = (usize, &DiskPlace, &Path)> {
        let all = self.all.iter().enumerate();
        all.filter_map(|(at, (disk, path))| Some((at, disk, path.as_deref()?)))
    }

    fn folder(&self) -> Option<PathBuf> {
        self.here().find_map(|(.., path)| path.parent().map(Path::to_owned))
    }

    /// The files around the disks and their bases, and the folders of disks that cannot be listed.
    fn neighbours(
        &self,
        list: impl Fn(&Path) -> io::Result<Vec<Neighbour>>,
    ) -> io::Result<(Vec<Neighbour>, Vec<PathBuf>)> {
        let (mut folders, mut own) = (BTreeSet::<PathBuf>::new(), BTreeSet::<&Path>::new());
        for (_, disk, path) in self.here().filter(|(_, it, _)| !it.device && !it.detached) {
            let is_wide = is_written(disk) && disk_identity::is_shared(disk);
            folders
                .extend(unless_missing(look::folders_around(path, is_wide))?.into_iter().flatten());
            own.extend(path.parent().filter(|_| is_written(disk)));
        }
        let (mut files, mut denied) = (Vec::new(), Vec::new());
        for folder in folders {
            match list(&folder) {
                Ok(found) => files.extend(found),
                Err(_) if !own.contains(folder.as_path()) => {}
                Err(error) if error.kind() == ErrorKind::PermissionDenied => denied.push(folder),
                Err(error) => return Err(error),
            }
        }
        Ok((files, denied))
    }

    /// What is seen of each image, on the host where the VM's QEMU is the process `pid`.
    fn describe(&self, pid: Option<u32>, xml: &str) -> io::Result<Vec<SeenImage>> {
        // Whoever has listed the disks has reported a QEMU that the agent may not trace.
        let open = pid.map(open_files::of_process).filter(|it| !is_denied(it)).transpose()?;
        let mut written = open.unwrap_or_default();
        written.retain(|it| it.is_written);
        let process = pid.map(|pid| Process::of(pid).metadata()).transpose()?;
        let since_ns = process.map_or(0, |it| times(&it).modified_ns);
        let (files, _) = self.neighbours(|folder| FOLDERS.get(folder, look::neighbours))?;
        let mut unnamed = written.clone();
        unnamed.retain(|it| {
            it.is_locked
                && !it.name.starts_with(OF_LIBVIRT)
                && it.name.to_str().is_some_and(|name| !xml.contains(name))
                && !self.here().any(|(.., path)| is_among(std::slice::from_ref(it), path))
        });
        let names = unnamed.iter().map(|it| it.name.display().to_string());
        let mut others = BTreeSet::from_iter(names);
        let mut seen = Vec::new();
        for (at, disk, path) in self.here() {
            let kind = if is_written(disk) {
                let others = Vec::from_iter(std::mem::take(&mut others));
                Some(Kind::Disk(SeenDisk {
                    others,
                    ..describe_disk(disk, path, &files, &written)?
                }))
            } else if disk_identity::has_contents(disk) && disk.inode != 0 {
                Some(Kind::Base(SeenBase {
                    times: Some(times(&metadata(path)?)),
                    sample: SAMPLES.get(path, look::sample)?,
                    since_ns,
                    top: self.top_of(at, path).map(|top| top as u32),
                    written: is_among(&written, path),
                }))
            } else {
                None
            };
            seen.push(SeenImage { kind });
        }
        Ok(seen)
    }

    /// A definition lists a disk before its bases.
    fn top_of(&self, at: usize, base: &Path) -> Option<usize> {
        let has_it = |disk: &Path| {
            image::chain(disk)
                .is_ok_and(|chain| chain.images.iter().any(|it| is_same_file(it, base)))
        };
        let before =
            self.here().take(at).filter(|(_, disk, path)| is_written(disk) && has_it(path));
        before.last().map(|(at, ..)| at)
    }

    fn judge(&self) -> Result<Vec<String>> {
        let (files, denied) = self.neighbours(look::neighbours)?;
        let unlisted = |folder: &PathBuf| {
            format!(
                "{} cannot be listed, so a newer snapshot there is not ruled out",
                folder.display()
            )
        };
        let mut warnings = Vec::from_iter(denied.iter().map(unlisted));
        // Bases first: after a commit, their verdict says best what has happened.
        for (at, disk, path) in self.here().filter(|(_, it, _)| disk_identity::has_contents(it)) {
            warnings.extend(self.judge_base(at, disk, path)?);
        }
        let others = (0..self.all.len()).filter_map(|at| self.seen_disk(at));
        let others = Vec::from_iter(others.flat_map(|it| &it.others).map(PathBuf::from));
        for (at, _, path) in self.here().filter(|(_, it, _)| is_written(it)) {
            let saved = self.seen_disk(at);
            ensure_no_overlay(saved, path, &files)?;
            if let Some(owner) = saved.and_then(|it| it.owner) {
                warnings.extend(self.judge_owner(path, owner, &files, &others)?);
            }
        }
        warnings.extend(others.iter().map(|other| {
            let other = other.display();
            format!("its QEMU also wrote to {other}, which its definition does not name")
        }));
        Ok(warnings)
    }

    fn judge_base(&self, at: usize, disk: &DiskPlace, path: &Path) -> Result<Option<String>> {
        let shown = path.display();
        let not_compared = format!("the contents of {shown} are not compared");
        let Some(saved) = self.seen_base(at) else {
            return Ok(disk_identity::is_shared(disk).then_some(not_compared));
        };
        let top = saved.top.and_then(|top| self.all.get(top as usize)?.1.as_deref());
        let about = metadata(path)?;
        let found = FoundBase {
            times: for_rules(times(&about)),
            has_sample: about.len() == disk.bytes && look::sample(path)? == saved.sample,
            is_small: about.len() <= look::SAMPLE_BYTES,
            top: top.map(metadata).transpose()?.as_ref().map(times).map(for_rules),
        };
        let top = top.unwrap_or(path);
        let merge = || match look::merge(top, path) {
            // An image in between may hide later writes to the base.
            Merge::Whole if !is_nearest_base(top, path) => Merge::Unproved,
            merge => merge,
        };
        let saved = SavedBase {
            times: for_rules(saved.times.unwrap_or_default()),
            since_ns: saved.since_ns,
            written: saved.written,
        };
        Ok(match rules::base(saved, found, merge) {
            BaseVerdict::Same => None,
            BaseVerdict::NotCompared => Some(not_compared),
            BaseVerdict::Committing => Some(format!(
                "it has booted from {} although virsh blockcommit or another program has written \
                 to its base {shown}, so check its data",
                top.display()
            )),
            BaseVerdict::MayBeDisk => bail!(Outdated(format!(
                "{shown} was written after its overlay {}, and is the current disk if virsh \
                 blockcommit has pivoted; find out which of both is, and start the VM on that by hand",
                top.display()
            ))),
            BaseVerdict::Other => bail!(
                "{shown} is not the image that the VM has read: mount its storage here under the \
                 same path, or restore that image"
            ),
        })
    }

    /// libvirt gives an image back to its former owner when a domain leaves it, and when a start
    /// fails. A host that dies leaves its images to QEMU's user, without locks.
    fn judge_owner(
        &self,
        disk: &Path,
        owner: u32,
        files: &[Neighbour],
        others: &[PathBuf],
    ) -> Result<Option<String>> {
        let about = metadata(disk)?;
        if about.uid() == owner {
            return Ok(None);
        }
        let bytes = look::disk_bytes(&image::open(disk)?)?;
        let is_copy = |path: &Path| -> io::Result<bool> {
            let file = image::open(path)?;
            let its = file.metadata()?;
            let is_known = others.iter().any(|it| it == path);
            Ok(look::disk_bytes(&file)? == bytes
                && times(&its).modified_ns >= times(&about).modified_ns
                && !self.here().any(|(.., own)| is_same_file(own, path))
                && (is_known || its.uid() == owner && !lock::is_in_use(&file)?))
        };
        let near = files.iter().filter(|it| it.disk_bytes == bytes).map(|it| &it.path);
        let disk = disk.display();
        for path in others.iter().chain(near) {
            if unless_missing(is_copy(path))? == Some(true) {
                bail!(Outdated(format!(
                    "its QEMU may have left {disk} for the newer {}, as virsh blockcopy does; if that \
                     is this VM's disk, start it on that by hand, else chown {owner} {disk}, and \
                     recover again",
                    path.display()
                )));
            }
        }
        Ok(Some(format!(
            "{disk} had lost the owner that it has while the VM runs; after virsh blockcopy or \
             detach-disk, the VM's newer data are in another file"
        )))
    }
}

fn for_rules(FileTimes { modified_ns, changed_ns }: FileTimes) -> Times {
    Times { modified_ns, changed_ns }
}

fn is_nearest_base(top: &Path, base: &Path) -> bool {
    image::chain(top).is_ok_and(|it| it.images.first().is_some_and(|it| is_same_file(it, base)))
}

/// `written`: the files that the VM's QEMU has open for writing.
fn describe_disk(
    disk: &DiskPlace,
    path: &Path,
    files: &[Neighbour],
    written: &[OpenFile],
) -> io::Result<SeenDisk> {
    let owner = (!disk.device).then_some(metadata(path)?.uid());
    let mut overlays = Vec::new();
    for overlay in look::overlays(path, files) {
        let is_scratch = is_among(written, &overlay);
        // That overlay is the VM's disk, and the definition is outdated already.
        if is_scratch && !is_among(written, path) {
            continue;
        }
        let about = unless_missing(metadata(&overlay))?;
        overlays.extend(about.map(|about| SeenOverlay {
            name: name_of(&overlay),
            modified_ns: times(&about).modified_ns,
            scratch: is_scratch,
        }));
    }
    overlays.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(SeenDisk { owner, overlays, others: Vec::new() })
}

fn ensure_no_overlay(saved: Option<&SeenDisk>, disk: &Path, files: &[Neighbour]) -> Result<()> {
    let modified = |path: &Path| metadata(path).map(|it| times(&it).modified_ns);
    for overlay in look::overlays(disk, files) {
        let both: [Time; 2] = [modified(&overlay)?, modified(disk)?];
        let name = name_of(&overlay);
        // Older agents have saved no overlays, so only their times can tell.
        let presumed = [SeenOverlay { name: name.clone(), modified_ns: 0, scratch: true }];
        let known = saved.map_or(&presumed[..], |it| &it.overlays[..]);
        let known = known.iter().filter(|it| it.name == name);
        let known = known.min_by_key(|it| it.modified_ns != both[0]);
        let known =
            known.map(|it| SavedOverlay { modified_ns: it.modified_ns, scratch: it.scratch });
        if !rules::is_spare(known, both, || look::merge(&overlay, disk)) {
            bail!(Outdated(format!(
                "{} is based on {}, and is the current disk if a snapshot has made it so; then start \
                 the VM on it by hand, else move it off this storage, and recover again",
                overlay.display(),
                disk.display()
            )));
        }
    }
    Ok(())
}
