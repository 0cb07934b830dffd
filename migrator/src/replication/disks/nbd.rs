//! As much of the NBD protocol as carries writes from one QEMU and to another.

use std::io;

use rackferry_migrator_protocol::frame::DiskData;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufStream};
use tokio::net::UnixStream;

const MAGIC: u64 = u64::from_be_bytes(*b"NBDMAGIC");
const OLD_STYLE: u64 = 0x4202_8186_1253;
const OPTIONS: u64 = u64::from_be_bytes(*b"IHAVEOPT");
const FIXED_NEW_STYLE_NO_ZEROES: u32 = 3;
const OPTION_EXPORT_NAME: u32 = 1;
const HAS_FLAGS_SEND_WRITE_ZEROES: u32 = 1 | 1 << 6;
const REQUEST: u32 = 0x2560_9513;
const REPLY: u32 = 0x6744_6698;
const WRITE: u16 = 1;
const DISCONNECT: u16 = 2;
const FLUSH: u16 = 3;
const WRITE_ZEROES: u16 = 6;
/// QEMU's limit.
const WRITE_BYTES: u32 = 32 << 20;

fn expect(holds: bool, what: &str) -> io::Result<()> {
    if holds { Ok(()) } else { Err(io::Error::other(format!("unexpected NBD {what}"))) }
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
        expect(socket.read_u32().await? == REQUEST, "request")?;
        let _flags = socket.read_u16().await?;
        let command = socket.read_u16().await?;
        self.cookie = socket.read_u64().await?;
        let offset = socket.read_u64().await?;
        let length = socket.read_u32().await?;
        match command {
            DISCONNECT => Ok(None),
            WRITE_ZEROES => Ok(Some((offset, DiskData::Zeros(length)))),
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
pub struct Client(BufStream<UnixStream>);

impl Client {
    /// Also returns the size of the disk.
    pub async fn open(socket: UnixStream, export: &str) -> io::Result<(Self, u64)> {
        let mut socket = BufStream::new(socket);
        expect(
            [socket.read_u64().await?, socket.read_u64().await?] == [MAGIC, OPTIONS],
            "greeting",
        )?;
        let _flags = socket.read_u16().await?;
        socket.write_u32(FIXED_NEW_STYLE_NO_ZEROES).await?;
        socket.write_u64(OPTIONS).await?;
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
        let Self(socket) = self;
        let flags = 0;
        let cookie = 0;
        socket.write_u32(REQUEST).await?;
        socket.write_u16(flags).await?;
        socket.write_u16(command).await?;
        socket.write_u64(cookie).await?;
        socket.write_u64(offset).await?;
        socket.write_u32(length).await?;
        socket.write_all(data).await?;
        socket.flush().await?;
        expect(socket.read_u32().await? == REPLY, "reply")?;
        let error = socket.read_i32().await?;
        let _cookie = socket.read_u64().await?;
        if error == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(error)) }
    }
}
