//! How the data of a batch is compressed, and which of its pages are left out of that.

use rackferry_dedup_index::{PAGE_SIZE, Page};

use super::MAX_BATCH_PAGES;

/// The zstd streams that a connection can have.
pub const ZSTD_STREAMS: usize = 8;

/// A sample of a page has a stretch of [`STRETCH`] bytes from each part of this length.
const PART: usize = PAGE_SIZE / 8;
const STRETCH: std::ops::Range<usize> = 192..224;
/// The 256 random bytes of a sample have 162 distinct values, give or take 5. More come from
/// tables that count, and those shrink.
const NOISY_VALUES: std::ops::RangeInclusive<usize> = 146..=186;

/// What the data of a batch is. All but the first two need [`Feature::Rungs`](crate::frame::Feature).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Codec {
    /// The pages as they are.
    #[default]
    Plain,
    /// One zstd frame.
    Zstd,
    /// One lz4 block.
    Lz4,
    /// The next part of the connection's zstd stream of this number, below [`ZSTD_STREAMS`].
    Stream(u8),
}

impl Codec {
    /// Its two bytes in the head of a batch.
    pub(super) fn encode(self) -> [u8; 2] {
        match self {
            Self::Plain | Self::Zstd => [0, 0],
            Self::Lz4 => [1, 0],
            Self::Stream(number) => [2, number],
        }
    }

    pub(super) fn decode(is_packed: bool, bytes: [u8; 2]) -> Option<Self> {
        match (is_packed, bytes) {
            (false, [0, 0]) => Some(Self::Plain),
            (true, [0, 0]) => Some(Self::Zstd),
            (true, [1, 0]) => Some(Self::Lz4),
            (true, [2, number]) if usize::from(number) < ZSTD_STREAMS => Some(Self::Stream(number)),
            _ => None,
        }
    }
}

/// The pages of a compressed batch that follow its compressed data as they are. In that data they
/// would cost time, and spoil zstd's tables for their neighbours.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Noise(pub(super) [u8; Self::LEN]);

impl Noise {
    /// Bytes on the wire.
    pub(super) const LEN: usize = MAX_BATCH_PAGES / 8;

    /// Those of a batch's contents that look random.
    pub fn among<'a>(pages: impl Iterator<Item = &'a Page>) -> Self {
        let mut noise = Self::default();
        for (at, page) in pages.enumerate() {
            noise.0[at / 8] |= u8::from(is_noise(page)) << (at % 8);
        }
        noise
    }

    /// Whether the content at this place of the batch is one of them.
    pub fn has(&self, at: usize) -> bool {
        self.0[at / 8] & (1 << (at % 8)) != 0
    }

    /// How many they are.
    pub fn pages(&self) -> usize {
        self.0.iter().map(|bits| bits.count_ones() as usize).sum()
    }
}

fn is_noise(page: &Page) -> bool {
    let mut seen = [0_u8; 256];
    for part in page.as_chunks::<PART>().0 {
        part[STRETCH].iter().for_each(|byte| seen[usize::from(*byte)] = 1);
    }
    NOISY_VALUES.contains(&seen.iter().map(|seen| usize::from(*seen)).sum())
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    #[test]
    fn only_pages_that_are_random_throughout_are_noise() {
        let random = |seed: usize| -> Page {
            std::array::from_fn(|at| xxh3_64(&(seed * PAGE_SIZE + at).to_le_bytes()) as u8)
        };
        let pages = Vec::from_iter((0..MAX_BATCH_PAGES).map(random));
        assert!(Noise::among(pages.iter()).pages() >= 250);

        let mut half = random(0);
        half[PAGE_SIZE / 2..].fill(0);
        let text = random(0).map(|byte| b' ' + byte % 95);
        let counting = std::array::from_fn(|at| (at + at / PART * 32) as u8);
        let others = [[0; PAGE_SIZE], half, text, counting];
        assert_eq!(Noise::among(others.iter()), Noise::default());
    }
}
