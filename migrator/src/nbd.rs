//! As much of the NBD protocol as takes writes from one QEMU, and reads and writes disks of another.
//! Agents also copy files by it.

use std::io;

use rackferry_dedup_index::{PAGE_SIZE, Page};
use rackferry_migrator_protocol::frame::DiskData;
use rackferry_migrator_protocol::nbd::{
    DISCONNECT, FLUSH, Header, OPTION, OPTION_EXPORT_NAME, READ, Request, WRITE, WRITE_ZEROES,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufStream};

use crate::socket::Duplex;

const MAGIC: u64 = u64::from_be_bytes(*b"NBDMAGIC");
const OLD_STYLE: u64 = 0x4202_8186_1253;
const FIXED_NEW_STYLE_NO_ZEROES: u32 = 3;
const HAS_FLAGS_SEND_WRITE_ZEROES: u32 = 1 | 1 << 6;
const REPLY: u32 = 0x6744_6698;
const STRUCTURED_REPLY: u32 = 0x668e_33ef;
/// The flag `DONE` and the type `ERROR`.
const LAST_CHUNK_IS_ERROR: u32 = 1 << 16 | 1 << 15 | 1;
const HAS_FLAGS_SEND_FLUSH: u16 = 1 | 1 << 2;
const EIO: u32 = 5;
/// The most bytes of a name or a message.
const TEXT_BYTES: usize = 4096;
/// Reads under way. Their requests fit the socket's buffer.
const READS: usize = 256;
/// The most blocks of one read: an object of Ceph, where each request costs much CPU time.
const READ_BLOCKS: usize = 1024;
/// QEMU's limit.
const WRITE_BYTES: u64 = 32 << 20;

fn expect(holds: bool, what: &str) -> io::Result<()> {
    if holds { Ok(()) } else { Err(unexpected(what)) }
}

fn unexpected(what: &str) -> io::Error {
    io::Error::other(format!("unexpected NBD {what}"))
}

/// What a client wants.
#[derive(Debug, PartialEq, Eq)]
pub enum Command {
    /// At this offset.
    Write(u64, DiskData),
    Flush,
    Disconnect,
}

/// Takes the writes of a mirror, or of a [`Client`].
pub struct Server {
    socket: BufStream<Box<dyn Duplex>>,
    /// The cookie of the last request.
    cookie: u64,
}

impl Server {
    /// Offers a disk of so many bytes. The old handshake needs no answer.
    pub async fn greet(socket: impl Duplex + 'static, bytes: u64) -> io::Result<Self> {
        let mut socket = BufStream::<Box<dyn Duplex>>::new(Box::new(socket));
        socket.write_all([MAGIC, OLD_STYLE, bytes].map(u64::to_be_bytes).as_flattened()).await?;
        socket.write_u32(HAS_FLAGS_SEND_WRITE_ZEROES).await?;
        socket.write_all(&[0; 124]).await?;
        socket.flush().await?;
        Ok(Self { socket, cookie: 0 })
    }

    /// Offers a disk under any name to a [`Client`]. A carrier recognizes only this handshake.
    pub async fn negotiate(socket: impl Duplex + 'static, bytes: u64) -> io::Result<Self> {
        let mut socket = BufStream::<Box<dyn Duplex>>::new(Box::new(socket));
        socket.write_all([MAGIC, OPTION].map(u64::to_be_bytes).as_flattened()).await?;
        socket.write_u16(FIXED_NEW_STYLE_NO_ZEROES as u16).await?;
        socket.flush().await?;
        expect(socket.read_u32().await? == FIXED_NEW_STYLE_NO_ZEROES, "flags")?;
        let option = (socket.read_u64().await?, socket.read_u32().await?);
        let length = socket.read_u32().await? as usize;
        expect(option == (OPTION, OPTION_EXPORT_NAME) && length <= TEXT_BYTES, "option")?;
        socket.read_exact(&mut vec![0; length]).await?;
        socket.write_u64(bytes).await?;
        socket.write_u16(HAS_FLAGS_SEND_FLUSH).await?;
        socket.flush().await?;
        Ok(Self { socket, cookie: 0 })
    }

    /// The next write and its offset; none when QEMU disconnects.
    pub async fn next(&mut self) -> io::Result<Option<(u64, DiskData)>> {
        match self.command().await? {
            Command::Write(offset, data) => Ok(Some((offset, data))),
            Command::Flush => Err(unexpected("command")),
            Command::Disconnect => Ok(None),
        }
    }

    pub async fn command(&mut self) -> io::Result<Command> {
        let socket = &mut self.socket;
        let mut header = [0; Request::BYTES];
        socket.read_exact(&mut header).await?;
        let Some((Header::Request(request), _)) = Header::decode(&header) else {
            return Err(unexpected("request"));
        };
        let Request { command, cookie, offset, length } = request;
        self.cookie = cookie;
        match command {
            DISCONNECT => Ok(Command::Disconnect),
            FLUSH => Ok(Command::Flush),
            WRITE_ZEROES => Ok(Command::Write(offset, DiskData::Zeros(length as u32))),
            _ => {
                expect(command == WRITE && length <= WRITE_BYTES, "command")?;
                let mut bytes = vec![0; length as usize];
                socket.read_exact(&mut bytes).await?;
                Ok(Command::Write(offset, DiskData::Bytes(bytes)))
            }
        }
    }

    /// Reports the last write as done.
    pub async fn confirm(&mut self) -> io::Result<()> {
        self.socket.write_u32(REPLY).await?;
        self.socket.write_u32(0).await?;
        self.socket.write_u64(self.cookie).await?;
        self.socket.flush().await
    }

    /// Fails the last request with a message. Only a [`Client`] reads that without negotiation.
    pub async fn refuse(&mut self, why: &str) -> io::Result<()> {
        let why = &why[..why.floor_char_boundary(TEXT_BYTES)];
        self.socket.write_u32(STRUCTURED_REPLY).await?;
        self.socket.write_u32(LAST_CHUNK_IS_ERROR).await?;
        self.socket.write_u64(self.cookie).await?;
        self.socket.write_u32((size_of::<u32>() + size_of::<u16>() + why.len()) as u32).await?;
        self.socket.write_u32(EIO).await?;
        self.socket.write_u16(why.len() as u16).await?;
        self.socket.write_all(why.as_bytes()).await?;
        self.socket.flush().await
    }

    /// Ignores requests until the client closes, so that it gets to read the last reply.
    pub async fn linger(mut self) -> io::Result<()> {
        tokio::io::copy_buf(&mut self.socket, &mut tokio::io::sink()).await.map(drop)
    }
}

/// Writes to an export, one request at a time: later ones may overlap earlier ones.
pub struct Client(BufStream<Box<dyn Duplex>>);

impl Client {
    /// Also returns the size of the disk.
    pub async fn open(socket: impl Duplex + 'static, export: &str) -> io::Result<(Self, u64)> {
        let mut socket = BufStream::<Box<dyn Duplex>>::new(Box::new(socket));
        expect(
            [socket.read_u64().await?, socket.read_u64().await?] == [MAGIC, OPTION],
            "greeting",
        )?;
        let _flags = socket.read_u16().await?;
        socket.write_u32(FIXED_NEW_STYLE_NO_ZEROES).await?;
        socket.write_u64(OPTION).await?;
        socket.write_u32(OPTION_EXPORT_NAME).await?;
        socket.write_u32(export.len() as u32).await?;
        socket.write_all(export.as_bytes()).await?;
        socket.flush().await?;
        let bytes = socket.read_u64().await?;
        let _flags = socket.read_u16().await?;
        Ok((Self(socket), bytes))
    }

    pub async fn write(&mut self, offset: u64, data: &DiskData) -> io::Result<()> {
        match data {
            DiskData::Bytes(bytes) => self.request(WRITE, offset, bytes.len() as u32, bytes).await,
            DiskData::Zeros(length) => self.request(WRITE_ZEROES, offset, *length, &[]).await,
        }
    }

    /// Writes only the blocks that differ, so that an overlay gets nothing that its base has.
    pub async fn amend(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut old = vec![0; bytes.len()];
        self.read_at(offset, &mut old).await?;
        let blocks = old.chunks(PAGE_SIZE).zip(bytes.chunks(PAGE_SIZE));
        let differ = Vec::from_iter(blocks.map(|(old, new)| old != new));
        let mut start = 0;
        for run in differ.chunk_by(bool::eq) {
            let part = &bytes[start..bytes.len().min(start + run.len() * PAGE_SIZE)];
            if run[0] {
                self.request(WRITE, offset + start as u64, part.len() as u32, part).await?;
            }
            start += part.len();
        }
        Ok(())
    }

    pub async fn read_at(&mut self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        self.request(READ, offset, bytes.len() as u32, &[]).await?;
        self.0.read_exact(bytes).await.map(drop)
    }

    /// Sends a write that overlaps no other. Each needs a call of [`Self::confirmed`].
    pub async fn write_ahead(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.send(WRITE, offset, bytes.len() as u32, bytes).await
    }

    /// Waits until one more request has succeeded.
    pub async fn confirmed(&mut self) -> io::Result<()> {
        self.reply().await.map(drop)
    }

    pub async fn flush(&mut self) -> io::Result<()> {
        self.request(FLUSH, 0, 0, &[]).await
    }

    async fn request(
        &mut self,
        command: u16,
        offset: u64,
        length: u32,
        data: &[u8],
    ) -> io::Result<()> {
        self.send(command, offset, length, data).await?;
        self.confirmed().await
    }

    async fn send(
        &mut self,
        command: u16,
        offset: u64,
        length: u32,
        data: &[u8],
    ) -> io::Result<()> {
        self.0
            .write_all(&Request { command, cookie: 0, offset, length: length.into() }.encode())
            .await?;
        self.0.write_all(data).await?;
        self.0.flush().await
    }

    /// Reads a block for each number. After an error the client is of no further use.
    pub async fn read(&mut self, numbers: &[u32], blocks: &mut [Page]) -> io::Result<()> {
        let mut rest = blocks;
        let runs = runs(numbers);
        for runs in runs.chunks(READS) {
            let mut buffers = Vec::new();
            for run in runs {
                let request = Request {
                    command: READ,
                    cookie: buffers.len() as u64,
                    offset: u64::from(run[0]) * PAGE_SIZE as u64,
                    length: (run.len() * PAGE_SIZE) as u64,
                };
                self.0.write_all(&request.encode()).await?;
                buffers.extend(rest.split_off_mut(..run.len()));
            }
            self.0.flush().await?;
            for _ in 0..buffers.len() {
                let cookie = self.reply().await? as usize;
                let buffer = buffers.get_mut(cookie).ok_or_else(|| unexpected("cookie"))?;
                self.0.read_exact(buffer.as_flattened_mut()).await?;
            }
        }
        Ok(())
    }

    /// The cookie of the next request that has succeeded.
    async fn reply(&mut self) -> io::Result<u64> {
        let magic = self.0.read_u32().await?;
        if magic == STRUCTURED_REPLY {
            return Err(io::Error::other(self.refusal().await?));
        }
        expect(magic == REPLY, "reply")?;
        let error = self.0.read_i32().await?;
        let cookie = self.0.read_u64().await?;
        if error == 0 { Ok(cookie) } else { Err(io::Error::from_raw_os_error(error)) }
    }

    async fn refusal(&mut self) -> io::Result<String> {
        expect(self.0.read_u32().await? == LAST_CHUNK_IS_ERROR, "reply")?;
        let _cookie = self.0.read_u64().await?;
        let _length = self.0.read_u32().await?;
        let _error = self.0.read_u32().await?;
        let mut why = vec![0; self.0.read_u16().await?.into()];
        self.0.read_exact(&mut why).await?;
        Ok(String::from_utf8_lossy(&why).into_owned())
    }
}

/// The blocks that each request reads.
fn runs(numbers: &[u32]) -> Vec<&[u32]> {
    let runs = numbers.chunk_by(|one, next| one.checked_add(1) == Some(*next));
    runs.flat_map(|run| run.chunks(READ_BLOCKS)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn long_runs_are_read_in_large_requests_that_are_under_way_together() {
        let (near, mut far) = tokio::io::duplex(1 << 16);
        let mut client = Client(BufStream::<Box<dyn Duplex>>::new(Box::new(near)));
        let numbers = Vec::from_iter((0..1030).chain([2000]));
        let mut blocks = vec![[0; PAGE_SIZE]; numbers.len()];
        let serve = async {
            let mut asked = Vec::new();
            for expected in [(0, 1024), (1024, 6), (2000, 1)] {
                let mut header = [0; Request::BYTES];
                far.read_exact(&mut header).await.unwrap();
                let Some((Header::Request(request), _)) = Header::decode(&header) else {
                    panic!("no request")
                };
                let block = PAGE_SIZE as u64;
                assert_eq!((request.offset / block, request.length / block), expected);
                asked.push(request);
            }
            for (fill, request) in (1_u8..=3).zip(asked.into_iter().rev()) {
                far.write_u32(REPLY).await.unwrap();
                far.write_u32(0).await.unwrap();
                far.write_u64(request.cookie).await.unwrap();
                far.write_all(&vec![fill; request.length as usize]).await.unwrap();
            }
        };
        let (read, ()) = tokio::join!(client.read(&numbers, &mut blocks), serve);
        read.unwrap();
        assert_eq!([1023, 1024, 1030].map(|at| blocks[at][0]), [3, 2, 1]);
    }

    #[tokio::test]
    async fn a_client_that_writes_ahead_learns_why_it_is_refused() {
        let (near, far) = tokio::io::duplex(256);
        let serve = async {
            let mut server = Server::negotiate(far, 9000).await?;
            assert_eq!(server.command().await?, Command::Write(7, DiskData::Bytes(vec![1])));
            server.refuse("no room").await?;
            server.linger().await
        };
        let write = async {
            let (mut client, bytes) = Client::open(near, "file").await?;
            assert_eq!(bytes, 9000);
            client.write_ahead(7, &[1]).await?;
            client.write_ahead(8, &[2; 1000]).await?;
            client.confirmed().await
        };
        let (served, written) = tokio::join!(serve, write);
        served.unwrap();
        assert_eq!(written.unwrap_err().to_string(), "no room");
    }
}
