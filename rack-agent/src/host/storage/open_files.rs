//! The files that a QEMU has open. What lies at their paths now may be something else: a copy was
//! moved there, a link leads elsewhere, or nothing is left.

use std::collections::HashMap;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use futures::future::join_all;
use rustix::fs::{major, minor};

use super::{Storage, StorageError, users};
use crate::host::process::Process;

/// Where packages have firmware, which they replace under running VMs.
const OF_PACKAGES: &str = "/usr";

/// What tells a file from all others of this host, whatever is written to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKey {
    /// libvirt gives QEMU device nodes of its own.
    Device(u64),
    File {
        device: u64,
        inode: u64,
    },
}

impl FileKey {
    pub fn of(about: &Metadata) -> Self {
        match about.file_type().is_block_device() || about.file_type().is_char_device() {
            true => Self::Device(about.rdev()),
            false => Self::File { device: about.dev(), inode: about.ino() },
        }
    }
}

/// A file that a process has open.
#[derive(Clone, Debug)]
pub struct OpenFile {
    /// A path in `/proc` that leads to it.
    pub link: PathBuf,
    /// What the kernel calls it now.
    pub name: PathBuf,
    pub key: FileKey,
    pub bytes: u64,
    pub is_written: bool,
    /// QEMU locks its images.
    pub is_locked: bool,
}

impl OpenFile {
    /// Blocks.
    pub fn is_dm_crypt(&self) -> bool {
        let FileKey::Device(device) = self.key else { return false };
        let uuid = format!("/sys/dev/block/{}:{}/dm/uuid", major(device), minor(device));
        fs::read(uuid).is_ok_and(|uuid| uuid.starts_with(b"CRYPT-"))
    }
}

/// An image that a QEMU was given by its path.
#[derive(Clone, Copy, Debug)]
pub struct Named<'a> {
    pub path: &'a Path,
    pub is_written: bool,
}

/// The paths that do not lead to a file that QEMU has open, each with the file that it has instead,
/// if that can be told.
pub type Displaced = HashMap<PathBuf, Option<OpenFile>>;

/// The plain files and devices that a process has open. Blocks.
pub fn of_process(pid: u32) -> io::Result<Vec<OpenFile>> {
    let mut files = Vec::new();
    for descriptor in Process::of(pid).descriptors()? {
        let look = || {
            let (link, name) = (descriptor.link(), descriptor.name()?);
            let about = users::permitted(|| fs::metadata(&link))?;
            let key = FileKey::of(&about);
            if !about.is_file() && !matches!(key, FileKey::Device(_)) {
                return Ok(None);
            }
            let is_written = descriptor.is_written()?;
            let is_locked = about.is_file() && descriptor.details()?.contains("OFDLCK");
            Ok(Some(OpenFile { link, name, key, bytes: about.len(), is_written, is_locked }))
        };
        match look() {
            Ok(file) => files.extend(file),
            denied if users::is_denied(&denied) => return denied.map(|_| files),
            // It was closed meanwhile, or another host has deleted it.
            Err(_) => {}
        }
    }
    Ok(files)
}

impl Storage {
    /// What a path leads to; none if there is nothing. As [`Storage::open`].
    pub(crate) async fn key(&self, path: &Path) -> Result<Option<FileKey>, StorageError> {
        Ok(self.about(path).await?.as_ref().map(FileKey::of))
    }

    async fn about(&self, path: &Path) -> Result<Option<Metadata>, StorageError> {
        match self.metadata(path).await {
            Err(StorageError::Failed(error)) if error.kind() == ErrorKind::NotFound => Ok(None),
            about => about.map(Some),
        }
    }

    /// Compares all images of a QEMU with the files that it has open. Cancel safe.
    pub(crate) async fn displaced(
        &self,
        pid: u32,
        images: &[Named<'_>],
    ) -> Result<Displaced, (PathBuf, StorageError)> {
        let looks = images.iter().map(async |image| {
            self.about(image.path).await.map_err(|error| (image.path.to_owned(), error))
        });
        let now: Vec<_> = join_all(looks).await.into_iter().collect::<Result<_, _>>()?;
        let folder = Process::of(pid).folder().join("fd");
        let look = async || match self.ask(&folder, move |_| of_process(pid)).await {
            Ok(open) => Ok(displaced(open, images, &now)),
            Err(error) => Err((folder.clone(), error)),
        };
        let found = look().await?;
        // QEMU opens an image anew when its permissions change, and a listing may miss both.
        if found.is_empty() { Ok(found) } else { look().await }
    }
}

/// `now`: what lies at the path of each image.
pub fn displaced(
    mut open: Vec<OpenFile>,
    images: &[Named<'_>],
    now: &[Option<Metadata>],
) -> Displaced {
    let keys: Vec<_> = now.iter().map(|about| about.as_ref().map(FileKey::of)).collect();
    let is_open: Vec<_> =
        keys.iter().map(|key| open.iter().any(|file| Some(file.key) == *key)).collect();
    open.retain(|file| !keys.contains(&Some(file.key)));
    let all = images.iter().zip(now).zip(is_open).filter(|(_, is_open)| !is_open);
    let found = all.map(|((image, now), _)| {
        (image.path.to_owned(), instead(&open, image, now.as_ref().map(Metadata::len)).cloned())
    });
    found.collect()
}

/// The one among files without a path that was opened for an image: by its last name, or else as
/// the only image of its size, or the only one at all.
fn instead<'a>(
    open: &'a [OpenFile],
    image: &Named<'_>,
    bytes: Option<u64>,
) -> Option<&'a OpenFile> {
    let deleted = PathBuf::from(format!("{} (deleted)", image.path.display()));
    let only = |is_it: &dyn Fn(&OpenFile) -> bool| {
        let mut found = open.iter().filter(|file| is_it(file));
        found.next().filter(|first| found.all(|other| other.key == first.key))
    };
    let is_like = |file: &OpenFile| {
        file.is_locked && file.is_written == image.is_written && !file.name.starts_with(OF_PACKAGES)
    };
    only(&|file| file.name == deleted)
        .or_else(|| only(&|file| is_like(file) && Some(file.bytes) == bytes))
        .or_else(|| only(&is_like))
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::symlink;

    use super::*;

    #[tokio::test]
    async fn a_path_counts_only_if_it_leads_to_an_open_file() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().canonicalize().unwrap().join(name);
        let names = ["kept", "replaced", "deleted", "renamed", "relinked"];
        for name in ["kept", "replaced", "deleted", "renamed", "first", "second", "copy"] {
            fs::write(at(name), name).unwrap();
        }
        symlink("first", at("relinked")).unwrap();
        let paths = names.map(at);
        let _open = paths.each_ref().map(|path| File::open(path).unwrap());
        let images = paths.each_ref().map(|path| Named { path, is_written: false });
        let look =
            async || Storage::default().displaced(std::process::id(), &images).await.unwrap();
        assert!(look().await.is_empty());

        fs::rename(at("copy"), at("replaced")).unwrap();
        fs::remove_file(at("deleted")).unwrap();
        fs::rename(at("renamed"), at("other")).unwrap();
        fs::remove_file(at("relinked")).unwrap();
        symlink("second", at("relinked")).unwrap();
        let found = look().await;
        assert_eq!(
            paths.each_ref().map(|path| found.contains_key(path)),
            [false, true, true, true, true]
        );
        for name in ["replaced", "deleted"] {
            let link = &found[&at(name)].as_ref().unwrap().link;
            assert_eq!(fs::read_to_string(link).unwrap(), name);
        }
    }

    #[test]
    fn a_renamed_image_is_told_only_if_no_other_can_be_it() {
        let file = |inode, name: &str, bytes| OpenFile {
            link: PathBuf::new(),
            name: name.into(),
            key: FileKey::File { device: 1, inode },
            bytes,
            is_written: false,
            is_locked: true,
        };
        let image = Named { path: "/srv/a.iso".as_ref(), is_written: false };
        let found = |open: &[OpenFile], bytes| instead(open, &image, bytes).map(|file| file.bytes);
        let (old, other) = (file(1, "/srv/.nfs01", 7), file(2, "/srv/b.old", 8));
        let firmware = file(3, "/usr/share/OVMF/CODE.fd (deleted)", 9);
        let kernel = OpenFile { is_locked: false, ..other.clone() };
        let variables = OpenFile { is_written: true, ..other.clone() };
        assert_eq!(found(&[firmware, kernel, variables, old.clone()], None), Some(7));
        assert_eq!(found(&[other.clone(), old.clone()], Some(7)), Some(7));
        assert_eq!(found(&[other, old], None), None);
    }
}
