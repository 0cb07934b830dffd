//! The definitions on a host whose agent has no `[libvirt]`. Such an agent asks libvirt nothing, so
//! only libvirt's files show that the host is not empty.

use std::path::Path;
use std::{fs, io};

use rackferry_libvirt::identity;
use rackferry_libvirt::wire::Domain;
use tokio::task::spawn_blocking;

use super::definitions::OF_LIBVIRT;

/// The marks of Nova's domains begin with this. Nova lists those itself, under other names.
const OF_NOVA: &str = "http://openstack.org/xmlns/libvirt/nova/";

/// The domains that are defined on this host now, whether they run or not. Cancel safe.
pub async fn defined_domains() -> io::Result<Vec<Domain>> {
    spawn_blocking(|| defined_in(Path::new(OF_LIBVIRT))).await.map_err(io::Error::other)?
}

fn defined_in(folder: &Path) -> io::Result<Vec<Domain>> {
    use io::ErrorKind::{NotFound, PermissionDenied};

    let entries = match fs::read_dir(folder) {
        // The host has no libvirt, or the agent is an ordinary user's.
        Err(error) if matches!(error.kind(), NotFound | PermissionDenied) => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut domains = Vec::new();
    for entry in entries {
        let entry = entry?;
        let file = entry.file_name().to_string_lossy().into_owned();
        let Some(name) = file.strip_suffix(".xml") else { continue };
        let domain = match fs::read_to_string(entry.path()) {
            Err(error) if error.kind() == NotFound => continue,
            Ok(xml) if xml.contains(OF_NOVA) => continue,
            xml => xml.ok().and_then(|xml| identity::domain(&xml).ok()),
        };
        // A file that cannot be read may still be the only definition of its domain.
        domains.push(domain.unwrap_or_else(|| Domain::new(name.to_owned(), [0; 16])));
    }
    Ok(domains)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_definition_counts_that_nova_does_not_list() {
        let temp = tempfile::tempdir().unwrap();
        let folder = temp.path().join("qemu");
        assert!(defined_in(&folder).unwrap().is_empty());
        fs::create_dir_all(folder.join("networks")).unwrap();
        fs::write(folder.join("networks/default.xml"), "<network/>").unwrap();
        assert!(defined_in(&folder).unwrap().is_empty());
        let xml = |name: &str, more: &str| {
            let uuid = "07070707-0707-0707-0707-070707070707";
            format!("<!-- a -->\n<domain><name>{name}</name><uuid>{uuid}</uuid>{more}</domain>")
        };
        let nova = format!("<metadata><n:instance xmlns:n='{OF_NOVA}1.1'/></metadata>");
        fs::write(folder.join("web.xml"), xml("web", "")).unwrap();
        fs::write(folder.join("old.xml.bak"), xml("old", "")).unwrap();
        fs::write(folder.join("instance-1.xml"), xml("instance-1", &nova)).unwrap();
        fs::write(folder.join("cut.xml"), "<dom").unwrap();
        let mut found = defined_in(&folder).unwrap();
        found.sort_by_key(|it| it.name.clone());
        let expected = [("cut", 0), ("web", 7)];
        assert_eq!(found, expected.map(|(name, id)| Domain::new(name.to_owned(), [id; 16])));
    }
}
