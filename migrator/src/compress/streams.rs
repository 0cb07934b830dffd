//! zstd streams through the batches of the top rungs (decision 172). A batch that is compressed
//! alone begins with an empty window, and gains little from a higher level.
//!
//! Invariant: all that a stream has packed reaches the target, in the order in which the stream was
//! taken. Streams belong to one connection, so they serve one dedup domain and end with it.

use std::io::{self, Write};
use std::sync::Arc;

use futures::future::select_all;
use rackferry_migrator_protocol::frame::{Codec, ZSTD_STREAMS};
use rackferry_migrator_protocol::session::ladder::Rung;
use tokio::sync::{Mutex, OwnedMutexGuard};
use zstd::stream::raw::{DParameter, Decoder, InBuffer, Operation, OutBuffer};
use zstd::stream::write::Encoder;

use super::damaged;

const WINDOW_LOG: u32 = 22;

/// Each of these rungs has streams of its own: a stream cannot change its level, and batches of
/// neighbouring rungs alternate.
const RUNGS: [Rung; 2] = [Rung::Zstd3, Rung::Zstd9];
/// So many cores can work on a connection's batches of one rung.
const PER_RUNG: usize = ZSTD_STREAMS / RUNGS.len();

/// The source's end of a zstd stream. It takes its memory when it is first used.
pub struct StreamPacker {
    level: i32,
    zstd: Option<Encoder<'static, Vec<u8>>>,
}

impl StreamPacker {
    pub fn new(level: i32) -> Self {
        Self { level, zstd: None }
    }

    /// Appends to `out` what the target needs to get all of `parts` back.
    pub fn pack<'a>(
        &mut self,
        mut parts: impl Iterator<Item = &'a [u8]>,
        out: &mut Vec<u8>,
    ) -> io::Result<()> {
        let zstd = match &mut self.zstd {
            Some(zstd) => zstd,
            None => {
                let mut zstd = Encoder::new(Vec::new(), self.level)?;
                zstd.window_log(WINDOW_LOG)?;
                self.zstd.insert(zstd)
            }
        };
        std::mem::swap(zstd.get_mut(), out);
        let packed = parts.try_for_each(|part| zstd.write_all(part)).and_then(|()| zstd.flush());
        std::mem::swap(zstd.get_mut(), out);
        packed
    }
}

/// The target's end of a zstd stream. It takes its memory when it is first used.
#[derive(Default)]
pub struct StreamUnpacker(Option<Decoder<'static>>);

impl StreamUnpacker {
    /// Writes the content of the stream's next part to `out`, and returns its length.
    pub fn unpack(&mut self, part: &[u8], out: &mut [u8]) -> io::Result<usize> {
        let zstd = match &mut self.0 {
            Some(zstd) => zstd,
            None => {
                let mut zstd = Decoder::new()?;
                zstd.set_parameter(DParameter::WindowLogMax(WINDOW_LOG))?;
                self.0.insert(zstd)
            }
        };
        let (mut input, mut output) = (InBuffer::around(part), OutBuffer::around(out));
        zstd.run(&mut input, &mut output)?;
        // zstd keeps back what has found no room, and would put it before the next part.
        let mut spare = [0_u8];
        let mut beyond = OutBuffer::around(&mut spare[..]);
        zstd.run(&mut input, &mut beyond)?;
        if beyond.pos() > 0 || input.pos() < part.len() {
            return Err(damaged("a part of a zstd stream holds more than its frame may"));
        }
        Ok(output.pos())
    }
}

/// A stream that is taken for one batch.
pub struct Turn {
    pub(super) number: u8,
    pub(super) stream: OwnedMutexGuard<StreamPacker>,
}

/// The streams of a connection at its source.
pub struct Packers([Arc<Mutex<StreamPacker>>; ZSTD_STREAMS]);

impl Default for Packers {
    fn default() -> Self {
        let level = |number: usize| super::level(RUNGS[number / PER_RUNG]);
        Self(std::array::from_fn(|number| Arc::new(Mutex::new(StreamPacker::new(level(number))))))
    }
}

impl Packers {
    /// A stream for the next batch, as soon as one is free; none if the rung has no streams. Batches
    /// of different streams find nothing of each other. So the first free stream is taken, and a
    /// further one only for one of so many `idle` cores.
    pub async fn turn(&mut self, rung: Rung, idle: usize) -> Option<Turn> {
        let first = RUNGS.iter().position(|it| *it == rung)? * PER_RUNG;
        let streams = &self.0[first..first + PER_RUNG];
        let at_work = streams.iter().filter(|it| it.try_lock().is_err()).count();
        let streams = &streams[..(at_work + idle).clamp(1, PER_RUNG)];
        let free = Vec::from_iter(streams.iter().map(|it| Box::pin(it.clone().lock_owned())));
        let (stream, at, _) = select_all(free).await;
        Some(Turn { number: (first + at) as u8, stream })
    }
}

/// The streams of a connection at its target.
#[derive(Default)]
pub struct Unpackers([Arc<Mutex<StreamUnpacker>>; ZSTD_STREAMS]);

impl Unpackers {
    /// The stream of a batch, if it has one, as soon as the batch before it is unpacked.
    pub async fn turn(&mut self, codec: Codec) -> Option<OwnedMutexGuard<StreamUnpacker>> {
        let Codec::Stream(number) = codec else { return None };
        Some(self.0.get(usize::from(number))?.clone().lock_owned().await)
    }
}
