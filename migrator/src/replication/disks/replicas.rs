//! The backup's side: its QEMU writes the images, so they may have any format.

use std::collections::HashMap;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;
use std::{fs, io};

use futures::future::OptionFuture;
use rackferry_dedup_index::is_zero;
use rackferry_migrator_protocol::carried::CHUNK_BYTES;
use rackferry_migrator_protocol::frame::{DiskData, DiskWrite};
use roaring::RoaringBitmap;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::{DeviceCopy, FIRST_EPOCH, Files, Image, STEP_BYTES, journal};
use crate::limits::{BACKUP_SILENCE, KEPT_WRITE_BYTES};
use crate::nbd::Client;
use crate::qmp::Qmp;
use crate::replication::error::ReplicationError::{Overwritten, Peer, Unusable};
use crate::replication::error::{Result, cannot};
use crate::socket::StreamSocket;

const WRITE: &str = "write the backup's disks";

/// A backup's writable disks. They are overwritten, so they must not be the primary's.
#[derive(Default)]
pub struct Replicas {
    /// With their sizes.
    disks: Vec<Option<(Client, u64)>>,
    /// These take the writes to shared block devices, which are not exported.
    copies: HashMap<u16, Arc<DeviceCopy>>,
    /// Unless another program has exported them.
    pub(in crate::replication) qmp: Option<Qmp>,
    /// Since the last checkpoint, in their order.
    kept: Vec<DiskWrite>,
    kept_bytes: usize,
    /// If the images began blank: the chunks of each that the first copy has written to.
    filled: Vec<RoaringBitmap>,
    files: Option<Arc<Files>>,
    /// Bytes that were stored since the last flush.
    unflushed: usize,
    /// Something was stored since the last check of the seals.
    has_written: bool,
    /// Notified whenever a part of a large checkpoint is durable.
    pub(in crate::replication) stepped: Arc<Notify>,
}

impl Replicas {
    /// `socket` is a free path in a folder that only the caller can enter.
    pub async fn export(qmp: Qmp, socket: &Path) -> Result<Self> {
        Self::export_except(qmp, socket, &[]).await
    }

    /// Like [`Self::export`], but QEMU leaves the disks with these numbers inactive.
    pub async fn export_except(qmp: Qmp, socket: &Path, shared: &[u16]) -> Result<Self> {
        let (mut disks, mut names) = (Vec::new(), Vec::new());
        for (number, disk) in (0..).zip(qmp.writable_disks().await?) {
            let is_own = !shared.contains(&number);
            names.push(is_own.then(|| disks.len().to_string()));
            disks.extend(is_own.then_some(disk));
        }
        let listener = UnixListener::bind(socket).map_err(cannot(WRITE))?;
        let opened = async {
            qmp.export(&disks, listener.into()).await?;
            Self::connect(&StreamSocket::shared(socket.to_owned()), &names).await
        }
        .await;
        fs::remove_file(socket).map_err(cannot(WRITE))?;
        Ok(Self { qmp: Some(qmp), ..opened? })
    }

    /// The exports, in the order of [`Qmp::writable_disks`]. Flash needs none: QEMU rewrites its
    /// file from memory.
    pub async fn connect(socket: &StreamSocket, names: &[Option<String>]) -> Result<Self> {
        let mut disks = Vec::new();
        for name in names {
            let open =
                |name| in_time(async move { Client::open(socket.connect().await?, name).await });
            disks.push(OptionFuture::from(name.as_deref().map(open)).await.transpose()?);
        }
        Ok(Self { disks, ..Self::default() })
    }

    /// Without its files, a backup checks no space and keeps no journal.
    pub fn set_files(&mut self, files: Files) {
        self.files = Some(Arc::new(files));
    }

    pub fn set_copy(&mut self, disk: u16, copy: DeviceCopy) {
        self.copies.insert(disk, Arc::new(copy));
    }

    /// Keeps images sparse that read as zeros.
    pub fn assume_blank(&mut self) {
        self.filled = vec![RoaringBitmap::new(); self.disks.len()];
    }

    pub(crate) fn compare(&self, theirs: &[u64]) -> Result<()> {
        let size = |(at, disk): (usize, &Option<(_, u64)>)| {
            let copied = self.copies.get(&(at as u16)).map(|copy| copy.bytes);
            disk.as_ref().map(|it| it.1).or(copied).or(theirs.get(at).copied())
        };
        let ours: Vec<_> = self.disks.iter().enumerate().filter_map(size).collect();
        if ours == theirs {
            return Ok(());
        }
        Err(Unusable(format!("its writable disks have {ours:?} bytes, the primary's {theirs:?}")))
    }

    pub(crate) async fn write(&mut self, write: DiskWrite) -> Result<()> {
        if write.epoch == FIRST_EPOCH {
            let filled = self.filled.get_mut(usize::from(write.disk));
            if filled.is_some_and(|filled| !changes(filled, write.offset, &write.data)) {
                return Ok(());
            }
            if self.unflushed == 0 {
                // The estimate before the copy cannot know what others write.
                let disk = write.disk;
                let grows = move |it: &Image| if it.disk == disk { STEP_BYTES as u64 } else { 0 };
                self.with_files(move |files| files.check_room(grows, 0)).await?;
            }
            return self.store(&write).await;
        }
        self.kept_bytes += write.data.cost();
        self.kept.push(write);
        // Writes that are in flight at a pause may exceed the primary's limit.
        if self.kept_bytes > 2 * KEPT_WRITE_BYTES {
            return Err(Peer("too many disk writes without a checkpoint".into()));
        }
        Ok(())
    }

    /// Makes the writes up to the end of an epoch durable, and returns them. The images stay at the
    /// last checkpoint.
    pub(crate) async fn save(&mut self, epoch: u64) -> Result<Arc<[DiskWrite]>> {
        self.flush().await?;
        let writes: Arc<[_]> = self.kept.extract_if(.., |write| write.epoch <= epoch).collect();
        self.kept_bytes -= writes.iter().map(|write| write.data.cost()).sum::<usize>();
        if writes.is_empty() {
            return Ok(writes);
        }
        let saved = writes.clone();
        let stepped = self.stepped.clone();
        let save = move |files: &Files| {
            let costs = |disk: Option<u16>| {
                let own = saved.iter().filter(|write| disk.is_none_or(|disk| disk == write.disk));
                own.map(|write| write.data.cost() as u64).sum()
            };
            files.check_room(|image| costs(Some(image.disk)), costs(None))?;
            match files.journal.as_ref().filter(|_| !files.is_encrypted) {
                None => Ok(()),
                Some(file) => journal::save(file, &saved, || stepped.notify_one()),
            }
        };
        self.with_files(save).await?;
        Ok(writes)
    }

    /// Stores what [`Replicas::save`] has returned.
    pub(crate) async fn apply(&mut self, writes: &[DiskWrite]) -> Result<()> {
        if !writes.is_empty() {
            self.check_seals().await?;
        }
        let is_encrypted =
            self.files.as_ref().is_some_and(|it| it.is_encrypted && it.journal.is_some());
        for write in writes {
            self.store(write).await?;
            if is_encrypted {
                self.flush().await?;
            }
        }
        Ok(())
    }

    /// Makes the images durable as of the checkpoint that was taken then.
    pub(crate) async fn settle(&mut self, taken: SystemTime) -> Result<()> {
        self.flush().await?;
        self.check_seals().await?;
        let clear = move |files: &Files| {
            files.check_names()?;
            files.journal.iter().try_for_each(|file| journal::clear(file, taken))
        };
        self.with_files(clear).await
    }

    /// Drops the writes since the last checkpoint, and leaves the disks to the guest.
    pub(crate) async fn close(mut self) -> Result<()> {
        self.check_seals().await?;
        self.with_files(Files::check_names).await?;
        let Some(qmp) = &self.qmp else { return Ok(()) };
        Ok(qmp.end_exports().await?)
    }

    /// An error if another program has written an image. All own writes must be flushed.
    async fn check_seals(&mut self) -> Result<()> {
        let Some(files) = self.files.clone() else { return Ok(()) };
        let has_written = std::mem::take(&mut self.has_written);
        let check = move || files.seals.check(has_written);
        let Some(path) = in_time(async { spawn_blocking(check).await? }).await? else {
            return Ok(());
        };
        // A QEMU that has ended has closed its images too, and those are still a good copy.
        for (client, _) in self.disks.iter_mut().flatten() {
            in_time(client.flush()).await?;
        }
        Err(Overwritten(path))
    }

    async fn store(&mut self, write: &DiskWrite) -> Result<()> {
        self.has_written = true;
        let unknown = || Peer(format!("the primary wrote to unknown disk {}", write.disk));
        let disk = self.disks.get_mut(usize::from(write.disk)).ok_or_else(unknown)?;
        match (self.copies.get(&write.disk).cloned(), disk) {
            (Some(copy), _) => {
                let (offset, data) = (write.offset, write.data.clone());
                in_time(async { spawn_blocking(move || copy.write(offset, &data)).await? }).await?;
            }
            (None, Some((client, _))) => match &write.data {
                // The mirror of an overlay also sends what its base has.
                DiskData::Bytes(bytes) if write.epoch == FIRST_EPOCH && self.filled.is_empty() => {
                    in_time(client.amend(write.offset, bytes)).await?;
                }
                data => in_time(client.write(write.offset, data)).await?,
            },
            (None, None) => return Ok(()),
        }
        self.unflushed += write.data.cost();
        if self.unflushed >= STEP_BYTES { self.flush().await } else { Ok(()) }
    }

    /// This also writes the tables of a qcow2 image, which QEMU keeps in memory.
    async fn flush(&mut self) -> Result<()> {
        if self.unflushed == 0 {
            return Ok(());
        }
        for (client, _) in self.disks.iter_mut().flatten() {
            in_time(client.flush()).await?;
        }
        self.with_files(Files::sync).await?;
        self.unflushed = 0;
        self.stepped.notify_one();
        Ok(())
    }

    async fn with_files(
        &self,
        work: impl FnOnce(&Files) -> io::Result<()> + Send + 'static,
    ) -> Result<()> {
        let Some(files) = self.files.clone() else { return Ok(()) };
        in_time(async { spawn_blocking(move || work(&files)).await? }).await
    }
}

/// False for zeros over zeros, for which QEMU would allocate space.
fn changes(filled: &mut RoaringBitmap, offset: u64, data: &DiskData) -> bool {
    let chunk = |at: u64| u32::try_from(at / CHUNK_BYTES).unwrap_or(u32::MAX);
    let chunks = |bytes: u64| chunk(offset)..=chunk(offset.saturating_add(bytes.max(1) - 1));
    match data {
        DiskData::Zeros(bytes) => filled.range_cardinality(chunks((*bytes).into())) > 0,
        // Storage such as NFS 3 does not report holes.
        DiskData::Bytes(bytes) if matches!(bytes.as_chunks(), (all, []) if all.iter().all(is_zero)) => {
            filled.range_cardinality(chunks(bytes.len() as u64)) > 0
        }
        DiskData::Bytes(bytes) => {
            filled.insert_range(chunks(bytes.len() as u64));
            true
        }
    }
}

async fn in_time<T>(work: impl Future<Output = io::Result<T>>) -> Result<T> {
    timeout(BACKUP_SILENCE, work).await.map_err(cannot(WRITE))?.map_err(cannot(WRITE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeros_are_written_only_over_data() {
        let (mut filled, zeros) = (RoaringBitmap::new(), DiskData::Zeros(CHUNK_BYTES as u32));
        assert!(changes(&mut filled, 2 * CHUNK_BYTES - 1, &DiskData::Bytes(vec![1; 2])));
        for zeros in [zeros, DiskData::Bytes(vec![0; CHUNK_BYTES as usize])] {
            let written =
                [0, 1, 2, 3].map(|chunk| changes(&mut filled, chunk * CHUNK_BYTES, &zeros));
            assert_eq!(written, [false, true, true, false]);
        }
    }
}
