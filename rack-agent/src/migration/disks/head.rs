//! A volume has no hidden name under which its copy could arrive. So its *head*, where partition
//! tables and superblocks are, arrives last: until the VM is stopped, the target gets zeros for it,
//! and nothing boots from the unfinished copy.

use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use anyhow::Result;
use rackferry_migrator::nbd::Client;
use rackferry_migrator::socket::Duplex;
use rackferry_migrator_protocol::frame::DiskData;
use rackferry_migrator_protocol::nbd::Decoder;
use tokio::io::{AsyncRead, ReadBuf};

use super::thin::RawImage;
use crate::host::storage::volume::HEAD_BYTES;
use crate::host::storage::{Storage, image};

/// A mirror's connection, on which the heads of these volumes are written as zeros.
pub fn withhold(qemu: Box<dyn Duplex>, volumes: &[RawImage]) -> Box<dyn Duplex> {
    if volumes.is_empty() {
        return qemu;
    }
    let (client, answers) = tokio::io::split(qemu);
    let exports = volumes.iter().map(|(export, _)| export.clone()).collect();
    let requests = Headless { client, exports, decoder: Decoder::default(), header: Vec::new() };
    Box::new(tokio::io::join(requests, answers))
}

/// Writes the head of a volume to its export, durably. The VM must be stopped, and its mirror ended.
pub async fn send(
    storage: &Storage,
    (name, path): &RawImage,
    limit: Duration,
    export: impl Duplex + 'static,
) -> Result<()> {
    let (mut client, bytes) = Client::open(export, name).await?;
    let read = move |path: &Path| {
        let mut head = vec![0; bytes.min(HEAD_BYTES) as usize];
        let volume = image::open(path)?;
        // QEMU writes past the page cache.
        rustix::fs::fadvise(&volume, 0, HEAD_BYTES.try_into().ok(), rustix::fs::Advice::DontNeed)?;
        volume.read_exact_at(&mut head, 0).map(|()| head)
    };
    client.write(0, &DiskData::Bytes(storage.ask_within(limit, path, read).await?)).await?;
    Ok(client.flush().await?)
}

struct Headless<R> {
    client: R,
    exports: Vec<String>,
    decoder: Decoder,
    /// The part of a header that has come.
    header: Vec<u8>,
}

impl<R> Headless<R> {
    fn blank(&mut self, bytes: &mut [u8]) {
        let mut next = 0;
        loop {
            let in_head = self.decoder.offset().map_or(0, |at| HEAD_BYTES.saturating_sub(at));
            let data = self.decoder.take_data(&bytes[next..]);
            if in_head > 0
                && self.exports.iter().any(|it| self.decoder.export() == Some(it.as_str()))
            {
                bytes[next..][..data.min(in_head as usize)].fill(0);
            }
            let Some(byte) = bytes.get(next + data) else { return };
            next += data + 1;
            self.header.push(*byte);
            if self.decoder.take_header(&self.header).is_some() {
                self.header.clear();
            }
        }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for Headless<R> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buf.filled().len();
        ready!(Pin::new(&mut this.client).poll_read(cx, buf))?;
        this.blank(&mut buf.filled_mut()[before..]);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use rackferry_migrator_protocol::nbd::{Request, WRITE};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn only_the_head_of_a_volume_is_withheld_however_the_stream_is_cut() {
        let write = |offset, data: &[u8]| {
            let request = Request { command: WRITE, cookie: 7, offset, length: data.len() as u64 };
            [&request.encode()[..], data].concat()
        };
        let stream = |head: u8| {
            let opening = b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\x03vda".to_vec();
            let across = write(HEAD_BYTES - 2, &[head, head, 1, 1]);
            [opening, write(0, &[head; 9]), write(HEAD_BYTES, &[1; 9]), across].concat()
        };
        for (export, head, size) in [("vda", 0, 3), ("vda", 0, 4096), ("vdb", 1, 29)] {
            let (mut qemu, agent) = duplex(size);
            let sent = stream(1);
            tokio::spawn(async move { qemu.write_all(&sent).await });
            let mut agent = withhold(Box::new(agent), &[(export.to_owned(), "/dev/a".into())]);
            let mut read = Vec::new();
            agent.read_to_end(&mut read).await.unwrap();
            assert_eq!(read, stream(head), "{export} {size}");
        }
    }
}
