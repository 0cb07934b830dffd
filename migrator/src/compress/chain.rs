//! One zstd stream through the batches of later passes (decision 41). Each pass repeats most of the
//! last one: its runs, its digests as bases, and the places at which pages change.
//!
//! Zeros are taken out first, so that zstd's window covers many more deltas.

use std::io;

use rackferry_migrator_protocol::frame::{MAX_PAYLOAD, sparse};

use super::damaged;
use super::streams::{StreamPacker, StreamUnpacker};

const LEVEL: i32 = 3;
/// More than any payload needs with its masks.
const SQUEEZED_BYTES: usize = MAX_PAYLOAD + MAX_PAYLOAD / 4;

/// The source's end.
pub struct Chain {
    zstd: StreamPacker,
    sparse: sparse::Encoder,
}

impl Default for Chain {
    fn default() -> Self {
        Self { zstd: StreamPacker::new(LEVEL), sparse: sparse::Encoder::default() }
    }
}

impl Chain {
    /// Appends to `out`. All results must reach the target, in order.
    pub fn pack(&mut self, parts: &[&[u8]], mut out: Vec<u8>) -> io::Result<Vec<u8>> {
        self.zstd.pack(self.sparse.encode(parts).into_iter(), &mut out)?;
        Ok(out)
    }
}

/// The target's end.
#[derive(Default)]
pub struct Unchain {
    zstd: StreamUnpacker,
    squeezed: Vec<u8>,
    sparse: sparse::Decoder,
}

impl Unchain {
    /// Replaces the `payload` of a frame by that of its batch.
    pub fn unpack(&mut self, payload: &mut Vec<u8>) -> io::Result<()> {
        if self.squeezed.is_empty() {
            self.squeezed = vec![0; SQUEEZED_BYTES];
        }
        let length = self.zstd.unpack(payload, &mut self.squeezed)?;
        let decoded = self.sparse.decode(&self.squeezed[..length], payload);
        decoded.ok_or_else(|| damaged("a chained batch does not match its length and masks"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_come_back_and_a_repetition_costs_little() {
        let (mut chain, mut back) = (Chain::default(), Unchain::default());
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
