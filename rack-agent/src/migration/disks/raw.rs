//! A disk's connection as agents up to fb0f86e1 take it: QEMU's bytes in frames.

use rackferry_migrator::conn::{ConnError, FrameReader, FrameWriter, PageRead};
use rackferry_migrator::socket::Duplex;
use rackferry_migrator::stats::{Counters, add};
use rackferry_migrator_protocol::frame::{FrameError, Kind};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt, split};

const PART: usize = 256 << 10;

/// Runs until either direction ends.
pub async fn relay(
    qemu: impl Duplex,
    mut reader: FrameReader<PageRead>,
    mut writer: FrameWriter<impl AsyncWrite + Unpin>,
    counters: &Counters,
) -> Result<(), ConnError> {
    let (mut from, mut to) = split(qemu);
    let send = async {
        let mut bytes = vec![0; PART];
        loop {
            let read = from.read(&mut bytes).await?;
            add(&counters.disk_data_bytes, read);
            writer.send(Kind::Disk, &[&bytes[..read]]).await?;
            if read == 0 {
                return Ok(());
            }
        }
    };
    let receive = async {
        let mut bytes = Vec::new();
        loop {
            match reader.next(&mut bytes).await? {
                Kind::Disk if bytes.is_empty() => return Ok(()),
                Kind::Disk => to.write_all(&bytes).await?,
                got => return Err(FrameError::Unexpected { got }.into()),
            }
        }
    };
    tokio::select! {
        sent = send => sent,
        received = receive => received,
    }
}
