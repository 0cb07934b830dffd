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
use crate::host::files::{unless_missing, with_suffix};
use crate::host::note::{Note, kinds};
use crate::host::storage::folder::free_bytes;
use crate::host::storage::real;
use crate::host::storage::shared::{OF_PRIMARY, UNMERGED};
use crate::host::storage::users::permitted;
use crate::host::storage::version::Version;
use crate::metrics::Fallback;
use crate::spec::VmSpec;

const NOTE: Note<Unmerged> = Note::json(&kinds::UNMERGED);
/// A later failover may give that name to a newer image before the operator acts.
const TWIN: &str = "if ls -i shows that to be the same file";
const BASE: &str = "which is its base";

#[derive(Serialize, Deserialize)]
struct Unmerged {
    vm: VmName,
    images: Vec<Stale>,
}

#[derive(PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Stale {
    /// Its name is that of its disk, with the number of the pair.
    Renamed(PathBuf),
    /// It still has its disk's name. Once it changes, somebody has taken it into use again.
    Unmoved(PathBuf, Version),
    /// A block device before its rollback: a qcow2 image, and its base.
    Device { overlay: PathBuf, base: PathBuf },
}

impl Stale {
    fn path(&self) -> &Path {
        match self {
            Self::Renamed(path) | Self::Unmoved(path, _) | Self::Device { overlay: path, .. } => {
                path
            }
        }
    }
}

/// Comes before the images get these names.
pub async fn note(session: &Session, mut images: Vec<Stale>) {
    if images.is_empty() {
        return;
    }
    let file = NOTE.of(&session.context.vms.supervisor().config.state_dir, session.id.0);
    let vm = session.vm.clone();
    let write = move || {
        let mut earlier = file.read()?.map(|note| note.images).unwrap_or_default();
        earlier.retain(|it| !images.contains(it));
        images.append(&mut earlier);
        anyhow::Ok(file.write(&Unmerged { vm, images })?)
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
    let mut problems = Vec::new();
    for (pair, Unmerged { vm, images }) in NOTE.read_all(state_dir)? {
        let mut is_over = !is_paired(vm.as_str());
        for stale in images {
            let image = stale.path();
            // A renamed link may lead to nothing.
            let describe = || fs::metadata(image).or_else(|_| fs::symlink_metadata(image));
            let Some(about) = unless_missing(permitted(describe))? else {
                // Its storage may not be mounted yet.
                is_over &= image.starts_with(state_dir)
                    || image
                        .parent()
                        .is_some_and(|it| fs::read_dir(it).is_ok_and(|mut it| it.next().is_some()));
                continue;
            };
            if matches!(&stale, Stale::Unmoved(_, version) if !version.matches(&about)) {
                continue;
            }
            is_over = false;
            problems.extend(match &stale {
                Stale::Renamed(_) => of_renamed(&vm, image)?,
                Stale::Unmoved(..) => Some(problem(&vm, image, None)),
                Stale::Device { base, .. } => {
                    Some(problem(&vm, image, Some((BASE, base.as_path()))))
                }
            });
        }
        if is_over {
            NOTE.of(state_dir, pair).remove()?;
        }
    }
    Ok(problems)
}

/// All images that have a note. Blocks.
pub fn noted(state_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let notes = NOTE.read_all(state_dir)?;
    Ok(notes.iter().flat_map(|(_, note)| &note.images).map(|it| it.path().to_owned()).collect())
}

/// None if the failover is not complete, or the VM has booted from this image again.
fn of_renamed(vm: &VmName, image: &Path) -> io::Result<Option<HostProblem>> {
    let text = image.to_string_lossy();
    let disk = Path::new(text.rsplit_once(UNMERGED).map_or(&*text, |(disk, _)| disk));
    let (kept, twin) = (inode(image)?, with_suffix(disk, OF_PRIMARY));
    let also = (inode(&twin)? == kept).then_some((TWIN, twin.as_path()));
    Ok((inode(disk)? != kept).then(|| problem(vm, image, also)))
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
        let about = fs::metadata(path)?;
        let is_larger = about.blocks() * 512 > free_bytes(path)?;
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

/// `also` is a further file that goes with the image, and the words that follow its name.
fn problem(vm: &VmName, image: &Path, also: Option<(&str, &Path)>) -> HostProblem {
    let image = image.display();
    let also = also.map(|(what, it)| format!(", and {} {what}", it.display())).unwrap_or_default();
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
        let kept = at("disk.rackferry-stale-7");
        let note = Unmerged { vm: "db".into(), images: vec![Stale::Renamed(kept.clone())] };
        fs::create_dir(at("unmerged")).unwrap();
        fs::write(at("unmerged/7.json"), serde_json::to_vec(&note).unwrap()).unwrap();
        let found = |is_paired| problems(state.path(), |_| is_paired).unwrap();
        assert_eq!(found(true), []);
        fs::write(at("disk"), "").unwrap();
        fs::hard_link(at("disk"), &kept).unwrap();
        assert_eq!(found(false), []);
        fs::rename(at("disk"), at("disk.rackferry-stale")).unwrap();
        let twin = at("disk.rackferry-stale");
        assert_eq!(found(false), [problem(&note.vm, &kept, Some((TWIN, &twin)))]);
        assert_eq!(outdated_beside(&[at("disk")], true), [""; 0]);
        fs::remove_file(at("disk.rackferry-stale")).unwrap();
        assert_eq!(found(false), [problem(&note.vm, &kept, None)]);
        fs::remove_file(&kept).unwrap();
        assert_eq!((found(false), at("unmerged/7.json").exists()), (vec![], false));
        fs::write(at("disk.rackferry-stale"), "").unwrap();
        assert_eq!(outdated_beside(&[at("disk")], true).len(), 1);
    }

    #[test]
    fn an_image_under_its_disks_name_is_named_only_until_somebody_uses_it_again() {
        let state = tempfile::tempdir().unwrap();
        let [disk, overlay, base] = ["disk", "overlay", "base"].map(|it| state.path().join(it));
        [&disk, &overlay].iter().for_each(|it| fs::write(it, "").unwrap());
        let images = vec![
            Stale::Unmoved(disk.clone(), Version::of(&disk.metadata().unwrap())),
            Stale::Device { overlay: overlay.clone(), base: base.clone() },
        ];
        let note = Unmerged { vm: "db".into(), images };
        fs::create_dir(state.path().join("unmerged")).unwrap();
        fs::write(state.path().join("unmerged/7.json"), serde_json::to_vec(&note).unwrap())
            .unwrap();
        let found = || problems(state.path(), |_| false).unwrap();
        let of_device = || problem(&note.vm, &overlay, Some((BASE, &base)));
        assert_eq!(found(), [problem(&note.vm, &disk, None), of_device()]);
        fs::write(&disk, "booted").unwrap();
        assert_eq!(found(), [of_device()]);
    }
}
