//! Keeps the copy of a sparse image sparse. QEMU's mirror writes the holes of a qcow2 image with
//! preallocated tables as data, and `virt-install` makes such images.
//!
//! Invariant: each request keeps its cookie, its place in the order and its effect on the disk.

use std::io::{self, Cursor};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use anyhow::Context as _;
use rackferry_migrator::socket::Duplex;
use rackferry_migrator_protocol::nbd::{self, Header, Request};
use tokio::io::{AsyncBufRead, AsyncRead, AsyncReadExt, BufReader, Chain, ReadBuf, Repeat, Take};

use crate::host::storage::Storage;

/// The tables of any qcow2 image may leave so many bytes unwritten.
const USUAL_HOLES: u64 = 8 << 20;
/// Larger reads of data bypass the buffer.
const BUFFER_BYTES: usize = 64 << 10;
static ZEROS: [u8; BUFFER_BYTES] = [0; _];

/// Other images are not thinned: their operator may have reserved their space.
pub async fn is_sparse(storage: &Storage, image: &Path) -> anyhow::Result<bool> {
    let about = storage.metadata(image).await.with_context(|| image.display().to_string())?;
    Ok(about.len() > about.blocks() * 512 + USUAL_HOLES)
}

/// An NBD client's connection, on which writes of nothing but zeros become requests without data.
pub fn thinned(qemu: impl Duplex) -> impl Duplex {
    let (read, write) = tokio::io::split(qemu);
    tokio::io::join(Requests::new(read), write)
}

struct Requests<R> {
    /// Its limit is the bytes that pass unchanged before the next header.
    client: Take<BufReader<R>>,
    /// Held back, with the zeros that have followed it.
    header: Vec<u8>,
    zeros: u64,
    /// Both once they are released.
    released: Chain<Cursor<Vec<u8>>, Take<Repeat>>,
}

impl<R: AsyncRead + Unpin> Requests<R> {
    fn new(client: R) -> Self {
        Self {
            client: BufReader::with_capacity(BUFFER_BYTES, client).take(nbd::GREETING_BYTES as u64),
            header: Vec::new(),
            zeros: 0,
            released: Cursor::default().chain(tokio::io::repeat(0).take(0)),
        }
    }

    /// Reads until a message is decided. Returns the bytes of it that are still to come.
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<u64>> {
        let mut client = Pin::new(self.client.get_mut());
        let rest = loop {
            let unread = match Header::decode(&self.header) {
                None => None,
                Some((Header::Request(Request { command: nbd::WRITE, length, .. }), _)) => {
                    Some(length - self.zeros)
                }
                Some((Header::Request(_), _)) => break 0,
                Some((Header::Option { length, .. }, _)) => break length.into(),
                Some((Header::Unknown, _)) => break u64::MAX,
            };
            if unread == Some(0) {
                nbd::turn_into_zeroes(&mut self.header);
                self.zeros = 0;
                break 0;
            }
            let bytes = ready!(client.as_mut().poll_fill_buf(cx))?;
            let count = unread.unwrap_or(1).min(bytes.len() as u64) as usize;
            match unread {
                // The end of the connection passes like data.
                _ if count == 0 => break u64::MAX,
                None => self.header.push(bytes[0]),
                Some(_) if bytes[..count] == ZEROS[..count] => self.zeros += count as u64,
                Some(unread) => break unread,
            }
            client.as_mut().consume(count);
        };
        Poll::Ready(Ok(rest))
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for Requests<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while let room @ 1.. = buf.remaining() {
            ready!(pin!(&mut self.released).poll_read(cx, buf))?;
            if buf.remaining() < room {
                break;
            }
            if self.client.limit() > 0 {
                return pin!(&mut self.client).poll_read(cx, buf);
            }
            let rest = ready!(self.poll_message(cx))?;
            self.client.set_limit(rest);
            let zeros = tokio::io::repeat(0).take(std::mem::take(&mut self.zeros));
            self.released = Cursor::new(std::mem::take(&mut self.header)).chain(zeros);
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt, duplex};

    use super::*;

    fn request(command: u16, flags: u8, length: usize) -> Vec<u8> {
        let mut bytes = Request { command, cookie: 7, offset: 512, length: length as u64 }.encode();
        bytes[5] = flags;
        bytes.to_vec()
    }

    #[tokio::test]
    async fn only_whole_writes_of_zeros_change_however_the_stream_is_cut() {
        let write = |data: &[u8]| [&request(nbd::WRITE, 1, data.len()), data].concat();
        let long = BUFFER_BYTES + 9;
        let around = |zeros: &[u8]| {
            [
                &b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\x03\0\0\0"[..],
                zeros,
                &write(&[&vec![0; long][..], &[1, 0]].concat()),
                &request(nbd::READ, 0, 9),
                &write(&write(&[0; 9])),
                zeros,
                // Broken off.
                &write(&[0; 9])[..Request::BYTES + 5],
            ]
            .concat()
        };
        for size in [3, 29, 4096, 4 * long] {
            let (mut qemu, agent) = duplex(size);
            let sent = around(&write(&vec![0; long]));
            tokio::spawn(async move { qemu.write_all(&sent).await });
            let mut read = Vec::new();
            thinned(agent).read_to_end(&mut read).await.unwrap();
            assert!(read == around(&request(nbd::WRITE_ZEROES, 3, long)), "{size}");
        }
    }
}
