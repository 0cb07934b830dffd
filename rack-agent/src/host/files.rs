//! Files that may be missing, or that another host may have changed.

use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{AtFlags, StatxFlags, statx};

/// Asks the storage itself: a host caches what it knows of a file that other hosts change. Blocks.
pub fn uncached_metadata(file: &fs::File) -> io::Result<fs::Metadata> {
    statx(file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC, StatxFlags::BASIC_STATS)?;
    file.metadata()
}

pub fn unless_missing<T>(result: Result<T, impl Into<io::Error>>) -> io::Result<Option<T>> {
    match result.map_err(Into::into) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Repeats a look at a name whose file goes away during that look. On FUSE and NFS an open file can
/// vanish, and the next look finds that the name is free or has another file. So `look` must not fail
/// for a free name.
pub fn look_again<T>(mut look: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    use io::ErrorKind::{NotFound, StaleNetworkFileHandle};
    const REPEATS: usize = 8;

    for _ in 0..REPEATS {
        match look() {
            Err(error) if matches!(error.kind(), NotFound | StaleNetworkFileHandle) => {}
            seen => return seen,
        }
    }
    look()
}

/// The names in a folder; none if the folder does not exist.
pub fn names_in(folder: &Path) -> io::Result<Vec<String>> {
    let entries = unless_missing(fs::read_dir(folder))?.into_iter().flatten();
    entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}
