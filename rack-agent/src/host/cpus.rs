//! How fast this host's CPUs are, and how many are idle.

use std::fs;
use std::hint::black_box;
use std::thread::available_parallelism;
use std::time::Duration;

use anyhow::Result;
use procfs::{CpuTime, CurrentSI, KernelStats};
use rackferry_dedup_index::{DomainKey, PAGE_SIZE, Page, PageHasher};
use rackferry_migrator::compress::compress;
use rackferry_migrator::stats::CpuMoment;
use rackferry_migrator_protocol::session::ladder::Rung;
use rackferry_model::sample::Cpus;

use crate::host::BOOT_ID;

/// The weight of earlier readings beside the latest.
const REMEMBERED: f64 = 0.6;
const TIMED_PAGES: usize = 32;
const ROUNDS: usize = 5;

#[derive(Debug)]
pub struct CpuMeter {
    cpus: Cpus,
    last: Ticks,
    /// The sum of the readings that count, in which older ones weigh less.
    sum: Ticks,
}

#[derive(Clone, Copy, Debug, Default)]
struct Ticks {
    idle: f64,
    all: f64,
}

impl Ticks {
    fn read() -> Result<Self> {
        let CpuTime { user, nice, system, idle, iowait, irq, softirq, steal, .. } =
            KernelStats::current()?.total;
        // Work of low priority, such as our scans, gives way to migrations.
        let idle = idle + nice + iowait.unwrap_or(0);
        let busy = user + system + [irq, softirq, steal].iter().flatten().sum::<u64>();
        Ok(Self { idle: idle as f64, all: (idle + busy) as f64 })
    }
}

impl CpuMeter {
    /// Blocks for some milliseconds.
    pub fn start() -> Result<Self> {
        let boot = blake3::hash(&fs::read(BOOT_ID)?);
        let cores = available_parallelism()?.get() as u32;
        let kernel = short_id(boot.as_bytes());
        let cpus = Cpus {
            kernel,
            cores,
            idle_cores: cores.into(),
            page_ns: page_ns()?,
            agent_cores: None,
        };
        Ok(Self { cpus, last: Ticks::read()?, sum: Ticks::default() })
    }

    /// The time since the last reading counts unless the host `is_moving` VMs: the next migrations
    /// get the CPUs of these.
    pub fn read(&mut self, is_moving: bool) -> Result<Cpus> {
        let now = Ticks::read()?;
        let last = std::mem::replace(&mut self.last, now);
        if !is_moving && now.all > last.all {
            self.sum.idle = self.sum.idle * REMEMBERED + now.idle - last.idle;
            self.sum.all = self.sum.all * REMEMBERED + now.all - last.all;
            let idle = (self.sum.idle / self.sum.all).clamp(0.0, 1.0);
            self.cpus.idle_cores = idle * f64::from(self.cpus.cores);
        }
        Ok(self.cpus.clone())
    }
}

/// The beginning of a hash.
pub fn short_id(hash: &[u8; 32]) -> u32 {
    u32::from_le_bytes([hash[0], hash[1], hash[2], hash[3]])
}

fn page_ns() -> Result<u32> {
    let mut choices = vec![0; TIMED_PAGES * PAGE_SIZE / 8];
    blake3::Hasher::new().finalize_xof().fill(&mut choices);
    // 256 words of 8 bytes, in random order.
    let text = choices.iter().map(|word| &choices[usize::from(*word) * 8..][..8]);
    let text = text.collect::<Vec<_>>().concat();
    let pages: Vec<&Page> = text.as_chunks().0.iter().collect();
    let hasher = PageHasher::new(&DomainKey([0; 32]));
    let mut times = [Duration::ZERO; ROUNDS];
    let mut frame = Vec::new();
    for time in &mut times {
        let start = CpuMoment::now();
        hasher.digest_batch(&pages, black_box(&mut Vec::new()));
        compress(pages.iter().copied(), Rung::Zstd1, &mut frame)?;
        *time = start.elapsed();
    }
    times.sort_unstable();
    Ok((times[ROUNDS / 2].as_nanos() as usize / TIMED_PAGES).max(1) as u32)
}
