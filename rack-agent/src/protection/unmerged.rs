//! Stale images that may have confirmed writes which their VMs lack. Only an operator deletes them,
//! and `doctor` names them until then. Their notes are `unmerged/PAIR.json` in the state directory.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use rackferry_model::control::HostProblem;
use rackferry_model::{ProblemCode, VmName};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use super::session::Session;
use crate::host::files::{names_in, read_json, unless_missing, with_suffix};
use crate::host::storage::real;
use crate::host::storage::shared::{OF_PRIMARY, UNMERGED};
use crate::host::storage::users::permitted;
use crate::metrics::Fallback;
use crate::spec::VmSpec;
use crate::vm::write_durably;

const FOLDER: &str = "unmerged";

#[derive(Serialize, Deserialize)]
struct Note {
    vm: VmName,
    images: Vec<PathBuf>,
}

/// Comes before the images get these names.
pub async fn note(session: &Session, images: Vec<PathBuf>) {
    if images.is_empty() {
        return;
    }
    let folder = session.context.vms.supervisor().config.state_dir.join(FOLDER);
    let (file, note) = (format!("{}.json", session.id.0), Note { vm: session.vm.clone(), images });
    let write = move || {
        fs::create_dir_all(&folder)?;
        anyhow::Ok(write_durably(&folder, &file, &serde_json::to_vec(&note)?)?)
    };
    // A full disk must not hold up a failover, and the images are kept anyway.
    if let Err(error) = spawn_blocking(write).await.unwrap_or_else(|error| Err(error.into())) {
        Fallback::CopyNotNoted.report(session.vm.as_str(), format!("{error:#}"));
    }
}

/// Also removes the notes of images that are gone, unless their VM `is_paired`, so that they may yet
/// come. Blocks.
pub fn problems(
    state_dir: &Path,
    is_paired: impl Fn(&str) -> bool,
) -> io::Result<Vec<HostProblem>> {
    let folder = state_dir.join(FOLDER);
    let mut problems = Vec::new();
    for file in names_in(&folder)?.into_iter().filter(|file| file.ends_with(".json")) {
        let Some(Note { vm, images }) = read_json(&folder.join(&file))? else { continue };
        let mut is_over = !is_paired(vm.as_str());
        for image in images {
            let Some(kept) = inode(&image)? else {
                // Its storage may not be mounted yet.
                is_over &= image
                    .parent()
                    .is_some_and(|it| fs::read_dir(it).is_ok_and(|mut it| it.next().is_some()));
                continue;
            };
            is_over = false;
            let text = image.to_string_lossy();
            let disk = Path::new(text.rsplit_once(UNMERGED).map_or(&*text, |(disk, _)| disk));
            // The failover is not complete, or the VM has booted from this image again.
            if inode(disk)? != Some(kept) {
                let twin = with_suffix(disk, OF_PRIMARY);
                let twin = (inode(&twin)? == Some(kept)).then_some(twin);
                problems.push(problem(&vm, &image, twin));
            }
        }
        if is_over {
            fs::remove_file(folder.join(&file))?;
        }
    }
    Ok(problems)
}

/// Adds a VM's outdated images to its backup's refusal, if they take room that the backup needs.
pub async fn name_outdated<T>(session: &Session, spec: &VmSpec, prepared: Result<T>) -> Result<T> {
    let Err(error) = prepared else { return prepared };
    let cause = error.root_cause().downcast_ref().map(io::Error::kind);
    let is_full = cause == Some(io::ErrorKind::StorageFull);
    let disks = Vec::from_iter(spec.writable().map(|disk| disk.path.clone()));
    let Some(first) = disks.first().cloned() else { return Err(error) };
    let find = move |_: &Path| Ok(outdated_beside(&disks, is_full));
    match session.context.vms.storage().ask(&first, find).await {
        Ok(names) if !names.is_empty() => bail!(
            "{error:#}; an earlier failover has left {}, which you may delete unless you need the \
             VM's state from before that failover",
            names.join(", ")
        ),
        _ => Err(error),
    }
}

/// An image with a second name is left out, because it may have confirmed writes. Blocks.
fn outdated_beside(disks: &[PathBuf], is_full: bool) -> Vec<String> {
    let disks = disks.iter().map(|disk| real(disk).unwrap_or_else(|| disk.clone()));
    let stale = disks.map(|disk| with_suffix(&disk, OF_PRIMARY));
    let is_in_the_way = |path: &PathBuf| {
        let (about, room) = (fs::metadata(path)?, rustix::fs::statvfs(path)?);
        let is_larger = about.blocks() * 512 > room.f_bavail * room.f_frsize;
        Ok(about.nlink() == 1 && (is_full || is_larger))
    };
    stale
        .filter(|path| permitted(|| is_in_the_way(path)).unwrap_or(false))
        .map(|it| it.display().to_string())
        .collect()
}

fn inode(path: &Path) -> io::Result<Option<u64>> {
    Ok(unless_missing(permitted(|| fs::symlink_metadata(path)))?.map(|about| about.ino()))
}

fn problem(vm: &VmName, image: &Path, twin: Option<PathBuf>) -> HostProblem {
    let image = image.display();
    let also = twin.map(|it| format!(", and its other name {}", it.display())).unwrap_or_default();
    HostProblem {
        code: ProblemCode::Leftover,
        vm: Some(vm.clone()),
        cause: format!(
            "it has gone back to an earlier state in a failover or restart; {image} is its disk \
             from before, and may have confirmed writes that it lacks now"
        ),
        fix: format!(
            "copy from that image what you need, e.g. through qemu-nbd --read-only; only then \
             delete it{also}"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_is_named_from_its_swap_until_it_is_deleted() {
        let state = tempfile::tempdir().unwrap();
        let at = |name: &str| state.path().join(name);
        let note = Note { vm: "db".into(), images: vec![at("disk.rackferry-stale-7")] };
        fs::create_dir(at(FOLDER)).unwrap();
        fs::write(at("unmerged/7.json"), serde_json::to_vec(&note).unwrap()).unwrap();
        let found = |is_paired| problems(state.path(), |_| is_paired).unwrap();
        assert_eq!(found(true), []);
        fs::write(at("disk"), "").unwrap();
        fs::hard_link(at("disk"), &note.images[0]).unwrap();
        assert_eq!(found(false), []);
        fs::rename(at("disk"), at("disk.rackferry-stale")).unwrap();
        let twin = Some(at("disk.rackferry-stale"));
        assert_eq!(found(false), [problem(&note.vm, &note.images[0], twin)]);
        assert_eq!(outdated_beside(&[at("disk")], true), [""; 0]);
        fs::remove_file(at("disk.rackferry-stale")).unwrap();
        assert_eq!(found(false), [problem(&note.vm, &note.images[0], None)]);
        fs::remove_file(&note.images[0]).unwrap();
        assert_eq!((found(false), at("unmerged/7.json").exists()), (vec![], false));
        fs::write(at("disk.rackferry-stale"), "").unwrap();
        assert_eq!(outdated_beside(&[at("disk")], true).len(), 1);
    }
}
