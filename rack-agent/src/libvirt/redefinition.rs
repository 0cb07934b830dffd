//! Changes a definition without losing what somebody else defines at the same time (decision 192).
//!
//! libvirt has no call that replaces a definition only if it is unchanged. But it renames a new file
//! into place for each change, before it answers. So the kernel can tell of every version.

use std::fs::{self, File};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{io, thread};

use anyhow::{Context, Result};
use rackferry_agent_core::redefinition::{Version, overwritten};
use rackferry_libvirt::client::Client;
use rackferry_libvirt::status::is_taking_snapshot;
use rackferry_libvirt::wire::{Domain, call};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, Reader, WatchFlags};
use rustix::io::{Errno, ioctl_fionread};
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tracing::info;

use super::definitions::file_of_libvirt;
use super::{bar, saved_xml, status_file};
use crate::host::files::unless_missing;
use crate::metrics::Fallback;
use crate::vm::state_dir::sync_dir;

/// Bytes of events that are read at a time; one with a name takes at most 272.
const EVENTS: usize = 1024;
/// libvirt completes the call of a step that was cancelled, and has done so within this.
const COMPLETED_WITHIN: Duration = Duration::from_secs(2);
/// If a step is cancelled after so long, libvirt hangs, and may complete its call at any time.
const HANGS_AFTER: Duration = Duration::from_secs(5);
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// Defines a domain with another bar, or without one. `name` is that of its VM.
pub(super) async fn redefine(
    client: &Client,
    state_dir: &Path,
    name: &str,
    domain: &Domain,
    change: impl FnOnce(&str) -> String,
) -> Result<()> {
    // A long wait within the step would be reported as a hang, if its caller gave up.
    if has_snapshot_job(domain)? {
        info!(vm = name, "libvirt is taking a snapshot of it, so its bar changes after that");
        after_snapshot(client, domain).await?;
    }
    let step = async {
        let xml = after_snapshot(client, domain).await?;
        client.call(call::define(&change(&xml))).await.map(drop).context("cannot define it")
    };
    keeping_changes(state_dir, name, domain, step).await
}

/// Reads a definition once no snapshot is being taken. libvirt would add that snapshot to the
/// definition that we replace, so the domain would next start from the image below it.
async fn after_snapshot(client: &Client, domain: &Domain) -> Result<String> {
    loop {
        let mut was_taken = has_snapshot_job(domain)?;
        let xml = client.call(call::definition(domain)).await?;
        was_taken |= has_snapshot_job(domain)?;
        if !was_taken {
            return Ok(xml);
        }
        sleep(LOOK_AGAIN).await;
    }
}

fn has_snapshot_job(domain: &Domain) -> io::Result<bool> {
    let status = unless_missing(fs::read_to_string(status_file(domain)))?;
    Ok(status.is_some_and(|status| is_taking_snapshot(&status)))
}

/// Does a step that reads a definition, and then replaces or removes it. A change that the step has
/// overwritten is saved, and `doctor` names it. Each change is saved as soon as it is seen, because
/// the agent may be killed before it knows whether the step has overwritten that one. libvirt
/// completes the step even then, so a note stays unless the watch has seen its end (decision 208).
pub(super) async fn keeping_changes(
    state_dir: &Path,
    name: &str,
    domain: &Domain,
    step: impl Future<Output = Result<()>>,
) -> Result<()> {
    watching(file_of_libvirt(domain), state_dir, name, step).await
}

async fn watching(
    file: PathBuf,
    state_dir: &Path,
    name: &str,
    step: impl Future<Output = Result<()>>,
) -> Result<()> {
    let note = saved_xml::note_of_step(state_dir, name);
    let noted = note.write(&());
    let watch = Watch::start(file, state_dir, name);
    let (ended, end) = oneshot::channel::<()>();
    let (state_dir, vm, began) = (state_dir.to_owned(), name.to_owned(), Instant::now());
    // This task outlives a step that is cancelled.
    let kept = tokio::spawn(async move {
        let is_cancelled = end.await.is_err();
        let hangs = is_cancelled && began.elapsed() >= HANGS_AFTER;
        if is_cancelled {
            sleep(COMPLETED_WITHIN).await;
        }
        let kept = async {
            let unwatched = match watch {
                Ok(watch) => watch.settle(&state_dir, &vm).await.map(|()| None)?,
                Err(error) => Some(error),
            };
            if !hangs && note.remove()? {
                // A power cut after an evacuation must not bring the note back.
                spawn_blocking(move || note.path().parent().map_or(Ok(()), sync_dir)).await??;
            }
            noted?;
            unwatched.map_or(anyhow::Ok(()), Err)
        };
        if let Err(error) = kept.await {
            Fallback::DefinitionNotCompared.report(&vm, format!("{error:#}"));
        }
    });
    let done = step.await;
    // The step is done, so its caller must go on.
    if ended.send(()).is_err() || kept.await.is_err() {
        Fallback::DefinitionNotCompared.report(name, "its watch has failed");
    }
    done
}

/// None if the domain is not defined.
fn read(path: &Path) -> io::Result<Option<Version>> {
    let Some(file) = unless_missing(File::open(path))? else { return Ok(None) };
    let about = file.metadata()?;
    let xml = bar::set(&io::read_to_string(file)?, false);
    Ok(Some(Version { id: (about.ino(), about.modified()?), xml }))
}

/// What a file was when the watch began, just after each of its replacements, and at the end.
type Versions = Vec<Option<Version>>;

/// What a watch has seen, and the changes for which it has made a file.
type Seen = (Versions, Vec<String>);

/// A thread that reads each version of a definition and saves each change, until this is dropped.
struct Watch {
    end: End,
    versions: oneshot::Receiver<io::Result<Seen>>,
}

/// Tells a watch's thread to end, by removing a second watch that sees nothing. The first one must
/// outlast the thread's looks, or a late look could find a version that has no event. The thread
/// closes the descriptor after it has answered, because the kernel takes milliseconds for that.
struct End(Weak<OwnedFd>, i32);

impl Drop for End {
    fn drop(&mut self) {
        if let Some(events) = self.0.upgrade() {
            // This fails only for a watch that has ended, and that has told the thread too.
            let _ended = inotify::remove_watch(&*events, self.1);
        }
    }
}

impl Watch {
    fn start(path: PathBuf, state_dir: &Path, vm: &str) -> Result<Self> {
        let (state_dir, vm) = (state_dir.to_owned(), vm.to_owned());
        let (folder, name) = path.parent().zip(path.file_name()).context("it has no folder")?;
        let events = Arc::new(inotify::init(CreateFlags::CLOEXEC).context("cannot watch it")?);
        // The kernel merges equal events that follow each other. Those of the old names part them.
        let renames = WatchFlags::MOVED_FROM | WatchFlags::MOVED_TO;
        inotify::add_watch(&*events, folder, renames)?;
        let number = inotify::add_watch(&*events, "/", WatchFlags::DELETE_SELF)?;
        let (end, name) = (End(Arc::downgrade(&events), number), name.to_owned());
        let first = read(&path)?;
        let (sender, versions) = oneshot::channel();
        let follow = move |events: &OwnedFd| {
            let original = first.as_ref().map(|it| it.xml.clone());
            let (mut versions, mut saved) = (vec![first], Vec::new());
            let mut buffer = [MaybeUninit::uninit(); EVENTS];
            let mut reader = Reader::new(events, &mut buffer);
            let mut is_ending = false;
            loop {
                let event = match reader.next() {
                    Err(Errno::INTR) => continue,
                    event => event?,
                };
                is_ending |= event.events().contains(ReadFlags::IGNORED);
                if event.file_name().map(|it| it.to_bytes()) == Some(name.as_bytes()) {
                    let version = read(&path)?;
                    let xml = version.as_ref().map(|it| &it.xml);
                    if let Some(xml) = xml.filter(|xml| original.as_ref() != Some(*xml)) {
                        let file = saved_xml::file_of_change(&state_dir, &vm, xml);
                        // If this fails, `settle` saves a lost change again, and reports its error.
                        if !file.exists() && file.write(xml).is_ok() {
                            saved.push(xml.clone());
                        }
                    }
                    versions.push(version);
                }
                if is_ending && reader.is_buffer_empty() && ioctl_fionread(events)? == 0 {
                    versions.push(read(&path)?);
                    return io::Result::Ok((versions, saved));
                }
            }
        };
        thread::Builder::new().name("definition".to_owned()).spawn(move || {
            // The step may have been cancelled.
            let _unheard = sender.send(follow(&events));
        })?;
        Ok(Self { end, versions })
    }

    /// Ends the watch, and keeps only the changes that were overwritten.
    async fn settle(self, state_dir: &Path, name: &str) -> Result<()> {
        let Self { end, versions } = self;
        drop(end);
        let (versions, saved) = versions.await??;
        let lost = overwritten(&versions);
        for xml in &lost {
            saved_xml::keep_change(state_dir, name, xml).await?;
        }
        for xml in saved.iter().filter(|xml| !lost.contains(xml)) {
            saved_xml::file_of_change(state_dir, name, xml).remove()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rackferry_agent_core::redefinition::UNREAD;

    use super::*;

    const OLD: &str = "<domain>\n</domain>\n";
    const NEW: &str = "<domain><title/>\n</domain>\n";

    fn define(folder: &Path, name: &str, xml: &str) {
        let new = folder.join("new");
        fs::write(&new, xml).unwrap();
        fs::rename(new, folder.join(name)).unwrap();
    }

    fn saved(state_dir: &Path) -> Vec<String> {
        saved_xml::LAST.read_all(state_dir).unwrap().into_iter().map(|(_, xml)| xml).collect()
    }

    #[tokio::test]
    async fn a_watch_misses_no_change_of_its_file() {
        let temp = tempfile::tempdir().unwrap();
        let folder = temp.path();
        define(folder, "web.xml", OLD);
        for changed in ["db.xml", "web.xml"] {
            let watch = Watch::start(folder.join("web.xml"), folder, "web").unwrap();
            define(folder, changed, NEW);
            define(folder, "web.xml", &bar::set_moved(OLD));
            watch.settle(folder, "web").await.unwrap();
            let lost = saved(folder);
            match changed {
                "web.xml" => assert!(lost == [NEW] || lost == [UNREAD], "{lost:?}"),
                _ => assert!(lost.is_empty(), "{lost:?}"),
            }
        }
    }

    /// The end of a runtime ends its tasks as a kill does.
    #[test]
    fn only_a_step_whose_end_nobody_has_seen_is_reported() {
        let temp = tempfile::tempdir().unwrap();
        let (folder, file) = (temp.path(), temp.path().join("web.xml"));
        define(folder, "web.xml", OLD);
        let run = |ends: bool| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(async {
                let step = async { if ends { Ok(()) } else { std::future::pending().await } };
                let watched = watching(file.clone(), folder, "web", step);
                if ends {
                    watched.await.unwrap();
                } else {
                    assert!(futures::FutureExt::now_or_never(watched).is_none());
                }
            });
            saved_xml::late_changes(folder).unwrap().len()
        };
        assert_eq!([true, false, true].map(run), [0, 1, 1]);
    }

    #[tokio::test]
    async fn a_change_is_saved_before_its_step_ends_and_goes_if_libvirt_still_has_it() {
        let temp = tempfile::tempdir().unwrap();
        let folder = temp.path();
        define(folder, "web.xml", OLD);
        let watch = Watch::start(folder.join("web.xml"), folder, "web").unwrap();
        define(folder, "web.xml", NEW);
        let is_saved = async {
            while saved(folder) != [NEW] {
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(std::time::Duration::from_secs(60), is_saved).await.unwrap();
        watch.settle(folder, "web").await.unwrap();
        assert_eq!(saved(folder), [""; 0]);
    }
}
