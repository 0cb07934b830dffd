//! Keeps the copy of a sparse image sparse. QEMU's mirror writes the holes of a qcow2 image with
//! preallocated tables as data, and `virt-install` makes such images. libvirt's mirror writes the
//! holes of a raw image as zeros that have to take space.
//!
//! Invariant: each request keeps its cookie, its place in the order and its effect on the disk.

use std::io::{self, Cursor};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use anyhow::Context as _;
use rackferry_migrator::socket::Duplex;
use rackferry_migrator_protocol::nbd::{self, Header, Request};
use tokio::io::{AsyncBufRead, AsyncRead, AsyncReadExt, BufReader, Chain, ReadBuf, Repeat, Take};

use super::missed::MirroredImage;
use crate::host::storage::Storage;

/// The tables of any qcow2 image may leave so many bytes unwritten.
const USUAL_HOLES: u64 = 8 << 20;
/// Larger reads of data bypass the buffer.
const BUFFER_BYTES: usize = 64 << 10;
static ZEROS: [u8; BUFFER_BYTES] = [0; _];
/// A client has chosen its export within so many bytes.
const OPENING_BYTES: usize = 4096;

/// The name of a raw image's export, and its path.
pub type RawImage = (String, PathBuf);

/// Which images of a VM are sparse. Others are not thinned: their operator may have reserved their
/// space.
#[derive(Clone, Default)]
pub struct Thinning {
    has_sparse_qcow2: bool,
    /// By their exports.
    sparse_raw: Vec<String>,
}

impl Thinning {
    pub async fn of(
        storage: &Storage,
        qcow2: &[MirroredImage],
        raw: &[RawImage],
    ) -> anyhow::Result<Self> {
        let mut thinning = Self::default();
        for image in qcow2 {
            thinning.has_sparse_qcow2 |= is_sparse(storage, &image.path).await?;
        }
        for (export, path) in raw {
            if is_sparse(storage, path).await? {
                thinning.sparse_raw.push(export.clone());
            }
        }
        Ok(thinning)
    }

    /// An NBD client's connection, on which writes of nothing but zeros become requests without
    /// data. In a sparse raw image they may leave holes.
    pub fn apply(&self, qemu: impl Duplex + 'static) -> Box<dyn Duplex> {
        if !self.has_sparse_qcow2 && self.sparse_raw.is_empty() {
            return Box::new(qemu);
        }
        let (read, write) = tokio::io::split(qemu);
        Box::new(tokio::io::join(Requests::new(read, self.clone()), write))
    }

    /// For the connection that has begun with these bytes.
    fn allows_holes(&self, opening: &[u8]) -> bool {
        nbd::export(opening).is_some_and(|export| self.sparse_raw.iter().any(|it| it == export))
    }
}

async fn is_sparse(storage: &Storage, image: &Path) -> anyhow::Result<bool> {
    let about = storage.metadata(image).await.with_context(|| image.display().to_string())?;
    Ok(about.len() > about.blocks() * 512 + USUAL_HOLES)
}

struct Requests<R> {
    /// Its limit is the bytes that pass unchanged before the next header.
    client: Take<BufReader<R>>,
    /// Held back, with the zeros that have followed it.
    header: Vec<u8>,
    zeros: u64,
    /// Both once they are released.
    released: Chain<Cursor<Vec<u8>>, Take<Repeat>>,
    thinning: Thinning,
    /// The first bytes that have passed.
    opening: Vec<u8>,
}

impl<R: AsyncRead + Unpin> Requests<R> {
    fn new(client: R, thinning: Thinning) -> Self {
        Self {
            client: BufReader::with_capacity(BUFFER_BYTES, client).take(nbd::GREETING_BYTES as u64),
            header: Vec::new(),
            zeros: 0,
            released: Cursor::default().chain(tokio::io::repeat(0).take(0)),
            thinning,
            opening: Vec::new(),
        }
    }

    /// Reads until a message is decided. Returns the bytes of it that are still to come.
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<u64>> {
        let mut client = Pin::new(self.client.get_mut());
        let rest = loop {
            let unread = match Header::decode(&self.header) {
                None => None,
                Some((Header::Request(_), _))
                    if !self.thinning.has_sparse_qcow2
                        && !self.thinning.allows_holes(&self.opening) =>
                {
                    break u64::MAX;
                }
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
        if let Some((Header::Request(Request { command: nbd::WRITE_ZEROES, .. }), _)) =
            Header::decode(&self.header)
            && self.thinning.allows_holes(&self.opening)
        {
            nbd::allow_holes(&mut self.header);
        }
        Poll::Ready(Ok(rest))
    }

    fn poll_bytes(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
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

impl<R: AsyncRead + Unpin> AsyncRead for Requests<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(self.poll_bytes(cx, buf))?;
        let room = OPENING_BYTES - self.opening.len();
        self.opening.extend(buf.filled()[before..].iter().take(room));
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
            let thinning = Thinning { has_sparse_qcow2: true, sparse_raw: Vec::new() };
            thinning.apply(agent).read_to_end(&mut read).await.unwrap();
            assert!(read == around(&request(nbd::WRITE_ZEROES, 3, long)), "{size}");
        }
    }

    #[tokio::test]
    async fn zeros_may_leave_holes_only_in_a_sparse_raw_image() {
        const NO_HOLE: u8 = 2;
        let data = [&request(nbd::WRITE, 0, 9)[..], &[0; 9]].concat();
        let [solid, holes] = [NO_HOLE, 0].map(|flags| request(nbd::WRITE_ZEROES, flags, 9));
        let stream = |requests: [&Vec<u8>; 2]| {
            [&b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\x03vda"[..], requests[0], requests[1]].concat()
        };
        for (has_sparse_qcow2, export, expected) in [
            (false, "vda", [&holes, &holes]),
            (true, "vda", [&holes, &holes]),
            (false, "vdb", [&solid, &data]),
            (true, "vdb", [&solid, &solid]),
        ] {
            let (mut qemu, agent) = duplex(3);
            let sent = stream([&solid, &data]);
            tokio::spawn(async move { qemu.write_all(&sent).await });
            let mut read = Vec::new();
            let thinning = Thinning { has_sparse_qcow2, sparse_raw: vec![export.to_owned()] };
            thinning.apply(agent).read_to_end(&mut read).await.unwrap();
            assert_eq!(read, stream(expected), "{has_sparse_qcow2} {export}");
        }
    }
}
