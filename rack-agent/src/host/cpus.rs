//! How fast this host's CPUs are, how many are idle, and how many the agent may use.

use std::collections::VecDeque;
use std::fs;
use std::hint::black_box;
use std::time::Duration;

use anyhow::Result;
use procfs::{CpuTime, CurrentSI, KernelStats};
use rackferry_dedup_index::{DomainKey, PAGE_SIZE, Page, PageHasher};
use rackferry_migrator::compress::compress;
use rackferry_migrator::stats::CpuMoment;
use rackferry_migrator_protocol::session::ladder::Rung;
use rackferry_model::sample::Cpus;
use rustix::process::getpid;
use rustix::thread::sched_getaffinity;

use crate::host::BOOT_ID;
use crate::host::quota::Quota;

/// The weight of earlier readings beside the latest.
const REMEMBERED: f64 = 0.6;
const TIMED_PAGES: usize = 32;
const ROUNDS: usize = 5;
/// The speed is the median of so many timings. One alone may be off by half, as the speed of a core
/// depends on its clock and on what runs beside it.
const TIMINGS: usize = 9;
/// Once there are enough of them, one is renewed after so many readings.
const RETIMED_AFTER: u64 = 5;

#[derive(Debug)]
pub struct CpuMeter {
    kernel: u32,
    readings: u64,
    /// The latest results of [`page_ns`].
    timings: VecDeque<u32>,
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
        Ok(Self {
            kernel: short_id(boot.as_bytes()),
            readings: 0,
            timings: [page_ns()?].into(),
            last: Ticks::read()?,
            sum: Ticks::default(),
        })
    }

    /// The time since the last reading counts unless the host `is_moving` VMs: the next migrations
    /// get the CPUs of these. Blocks for some milliseconds.
    pub fn read(&mut self, is_moving: bool) -> Result<Cpus> {
        let now = Ticks::read()?;
        let last = std::mem::replace(&mut self.last, now);
        if !is_moving && now.all > last.all {
            self.sum.idle = self.sum.idle * REMEMBERED + now.idle - last.idle;
            self.sum.all = self.sum.all * REMEMBERED + now.all - last.all;
        }
        self.readings += 1;
        let is_due = self.timings.len() < TIMINGS || self.readings.is_multiple_of(RETIMED_AFTER);
        if is_due && !is_moving {
            self.timings.truncate(TIMINGS - 1);
            self.timings.push_front(page_ns()?);
        }
        let mut timings = Vec::from_iter(self.timings.iter().copied());
        timings.sort_unstable();
        // Both can change while the agent runs.
        let quota = Quota::read()?;
        let allowed = sched_getaffinity(Some(getpid()))?.count();
        let cores = quota.shared.map_or(allowed, |cores| allowed.min(cores.ceil() as u32));
        let idle = if self.sum.all > 0.0 { self.sum.idle / self.sum.all } else { 1.0 };
        Ok(Cpus {
            kernel: self.kernel,
            cores,
            idle_cores: idle.clamp(0.0, 1.0) * f64::from(cores),
            page_ns: timings[timings.len() / 2],
            agent_cores: quota.own.filter(|quota| *quota < f64::from(cores)),
        })
    }

    /// Describes the CPUs of a host that is read only once, so all timings are taken now.
    pub fn finish(mut self) -> Result<Cpus> {
        while self.timings.len() < TIMINGS {
            self.timings.push_front(page_ns()?);
        }
        self.read(false)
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
