//! QEMU's stream outside memory. Its device state is mostly zeros, and the paused VM waits for it.

use rackferry_dedup_index::PAGE_SIZE;
use rackferry_migrator_protocol::frame::Kind;
use tokio::io::AsyncWrite;

use super::{Emitter, Rung};
use crate::compress::{FRAME_BYTES, compress_parts, is_worth_it};
use crate::conn::ConnError;
use crate::stats::add;

impl<W: AsyncWrite + Unpin> Emitter<W> {
    pub(super) async fn stream(&mut self, bytes: &[u8], boundary: bool) -> Result<(), ConnError> {
        add(&self.counters.as_stream, bytes.len());
        let parts: [&[u8]; 2] = [&[boundary.into()], bytes];
        let rung = self.rung();
        if self.memory_ended
            && self.writer.takes_packed_streams()
            && (PAGE_SIZE..FRAME_BYTES).contains(&bytes.len())
            && rung != Rung::Raw
            && self.compression.known.is_tried()
        {
            let mut packed = Vec::new();
            compress_parts(parts.into_iter(), rung, &mut packed)?;
            let has_shrunk = is_worth_it(packed.len(), bytes.len() / PAGE_SIZE);
            self.compression.known.note(has_shrunk);
            if has_shrunk {
                add(&self.counters.compression_bytes, bytes.len() - packed.len());
                return self.write(Kind::PackedStream, &[&packed]).await;
            }
        }
        self.write(Kind::Stream, &parts).await
    }
}
