//! The agent's end of one of QEMU's multifd channels.
//!
//! Invariant: QEMU closes a channel first. If a write to one fails, QEMU's migration thread may wait
//! for another channel's thread for ever, even with its guest paused (decision 74). So a process of
//! its own holds each channel, and empties it when the agent lets go of it or dies.

use std::io;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::process::Stdio;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::{UnixListener, UnixStream};
use tokio::process::{Child, Command};
use tracing::warn;

/// Its input is a pipe from the agent, its output the channel. A dead agent leaves the channel
/// non-blocking, so `cat` fails whenever that is empty.
const HOLDER: &str = "read -r _; exec <&1 >/dev/null; until cat; do sleep 0.02 || exit; done";

/// The process that empties a channel once the agent has let go of it.
#[derive(Debug)]
struct ChannelHolder(Child);

#[derive(Debug)]
pub struct Channel {
    socket: UnixStream,
    holder: ChannelHolder,
}

impl Channel {
    /// QEMU connects its channels after its main stream.
    pub async fn accept(listener: &UnixListener, count: u8) -> io::Result<Vec<Self>> {
        let mut channels = Vec::new();
        for _ in 0..count {
            channels.push(Self::keep(listener.accept().await?.0)?);
        }
        Ok(channels)
    }

    /// The pid of the process that must outlive the agent.
    pub fn holder(&self) -> Option<u32> {
        self.holder.0.id()
    }

    pub(crate) fn keep(socket: UnixStream) -> io::Result<Self> {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", HOLDER, "rackferry-channel"]).env("PATH", "/usr/bin:/bin");
        command.stdin(Stdio::piped()).stdout(socket.as_fd().try_clone_to_owned()?);
        Ok(Self {
            holder: ChannelHolder(command.stderr(Stdio::null()).process_group(0).spawn()?),
            socket,
        })
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        if let Err(error) = rustix::io::ioctl_fionbio(&self.socket, false) {
            warn!(%error, "a multifd channel is emptied slowly");
        }
    }
}

impl AsyncRead for Channel {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, buf)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn qemu_can_write_until_it_closes_a_channel_that_was_dropped() {
        let (mut qemu, agent) = UnixStream::pair().unwrap();
        let mut channel = Channel::keep(agent).unwrap();
        qemu.write_u32(7).await.unwrap();
        assert_eq!(channel.read_u32().await.unwrap(), 7);
        drop(channel);
        qemu.write_all(&vec![0; 4 << 20]).await.unwrap();
        qemu.shutdown().await.unwrap();
        assert_eq!(qemu.read(&mut [0]).await.unwrap(), 0, "the holder has ended");
    }
}
