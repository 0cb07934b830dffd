//! Samples a guest's memory: how full it is, how well it compresses, and how fast it changes. That
//! costs the same for any size, where a scan may take hours.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::Result;
use rackferry_dedup_index::{PAGE_SIZE, Page, is_zero};
use rackferry_migrator::compress::compress;
use rackferry_migrator::memory::GuestMemory;
use rackferry_migrator_protocol::session::shortage::Effort;
use rackferry_model::sample::MemorySample;
use xxhash_rust::xxh3::xxh3_64;

/// One run lies in each of so many equal parts of the memory.
const RUNS: u64 = 512;
/// Pages compress better together, as migrations send them.
const RUN_PAGES: u64 = 8;
/// The pages are read again so long after the first time.
const WINDOWS: [Duration; 3] =
    [Duration::from_secs(1), Duration::from_secs(4), Duration::from_secs(16)];

/// A sample that is being taken.
#[derive(Debug)]
pub struct Sampling {
    began: Instant,
    /// Of each page, as it was read first.
    hashes: Vec<u64>,
    sample: MemorySample,
}

impl Sampling {
    pub fn begin(memory: &GuestMemory) -> Result<Self> {
        let began = Instant::now();
        let mut frame = Vec::new();
        let mut zeros = 0;
        let mut compressed = 0;
        let hashes = read(memory, |run| {
            let filled = || run.iter().filter(|page| !is_zero(page));
            let count = filled().count();
            compress(filled(), Effort::Normal, &mut frame)?;
            zeros += run.len() - count;
            compressed += frame.len().min(count * PAGE_SIZE);
            Ok(())
        })?;
        let sample = MemorySample { pages: memory.pages(), ..MemorySample::default() };
        let mut sampling = Self { began, hashes, sample };
        sampling.sample.zero_pages = sampling.of_whole(zeros);
        sampling.sample.compressed_bytes = sampling.of_whole(compressed);
        Ok(sampling)
    }

    pub fn began(&self) -> Instant {
        self.began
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
        let window = u32::try_from(self.began.elapsed().as_millis()).unwrap_or(u32::MAX);
        let now = read(memory, |_| Ok(()))?;
        let changed = now.iter().zip(&self.hashes).filter(|(now, then)| now != then).count();
        self.sample.written.push((window, self.of_whole(changed)));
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

    fn of_whole(&self, of_sample: usize) -> u64 {
        of_sample as u64 * self.sample.pages / self.hashes.len().max(1) as u64
    }
}

fn runs(pages: u64) -> impl Iterator<Item = Range<u64>> {
    (0..RUNS).map(move |number| {
        let part = number * pages / RUNS..(number + 1) * pages / RUNS;
        // At even distances, all runs might meet the same part of a repeating pattern.
        let starts = (part.end - part.start).saturating_sub(RUN_PAGES) + 1;
        let start = part.start + xxh3_64(&number.to_le_bytes()) % starts;
        start..part.end.min(start + RUN_PAGES)
    })
}

/// The hash of each sampled page.
fn read(memory: &GuestMemory, mut each: impl FnMut(&[Page]) -> Result<()>) -> Result<Vec<u64>> {
    let mut buffer = [[0; PAGE_SIZE]; RUN_PAGES as usize];
    let mut hashes = Vec::with_capacity((RUNS * RUN_PAGES) as usize);
    for run in runs(memory.pages()).filter(|run| !run.is_empty()) {
        let pages = &mut buffer[..(run.end - run.start) as usize];
        memory.read_stored(run.start, pages.as_flattened_mut())?;
        hashes.extend(pages.iter().map(|page| xxh3_64(page)));
        each(pages)?;
    }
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
        let mut sampling = Sampling::begin(&memory).unwrap();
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
    fn a_small_memory_is_read_whole() {
        for pages in [1, 511, 513, RUNS * RUN_PAGES] {
            assert!(runs(pages).flatten().eq(0..pages), "{pages}");
        }
    }
}
