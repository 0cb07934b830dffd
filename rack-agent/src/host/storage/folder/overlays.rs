//! Overlays that no VM has. Nothing locks the base of such a file, so only its header shows that an
//! image is needed. All calls block.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Dir, Mode, OFlags, openat};

use super::{Suffix, describe, is_free, open};
use crate::host::files::look_again;
use crate::host::storage::image::base_path;
use crate::host::storage::users::{is_denied, permitted};

/// Fails if a file in the folder, other than the `outdated` ones, would lose its base with this image
/// or its name. Only names are compared, because the path in a header may lead to storage that hangs.
/// It reads the header of every file in the folder, so no guest may wait for it.
pub fn ensure_no_overlay(folder: &File, image: &Path, outdated: &[PathBuf]) -> io::Result<()> {
    // An image gets a `+` when a newer one takes its name.
    let undisplaced = image.to_str().map_or(image, |name| Path::new(name.trim_end_matches('+')));
    let (aside, disk) = match Suffix::original(image) {
        Some(former) => (vec![image, undisplaced], is_free(folder, former)?.then_some(former)),
        None => (Vec::new(), Some(image)),
    };
    // An overlay that was set aside too needs the name of the disk no more than its base does. The
    // image's own base may be a namesake in another folder.
    let counts = |other: &Path, base: &Path| {
        (aside.contains(&base) || disk == Some(base) && !Suffix::is_in(other))
            && other != image
            && !outdated.iter().any(|it| it.ends_with(other))
    };
    // The descriptor of the folder may be one that cannot be read.
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    for entry in Dir::new(permitted(|| Ok(openat(folder, ".", flags, Mode::empty())?))?)? {
        let entry = entry?;
        let other = Path::new(OsStr::from_bytes(entry.file_name().to_bytes()));
        let header = permitted(|| look_again(|| base_of(folder, other)));
        // Shared storage may have the images of users whom this host does not know.
        if is_denied(&header) {
            continue;
        }
        let unread = |why: io::Error| {
            io::Error::new(why.kind(), format!("{} may be based on it: {why}", other.display()))
        };
        let Some(base) = header.map_err(unread)? else { continue };
        if counts(other, &base) {
            return Err(io::Error::other(format!("it is the backing file of {}", other.display())));
        }
    }
    Ok(())
}

/// The name of the base of a plain file, without its folder.
fn base_of(folder: &File, name: &Path) -> io::Result<Option<Box<Path>>> {
    if !describe(folder, name, OFlags::NOFOLLOW)?.is_some_and(|about| about.is_file()) {
        return Ok(None);
    }
    let Some(file) = open(folder, name)? else { return Ok(None) };
    Ok(base_path(&file, name)?.and_then(|base| Some(Path::new(base.file_name()?).into())))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::MetadataExt;
    use std::process::{Child, Command};
    use std::thread;
    use std::time::Duration;

    use rackferry_test_support::{Wait, skip};

    use super::super::delete;
    use super::*;
    use crate::host::storage::image::tests::header;

    /// A FUSE file system, which ends with its server.
    struct Fuse(Child);

    impl Drop for Fuse {
        fn drop(&mut self) {
            // This signal lets the server unmount.
            let server = rustix::process::Pid::from_child(&self.0);
            rustix::process::kill_process(server, rustix::process::Signal::TERM).unwrap();
            self.0.wait().unwrap();
        }
    }

    #[test]
    fn files_that_vanish_from_shared_storage_keep_no_image() {
        let [stored, shared] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let device = || shared.path().metadata().unwrap().dev();
        let below = device();
        if !rustix::process::geteuid().is_root() || !Path::new("/dev/fuse").exists() {
            return skip("no FUSE");
        }
        let mut bindfs = Command::new("bindfs");
        bindfs.args(["-f", "--multithreaded"]).args([stored.path(), shared.path()]);
        let Ok(_fuse) = bindfs.spawn().map(Fuse) else { return skip("no bindfs") };
        Wait::within(Duration::from_secs(60)).until("it is mounted", || device() != below);
        let folder = File::open(shared.path()).unwrap();
        thread::scope(|scope| {
            // FUSE hides a file that is deleted while open, and removes it with its last user.
            let others = scope.spawn(|| {
                for _ in 0..2000 {
                    let _open = File::create(shared.path().join("other")).unwrap();
                    fs::remove_file(shared.path().join("other")).unwrap();
                }
            });
            while !others.is_finished() {
                ensure_no_overlay(&folder, Path::new("a.rackferry-stale+"), &[]).unwrap();
            }
        });
    }

    #[test]
    fn an_image_keeps_its_name_only_for_an_overlay_of_others() {
        for (overlay, base, keeps) in [
            ("test", "a", true),
            ("test", "/images/a", true),
            ("test", "b", false),
            ("a", "/templates/a", false),
            ("top.rackferry-left-3", "a", false),
            ("merged", "a", false),
        ] {
            let temp = tempfile::tempdir().unwrap();
            fs::write(temp.path().join("a"), "data").unwrap();
            fs::write(temp.path().join(overlay), header(3, base, Some("raw"))).unwrap();
            let (folder, outdated) =
                (File::open(temp.path()).unwrap(), [temp.path().join("merged")]);
            let why = ensure_no_overlay(&folder, Path::new("a"), &outdated).err();
            let expected = keeps.then(|| format!("it is the backing file of {overlay}"));
            assert_eq!(why.map(|why| why.to_string()), expected, "{overlay} on {base}");
        }
    }

    #[test]
    fn an_image_stays_while_an_overlay_beside_it_has_no_other_base() {
        const LEFT: &str = "a.rackferry-left-3";
        for (overlay, base, has_successor, stays) in [
            ("test", LEFT, false, true),
            ("test", "/images/a.rackferry-left-3", true, true),
            ("test", "a", false, true),
            ("test", "a", true, false),
            ("test", "b", false, false),
            ("top.rackferry-left-3", "a", false, false),
        ] {
            let temp = tempfile::tempdir().unwrap();
            let at = |name: &str| temp.path().join(name);
            fs::write(at(LEFT), "data").unwrap();
            fs::write(at(overlay), header(3, base, Some("raw"))).unwrap();
            if has_successor {
                fs::write(at("a"), "newer").unwrap();
            }
            let deleted = delete(&File::open(temp.path()).unwrap(), LEFT.as_ref(), |_| true);
            let why = deleted.err().map(|why| why.to_string());
            assert_eq!(why, stays.then(|| format!("it is the backing file of {overlay}")));
            assert_eq!(at(LEFT).exists(), stays, "{overlay} on {base}");
        }
    }
}
