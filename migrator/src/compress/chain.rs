//! One zstd stream through the batches of later passes (decision 41). Each pass repeats most of the
//! last one: its runs, its digests as bases, and the places at which pages change.
//!
//! Zeros are taken out first, so that zstd's window covers many more deltas.

use std::io::{self, Write};

use rackferry_migrator_protocol::frame::{MAX_PAYLOAD, sparse};
use zstd::stream::raw::{DParameter, Decoder, InBuffer, Operation, OutBuffer};
use zstd::stream::write::Encoder;

const LEVEL: i32 = 3;
const WINDOW_LOG: u32 = 22;

/// The source's end.
pub struct Chain {
    zstd: Encoder<'static, Vec<u8>>,
    sparse: sparse::Encoder,
}

impl Chain {
    pub fn new() -> io::Result<Self> {
        let mut zstd = Encoder::new(Vec::new(), LEVEL)?;
        zstd.window_log(WINDOW_LOG)?;
        Ok(Self { zstd, sparse: sparse::Encoder::default() })
    }

    /// Appends to `out`. All results must reach the target, in order.
    pub fn pack(&mut self, parts: &[&[u8]], out: Vec<u8>) -> io::Result<Vec<u8>> {
        *self.zstd.get_mut() = out;
        self.sparse.encode(parts).into_iter().try_for_each(|part| self.zstd.write_all(part))?;
        self.zstd.flush()?;
        Ok(std::mem::take(self.zstd.get_mut()))
    }
}

/// The target's end.
#[derive(Default)]
pub struct Unchain {
    zstd: Option<Decoder<'static>>,
    squeezed: Vec<u8>,
    sparse: sparse::Decoder,
}

impl Unchain {
    /// Replaces the `payload` of a frame by that of its batch.
    pub fn unpack(&mut self, payload: &mut Vec<u8>) -> io::Result<()> {
        let zstd = match &mut self.zstd {
            Some(zstd) => zstd,
            None => {
                let mut zstd = Decoder::new()?;
                zstd.set_parameter(DParameter::WindowLogMax(WINDOW_LOG))?;
                self.zstd.insert(zstd)
            }
        };
        self.squeezed.clear();
        // More than any payload needs with its masks.
        self.squeezed.reserve(MAX_PAYLOAD + MAX_PAYLOAD / 4);
        let mut input = InBuffer::around(payload);
        zstd.run(&mut input, &mut OutBuffer::around(&mut self.squeezed))?;
        let is_used_up = input.pos() == payload.len();
        let decoded = self.sparse.decode(&self.squeezed, payload).filter(|()| is_used_up);
        let what = "a chained batch does not match its length and masks";
        decoded.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_come_back_and_a_repetition_costs_little() {
        let (mut chain, mut back) = (Chain::new().unwrap(), Unchain::default());
        // Together more than the window.
        for length in [0, 1, 511, 512, 513, 70_000, 1_200_000, 1_200_001] {
            let mut noise = vec![0; length];
            blake3::Hasher::new().update(&length.to_le_bytes()).finalize_xof().fill(&mut noise);
            let parts: [&[u8]; 4] = [&noise, &[0; 5000], &[1, 0, 2], &[3; 9]];
            let [_, again] = [(); 2].map(|()| {
                let mut payload = chain.pack(&parts, Vec::new()).unwrap();
                let packed = payload.len();
                back.unpack(&mut payload).unwrap();
                assert!(payload == parts.concat(), "{length}");
                packed
            });
            assert!(again < 50 + length / 10, "{again} of {length}");
        }
    }

    #[test]
    fn lengths_and_masks_must_match() {
        let unpack = |it: &[u8]| {
            let mut payload = zstd::bulk::compress(it, 1).unwrap();
            Unchain::default().unpack(&mut payload).map(|()| payload)
        };
        let good = [1, 0, 0, 0, 128, 128, 128, 7];
        assert_eq!(unpack(&good).unwrap(), [7]);
        let (longer, huge) = ([&good[..], &[1]].concat(), vec![0; 2 * MAX_PAYLOAD]);
        let in_padding = [1, 0, 0, 0, 128, 128, 64, 7];
        for bad in [&good[..7], &good[..3], &longer, &[255; 8], &huge, &in_padding] {
            assert!(unpack(bad).is_err());
        }
    }
}
