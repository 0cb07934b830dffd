//! A file that is copied, on its source.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use anyhow::{Context, Result};
use rackferry_proto::v1::{self, DiskUsage};
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use super::{Header, PIECE_BYTES, Version};
use crate::host::storage::access::Access;
use crate::host::storage::{Storage, StorageError, image};
use crate::libvirt::{FILES_WITHIN, user};
use crate::vm::VmManager;

pub struct Original {
    file: File,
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
        let mut lost = Vec::new();
        let access = Access::of(&file, user::usual()?, &mut lost);
        let access = access.inspect_err(|why| lost.push(format!("its owner ({why:#})"))).ok();
        let header = Header { version: Version::of(&about), takes: about.blocks() * 512, access };
        Ok(Self { file, header, lost, unread: 0..0 })
    }

    /// The next piece of data and its offset. Fails once the file has changed. Blocks.
    pub(super) fn read(&mut self) -> io::Result<Option<(u64, Vec<u8>)>> {
        if Version::of(&self.file.metadata()?) != self.header.version {
            return Err(io::Error::other("it has changed during its copy"));
        }
        if self.unread.is_empty() {
            let start = match seek(&self.file, SeekFrom::Data(self.unread.end)) {
                Err(Errno::NXIO) => return Ok(None),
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

/// Marks the bases that this host would send: those on its own storage that need no data file. One
/// that was replaced under its QEMU has no inode in the list.
pub async fn mark_bases(vms: &VmManager, disks: &mut [v1::DiskPlace]) -> Result<()> {
    for base in disks.iter_mut().filter(|it| it.usage() == DiskUsage::BaseOfCopy && it.inode != 0) {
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
