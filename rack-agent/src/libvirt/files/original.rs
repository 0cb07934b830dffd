//! A file that is copied, on its source.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use rackferry_libvirt::domain::Obstacle;
use rackferry_proto::v1;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use super::{Header, PIECE_BYTES, Version};
use crate::host::files::unless_missing;
use crate::host::storage::access::Access;
use crate::host::storage::lock::{self, Against, Lock};
use crate::host::storage::{Storage, StorageError, disk_identity, image};
use crate::libvirt::{FILES_WITHIN, user};
use crate::vm::VmManager;

pub struct Original {
    file: File,
    pub inode: u64,
    pub header: Header,
    /// What a copy will not have.
    pub lost: Vec<String>,
    /// The rest of the extent that is being read.
    unread: Range<u64>,
}

impl Original {
    pub async fn open(storage: &Storage, path: &Path) -> Result<Self, StorageError> {
        storage.ask_within(FILES_WITHIN, path, |path| Self::new(image::open(path)?)).await
    }

    /// Blocks.
    pub(super) fn new(file: File) -> io::Result<Self> {
        let about = file.metadata()?;
        if !about.is_file() {
            return Err(io::Error::other("it is no plain file"));
        }
        lock::ensure_no_writer(&file)?;
        let mut lost = Vec::new();
        let access = Access::of(&file, user::usual()?, &mut lost);
        let access = access.inspect_err(|why| lost.push(format!("its owner ({why:#})"))).ok();
        let header =
            Header { version: Version::strict(&about), takes: about.blocks() * 512, access };
        Ok(Self { file, inode: about.ino(), header, lost, unread: 0..0 })
    }

    /// The next piece of data and its offset. Fails once the file has changed, or has a writer,
    /// whose cache may hold changes. No lock is taken, so that its domain can be started. Blocks.
    pub(super) fn read(&mut self) -> io::Result<Option<(u64, Vec<u8>)>> {
        lock::ensure_no_qemu_writes(&self.file)?;
        if Version::strict(&self.file.metadata()?) != self.header.version {
            return Err(io::Error::other("it has changed during its copy"));
        }
        if self.unread.is_empty() {
            let start = match seek(&self.file, SeekFrom::Data(self.unread.end)) {
                Err(Errno::NXIO) => return lock::ensure_no_writer(&self.file).map(|()| None),
                start => start?,
            };
            self.unread = start..seek(&self.file, SeekFrom::Hole(start))?;
        }
        let offset = self.unread.start;
        let mut piece = vec![0; (self.unread.end - offset).min(PIECE_BYTES as u64) as usize];
        self.file.read_exact_at(&mut piece, offset)?;
        self.unread.start += piece.len() as u64;
        Ok(Some((offset, piece)))
    }
}

/// Keeps QEMU and its tools from writing to these files of a shut-off domain.
///
/// # Errors
/// An [`Obstacle`] if one of them has a writer.
pub async fn lock_originals(storage: &Storage, paths: &[PathBuf]) -> Result<Vec<Lock>> {
    let mut locks = Vec::new();
    for path in paths {
        locks.extend(with_original(storage, path, |it| Lock::take(it, Against::Writers)).await?);
    }
    Ok(locks)
}

/// As [`lock_originals`], for a check, which must not keep the domain from starting.
pub async fn refuse_written(storage: &Storage, paths: &[PathBuf]) -> Result<()> {
    for path in paths {
        with_original(storage, path, |it| lock::ensure_no_writer(&it)).await?;
    }
    Ok(())
}

/// None if there is no such file, like the UEFI variables of a domain that has never run.
async fn with_original<T: Send + 'static>(
    storage: &Storage,
    path: &Path,
    call: fn(File) -> io::Result<T>,
) -> Result<Option<T>> {
    let call = move |path: &Path| unless_missing(image::open(path))?.map(call).transpose();
    match storage.ask_within(FILES_WITHIN, path, call).await {
        Err(StorageError::Failed(why)) if lock::is_busy(&why) => Err(Obstacle {
            cause: format!("a copy of {} would lack writes: {why}", path.display()),
            remedy: "let that program finish, or unmount and disconnect the image; then evacuate again",
        }
        .into()),
        result => result.with_context(|| path.display().to_string()),
    }
}

/// Marks the bases and other read-only files that this host would send: those on its own storage that
/// need no data file. One that was replaced under its QEMU has no inode in the list.
pub async fn mark_bases(vms: &VmManager, disks: &mut [v1::DiskPlace]) -> Result<()> {
    for base in disks.iter_mut().filter(|it| disk_identity::has_contents(it) && it.inode != 0) {
        let path = Path::new(&base.path);
        if !vms.is_own_disk(path).await.with_context(|| base.path.clone())? {
            continue;
        }
        let look = |path: &Path| {
            let file = image::open(path)?;
            Ok((image::sole_base(&file, path).is_ok(), file.metadata()?.blocks() * 512))
        };
        let looked = vms.storage().ask_within(FILES_WITHIN, path, look).await;
        (base.sendable, base.takes) = looked.with_context(|| base.path.clone())?;
    }
    Ok(())
}
