//! Samples a guest's memory: how full it is, how well it compresses, and how fast it changes. That
//! costs the same for any size, where a scan may take hours.

use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::Result;
use rackferry_dedup_index::{PAGE_SIZE, Page, is_zero};
use rackferry_migrator::compress::compress;
use rackferry_migrator::memory::GuestMemory;
use rackferry_migrator_protocol::session::ladder::Rung;
use rackferry_model::sample::MemorySample;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

const PAGES: u64 = 4096;
/// Pages compress better together, as migrations send them.
const RUN_PAGES: usize = 8;
/// The pages are read again so long after the first time.
const WINDOWS: [Duration; 3] =
    [Duration::from_secs(1), Duration::from_secs(4), Duration::from_secs(16)];

/// A sample that is being taken.
#[derive(Debug)]
pub struct Sampling {
    began: Instant,
    seed: u64,
    /// The hash of each page, as it was read first.
    hashes: Vec<u64>,
    sample: MemorySample,
}

impl Sampling {
    pub fn begin(memory: &GuestMemory) -> Result<Self> {
        // Other pages each time, so that no error lasts.
        Self::with_seed(memory, RandomState::new().hash_one(()))
    }

    fn with_seed(memory: &GuestMemory, seed: u64) -> Result<Self> {
        let mut frame = Vec::new();
        let mut seen = 0;
        let mut zeros = 0;
        let mut compressed = 0;
        read::<RUN_PAGES>(memory, seed, |run| {
            let filled = || run.iter().filter(|page| !is_zero(page));
            let count = filled().count();
            compress(filled(), Rung::Zstd1, &mut frame)?;
            seen += run.len();
            zeros += run.len() - count;
            compressed += frame.len().min(count * PAGE_SIZE);
            Ok(())
        })?;
        let sample = MemorySample {
            pages: memory.pages(),
            zero_pages: of_whole(memory, zeros, seen),
            compressed_bytes: of_whole(memory, compressed, seen),
            written: Vec::new(),
        };
        Ok(Self { began: Instant::now(), seed, hashes: hashes(memory, seed)?, sample })
    }

    /// When [`Sampling::read_again`] is due; none once the sample is complete.
    pub fn due(&self) -> Option<Instant> {
        WINDOWS.get(self.sample.written.len()).map(|window| self.began + *window)
    }

    pub fn is_due(&self) -> bool {
        self.due().is_some_and(|due| due <= Instant::now())
    }

    /// Counts the pages that have changed since the beginning.
    pub fn read_again(&mut self, memory: &GuestMemory) -> Result<()> {
        // Memory was plugged in or out, so other pages would be read.
        if memory.pages() != self.sample.pages {
            *self = Self::with_seed(memory, self.seed)?;
            return Ok(());
        }
        let window = u32::try_from(self.began.elapsed().as_millis()).unwrap_or(u32::MAX);
        let now = hashes(memory, self.seed)?;
        let changed = now.iter().zip(&self.hashes).filter(|(now, then)| now != then).count();
        self.sample.written.push((window, of_whole(memory, changed, now.len())));
        Ok(())
    }

    /// What is known so far.
    pub fn sample(&self) -> MemorySample {
        let mut sample = self.sample.clone();
        // One short window makes a few hot pages look like a steady stream.
        if sample.written.len() == 1 {
            sample.written.clear();
        }
        sample
    }
}

/// Scales up what was counted in so many pages.
fn of_whole(memory: &GuestMemory, counted: usize, pages: usize) -> u64 {
    counted as u64 * memory.pages() / pages.max(1) as u64
}

/// Runs of a length, one in each of as many equal parts of a memory.
fn runs(pages: u64, length: u64, seed: u64) -> impl Iterator<Item = Range<u64>> {
    let count = PAGES / length;
    (0..count).map(move |number| {
        let part = number * pages / count..(number + 1) * pages / count;
        // At even distances, all runs might meet the same part of a repeating pattern.
        let starts = (part.end - part.start).saturating_sub(length) + 1;
        let start = part.start + xxh3_64_with_seed(&number.to_le_bytes(), seed) % starts;
        start..part.end.min(start + length)
    })
}

fn read<const LENGTH: usize>(
    memory: &GuestMemory,
    seed: u64,
    mut each: impl FnMut(&[Page]) -> Result<()>,
) -> Result<()> {
    let mut buffer = [[0; PAGE_SIZE]; LENGTH];
    for run in runs(memory.pages(), LENGTH as u64, seed).filter(|run| !run.is_empty()) {
        let pages = &mut buffer[..(run.end - run.start) as usize];
        memory.read_stored(run.start, pages.as_flattened_mut())?;
        each(pages)?;
    }
    Ok(())
}

/// The hashes of single pages, not of runs: neighbours are often written together.
fn hashes(memory: &GuestMemory, seed: u64) -> Result<Vec<u64>> {
    let mut hashes = Vec::with_capacity(PAGES as usize);
    read::<1>(memory, seed, |page| {
        hashes.push(xxh3_64(page.as_flattened()));
        Ok(())
    })?;
    Ok(hashes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_estimates_zeros_compression_and_writes() {
        let memory = GuestMemory::create("sampled", 128 << 20, None).unwrap();
        let mut noise = blake3::Hasher::new().finalize_xof();
        let mut write = |number| {
            let mut page = [0; PAGE_SIZE];
            noise.fill(&mut page[..PAGE_SIZE / 4]);
            memory.write_page(number, &page).unwrap();
        };
        // The pattern repeats at the distance of the runs.
        (0..memory.pages()).filter(|number| number % 64 < 32).for_each(&mut write);
        let mut sampling = Sampling::with_seed(&memory, 1).unwrap();
        sampling.read_again(&memory).unwrap();
        assert_eq!(sampling.sample().written, []);
        (1000..5000).for_each(write);
        sampling.read_again(&memory).unwrap();
        let sample = sampling.sample();
        let is_near = |estimate: u64, truth: u64| estimate.abs_diff(truth) <= truth / 10;
        assert!(is_near(sample.zero_pages, 16_384), "{sample:?}");
        assert!(is_near(sample.compressed_bytes, 16 << 20), "{sample:?}");
        assert!(sample.written[0].1 == 0 && is_near(sample.written[1].1, 4000), "{sample:?}");
        assert!(sample.is_valid());
    }

    #[test]
    fn a_memory_that_grows_is_sampled_anew() {
        let [small, large] = [1, 4].map(|mib| GuestMemory::create("vm", mib << 20, None).unwrap());
        let mut sampling = Sampling::with_seed(&small, 1).unwrap();
        (0..3).for_each(|_| sampling.read_again(&large).unwrap());
        assert_eq!((sampling.sample().pages, sampling.sample().written.len()), (1024, 2));
    }

    #[test]
    fn a_small_memory_is_read_whole() {
        for pages in [1, 511, 513, PAGES] {
            assert!(runs(pages, 8, 1).flatten().eq(0..pages), "{pages}");
        }
    }
}
