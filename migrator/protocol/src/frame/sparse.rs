//! A payload without its zeros, as in a [`ChainedBatch`](super::Kind::ChainedBatch).

use std::slice::Iter;

use super::MAX_PAYLOAD;

/// Bytes for which one byte of the third mask stands.
const UNIT: usize = 512;

/// Zeros in front of a payload. Pages come last, and their masks repeat only if they are aligned.
fn padding(length: usize) -> usize {
    length.next_multiple_of(UNIT) - length
}

/// Keeps its buffers from one payload to the next.
#[derive(Debug, Default)]
pub struct Encoder {
    length: [u8; 4],
    levels: [Level; 3],
}

impl Encoder {
    /// The result comes in parts too.
    pub fn encode(&mut self, parts: &[&[u8]]) -> [&[u8]; 5] {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        self.length = (length as u32).to_le_bytes();
        let [first, second, third] = &mut self.levels;
        first.squeeze(padding(length), parts);
        second.squeeze(0, &[&first.masks]);
        third.squeeze(0, &[&second.masks]);
        [&self.length, &third.masks, &third.kept, &second.kept, &first.kept]
    }
}

/// The bytes that are not zero, and a bit for each byte.
#[derive(Debug, Default)]
struct Level {
    kept: Vec<u8>,
    masks: Vec<u8>,
}

impl Level {
    fn squeeze(&mut self, padding: usize, parts: &[&[u8]]) {
        self.kept.clear();
        self.masks.clear();
        let mut at = padding;
        for part in parts {
            self.masks.resize((at + part.len()).div_ceil(8), 0);
            let (head, rest) = part.split_at(part.len().min(at.next_multiple_of(8) - at));
            let (words, tail) = rest.as_chunks::<8>();
            self.add(at, head);
            for (number, word) in words.iter().enumerate().filter(|(_, word)| **word != [0; 8]) {
                self.add(at + head.len() + number * 8, word);
            }
            at += part.len();
            self.add(at - tail.len(), tail);
        }
    }

    /// The `bytes` lie within one word.
    #[inline]
    fn add(&mut self, at: usize, bytes: &[u8]) {
        let mask = bytes.iter().rfold(0_u8, |mask, byte| mask << 1 | u8::from(*byte != 0));
        match mask {
            0 => return,
            u8::MAX => self.kept.extend_from_slice(bytes),
            _ => self.kept.extend(bytes.iter().filter(|byte| **byte != 0)),
        }
        self.masks[at / 8] |= mask << (at % 8);
    }
}

/// Keeps its buffers from one payload to the next.
#[derive(Debug, Default)]
pub struct Decoder {
    masks: [Vec<u8>; 2],
}

impl Decoder {
    /// Replaces `payload`. None unless length, masks and bytes match.
    pub fn decode(&mut self, squeezed: &[u8], payload: &mut Vec<u8>) -> Option<()> {
        let (length, rest) = squeezed.split_first_chunk::<4>()?;
        let length = Some(u32::from_le_bytes(*length) as usize).filter(|it| *it <= MAX_PAYLOAD)?;
        let (third, rest) = rest.split_at_checked(length.div_ceil(UNIT))?;
        let ([first, second], mut kept) = (&mut self.masks, rest.iter());
        expand(third, &mut kept, 0, second)?;
        expand(second, &mut kept, 0, first)?;
        expand(first, &mut kept, padding(length), payload)?;
        kept.next().is_none().then_some(())
    }
}

fn expand(masks: &[u8], kept: &mut Iter<'_, u8>, padding: usize, out: &mut Vec<u8>) -> Option<()> {
    out.clear();
    out.resize(masks.len() * 8 - padding, 0);
    for (word, mut mask) in masks.iter().copied().enumerate() {
        while mask != 0 {
            let at = (word * 8 + mask.trailing_zeros() as usize).checked_sub(padding)?;
            out[at] = *kept.next()?;
            mask &= mask - 1;
        }
    }
    Some(())
}
