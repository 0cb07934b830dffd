//! A payload without its zeros, as in a [`ChainedBatch`](super::Kind::ChainedBatch).

use super::MAX_PAYLOAD;

/// Bytes for which one byte of the third mask stands.
const UNIT: usize = 512;

pub fn encode(parts: &[&[u8]]) -> Vec<u8> {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    // Pages come last, and their masks repeat only if they are aligned.
    let mut mask = vec![0; length.next_multiple_of(UNIT) - length];
    parts.iter().for_each(|part| mask.extend_from_slice(part));
    let [bytes, first, second] = [(); 3].map(|()| squeeze(&mut mask));
    [&(length as u32).to_le_bytes()[..], &mask, &second, &first, &bytes].concat()
}

/// Returns the bytes that are not zero, and replaces all bytes by the mask of those.
fn squeeze(bytes: &mut Vec<u8>) -> Vec<u8> {
    let (mut masks, mut kept) = (vec![0; bytes.len() / 8], Vec::new());
    for (word, mask) in bytes.as_chunks::<8>().0.iter().zip(&mut masks) {
        if *word != [0; 8] {
            *mask = word.iter().rfold(0, |mask, byte| mask << 1 | u8::from(*byte != 0));
            match *mask {
                u8::MAX => kept.extend_from_slice(word),
                _ => kept.extend(word.iter().filter(|byte| **byte != 0)),
            }
        }
    }
    *bytes = masks;
    kept
}

/// None unless length, masks and bytes match.
pub fn decode(squeezed: &[u8]) -> Option<Vec<u8>> {
    let (length, rest) = squeezed.split_first_chunk::<4>()?;
    let length = Some(u32::from_le_bytes(*length) as usize).filter(|it| *it <= MAX_PAYLOAD)?;
    let (mask, rest) = rest.split_at_checked(length.div_ceil(UNIT))?;
    let (mut bytes, mut kept) = (mask.to_vec(), rest.iter());
    for _ in 0..3 {
        let mut words = vec![[0; 8]; bytes.len()];
        for (word, mut mask) in words.iter_mut().zip(bytes) {
            while mask != 0 {
                word[mask.trailing_zeros() as usize] = *kept.next()?;
                mask &= mask - 1;
            }
        }
        bytes = words.into_flattened();
    }
    bytes.drain(..bytes.len() - length);
    kept.next().is_none().then_some(bytes)
}
