//! The definitions on a host whose agent has no `[libvirt]`. Such an agent asks libvirt nothing, so
//! only libvirt's files show that the host is not empty.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::SystemTime;
use std::{fs, io};

use parking_lot::Mutex;
use rackferry_libvirt::identity;
use rackferry_libvirt::wire::Domain;
use tokio::task::spawn_blocking;

use super::definitions::OF_LIBVIRT;
use crate::host::storage::version::changed;

/// The marks of Nova's domains begin with this. Nova lists those itself, under other names.
const OF_NOVA: &str = "http://openstack.org/xmlns/libvirt/nova/";

/// The domains by their files' names, each with the inode, size and ctime of its file when that was
/// read. Nova's are none.
type Known = BTreeMap<String, ((u64, u64, SystemTime), Option<Domain>)>;
/// Each report lists the domains, and most find the same files. Held to take and to replace it.
static KNOWN: Mutex<Known> = Mutex::new(BTreeMap::new());

/// The domains that are defined on this host now, whether they run or not. Cancel safe.
pub async fn defined_domains() -> io::Result<Vec<Domain>> {
    let list = || {
        let mut known = std::mem::take(&mut *KNOWN.lock());
        let domains = defined_in(Path::new(OF_LIBVIRT), &mut known);
        *KNOWN.lock() = known;
        domains
    };
    spawn_blocking(list).await.map_err(io::Error::other)?
}

fn defined_in(folder: &Path, known: &mut Known) -> io::Result<Vec<Domain>> {
    use io::ErrorKind::{NotFound, PermissionDenied};

    let entries = match fs::read_dir(folder) {
        // The host has no libvirt, or the agent is an ordinary user's.
        Err(error) if matches!(error.kind(), NotFound | PermissionDenied) => return Ok(Vec::new()),
        entries => entries?,
    };
    let (mut domains, mut before) = (Vec::new(), std::mem::take(known));
    for entry in entries {
        let entry = entry?;
        let file = entry.file_name().to_string_lossy().into_owned();
        let Some(name) = file.strip_suffix(".xml") else { continue };
        // This comes before the text, so that a later write is noticed.
        let version = fs::metadata(entry.path()).ok().map(|it| (it.ino(), it.len(), changed(&it)));
        let found = match before.remove(name).filter(|(then, _)| Some(*then) == version) {
            Some((_, domain)) => Some(domain),
            None => match fs::read_to_string(entry.path()) {
                Err(error) if error.kind() == NotFound => continue,
                Ok(xml) if xml.contains(OF_NOVA) => Some(None),
                xml => xml.ok().and_then(|xml| identity::domain(&xml).ok()).map(Some),
            },
        };
        known.extend(version.zip(found.clone()).map(|it| (name.to_owned(), it)));
        // A file that cannot be read may still be the only definition of its domain.
        domains.extend(found.unwrap_or_else(|| Some(Domain::new(name.to_owned(), [0; 16]))));
    }
    Ok(domains)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_definition_counts_that_nova_does_not_list() {
        let temp = tempfile::tempdir().unwrap();
        let (folder, mut known) = (temp.path().join("qemu"), Known::new());
        assert!(defined_in(&folder, &mut known).unwrap().is_empty());
        fs::create_dir_all(folder.join("networks")).unwrap();
        fs::write(folder.join("networks/default.xml"), "<network/>").unwrap();
        assert!(defined_in(&folder, &mut known).unwrap().is_empty());
        let xml = |name: &str, more: &str| {
            let uuid = "07070707-0707-0707-0707-070707070707";
            format!("<!-- a -->\n<domain><name>{name}</name><uuid>{uuid}</uuid>{more}</domain>")
        };
        let nova = format!("<metadata><n:instance xmlns:n='{OF_NOVA}1.1'/></metadata>");
        fs::write(folder.join("web.xml"), xml("web", "")).unwrap();
        fs::write(folder.join("old.xml.bak"), xml("old", "")).unwrap();
        fs::write(folder.join("instance-1.xml"), xml("instance-1", &nova)).unwrap();
        fs::write(folder.join("cut.xml"), "<dom").unwrap();
        let mut found = defined_in(&folder, &mut known).unwrap();
        found.sort_by_key(|it| it.name.clone());
        let expected = [("cut", 0), ("web", 7)];
        assert_eq!(found, expected.map(|(name, id)| Domain::new(name.to_owned(), [id; 16])));

        // Only a file that has changed is read again.
        fs::remove_file(folder.join("cut.xml")).unwrap();
        known.get_mut("web").unwrap().1 = None;
        assert!(defined_in(&folder, &mut known).unwrap().is_empty());
        fs::write(folder.join("instance-1.xml"), xml("instance-1", "")).unwrap();
        assert_eq!(defined_in(&folder, &mut known).unwrap()[0].name, "instance-1");
    }
}
