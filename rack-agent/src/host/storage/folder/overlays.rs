//! Overlays that no VM has. Nothing locks the base of such a file, so only its header shows that an
//! image is needed. All calls block.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Dir, Mode, OFlags, openat};

use super::{Suffix, describe, is_free, open};
use crate::host::storage::image::base_path;
use crate::host::storage::users::{is_denied, permitted};

/// Fails if a file in the folder names an image that was set aside as its base: by its present name,
/// or by its former one if no other file has got that. Only names are compared, because the path in
/// a header may lead to storage that hangs.
pub fn ensure_none(folder: &File, image: &Path) -> io::Result<()> {
    let Some(former) = Suffix::original(image) else { return Ok(()) };
    let is_vacant = is_free(folder, former)?;
    // An overlay that was set aside too is no more needed than its base.
    refuse(folder, |other, base| {
        base == image || base == former && is_vacant && !Suffix::is_in(other)
    })
}

/// Fails if a file in the folder would lose its base with the name of an image. Files that were set
/// aside do not count, nor do the `outdated` ones.
pub fn ensure_no_overlay(folder: &File, image: &Path, outdated: &[PathBuf]) -> io::Result<()> {
    refuse(folder, |other, base| {
        // The image's own base may be a namesake in another folder.
        base == image
            && other != image
            && !Suffix::is_in(other)
            && !outdated.iter().any(|it| it.ends_with(other))
    })
}

/// Fails for the first overlay that `counts`, given its name and that of its base.
fn refuse(folder: &File, counts: impl Fn(&Path, &Path) -> bool) -> io::Result<()> {
    // The descriptor of the folder may be one that cannot be read.
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    for entry in Dir::new(permitted(|| Ok(openat(folder, ".", flags, Mode::empty())?))?)? {
        let entry = entry?;
        let other = Path::new(OsStr::from_bytes(entry.file_name().to_bytes()));
        let header = permitted(|| base_of(folder, other));
        // Shared storage may have the images of users whom this host does not know.
        if is_denied(&header) {
            continue;
        }
        let Some(base) = header? else { continue };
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

    use super::super::delete;
    use super::*;
    use crate::host::storage::image::tests::header;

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
