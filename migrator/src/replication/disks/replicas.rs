//! The backup's side: its QEMU writes the images, so they may have any format.

use std::os::unix::net::UnixListener;
use std::path::Path;
use std::{fs, io};

use rackferry_migrator_protocol::frame::{DiskData, DiskWrite};
use roaring::RoaringBitmap;
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::FIRST_EPOCH;
use super::nbd::Client;
use crate::limits::{BACKUP_SILENCE, KEPT_WRITE_BYTES};
use crate::qmp::Qmp;
use crate::replication::error::ReplicationError::{Peer, Unusable};
use crate::replication::error::{Result, cannot};

const WRITE: &str = "write the backup's disks";
/// QEMU mirrors disks in such chunks.
const CHUNK_BYTES: u64 = 64 << 10;

pub struct Replicas {
    clients: Vec<Client>,
    sizes: Vec<u64>,
    /// Since the last checkpoint, in their order.
    kept: Vec<DiskWrite>,
    kept_bytes: usize,
    /// If the images began blank: the chunks of each that the first copy has written to.
    filled: Vec<RoaringBitmap>,
}

impl Replicas {
    pub async fn open(qmp: &Qmp, socket: &Path) -> Result<Self> {
        let disks = qmp.writable_disks().await?;
        let listener = UnixListener::bind(socket).map_err(cannot(WRITE))?;
        let mut clients = Vec::new();
        let opened: Result<()> = async {
            qmp.export(&disks, listener.into()).await?;
            for name in (0..disks.len()).map(|number| number.to_string()) {
                let open = async { Client::open(UnixStream::connect(socket).await?, &name).await };
                clients.push(in_time(open).await?);
            }
            Ok(())
        }
        .await;
        opened.and(fs::remove_file(socket).map_err(cannot(WRITE)))?;
        let sizes = disks.iter().map(|disk| disk.bytes).collect();
        Ok(Self { clients, sizes, kept: Vec::new(), kept_bytes: 0, filled: Vec::new() })
    }

    pub fn assume_blank(&mut self) {
        self.filled = vec![RoaringBitmap::new(); self.sizes.len()];
    }

    pub fn compare(&self, theirs: &[u64]) -> Result<()> {
        let ours = &self.sizes;
        if ours == theirs {
            return Ok(());
        }
        Err(Unusable(format!("its writable disks have {ours:?} bytes, the primary's {theirs:?}")))
    }

    pub async fn write(&mut self, write: DiskWrite) -> Result<()> {
        if write.epoch == FIRST_EPOCH {
            let filled = self.filled.get_mut(usize::from(write.disk));
            if filled.is_some_and(|filled| !changes(filled, write.offset, &write.data)) {
                return Ok(());
            }
            return store(&mut self.clients, &write).await;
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
    pub async fn apply(&mut self, epoch: u64) -> Result<()> {
        for write in self.kept.extract_if(.., |write| write.epoch <= epoch) {
            self.kept_bytes -= write.data.cost();
            store(&mut self.clients, &write).await?;
        }
        Ok(())
    }

    /// Drops the writes since the last checkpoint, makes the others durable, and leaves the disks
    /// to the guest.
    pub async fn close(mut self, qmp: &Qmp) -> Result<()> {
        for client in &mut self.clients {
            in_time(client.flush()).await?;
        }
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

async fn store(clients: &mut [Client], write: &DiskWrite) -> Result<()> {
    let unknown = || Peer(format!("the primary wrote to unknown disk {}", write.disk));
    let client = clients.get_mut(usize::from(write.disk)).ok_or_else(unknown)?;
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
