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
use rackferry_migrator_protocol::nbd::{self, Decoder, Header, Request};
use tokio::io::{AsyncBufRead, AsyncRead, AsyncReadExt, BufReader, Chain, ReadBuf, Repeat, Take};

use super::missed::MirroredImage;
use crate::host::storage::Storage;

/// The tables of any qcow2 image may leave so many bytes unwritten.
const USUAL_HOLES: u64 = 8 << 20;
/// Larger reads of data bypass the buffer.
const BUFFER_BYTES: usize = 64 << 10;
static ZEROS: [u8; BUFFER_BYTES] = [0; _];

/// The name of a raw image's export, and its path.
pub type RawImage = (String, PathBuf);

/// Which images of a VM are sparse. Others are not thinned: their operator may have reserved their
/// space.
#[derive(Clone, Default)]
pub struct Thinning {
    has_sparse_qcow2: bool,
    /// The exports of the raw images that are sparse.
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

    fn allows_holes(&self, export: Option<&str>) -> bool {
        export.is_some_and(|export| self.sparse_raw.iter().any(|it| it == export))
    }
}

async fn is_sparse(storage: &Storage, image: &Path) -> anyhow::Result<bool> {
    let about = storage.metadata(image).await.with_context(|| image.display().to_string())?;
    Ok(about.len() > about.blocks() * 512 + USUAL_HOLES)
}

/// The message that is held back until it is known what becomes of it.
#[derive(Default)]
struct Held {
    thinning: Thinning,
    decoder: Decoder,
    header: Vec<u8>,
    /// How many zeros have followed the header of a write.
    zeros: u64,
}

impl Held {
    /// Takes some of the client's next bytes; none come at the end of the connection. Gives how
    /// many it has taken, and whether the message can be released.
    fn take(&mut self, bytes: &[u8]) -> (usize, bool) {
        let Some(first) = bytes.first() else {
            self.decoder.give_up();
            return (0, true);
        };
        let data = &bytes[..self.decoder.data_left().min(bytes.len() as u64) as usize];
        if !data.is_empty() {
            if data != &ZEROS[..data.len()] {
                return (0, true);
            }
            self.zeros += self.decoder.take_data(data) as u64;
            return (data.len(), self.thin_write());
        }
        self.header.push(*first);
        let is_decided = match self.decoder.take_header(&self.header) {
            None => false,
            Some((Header::Request(request), _)) => self.begin(request),
            Some(_) => true,
        };
        (1, is_decided)
    }

    /// Whether the request can be released without a look at its data.
    fn begin(&mut self, request: Request) -> bool {
        if !self.thinning.has_sparse_qcow2 && !self.allows_holes() {
            self.decoder.give_up();
            return true;
        }
        if request.command == nbd::WRITE_ZEROES && self.allows_holes() {
            nbd::allow_holes(&mut self.header);
        }
        request.command != nbd::WRITE || self.thin_write()
    }

    /// Drops the data of a write once all of it has come as zeros. False while more is to come.
    fn thin_write(&mut self) -> bool {
        if self.decoder.data_left() > 0 {
            return false;
        }
        self.zeros = 0;
        nbd::turn_into_zeroes(&mut self.header);
        if self.allows_holes() {
            nbd::allow_holes(&mut self.header);
        }
        true
    }

    fn allows_holes(&self) -> bool {
        self.thinning.allows_holes(self.decoder.export())
    }

    fn release(&mut self) -> Released {
        let zeros = tokio::io::repeat(0).take(std::mem::take(&mut self.zeros));
        Cursor::new(std::mem::take(&mut self.header)).chain(zeros)
    }
}

/// A header, and the zeros that were held back with it.
type Released = Chain<Cursor<Vec<u8>>, Take<Repeat>>;

/// What a client sends, thinned.
struct Requests<R> {
    client: BufReader<R>,
    held: Held,
    released: Released,
}

impl<R: AsyncRead + Unpin> Requests<R> {
    fn new(client: R, thinning: Thinning) -> Self {
        let mut held = Held { thinning, ..Held::default() };
        let released = held.release();
        Self { client: BufReader::with_capacity(BUFFER_BYTES, client), held, released }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for Requests<R> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { client, held, released } = self.get_mut();
        let before = buf.filled().len();
        while buf.remaining() > 0 {
            ready!(Pin::new(&mut *released).poll_read(cx, buf))?;
            if buf.filled().len() > before {
                break;
            }
            if held.header.is_empty() && held.decoder.data_left() > 0 {
                ready!(pin!((&mut *client).take(held.decoder.data_left())).poll_read(cx, buf))?;
                held.decoder.take_data(&buf.filled()[before..]);
                break;
            }
            let (taken, is_decided) = held.take(ready!(Pin::new(&mut *client).poll_fill_buf(cx))?);
            Pin::new(&mut *client).consume(taken);
            if is_decided {
                *released = held.release();
            }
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
