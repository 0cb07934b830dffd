//! Bases with names such as `../base.qcow2`. No policy allows `..`, but the copy of a running
//! domain's disk gets a new header, which can do without it.
//!
//! **Invariant:** a base is listed, and so compared, by the path that the target's libvirt opens.

use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result};
use rackferry_libvirt::disks::{Source, drives};
use rackferry_libvirt::wire::call;

use super::Survey;
use crate::host::storage::Storage;
use crate::libvirt::xml;

impl Survey {
    pub(super) async fn straighten_bases(&mut self, storage: &Storage) -> Result<()> {
        for disk in self.disks.iter_mut().filter(|disk| disk.is_own) {
            if disk.bases.first().is_none_or(|(_, path)| without_parents(path) == *path) {
                continue;
            }
            let sent = call::migratable_xml(&self.domain);
            let sent = drives(&xml::or_live(&self.client, &self.domain, sent).await?)?;
            // A name in the XML goes before the header.
            if sent.iter().any(|it| it.name == disk.drive.name && it.base().is_none()) {
                let straightened = straighten(storage, &mut disk.bases).await;
                straightened.with_context(|| format!("the bases of {}", disk.path.display()))?;
            }
        }
        Ok(())
    }
}

/// Changes nothing unless all new paths lead to the same files: a folder may be a link.
async fn straighten(storage: &Storage, bases: &mut [(Source, PathBuf)]) -> Result<()> {
    let Some((_, first)) = bases.first() else { return Ok(()) };
    let first = without_parents(first);
    let mut paths = vec![first.clone()];
    if bases.len() > 1 && storage.key(&first).await?.is_some() {
        paths.extend(storage.chain(&first).await?.images);
    }
    if paths.len() != bases.len() {
        return Ok(());
    }
    for ((_, old), new) in bases.iter().zip(&paths) {
        let file = storage.key(old).await?;
        if file.is_none() || file != storage.key(new).await? {
            return Ok(());
        }
    }
    for (base, path) in bases.iter_mut().zip(paths) {
        *base = (Source::Path(path.clone()), path);
    }
    Ok(())
}

fn without_parents(path: &Path) -> PathBuf {
    let mut straight = PathBuf::new();
    for part in path.components() {
        if part == Component::ParentDir {
            straight.pop();
        } else {
            straight.push(part);
        }
    }
    straight
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[tokio::test]
    async fn bases_get_straight_paths_only_to_the_same_files() {
        let temp = tempfile::tempdir().unwrap();
        let at = |name: &str| temp.path().join(name);
        fs::create_dir_all(at("sub/deep")).unwrap();
        symlink("sub/deep", at("link")).unwrap();
        let header = b"QFI\xfb\0\0\0\x02\0\0\0\0\0\0\0\x14\0\0\0\x04base";
        for folder in ["", "sub"] {
            fs::write(at(folder).join("middle"), header).unwrap();
            fs::write(at(folder).join("base"), "").unwrap();
        }
        let chain = |folder: &str| {
            let paths = ["middle", "base"].map(|name| at(folder).join(name));
            paths.map(|path| (Source::Path(path.clone()), path))
        };
        for (folder, expected) in [("sub/..", ""), ("link/..", "link/..")] {
            let mut bases = chain(folder);
            straighten(&Storage::default(), &mut bases).await.unwrap();
            assert_eq!(bases, chain(expected));
        }
    }
}
