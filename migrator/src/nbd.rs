//! As much of the NBD protocol as takes writes from one QEMU, and reads and writes disks of another.

use std::io;

use rackferry_dedup_index::{PAGE_SIZE, Page};
use rackferry_migrator_protocol::frame::DiskData;
use rackferry_migrator_protocol::nbd::{
    DISCONNECT, FLUSH, Header, OPTION, OPTION_EXPORT_NAME, READ, Request, WRITE, WRITE_ZEROES,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufStream};
use tokio::net::UnixStream;

use crate::socket::Duplex;

const MAGIC: u64 = u64::from_be_bytes(*b"NBDMAGIC");
const OLD_STYLE: u64 = 0x4202_8186_1253;
const FIXED_NEW_STYLE_NO_ZEROES: u32 = 3;
const HAS_FLAGS_SEND_WRITE_ZEROES: u32 = 1 | 1 << 6;
const REPLY: u32 = 0x6744_6698;
/// Reads under way. Their requests fit the socket's buffer.
const READS: usize = 256;
/// QEMU's limit.
const WRITE_BYTES: u64 = 32 << 20;

fn expect(holds: bool, what: &str) -> io::Result<()> {
    if holds { Ok(()) } else { Err(unexpected(what)) }
}

fn unexpected(what: &str) -> io::Error {
    io::Error::other(format!("unexpected NBD {what}"))
}

/// Takes the writes of a mirror.
pub struct Server {
    socket: BufStream<UnixStream>,
    /// Of the last request.
    cookie: u64,
}

impl Server {
    /// Offers a disk of so many bytes. The old handshake needs no answer.
    pub async fn greet(socket: UnixStream, bytes: u64) -> io::Result<Self> {
        let mut socket = BufStream::new(socket);
        socket.write_all([MAGIC, OLD_STYLE, bytes].map(u64::to_be_bytes).as_flattened()).await?;
        socket.write_u32(HAS_FLAGS_SEND_WRITE_ZEROES).await?;
        socket.write_all(&[0; 124]).await?;
        socket.flush().await?;
        Ok(Self { socket, cookie: 0 })
    }

    /// The next write and its offset; none when QEMU disconnects.
    pub async fn next(&mut self) -> io::Result<Option<(u64, DiskData)>> {
        let socket = &mut self.socket;
        let mut header = [0; Request::BYTES];
        socket.read_exact(&mut header).await?;
        let Some((Header::Request(request), _)) = Header::decode(&header) else {
            return Err(unexpected("request"));
        };
        let Request { command, cookie, offset, length } = request;
        self.cookie = cookie;
        match command {
            DISCONNECT => Ok(None),
            WRITE_ZEROES => Ok(Some((offset, DiskData::Zeros(length as u32)))),
            _ => {
                expect(command == WRITE && length <= WRITE_BYTES, "command")?;
                let mut bytes = vec![0; length as usize];
                socket.read_exact(&mut bytes).await?;
                Ok(Some((offset, DiskData::Bytes(bytes))))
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
        self.0
            .write_all(&Request { command, cookie: 0, offset, length: length.into() }.encode())
            .await?;
        self.0.write_all(data).await?;
        self.0.flush().await?;
        self.reply().await.map(drop)
    }

    /// Reads blocks by their numbers. After an error the client is of no further use.
    pub async fn read(&mut self, numbers: &[u32]) -> io::Result<Vec<Page>> {
        let mut blocks = vec![[0; PAGE_SIZE]; numbers.len()];
        for (numbers, mut rest) in numbers.chunks(READS).zip(blocks.chunks_mut(READS)) {
            let mut buffers = Vec::new();
            for run in numbers.chunk_by(|one, next| one.checked_add(1) == Some(*next)) {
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
        Ok(blocks)
    }

    /// The cookie of the next request that has succeeded.
    async fn reply(&mut self) -> io::Result<u64> {
        expect(self.0.read_u32().await? == REPLY, "reply")?;
        let error = self.0.read_i32().await?;
        let cookie = self.0.read_u64().await?;
        if error == 0 { Ok(cookie) } else { Err(io::Error::from_raw_os_error(error)) }
    }
}
