//! Marks on shared storage which say that a domain has got other disks (decision 159). An agent that
//! reaches no coordinator cannot save the new definition, but the host of a restart finds its mark.
//!
//! **Invariant:** while the coordinator may have a definition with other disks than the domain has,
//! each shared image of that definition has a mark which lists the domain's present disks.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::future::join_all;
use parking_lot::Mutex;
use rackferry_libvirt::disks::{Source, drives, remotes};
use rackferry_proto::v1::{Definition, DiskUsage};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::{Outdated, Recovery};
use crate::host::files::{look_again, names_in};
use crate::host::note::{Note, NoteFile, kinds};
use crate::host::storage::folder::{self, Suffix};
use crate::host::storage::users::{is_denied, permitted};
use crate::host::storage::{Storage, disk_identity, image, lock};
use crate::metrics::Fallback;
use crate::migration::inputs::Input;
use crate::vm::{Role, Vm, VmManager};

const SAVED: Note<SavedDisks> = Note::json(&kinds::SAVED_DISKS);
const TRIED_AGAIN: Duration = Duration::from_secs(2);
/// Storage that hangs holds up the end of the agent for no longer.
const MARKED_WITHIN: Duration = Duration::from_secs(5);
/// This is no list of disks, so it stops every restart until the next agent has replaced it.
const UNWATCHED: &str = "unknown: its agent was stopped while it reached no coordinator\n";
/// Nor is this a list of disks.
const HELD_AS_BASE: &str =
    "unknown: a restart has found this image locked as the base of a snapshot\n";
/// Whoever can write to the storage can make a mark of any size.
const MARK_BYTES: u64 = 1 << 20;

/// The disks of the definitions that the coordinator may have of a domain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedDisks {
    /// Their [`list`]; none if those definitions differ in it.
    list: Option<String>,
    /// The files on shared storage that a restart by one of them would write to.
    images: BTreeSet<PathBuf>,
    /// Their [`settings`]; none if those definitions differ in them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    settings: Option<String>,
}

/// A definition with which the agent has answered the coordinator.
#[derive(Debug)]
pub struct Answer {
    pub disks: SavedDisks,
    /// The coordinator has shown that it has this one. Otherwise the answer may yet be lost.
    pub is_held: bool,
}

impl SavedDisks {
    /// None for a VM that is no domain.
    pub fn of(definition: &Definition) -> Result<Option<Self>> {
        if definition.xml.is_empty() {
            return Ok(None);
        }
        let images = definition.disks.iter().filter(|disk| {
            disk.usage() == DiskUsage::Written && !disk.device && disk_identity::is_shared(disk)
        });
        let images = images.map(|disk| PathBuf::from(&disk.path)).collect();
        let settings = Some(settings(definition));
        Ok(Some(Self { list: Some(list(&definition.xml)?), images, settings }))
    }

    fn after(before: Option<Self>, Answer { disks, is_held }: &Answer) -> Self {
        match before.filter(|_| !is_held) {
            None => disks.clone(),
            Some(before) => Self {
                list: before.list.filter(|it| Some(it) == disks.list.as_ref()),
                images: &before.images | &disks.images,
                settings: before.settings.filter(|it| Some(it) == disks.settings.as_ref()),
            },
        }
    }
}

/// A digest of all in a definition that an operator sets.
fn settings(Definition { xml, autostart, transient, .. }: &Definition) -> String {
    blake3::hash(format!("{autostart} {transient} {xml}").as_bytes()).to_string()
}

/// Whether each definition that the coordinator may have of a domain has the settings of this one.
/// None if this host has noted none.
///
/// # Errors
/// The note cannot be read.
pub async fn is_saved(
    vms: &VmManager,
    name: &str,
    definition: &Definition,
) -> Result<Option<bool>> {
    let note = SAVED.of(&vms.supervisor().config.state_dir, name);
    let saved = spawn_blocking(move || note.read()).await??;
    Ok(saved.map(|it| it.settings == Some(settings(definition))))
}

/// The disks that a domain writes to, one in a line.
fn list(xml: &str) -> Result<String> {
    let drives = drives(xml)?.into_iter().filter(|it| !it.readonly).map(|it| match it.source {
        Source::Path(path) => format!("{} ({})\n", it.name, path.display()),
        Source::Volume(volume) => format!("{} ({volume})\n", it.name),
    });
    let remotes = remotes(xml)?.into_iter().filter(|it| it.is_written).map(|it| format!("{it}\n"));
    Ok(BTreeSet::from_iter(drives.chain(remotes)).into_iter().collect())
}

/// The domains whose marks are to be looked at.
#[derive(Debug, Default)]
pub struct Due {
    all: Mutex<BTreeMap<String, Work>>,
    added: Notify,
}

#[derive(Debug, Default)]
struct Work {
    /// libvirt has written the domain's files.
    has_changed: bool,
    answers: Vec<Answer>,
    has_failed: bool,
}

impl Work {
    /// The coordinator has shown that it has the definition with which the agent answered last.
    fn is_held(&self) -> bool {
        self.answers.last().is_some_and(|it| it.is_held)
    }
}

impl Due {
    /// Without an answer, the domain may have changed.
    pub fn add(&self, vm: &str, answer: Option<Answer>) {
        let mut all = self.all.lock();
        let work = all.entry(vm.to_owned()).or_default();
        work.has_changed |= answer.is_none();
        work.answers.extend(answer);
        self.added.notify_one();
    }

    /// Puts work back before that which has come since.
    fn repeat(&self, vm: String, mut failed: Work) {
        let mut all = self.all.lock();
        failed.answers.extend(all.remove(&vm).into_iter().flat_map(|newer| newer.answers));
        // An answer that the coordinator holds outdates the earlier ones.
        failed.answers.drain(..failed.answers.iter().rposition(|it| it.is_held).unwrap_or(0));
        all.insert(vm, Work { has_changed: true, has_failed: true, ..failed });
    }
}

/// Keeps the invariant. Never ends.
pub async fn keep(recovery: &Recovery) {
    let running = |name: &str| recovery.vms.get(name).ok().filter(|vm| !vm.is_dead());
    // The coordinator has shown that it has these definitions since their domains began to run here.
    let mut answered = BTreeSet::<String>::new();
    loop {
        answered.retain(|name| running(name).is_some());
        let all = std::mem::take(&mut *recovery.marks.all.lock());
        for (name, work) in all {
            let Some(vm) = running(&name) else { continue };
            let is_first = work.is_held() && !answered.contains(&name);
            match update(recovery, &vm, &work, is_first).await {
                Ok(()) if is_first => _ = answered.insert(name),
                Err(error) if running(&name).is_some() => {
                    if !work.has_failed && !error.is::<Unread>() {
                        Fallback::ChangeNotMarked.report(&name, format!("{error:#}"));
                    }
                    recovery.marks.repeat(name, work);
                }
                Ok(()) | Err(_) => {}
            }
        }
        tokio::select! {
            () = recovery.marks.added.notified() => {}
            () = sleep(TRIED_AGAIN) => {}
        }
    }
}

/// Precedes the end of an agent that cannot tell a coordinator that its domains run on. Cancel safe.
pub async fn mark_unwatched(Recovery { vms, .. }: &Recovery) {
    let mut all = vms.all();
    // The next agent looks at no marks of a pair.
    all.retain(|vm| !vm.is_dead() && !vms.is_paired(vm.name()));
    let each = all.into_iter().map(|vm| async move {
        let mark = async {
            for image in saved_disks(vms, &vm).await?.map(|it| it.images).unwrap_or_default() {
                set(vms.storage(), vm.name(), &image, Some(UNWATCHED.to_owned())).await?;
            }
            anyhow::Ok(())
        };
        if let Err(error) =
            timeout(MARKED_WITHIN, mark).await.context("its storage hangs").flatten()
        {
            Fallback::ChangeNotMarked.report(vm.name(), format!("{error:#}"));
        }
    });
    join_all(each).await;
}

/// The folder of a VM is made anew at each start, which the coordinator may not hear of.
fn note_of(vms: &VmManager, vm: &Vm) -> NoteFile<SavedDisks> {
    SAVED.of(&vms.supervisor().config.state_dir, vm.name())
}

async fn saved_disks(vms: &VmManager, vm: &Vm) -> Result<Option<SavedDisks>> {
    let note = note_of(vms, vm);
    Ok(spawn_blocking(move || note.read()).await??)
}

/// Nobody changes a domain while libvirt is down, and the agent reports that elsewhere.
#[derive(Debug, thiserror::Error)]
#[error("libvirt does not answer")]
struct Unread;

/// The first answer that the coordinator holds counts as new, because the note may be of an earlier
/// run on this host, and other hosts may have left marks since.
async fn update(recovery: &Recovery, vm: &Vm, work: &Work, is_first: bool) -> Result<()> {
    if vm.status().standing.role == Role::Incoming {
        // The note is of an earlier stay, and the source still answers for the marks.
        note_of(&recovery.vms, vm).discard().await?;
        return Ok(());
    }
    let before = saved_disks(&recovery.vms, vm).await?;
    let answers = work.answers.iter();
    let now = answers.fold(before.clone(), |known, it| Some(SavedDisks::after(known, it)));
    // The coordinator has not asked this host for the domain yet.
    let Some(now) = now else { return Ok(()) };
    let is_new = is_first || before.as_ref() != Some(&now);
    if !is_new && !work.has_changed {
        return Ok(());
    }
    let images = before.map_or_else(|| now.images.clone(), |it| &it.images | &now.images);
    if !images.is_empty() {
        let xml = recovery.backends.of(vm.spec()).xml(vm).await.context(Unread)?;
        let Some(xml) = xml else { return Ok(()) };
        let present = Some(list(&xml)?).filter(|it| Some(it) != now.list.as_ref());
        for image in images {
            let present = present.clone().filter(|_| now.images.contains(&image));
            set(recovery.vms.storage(), vm.name(), &image, present).await?;
        }
        // The marks of a former host are needed for as long as the coordinator may have its disks.
        if is_new && work.is_held() && present.is_none() {
            for image in &now.images {
                sweep(recovery.vms.storage(), vm.name(), image).await?;
            }
        }
    }
    if is_new {
        note_of(&recovery.vms, vm).save(&now).await?;
        if !work.is_held() {
            // The next question shows that the answer has arrived, which removes the marks.
            recovery.inputs.send(Input::Redefined(vec![vm.name().to_owned()])).await;
        }
    }
    Ok(())
}

/// A mark lies beside the file itself, because a link to it may be in a folder of one host alone.
async fn mark_of(storage: &Storage, vm: &str, image: &Path) -> Result<PathBuf> {
    let real = storage.real(image).await.with_context(|| image.display().to_string())?;
    Ok(Suffix::Changed.numbered(real.as_deref().unwrap_or(image), vm))
}

/// Gives an image a mark with this list, or none.
async fn set(storage: &Storage, vm: &str, image: &Path, list: Option<String>) -> Result<()> {
    let mark = mark_of(storage, vm, image).await?;
    let replace = move |mark: &Path| {
        if read(mark)? == list {
            return Ok(());
        }
        permitted(|| {
            let (folder, name) = folder::of(mark)?;
            folder::unlink(&folder, name)?;
            if let Some(list) = &list {
                let mut file = folder::create(&folder, name)?;
                file.write_all(list.as_bytes())?;
                file.sync_all()?;
            }
            folder.sync_all()
        })
    };
    storage.ask(&mark, replace).await.with_context(|| mark.display().to_string())
}

/// Removes all marks of a domain from the folder of an image. A former host may have left one beside
/// an image that the domain no longer has.
async fn sweep(storage: &Storage, vm: &str, image: &Path) -> Result<()> {
    let (mark, end) = (mark_of(storage, vm, image).await?, format!("{}{vm}", Suffix::Changed));
    let remove = move |mark: &Path| {
        let place = mark.parent().unwrap_or(mark);
        let names = permitted(|| names_in(place));
        // No agent can have made a mark in a folder that it may not open.
        if is_denied(&names) {
            return Ok(());
        }
        for name in names?.iter().filter(|name| name.ends_with(&end)) {
            permitted(|| folder::unlink(&folder::of(mark)?.0, name.as_ref()))?;
        }
        Ok(())
    };
    storage.ask(&mark, remove).await.with_context(|| mark.display().to_string())
}

/// Blocks.
fn read(mark: &Path) -> io::Result<Option<String>> {
    let look = || {
        // Most images have no mark, and this needs no right to list their folder.
        match std::fs::symlink_metadata(mark) {
            Err(it) if matches!(it.kind(), ErrorKind::NotFound | ErrorKind::InvalidFilename) => {
                return Ok(None);
            }
            found => found?,
        };
        let (folder, name) = folder::of(mark)?;
        let Some(file) = folder::open(&folder, name)? else { return Ok(None) };
        let mut bytes = Vec::new();
        file.take(MARK_BYTES).read_to_end(&mut bytes)?;
        Ok(Some(String::from_utf8_lossy(&bytes).into_owned()))
    };
    permitted(|| look_again(look))
}

/// Refuses a boot by the definition `xml` if its dead host has one of these shared `images` locked as
/// the base of a snapshot (decision 189). That lock ends with the host's lease, so a mark takes its place.
///
/// # Errors
/// [`Outdated`], or storage that fails.
pub async fn refuse_bases(
    storage: &Storage,
    vm: &str,
    xml: &str,
    images: &[PathBuf],
) -> Result<()> {
    if xml.is_empty() || images.is_empty() {
        return Ok(());
    }
    // A transient disk is always the base of an overlay, which ends with its domain.
    let drives = drives(xml)?;
    let is_transient = |path: &Path| {
        drives.iter().any(|it| it.is_transient && it.source == Source::Path(path.to_owned()))
    };
    // The comparison of disks reports an image that does not open.
    let is_base =
        |path: &Path| image::open(path).map_or(Ok(false), |it| lock::is_held_as_base(&it));
    for path in images.iter().filter(|path| !is_transient(path)) {
        let shown = path.display().to_string();
        if storage.ask(path, is_base).await.with_context(|| shown.clone())? {
            set(storage, vm, path, Some(HELD_AS_BASE.to_owned())).await?;
            let mark = mark_of(storage, vm, path).await?.display().to_string();
            bail!(Outdated(format!(
                "{shown} is locked as the base of a snapshot is; if the VM has got one, start it on \
                 that by hand, else end the program that reads the image, delete {mark}, and recover \
                 again"
            )));
        }
    }
    Ok(())
}

/// Precedes a boot by the definition `xml`, which writes to these shared `images`.
///
/// # Errors
/// [`Outdated`], or storage that fails.
pub async fn refuse(storage: &Storage, vm: &str, xml: &str, images: &[PathBuf]) -> Result<()> {
    if xml.is_empty() {
        return Ok(());
    }
    for image in images {
        let mark = mark_of(storage, vm, image).await?;
        let shown = mark.display().to_string();
        let found = storage.ask(&mark, read).await.with_context(|| shown.clone())?;
        let why = format!(
            "it may have other disks than its saved definition, as {shown} shows; if so, start it \
             on those by hand, else delete that file, and recover again"
        );
        ensure!(found.is_none() || found == Some(list(xml)?), Outdated(why));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command, Stdio};

    use super::*;
    use crate::vm::manager::tests::open_in;

    fn xml(disks: &[&str]) -> String {
        let disk =
            |(at, file)| format!("<disk><source file='{file}'/><target dev='vd{at}'/></disk>");
        let disks: String = disks.iter().enumerate().map(disk).collect();
        format!("<domain><devices>{disks}</devices></domain>")
    }

    #[tokio::test]
    async fn a_mark_with_other_disks_stops_the_restart_of_its_domain_alone() {
        let temp = tempfile::tempdir().unwrap();
        let vms = open_in(temp.path()).await;
        let images = [temp.path().join("disk")];
        let saved = xml(&["/a"]);
        for (case, present, is_refused) in [
            ("a distant snapshot", Some(xml(&["/far/b"])), true),
            ("an attached disk", Some(xml(&["/a", "/b"])), true),
            ("a change that was saved after all", Some(saved.clone()), false),
            ("another snapshot", Some(xml(&["/far/c"])), true),
            ("the mark is removed", None, false),
        ] {
            let present = present.map(|it| list(&it).unwrap());
            set(vms.storage(), "db", &images[0], present).await.unwrap();
            let found = refuse(vms.storage(), "db", &saved, &images).await;
            assert_eq!(
                found.err().map(|it| it.is::<Outdated>()),
                is_refused.then_some(true),
                "{case}"
            );
            refuse(vms.storage(), "web", &saved, &images).await.unwrap();
        }
    }

    /// Has a tool of QEMU hold the locks of an image, and of its bases, until it is waited for.
    fn hold(image: &Path) -> Child {
        let mut tool = Command::new("qemu-io");
        let mut tool =
            tool.arg(image).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        // Its prompt shows that it has opened them.
        tool.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        tool
    }

    #[tokio::test]
    async fn the_lock_of_a_base_stops_a_restart_also_after_it_has_ended() {
        let temp = tempfile::tempdir().unwrap();
        let vms = open_in(temp.path()).await;
        let [disk, far] = ["disk", "far"].map(|it| temp.path().join(it));
        let script = "qemu-img create -q -f qcow2 disk 1M
                      qemu-img create -q -f qcow2 -F qcow2 -b disk far";
        let made = Command::new("sh").args(["-ec", script]).current_dir(temp.path()).status();
        assert!(made.unwrap().success());
        let (saved, images) = (xml(&["/a"]), [disk.clone()]);
        for (top, is_refused) in [(disk, None), (far, Some(true))] {
            let mut qemu = hold(&top);
            let locked = refuse_bases(vms.storage(), "db", &saved, &images).await;
            qemu.wait().unwrap();
            let later = refuse(vms.storage(), "db", &saved, &images).await;
            let found = [locked, later].map(|it| it.err().map(|it| it.is::<Outdated>()));
            assert_eq!(found, [is_refused; 2], "{}", top.display());
        }
    }

    #[tokio::test]
    async fn only_the_transient_disk_itself_may_be_locked_as_a_base() {
        let temp = tempfile::tempdir().unwrap();
        let vms = open_in(temp.path()).await;
        let images = [temp.path().join("disk")];
        let script = "qemu-img create -q -f qcow2 disk 1M
                      qemu-img create -q -f qcow2 -F qcow2 -b disk far";
        let made = Command::new("sh").args(["-ec", script]).current_dir(temp.path()).status();
        assert!(made.unwrap().success());
        let mut qemu = hold(&temp.path().join("far"));
        let disk = images[0].to_str().unwrap();
        for (disks, is_refused) in [([disk, "/a"], None), (["/a", disk], Some(true))] {
            let saved = xml(&disks).replacen("</disk>", "<transient/></disk>", 1);
            let found = refuse_bases(vms.storage(), "db", &saved, &images).await;
            assert_eq!(found.err().map(|it| it.is::<Outdated>()), is_refused, "{saved}");
        }
        qemu.wait().unwrap();
    }

    #[tokio::test]
    async fn a_mark_is_found_by_a_host_that_has_its_own_link_to_the_image() {
        let temp = tempfile::tempdir().unwrap();
        let vms = open_in(temp.path()).await;
        let [image, here, there] = ["image", "here", "there"].map(|it| temp.path().join(it));
        std::fs::write(&image, "").unwrap();
        for link in [&here, &there] {
            std::os::unix::fs::symlink(&image, link).unwrap();
        }
        set(vms.storage(), "db", &here, Some(UNWATCHED.to_owned())).await.unwrap();
        let found = refuse(vms.storage(), "db", &xml(&["/a"]), &[there]).await;
        assert!(found.unwrap_err().is::<Outdated>());
    }

    #[tokio::test]
    async fn a_sweep_removes_the_marks_of_one_domain_beside_any_image() {
        let temp = tempfile::tempdir().unwrap();
        let vms = open_in(temp.path()).await;
        let place = temp.path().join("shared");
        std::fs::create_dir(&place).unwrap();
        for name in ["disk", "night.rackferry-changed-db", "night.rackferry-changed-old-db"] {
            std::fs::write(place.join(name), "").unwrap();
        }
        sweep(vms.storage(), "db", &place.join("disk")).await.unwrap();
        let left = BTreeSet::from_iter(names_in(&place).unwrap());
        assert_eq!(Vec::from_iter(left), ["disk", "night.rackferry-changed-old-db"]);
    }

    #[test]
    fn the_old_disks_count_until_the_coordinator_has_shown_the_new_ones() {
        let on = |image: &str| SavedDisks {
            list: Some(image.into()),
            images: [image.into()].into(),
            settings: Some(image.into()),
        };
        let after = |before, image, is_held| {
            SavedDisks::after(before, &Answer { disks: on(image), is_held })
        };
        assert_eq!(after(None, "a", false), on("a"));
        assert_eq!(after(Some(on("a")), "a", false), on("a"));
        let both = after(Some(on("a")), "b", false);
        let images = ["a".into(), "b".into()].into();
        assert_eq!(both, SavedDisks { list: None, images, settings: None });
        assert_eq!(after(Some(both.clone()), "a", false), both);
        assert_eq!(after(Some(both), "b", true), on("b"));
    }
}
