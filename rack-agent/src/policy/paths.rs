//! Checks paths of a spec against the folders that a policy allows.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};

/// Where udev makes links to device nodes: they are the host's own.
const DEV: &str = "/dev";

/// Where a path leads that lies in one of the folders, or is one of them. Links that can be
/// followed are: what they lead to, by `real`, has to lie in one of the folders, too.
pub fn inside(
    folders: &[PathBuf],
    path: &Path,
    real: impl Fn(&Path) -> Option<PathBuf>,
) -> Option<PathBuf> {
    if !path.is_absolute() || !is_straight(path) {
        return None;
    }
    let named = folders.iter().filter(|folder| path.starts_with(folder));
    // A volume's name is a link to a node elsewhere in /dev.
    let named =
        named.map(|folder| if folder.starts_with(DEV) { Path::new(DEV) } else { folder.as_path() });
    let resolved = |root: &Path| real(root).unwrap_or_else(|| root.to_owned());
    let roots: Vec<_> = named.map(resolved).collect();
    if roots.is_empty() {
        return None;
    }
    // The others last: their storage may not answer.
    let others = folders.iter().filter(|folder| !path.starts_with(folder));
    real(path).filter(|real| {
        roots.iter().chain(others.clone()).any(|root| real.starts_with(root))
            || others.clone().any(|root| real.starts_with(resolved(root)))
    })
}

/// Whether a path has no `..`.
pub fn is_straight(path: &Path) -> bool {
    !path.components().any(|part| part == Component::ParentDir)
}

/// Opens a path of which no part is a link. Blocks.
pub fn open_straight(path: &Path, flags: OFlags, mode: Mode) -> io::Result<File> {
    let flags = flags | OFlags::CLOEXEC;
    Ok(openat2(CWD, path, flags, mode, ResolveFlags::NO_SYMLINKS)?.into())
}

/// How a folder is opened that is only gone through.
pub const FOLDER: OFlags = OFlags::PATH.union(OFlags::DIRECTORY);

/// Opens a path in a folder: no part of it is a link, and it does not lead out. Blocks.
pub fn open_beneath(folder: &Path, path: &Path, flags: OFlags, mode: Mode) -> io::Result<File> {
    let folder = rustix::fs::open(folder, FOLDER | OFlags::CLOEXEC, Mode::empty())?;
    let straight = ResolveFlags::NO_SYMLINKS | ResolveFlags::BENEATH;
    Ok(openat2(folder, path, flags | OFlags::CLOEXEC, mode, straight)?.into())
}

/// Opens the folder of such a path, and says by which name the path lies there. Blocks.
pub fn folder_beneath(folder: &Path, path: &Path) -> io::Result<(File, OsString)> {
    let (parent, name) = parted(path)?;
    let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
    Ok((open_beneath(folder, parent, FOLDER, Mode::empty())?, name))
}

/// The folder of a path, and its name there.
pub fn parted(path: &Path) -> io::Result<(&Path, OsString)> {
    let parts = path.parent().zip(path.file_name());
    let parts = parts.map(|(folder, name)| (folder, name.to_owned()));
    parts.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "it names no file"))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::host::storage::real;

    fn inside(folders: &[PathBuf], path: &Path) -> bool {
        super::inside(folders, path, real).is_some()
    }

    #[test]
    fn a_path_lies_in_a_folder_by_name_and_where_it_leads() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path().canonicalize().unwrap();
        let (vms, elsewhere) = (root.join("vms"), root.join("elsewhere"));
        fs::create_dir(&vms).unwrap();
        fs::create_dir(&elsewhere).unwrap();
        fs::write(vms.join("a.img"), "").unwrap();
        fs::write(elsewhere.join("secret"), "").unwrap();
        symlink(elsewhere.join("secret"), vms.join("link")).unwrap();
        symlink(elsewhere.join("not-yet"), vms.join("dangling")).unwrap();
        symlink(&elsewhere, vms.join("folder")).unwrap();
        symlink(&vms, root.join("alias")).unwrap();
        symlink("loop", vms.join("loop")).unwrap();
        let folders = [vms.clone(), root.join("alias")];
        for good in ["vms/a.img", "vms/new.img", "vms/new/folder/x", "alias/a.img", "vms"] {
            assert!(inside(&folders, &root.join(good)), "{good}");
        }
        for bad in [
            "vms/link",
            "vms/dangling",
            "vms/folder/secret",
            "vms/folder/new",
            "vms/loop",
            "vms/../elsewhere/secret",
            "vms/../vms/a.img",
            "vms-too/a.img",
            "elsewhere/secret",
        ] {
            assert!(!inside(&folders, &root.join(bad)), "{bad}");
        }
        let both = [vms.clone(), elsewhere];
        for linked in ["vms/link", "vms/folder/secret", "vms/folder/new"] {
            assert!(inside(&both, &root.join(linked)), "{linked}");
        }
        symlink("/dev/zero", vms.join("device")).unwrap();
        assert!(!inside(&[vms.clone(), "/dev/null".into()], &vms.join("device")));
        assert!(!inside(&folders, Path::new("vms/a.img")), "relative");
        assert!(!inside(&[], &vms.join("a.img")));
    }

    #[test]
    fn a_link_that_was_made_after_the_look_is_not_followed() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path().canonicalize().unwrap();
        let (vms, elsewhere) = (root.join("vms"), root.join("elsewhere"));
        for folder in [&vms, &elsewhere] {
            fs::create_dir(folder).unwrap();
            fs::write(folder.join("a.img"), "").unwrap();
        }
        let real = super::inside(std::slice::from_ref(&vms), &vms.join("a.img"), real).unwrap();
        let open = || open_straight(&real, OFlags::RDONLY, Mode::empty());
        open().unwrap();
        fs::remove_file(&real).unwrap();
        symlink(elsewhere.join("a.img"), &real).unwrap();
        open().unwrap_err();
        fs::remove_dir_all(&vms).unwrap();
        symlink(&elsewhere, &vms).unwrap();
        open().unwrap_err();
    }

    #[test]
    fn a_devices_name_may_lead_to_any_node_and_to_nothing_else() {
        // A link leads to /proc/self/fd.
        assert!(!inside(&["/dev/fd".into()], Path::new("/dev/fd")));
        assert!(inside(&["/dev/null".into()], Path::new("/dev/null")));
        assert!(!inside(&["/dev/null".into()], Path::new("/dev/zero")));
    }
}
