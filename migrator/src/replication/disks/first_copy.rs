//! The first copy as a carried connection: the writes to all disks in one stream of NBD requests,
//! each with the number of its disk as its cookie (decision 93).
//!
//! **Invariant:** the backup has stored all of the stream before the primary sends any other write,
//! or any page of memory.

use std::io;

use rackferry_migrator_protocol::frame::{DiskData, DiskWrite};
use rackferry_migrator_protocol::nbd::{GREETING_BYTES, Header, Request, WRITE, WRITE_ZEROES};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

use super::{FIRST_EPOCH, PART_BYTES};

/// The backup's only byte: it takes pieces from now on.
const READY: u8 = 1;

/// How the disks travel until they are equal. Both sides must agree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FirstCopy {
    /// Compressed and deduplicated.
    Carried,
    /// As later writes do. Older agents know no other way.
    Raw,
}

/// The primary's end of the stream.
pub struct CopyWriter(DuplexStream);

impl CopyWriter {
    /// Also returns the end that is to be carried.
    pub fn new() -> (Self, DuplexStream) {
        let (ours, carried) = duplex(PART_BYTES);
        (Self(ours), carried)
    }

    /// Waits for the backup.
    pub async fn open(&mut self) -> io::Result<()> {
        self.0.read_u8().await?;
        self.0.write_all(&[0; GREETING_BYTES]).await
    }

    pub async fn write(&mut self, write: &DiskWrite) -> io::Result<()> {
        debug_assert_eq!(write.epoch, FIRST_EPOCH);
        let (command, length, bytes) = match &write.data {
            DiskData::Bytes(bytes) => (WRITE, bytes.len() as u64, &bytes[..]),
            DiskData::Zeros(count) => (WRITE_ZEROES, u64::from(*count), &[][..]),
        };
        let request = Request { command, cookie: write.disk.into(), offset: write.offset, length };
        self.0.write_all(&request.encode()).await?;
        self.0.write_all(bytes).await
    }

    /// Waits until the backup has stored all writes, or the carried connection has failed.
    pub async fn close(mut self) -> io::Result<()> {
        self.0.shutdown().await?;
        tokio::io::copy(&mut self.0, &mut tokio::io::sink()).await.map(drop)
    }
}

/// The backup's end.
pub struct CopyReader(DuplexStream);

impl CopyReader {
    /// Also returns the end that is to be carried.
    pub fn new() -> (Self, DuplexStream) {
        let (ours, carried) = duplex(PART_BYTES);
        (Self(ours), carried)
    }

    pub async fn open(&mut self) -> io::Result<()> {
        self.0.write_u8(READY).await?;
        self.0.read_exact(&mut [0; GREETING_BYTES]).await.map(drop)
    }

    /// None at the end, which confirms all earlier writes as stored.
    pub async fn next(&mut self) -> io::Result<Option<DiskWrite>> {
        let mut header = [0; Request::BYTES];
        let begun = self.0.read(&mut header).await?;
        if begun == 0 {
            return self.0.shutdown().await.map(|()| None);
        }
        self.0.read_exact(&mut header[begun..]).await?;
        let unexpected = || io::Error::other("unexpected NBD request");
        let Some((Header::Request(request), _)) = Header::decode(&header) else {
            return Err(unexpected());
        };
        let disk = u16::try_from(request.cookie).map_err(|_| unexpected())?;
        let data = match request.command {
            WRITE_ZEROES => DiskData::Zeros(request.length as u32),
            WRITE if request.length <= PART_BYTES as u64 => {
                let mut bytes = vec![0; request.length as usize];
                self.0.read_exact(&mut bytes).await?;
                DiskData::Bytes(bytes)
            }
            _ => return Err(unexpected()),
        };
        Ok(Some(DiskWrite { epoch: FIRST_EPOCH, disk, offset: request.offset, data }))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    async fn opened() -> (CopyWriter, CopyReader) {
        let (mut writer, carried) = CopyWriter::new();
        let mut reader = CopyReader(carried);
        tokio::try_join!(writer.open(), reader.open()).unwrap();
        (writer, reader)
    }

    #[tokio::test]
    async fn the_stream_ends_only_when_its_last_write_is_stored() {
        let (mut writer, mut reader) = opened().await;
        let writes = [(0, DiskData::Bytes(vec![7; 5000])), (3, DiskData::Zeros(1 << 30))]
            .map(|(disk, data)| DiskWrite { epoch: FIRST_EPOCH, disk, offset: 512, data });
        for write in &writes {
            writer.write(write).await.unwrap();
        }
        let mut closed = Box::pin(writer.close());
        for write in writes {
            assert_eq!(reader.next().await.unwrap(), Some(write));
            assert!(closed.as_mut().now_or_never().is_none());
        }
        assert_eq!(reader.next().await.unwrap(), None);
        closed.await.unwrap();
    }

    #[tokio::test]
    async fn half_a_write_is_no_end() {
        let header = Request { command: WRITE, cookie: 0, offset: 0, length: 512 }.encode();
        for part in [&header[..5], &header] {
            let (mut writer, mut reader) = opened().await;
            writer.0.write_all(part).await.unwrap();
            drop(writer);
            reader.next().await.unwrap_err();
        }
    }
}
