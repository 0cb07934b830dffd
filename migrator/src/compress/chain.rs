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
pub struct Chain(Encoder<'static, Vec<u8>>);

impl Chain {
    pub fn new() -> io::Result<Self> {
        let mut zstd = Encoder::new(Vec::new(), LEVEL)?;
        zstd.window_log(WINDOW_LOG)?;
        Ok(Self(zstd))
    }

    /// All results must reach the target, in order.
    pub fn pack(&mut self, parts: &[&[u8]]) -> io::Result<Vec<u8>> {
        self.0.write_all(&sparse::encode(parts))?;
        self.0.flush()?;
        Ok(std::mem::take(self.0.get_mut()))
    }
}

/// The target's end.
#[derive(Default)]
pub struct Unchain {
    zstd: Option<Decoder<'static>>,
    squeezed: Vec<u8>,
}

impl Unchain {
    pub fn unpack(&mut self, packed: &[u8]) -> io::Result<Vec<u8>> {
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
        let mut input = InBuffer::around(packed);
        zstd.run(&mut input, &mut OutBuffer::around(&mut self.squeezed))?;
        let payload = sparse::decode(&self.squeezed).filter(|_| input.pos() == packed.len());
        let what = "a chained batch does not match its length and masks";
        payload.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, what))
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
            let parts: [&[u8]; 2] = [&noise, &[0; 5000]];
            let [_, again] = [(); 2].map(|()| {
                let packed = chain.pack(&parts).unwrap();
                assert!(back.unpack(&packed).unwrap() == parts.concat(), "{length}");
                packed.len()
            });
            assert!(again < 50 + length / 10, "{again} of {length}");
        }
    }

    #[test]
    fn lengths_and_masks_must_match() {
        let unpack = |it: &[u8]| Unchain::default().unpack(&zstd::bulk::compress(it, 1).unwrap());
        let good = [1, 0, 0, 0, 128, 128, 128, 7];
        assert_eq!(unpack(&good).unwrap(), [7]);
        let (longer, huge) = ([&good[..], &[1]].concat(), vec![0; 2 * MAX_PAYLOAD]);
        for bad in [&good[..7], &good[..3], &longer, &[255; 8], &huge] {
            assert!(unpack(bad).is_err());
        }
    }
}
