//! Tells cheaply when libvirt has last written its files of each domain.
//!
//! libvirt replaces a file by renaming a new one. So one `stat` of a folder shows that none of its
//! files has changed, however many domains the host has.

use std::collections::hash_map::{Entry, HashMap};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use tokio::task::spawn_blocking;

use super::chains::Memo;
use crate::host::files::unless_missing;

type Listing = Arc<HashMap<PathBuf, SystemTime>>;

static LISTINGS: Memo<Listing> = Memo::new();

/// The time of the newest file of each VM that has one. Each pair is the name of a VM and one of its
/// files. Cancel safe.
pub async fn newest(files: Vec<(String, PathBuf)>) -> io::Result<HashMap<String, SystemTime>> {
    if files.is_empty() {
        return Ok(HashMap::new());
    }
    // These folders are local, so the call does not queue behind storage that hangs.
    spawn_blocking(move || read(&files)).await?
}

/// Blocks.
fn read(files: &[(String, PathBuf)]) -> io::Result<HashMap<String, SystemTime>> {
    let mut listings = HashMap::<&Path, Listing>::new();
    let mut newest = HashMap::<String, SystemTime>::new();
    for (vm, file) in files {
        let folder = file.parent().unwrap_or(file);
        let listing = match listings.entry(folder) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                new.insert(unless_missing(LISTINGS.get(folder, list))?.unwrap_or_default())
            }
        };
        if let Some(&at) = listing.get(file) {
            let known = newest.entry(vm.clone()).or_insert(at);
            *known = at.max(*known);
        }
    }
    Ok(newest)
}

fn list(folder: &Path) -> io::Result<Listing> {
    let mut all = HashMap::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        // A link for autostart has its own time.
        if path.extension().is_some_and(|it| it == "xml")
            && let Some(about) = unless_missing(fs::symlink_metadata(&path))?
        {
            all.insert(path, about.modified()?);
        }
    }
    Ok(Arc::new(all))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn a_replaced_file_changes_the_time_of_its_vm_alone() {
        let temp = tempfile::tempdir().unwrap();
        let time = |seconds| UNIX_EPOCH + Duration::from_secs(seconds);
        let save = |name: &str, seconds| {
            let new = temp.path().join("new");
            fs::File::create(&new).unwrap().set_modified(time(seconds)).unwrap();
            fs::rename(new, temp.path().join(name)).unwrap();
        };
        let files = [("a", "a.xml"), ("a", "a2.xml"), ("b", "b.xml"), ("c", "gone/c.xml")];
        let files = files.map(|(vm, name)| (vm.to_owned(), temp.path().join(name)));
        let expected = |a| HashMap::from([("a".to_owned(), time(a)), ("b".to_owned(), time(2))]);
        save("a.xml", 1);
        save("b.xml", 2);
        assert_eq!(read(&files).unwrap(), expected(1));
        save("a2.xml", 3);
        assert_eq!(read(&files).unwrap(), expected(3));
    }
}
