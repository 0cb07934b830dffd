//! Frames for batches whose data crosses the core link by RDMA.
//!
//! ```text
//! lane:              <- RdmaOffer   the target's queue pair
//!          RdmaReady ->             the source's queue pair, and its ring
//! session: Posted    ->             where in the ring the data of a batch lies; then the rest of the batch
//! lane:              <- Resend      a `Posted` whose data could not be read
//!          Resent    ->             that data
//! ```

use xxhash_rust::xxh3::Xxh3;

use super::{FrameError, MAX_BATCH_PAGES, Put, Reader};

/// Places of a source's ring: batches that are posted and not acknowledged.
pub const LANE_PLACES: usize = 8;
/// Bytes of a place: the pages of a whole batch.
pub const PLACE_BYTES: usize = MAX_BATCH_PAGES * rackferry_dedup_index::PAGE_SIZE;

/// Data of a batch in its source's ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Posted {
    place: u8,
    bytes: u32,
    checksum: u64,
}

impl Posted {
    /// Bytes on the wire.
    pub const LEN: usize = 13;

    /// The concatenation of `parts` in a place; none if there is no such place, or they do not fit.
    pub fn of(place: usize, parts: &[&[u8]]) -> Option<Self> {
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        (place < LANE_PLACES && (1..=PLACE_BYTES).contains(&bytes)).then(|| {
            let mut hash = Xxh3::new();
            parts.iter().for_each(|part| hash.update(part));
            Self { place: place as u8, bytes: bytes as u32, checksum: hash.digest() }
        })
    }

    /// Where the data begins in the ring, in bytes.
    pub fn offset(&self) -> usize {
        usize::from(self.place) * PLACE_BYTES
    }

    /// Its length: at least 1, at most [`PLACE_BYTES`].
    pub fn bytes(&self) -> usize {
        self.bytes as usize
    }

    /// Whether this is the data that was posted. Detects damage, not forgery: digests do that.
    pub fn is(&self, data: &[u8]) -> bool {
        Self::of(self.place.into(), &[data]) == Some(*self)
    }

    /// Appends it to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(self.place);
        out.put_u32(self.bytes);
        out.put_u64(self.checksum);
    }

    /// Decodes the first [`Posted::LEN`] bytes of a payload, and checks that the data lies in the
    /// ring.
    pub fn decode(payload: &[u8]) -> Result<Self, FrameError> {
        let mut r = Reader::new(payload);
        let posted = Self { place: r.u8()?, bytes: r.u32()?, checksum: r.u64()? };
        if usize::from(posted.place) >= LANE_PLACES {
            return Err(FrameError::Value { field: "place", value: posted.place.into() });
        }
        if !(1..=PLACE_BYTES).contains(&posted.bytes()) {
            return Err(FrameError::Value { field: "posted bytes", value: posted.bytes.into() });
        }
        Ok(posted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn posted_data_is_recognized_however_it_was_divided() {
        let posted = Posted::of(3, &[b"ab", b"", b"cde"]).unwrap();
        let mut sent = Vec::new();
        posted.encode(&mut sent);
        assert_eq!((sent.len(), Posted::decode(&sent)), (Posted::LEN, Ok(posted)));
        assert_eq!((posted.offset(), posted.bytes()), (3 << 20, 5));
        assert!(posted.is(b"abcde") && !posted.is(b"abcdf") && !posted.is(b"abcd"));
    }

    #[test]
    fn nothing_outside_of_the_ring_is_posted() {
        let place = vec![0; PLACE_BYTES];
        assert!(Posted::of(LANE_PLACES - 1, &[&place]).is_some());
        assert_eq!(Posted::of(LANE_PLACES, &[&place]), None);
        assert_eq!(Posted::of(0, &[&place, b"x"]), None);
        assert_eq!(Posted::of(0, &[]), None);
        for (place, bytes) in [(LANE_PLACES as u8, 1), (0, 0), (0, PLACE_BYTES as u32 + 1)] {
            let mut sent = Vec::new();
            Posted { place, bytes, checksum: 0 }.encode(&mut sent);
            assert!(Posted::decode(&sent).is_err(), "{place}, {bytes}");
        }
    }
}
