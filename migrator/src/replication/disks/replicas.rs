//! The backup's side: its QEMU writes the images, so they may have any format.

use std::os::unix::net::UnixListener;
use std::path::Path;
use std::{fs, io};

use futures::future::OptionFuture;
use rackferry_migrator_protocol::frame::{DiskData, DiskWrite};
use roaring::RoaringBitmap;
use tokio::time::timeout;

use super::FIRST_EPOCH;
use super::nbd::Client;
use crate::limits::{BACKUP_SILENCE, KEPT_WRITE_BYTES};
use crate::qmp::Qmp;
use crate::replication::error::ReplicationError::{Peer, Unusable};
use crate::replication::error::{Result, cannot};
use crate::socket::StreamSocket;

const WRITE: &str = "write the backup's disks";
/// QEMU mirrors disks in such chunks.
const CHUNK_BYTES: u64 = 64 << 10;

/// A backup's writable disks. They are overwritten, so they must not be the primary's.
pub struct Replicas {
    /// With their sizes.
    disks: Vec<Option<(Client, u64)>>,
    /// Unless another program has exported them.
    pub(in crate::replication) qmp: Option<Qmp>,
    /// Since the last checkpoint, in their order.
    kept: Vec<DiskWrite>,
    kept_bytes: usize,
    /// If the images began blank: the chunks of each that the first copy has written to.
    filled: Vec<RoaringBitmap>,
}

impl Replicas {
    /// `socket` is a free path in a folder that only the caller can enter.
    pub async fn export(qmp: Qmp, socket: &Path) -> Result<Self> {
        let disks = qmp.writable_disks().await?;
        let listener = UnixListener::bind(socket).map_err(cannot(WRITE))?;
        let opened = async {
            qmp.export(&disks, listener.into()).await?;
            let names: Vec<_> = (0..disks.len()).map(|number| Some(number.to_string())).collect();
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
        Ok(Self { disks, qmp: None, kept: Vec::new(), kept_bytes: 0, filled: Vec::new() })
    }

    /// Keeps images sparse that read as zeros.
    pub fn assume_blank(&mut self) {
        self.filled = vec![RoaringBitmap::new(); self.disks.len()];
    }

    pub(crate) fn compare(&self, theirs: &[u64]) -> Result<()> {
        let size = |(at, disk): (usize, &Option<(_, u64)>)| {
            disk.as_ref().map(|it| it.1).or(theirs.get(at).copied())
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
            return store(&mut self.disks, &write).await;
        }
        self.kept_bytes += write.data.cost();
        self.kept.push(write);
        // Writes that are in flight at a pause may exceed the primary's limit.
        if self.kept_bytes > 2 * KEPT_WRITE_BYTES {
            return Err(Peer("too many disk writes without a checkpoint".into()));
        }
        Ok(())
    }

    /// Stores the writes up to the end of an epoch.
    pub(crate) async fn apply(&mut self, epoch: u64) -> Result<()> {
        for write in self.kept.extract_if(.., |write| write.epoch <= epoch) {
            self.kept_bytes -= write.data.cost();
            store(&mut self.disks, &write).await?;
        }
        Ok(())
    }

    /// Drops the writes since the last checkpoint, makes the others durable, and leaves the disks
    /// to the guest.
    pub(crate) async fn close(mut self) -> Result<()> {
        for (client, _) in self.disks.iter_mut().flatten() {
            in_time(client.flush()).await?;
        }
        let Some(qmp) = &self.qmp else { return Ok(()) };
        Ok(qmp.end_exports().await?)
    }
}

/// False for zeros over zeros, for which QEMU would allocate space.
fn changes(filled: &mut RoaringBitmap, offset: u64, data: &DiskData) -> bool {
    let chunk = |at: u64| u32::try_from(at / CHUNK_BYTES).unwrap_or(u32::MAX);
    let chunks = |bytes: u64| chunk(offset)..=chunk(offset.saturating_add(bytes.max(1) - 1));
    match data {
        DiskData::Zeros(bytes) => filled.range_cardinality(chunks((*bytes).into())) > 0,
        DiskData::Bytes(bytes) => {
            filled.insert_range(chunks(bytes.len() as u64));
            true
        }
    }
}

async fn store(disks: &mut [Option<(Client, u64)>], write: &DiskWrite) -> Result<()> {
    let unknown = || Peer(format!("the primary wrote to unknown disk {}", write.disk));
    let disk = disks.get_mut(usize::from(write.disk)).ok_or_else(unknown)?;
    let Some((client, _)) = disk else { return Ok(()) };
    in_time(client.write(write.offset, &write.data)).await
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
        let written = [0, 1, 2, 3].map(|chunk| changes(&mut filled, chunk * CHUNK_BYTES, &zeros));
        assert_eq!(written, [false, true, true, false]);
    }
}
