//! Memory statistics of a VM before its migration.

use rackferry_dedup_index::{Estimate, PAGE_SIZE, VmContent};
use rackferry_model::sample::MemorySample;

use crate::{Rung, Writes, windows};

/// Bytes on the core link of a page that is named and not sent.
pub const REFERENCE_BYTES: f64 = 20.0;

/// Of the memory of a VM of which nothing is known, the part that crosses: guests of one image need
/// a twentieth of their memory, full ones of random content all of it.
const UNKNOWN_SHARE: Estimate = Estimate { expected: 0.25, low: 0.05, high: 0.9 };
/// Of the memory of a VM of which nothing is known, the part that it writes in a second.
const UNKNOWN_WRITES: f64 = 0.002;
/// Compressed bytes of a page if nothing was sampled.
const UNKNOWN_PAGE_BYTES: f64 = 1600.0;
/// By this part of a memory, the zeros of a sample and a scan may differ by chance.
const SAMPLE_OFF: f64 = 0.05;

fn page_bytes(sample: &MemorySample) -> f64 {
    match sample.pages - sample.zero_pages {
        0 => UNKNOWN_PAGE_BYTES,
        filled => (sample.compressed_bytes as f64 / filled as f64).max(1.0),
    }
}

/// What is known of a VM's memory, and what of it the target lacks. Compressed sizes are those
/// of zstd at level 1.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Guest {
    /// Pages of guest memory.
    pub pages: f64,
    /// Pages that cross as references: not zero, and their content crosses with another page or is
    /// there already.
    pub references: f64,
    /// Bytes of contents that cross, compressed.
    pub new_bytes: Estimate,
    /// Compressed bytes of a page that the guest writes.
    pub page_bytes: f64,
    /// What the guest writes.
    pub writes: Writes,
    /// The part of `new_bytes` that a search for similar pages saves.
    pub similar: f64,
    /// The rung of a sender that has no ladder, if it compresses: stock QEMU, or a simulated one.
    pub only_rung: Option<Rung>,
    /// Its content was sent ahead.
    pub is_prepared: bool,
}

impl Guest {
    /// A VM of a size, of which nothing else is known. Its intervals are wide.
    pub fn unknown(memory_bytes: u64) -> Self {
        let pages = memory_bytes as f64 / PAGE_SIZE as f64;
        Self {
            pages,
            references: pages / 2.0,
            new_bytes: UNKNOWN_SHARE * memory_bytes as f64,
            page_bytes: UNKNOWN_PAGE_BYTES,
            writes: Writes::steady(pages * UNKNOWN_WRITES),
            similar: 0.0,
            only_rung: None,
            is_prepared: false,
        }
    }

    /// A VM whose memory was looked at; `new_bytes` is what of its contents the target lacks,
    /// compressed.
    ///
    /// What was not looked at of `memory_bytes` is taken to be like the rest.
    pub fn known(memory_bytes: u64, content: &VmContent, new_bytes: Estimate) -> Self {
        let pages = memory_bytes as f64 / PAGE_SIZE as f64;
        if content.pages == 0 {
            return Self::unknown(memory_bytes);
        }
        let contents = content.sketch.contents().expected;
        let bytes = content.sketch.bytes().expected;
        let page_bytes = if contents > 0.0 { bytes / contents } else { UNKNOWN_PAGE_BYTES };
        let whole = pages / content.pages as f64;
        let filled = (content.pages - content.zero_pages.min(content.pages)) as f64;
        let new_bytes = new_bytes * whole;
        Self {
            pages,
            references: (filled * whole - new_bytes.expected / page_bytes).max(0.0),
            new_bytes,
            page_bytes,
            writes: Writes::fit(&content.dirty_windows)
                .unwrap_or(Writes::steady(pages * UNKNOWN_WRITES)),
            similar: 0.0,
            only_rung: None,
            is_prepared: false,
        }
    }

    /// A VM that was sampled and not scanned; `distinct` is the part of its pages that crosses.
    pub fn sampled(memory_bytes: u64, sample: &MemorySample, distinct: Estimate) -> Self {
        let unknown = Self::unknown(memory_bytes);
        Self {
            references: (sample.pages - sample.zero_pages) as f64 * (1.0 - distinct.expected),
            new_bytes: distinct * sample.compressed_bytes as f64,
            page_bytes: page_bytes(sample),
            writes: Writes::fit(&windows(sample)).unwrap_or(unknown.writes),
            ..unknown
        }
    }

    /// The same VM with the pages that it has filled since the scan of its `content`.
    #[must_use]
    pub fn updated(self, content: &VmContent, sample: &MemorySample) -> Self {
        let filled = content.zero_pages.saturating_sub(sample.zero_pages) as f64;
        if filled < self.pages * SAMPLE_OFF {
            return self;
        }
        let bytes = filled * page_bytes(sample);
        let more = Estimate { expected: bytes, low: 0.0, high: bytes };
        Self { new_bytes: [self.new_bytes, more].into_iter().sum(), ..self }
    }
}
