//! The proof that a VM's disk continues a left image (decision 89).
//!
//! A copied disk carries the ids of its ancestors. They hold while the QEMU that received the disk
//! keeps that file attached. A host reports them, and passes them on, only after checking that.
//!
//! An undone copy has no descendant. For such a copy the VM's host reports [`own_disks`] in the same
//! way, while each local file that the VM writes has its name (decision 209).

use std::collections::{BTreeSet, HashSet};
use std::fs::{self, Metadata};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use async_trait::async_trait;
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;
use xxhash_rust::xxh3::xxh3_64;

use crate::disks::left::Record;
use crate::disks::unfinished;
use crate::host::note::{Note, kinds};
use crate::host::storage::open_files::{self, FileKey};
use crate::host::storage::users::permitted;
use crate::host::storage::version::ImageMark;
use crate::metrics::Fallback;
use crate::vm::{DiskKind, ProcessId, QemuProcess, Vm, VmDir, VmManager};

/// The lineages with which a VM's disks have arrived.
const ARRIVED: Note<Vec<Lineage>> = Note::json(&kinds::LINEAGE);
/// A disk remembers at most so many ancestors. Older images are left to the operator.
const ANCESTORS_MAX: usize = 64;
const CHECK_EVERY: Duration = Duration::from_secs(10);
const CHECKED_WITHIN: Duration = Duration::from_secs(10);
/// A check that hangs must not keep the last result alive.
const VALID_FOR: Duration = Duration::from_secs(30);

/// A disk as it has arrived.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Lineage {
    attachment: Attachment,
    mark: ImageMark,
    /// The newest first.
    ancestors: Vec<u64>,
}

/// Fails unless a name still leads to the file that has arrived. Blocks.
fn ensure_named(mark: ImageMark, path: &Path) -> io::Result<()> {
    // In this order, so that a copy is found while it gets its name.
    let about = fs::metadata(unfinished(path)).or_else(|_| fs::metadata(path))?;
    if mark.matches(&about) { Ok(()) } else { Err(io::Error::other("it was replaced")) }
}

/// The id by which a host says that a VM's local disks would outlast its QEMU. Agents of different
/// versions must agree on it.
pub fn own_disks(vm: &str) -> u64 {
    xxh3_64(vm.as_bytes())
}

/// The images that a process writes, by their names. Fails if one has lost its name. Blocks.
fn written_images(pid: u32, disks: &[PathBuf]) -> io::Result<Vec<(PathBuf, ImageMark)>> {
    let open = open_files::of_process(pid)?;
    let named = |path: &Path, is_it: &dyn Fn(FileKey) -> bool| {
        let about = permitted(|| fs::metadata(path))?;
        match is_it(FileKey::of(&about)) {
            true => Ok((path.to_owned(), about)),
            false => Err(io::Error::other(format!("{} was replaced", path.display()))),
        }
    };
    let mut found = Vec::new();
    for path in disks {
        found.push(named(path, &|key| open.iter().any(|it| it.key == key))?);
    }
    // A spec does not name the volumes of pools.
    for file in open.iter().filter(|it| it.is_written && it.is_locked) {
        if found.iter().all(|(_, about)| FileKey::of(about) != file.key) {
            found.push(named(&file.name, &|key| key == file.key)?);
        }
    }
    Ok(found.into_iter().map(|(path, about)| (path, ImageMark::of(&about))).collect())
}

/// Differs once the VM was started again, or the disk attached again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Attachment {
    process: ProcessId,
    disk: String,
    index: String,
    path: PathBuf,
}

/// A disk as it is now.
struct Attached {
    attachment: Attachment,
    about: Metadata,
}

impl Attached {
    fn is(&self, arrived: &Lineage) -> bool {
        arrived.attachment == self.attachment && arrived.mark.matches(&self.about)
    }

    fn ancestors<'a>(&self, arrived: &'a [Lineage]) -> &'a [u64] {
        arrived.iter().find(|it| self.is(it)).map_or(&[], |it| &it.ancestors)
    }

    /// Those of its copy: this image too, if it is to be kept.
    fn ancestors_of_copy(&self, arrived: &[Lineage], offered: &[Record]) -> Vec<u64> {
        let is_same =
            |it: &&Record| it.path == self.attachment.path && it.mark.matches(&self.about);
        let own = offered.iter().filter(is_same).filter_map(|it| it.id);
        own.chain(self.ancestors(arrived).iter().copied()).take(ANCESTORS_MAX).collect()
    }
}

/// The result of a VM's last check.
#[derive(Debug)]
pub(super) struct Proof {
    process: ProcessId,
    claims: Vec<Claim>,
    at: Instant,
}

/// Ids that a host reports for as long as some attached files have their names.
#[derive(Clone, Debug)]
struct Claim {
    files: Vec<(PathBuf, ImageMark)>,
    ids: Vec<u64>,
}

/// An image that a QEMU has attached.
pub struct Drive {
    /// Tells it from the other images that this QEMU has had.
    pub index: String,
    pub path: PathBuf,
    pub about: Metadata,
}

/// Asks libvirt or QEMU about the disks of one VM.
#[async_trait]
pub trait Drives: Send + Sync {
    async fn find(&self, disk: &str) -> Result<Option<Drive>>;
}

/// A VM's QEMU. Unlike its [`Vm`], this does not keep an incoming one from ending.
pub struct Guest<'a> {
    vms: &'a VmManager,
    name: String,
    drives: Box<dyn Drives + 'a>,
    dir: VmDir,
    process: ProcessId,
    /// The writable disks in its spec.
    disks: Vec<PathBuf>,
}

/// Runs until the agent ends, also on a host that keeps no images itself.
pub async fn check_all<'a>(vms: &'a VmManager, guest: impl Fn(&Vm) -> Option<Guest<'a>>) {
    let mut failed = HashSet::new();
    loop {
        let guests: Vec<_> = vms.all().iter().filter_map(|vm| guest(vm)).collect();
        let reported = std::mem::take(&mut failed);
        for guest in guests {
            // The inspection of the host tells `doctor` of a disk that has lost its name.
            let own = guest.own_claim().await.inspect_err(|why| {
                debug!(vm = guest.name, "its disks are not known to have their names: {why:#}");
            });
            if let Err(why) = guest.check(own.ok()).await {
                vms.supervisor().left_images.proofs.lock().remove(&guest.name);
                if !reported.contains(&guest.name) {
                    guest.report(&why);
                }
                failed.insert(guest.name);
            }
        }
        sleep(CHECK_EVERY).await;
    }
}

/// The left images that the disks of this host's VMs are known to continue. Another host deletes
/// on this word, and the last check may be old, so each process and file is looked at anew.
pub(super) async fn continued(vms: &VmManager) -> BTreeSet<u64> {
    let mut looks = Vec::new();
    for (process, Claim { files, ids }) in checked(vms) {
        looks.push(async move {
            for (path, mark) in files {
                let look = move |path: &Path| ensure_named(mark, path);
                // The next check reports a file that is gone or does not answer.
                vms.storage().ask(&path, look).await.ok()?;
            }
            (!process.has_ended()).then_some(ids)
        });
    }
    join_all(looks).await.into_iter().flatten().flatten().collect()
}

/// The claims that have passed a recent check, each with its QEMU.
fn checked(vms: &VmManager) -> Vec<(ProcessId, Claim)> {
    let all = vms.all();
    let mut proofs = vms.supervisor().left_images.proofs.lock();
    proofs.retain(|_, proof| proof.at.elapsed() < VALID_FOR);
    let valid = all.iter().filter(|vm| !vm.is_dead()).filter_map(|vm| {
        let process = vm.process()?.id();
        proofs.get(vm.name()).filter(|proof| proof.process == *process)
    });
    valid
        .flat_map(|proof| proof.claims.iter().map(move |it| (proof.process.clone(), it.clone())))
        .collect()
}

impl<'a> Guest<'a> {
    pub fn new(vms: &'a VmManager, vm: &Vm, drives: impl Drives + 'a) -> Option<Self> {
        Some(Self {
            vms,
            name: vm.name().to_owned(),
            drives: Box::new(drives),
            dir: vm.dir().clone(),
            process: vm.process()?.id().clone(),
            disks: vm.spec().writable().map(|disk| disk.path.clone()).collect(),
        })
    }

    /// The ancestors of a disk's copy. A failure is only reported: images then stay.
    pub async fn pass(&self, disk: &str, offered: &[Record]) -> Vec<u64> {
        self.try_pass(disk, offered).await.inspect_err(|why| self.report(why)).unwrap_or_default()
    }

    async fn try_pass(&self, disk: &str, offered: &[Record]) -> Result<Vec<u64>> {
        let arrived = self.arrived()?;
        if arrived.is_empty() && offered.is_empty() {
            return Ok(Vec::new());
        }
        let attached = self.attached(disk).await?;
        Ok(attached.map(|it| it.ancestors_of_copy(&arrived, offered)).unwrap_or_default())
    }

    /// Binds the ancestors of arriving disks to the QEMU that waits for them. A failure is only
    /// reported.
    pub async fn note(&self, disks: Vec<(String, Vec<u64>)>) {
        if let Err(why) = self.try_note(disks).await {
            self.report(&why);
        }
    }

    async fn try_note(&self, disks: Vec<(String, Vec<u64>)>) -> Result<()> {
        let mut arrived = Vec::new();
        for (disk, mut ancestors) in disks {
            if !ancestors.is_empty()
                && let Some(Attached { attachment, about }) = self.attached(&disk).await?
            {
                ancestors.truncate(ANCESTORS_MAX);
                arrived.push(Lineage { attachment, mark: ImageMark::of(&about), ancestors });
            }
        }
        if !arrived.is_empty() {
            ARRIVED.at(&self.dir).save(&arrived).await?;
        }
        self.check(None).await
    }

    /// The claim of [`own_disks`]. No migration waits for it, as it reads all open files of QEMU.
    async fn own_claim(&self) -> Result<Claim> {
        let (pid, disks) = (self.process.pid, self.disks.clone());
        // All VMs ask under one name, so that storage that hangs takes only one thread.
        let turn = self.vms.supervisor().config.state_dir.join("own-disks");
        let look = move |_: &Path| written_images(pid, &disks);
        let mut files = Vec::new();
        for (path, mark) in self.vms.storage().ask(&turn, look).await? {
            // Each report looks at these files, and must not wait for shared storage.
            if self.vms.disk_kind(&path).await?.0 == DiskKind::Local {
                files.push((path, mark));
            }
        }
        Ok(Claim { files, ids: vec![own_disks(&self.name)] })
    }

    async fn check(&self, own: Option<Claim>) -> Result<()> {
        let at = Instant::now();
        let arrived = self.arrived()?;
        let mut claims = Vec::from_iter(own);
        for lineage in &arrived {
            if let Some(attached) = self.attached(&lineage.attachment.disk).await?
                && attached.is(lineage)
            {
                let files = vec![(attached.attachment.path, lineage.mark)];
                claims.push(Claim { files, ids: lineage.ancestors.clone() });
            }
        }
        let proof = Proof { process: self.process.clone(), claims, at };
        self.vms.supervisor().left_images.proofs.lock().insert(self.name.clone(), proof);
        Ok(())
    }

    fn arrived(&self) -> Result<Vec<Lineage>> {
        Ok(ARRIVED.at(&self.dir).read()?.unwrap_or_default())
    }

    /// None if this QEMU has ended, or has no such disk.
    async fn attached(&self, disk: &str) -> Result<Option<Attached>> {
        let looked = timeout(CHECKED_WITHIN, self.drives.find(disk)).await;
        // Afterwards, so that libvirt has described no later QEMU.
        if QemuProcess::find(&self.process)?.is_none_or(|it| it.has_ended()) {
            return Ok(None);
        }
        let drive = looked.context("QEMU, libvirt or storage does not answer")??;
        Ok(drive.map(|Drive { index, path, about }| {
            let process = self.process.clone();
            let attachment = Attachment { process, disk: disk.to_owned(), index, path };
            Attached { attachment, about }
        }))
    }

    pub fn report(&self, why: &anyhow::Error) {
        let why = format!("cannot prove that its disks continue their old images: {why:#}");
        Fallback::LeftImageStays.report(&self.name, why);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disks::left::tests::left;

    #[test]
    fn a_disk_that_was_replaced_or_removed_has_lost_its_name() {
        let temp = tempfile::tempdir().unwrap();
        let Record { path, mark, .. } = left(temp.path().join("a"));
        ensure_named(mark, &path).unwrap();
        fs::rename(left(temp.path().join("backup")).path, &path).unwrap();
        assert!(ensure_named(mark, &path).is_err());
        fs::remove_file(&path).unwrap();
        assert!(ensure_named(mark, &path).is_err());
    }

    #[test]
    fn the_images_of_a_process_count_only_while_they_have_their_names() {
        use std::process::{Command, Stdio};

        for (script, is_named) in
            [("true", true), ("rm a", false), ("mv a b", false), ("cp a b; mv b a", false)]
        {
            let temp = tempfile::tempdir().unwrap();
            let disks = [temp.path().join("a")];
            // It has the file as its output, until its input is closed.
            let mut qemu = Command::new("cat");
            qemu.stdin(Stdio::piped()).stdout(fs::File::create(&disks[0]).unwrap());
            let mut qemu = qemu.spawn().unwrap();
            let mut shell = Command::new("sh");
            assert!(shell.args(["-ec", script]).current_dir(&temp).status().unwrap().success());
            let found = written_images(qemu.id(), &disks);
            qemu.wait().unwrap();
            assert_eq!(found.ok().map(|all| all.len()), is_named.then_some(1), "{script}");
        }
    }

    #[test]
    fn only_a_disk_that_stayed_attached_passes_its_ancestors_on() {
        let temp = tempfile::tempdir().unwrap();
        let offered = [Record { id: Some(3), ..left(temp.path().join("a")) }];
        let path = offered[0].path.clone();
        let process = ProcessId { pid: 7, start_time: 1, boot_id: String::new() };
        let attachment =
            Attachment { process, disk: "vda".into(), index: "1".into(), path: path.clone() };
        let arrived = [Lineage { attachment, mark: offered[0].mark, ancestors: vec![2, 1] }];
        let after = |change: fn(&mut Attachment)| {
            let mut attachment = arrived[0].attachment.clone();
            change(&mut attachment);
            let attached = Attached { attachment, about: fs::metadata(&path).unwrap() };
            attached.ancestors_of_copy(&arrived, &offered)
        };
        assert_eq!(after(|_| {}), [3, 2, 1]);
        assert_eq!(after(|it| it.process.start_time = 2), [3], "started again");
        assert_eq!(after(|it| it.index = "2".into()), [3], "attached again");
        fs::rename(left(temp.path().join("backup")).path, &path).unwrap();
        assert!(after(|_| {}).is_empty(), "its next start would be from the backup");
    }
}
