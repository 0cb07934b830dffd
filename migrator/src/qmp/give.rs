//! Passes file descriptors to QEMU through its monitor, because QEMU's user may be unable to open
//! the agent's files.

use std::io::{self, Cursor, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;

use bytes::Buf;
use qapi::qmp::{FdSocketAddress, FdSocketAddressWrapper, SocketAddressLegacy, getfd};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::unix::OwnedWriteHalf;

use super::answers::Empty;
use super::{Qmp, QmpError};

/// QEMU's name of its end of the migration stream.
const STREAM: &str = "rackferry-stream";

/// A line on its way to QEMU.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    pub(super) line: Cursor<Vec<u8>>,
    /// A descriptor that goes with the line's first bytes.
    pub(super) fd: Option<OwnedFd>,
}

impl Outbox {
    pub(super) fn is_unsent(&self) -> bool {
        self.line.has_remaining()
    }

    /// Writes some of the line. Cancel safe.
    pub(super) async fn write(&mut self, writer: &mut OwnedWriteHalf) -> io::Result<usize> {
        let Some(fd) = &self.fd else { return writer.write_buf(&mut self.line).await };
        let socket = writer.as_ref();
        let line = self.line.chunk();
        let sent = socket.async_io(Interest::WRITABLE, || send_with(socket, line, fd)).await?;
        self.fd = None;
        self.line.advance(sent);
        Ok(sent)
    }
}

fn send_with(socket: &impl AsFd, line: &[u8], fd: &OwnedFd) -> io::Result<usize> {
    let fds = [fd.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&fds));
    Ok(sendmsg(socket, &[IoSlice::new(line)], &mut control, SendFlags::NOSIGNAL)?)
}

/// The address of a socket that QEMU was [given](Qmp::give) under this name.
pub(super) fn given_socket(name: &str) -> SocketAddressLegacy {
    SocketAddressLegacy::fd(FdSocketAddressWrapper { data: FdSocketAddress { str: name.into() } })
}

impl Qmp {
    /// Gives QEMU a descriptor, which later commands refer to by this name.
    pub(super) async fn give(&self, name: &str, fd: OwnedFd) -> Result<(), QmpError> {
        self.call_with::<Empty>(getfd { fdname: name.into() }.into(), Some(fd)).await.map(drop)
    }

    /// Starts a migration whose stream QEMU writes to the other end of this connection: it has no
    /// name that QEMU would have to reach. Not for several connections.
    pub async fn migrate_to_connection(&self) -> Result<tokio::net::UnixStream, QmpError> {
        let failed = |source| QmpError::Connect { path: self.path().to_owned(), source };
        let (ours, qemus) = UnixStream::pair().map_err(failed)?;
        ours.set_nonblocking(true).map_err(failed)?;
        self.give(STREAM, qemus.into()).await?;
        self.migrate_to(format!("fd:{STREAM}")).await?;
        tokio::net::UnixStream::from_std(ours).map_err(failed)
    }
}
