//! How fast this host's CPUs are, how many are idle, and how many the agent may use.

use std::collections::VecDeque;
use std::fs;
use std::hint::black_box;
use std::time::Duration;

use anyhow::{Context, Result};
use rackferry_dedup_index::{DomainKey, PAGE_SIZE, Page, PageHasher};
use rackferry_migrator::compress::compress;
use rackferry_migrator::stats::CpuMoment;
use rackferry_migrator_protocol::session::ladder::Rung;
use rackferry_model::sample::Cpus;
use rustix::process::getpid;
use rustix::thread::{CpuSet, sched_getaffinity};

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
    /// The last reading, and the CPUs that it is of.
    last: (Ticks, CpuSet),
    /// The sum of the readings that count, in which older ones weigh less.
    sum: Ticks,
}

#[derive(Clone, Copy, Debug, Default)]
struct Ticks {
    idle: f64,
    all: f64,
}

impl Ticks {
    fn read(allowed: &CpuSet) -> Result<Self> {
        Self::of(&fs::read_to_string("/proc/stat")?, allowed).context("cannot read /proc/stat")
    }

    /// The mean of the allowed CPUs, or of all if a container numbers them anew. A sum of many CPUs
    /// would outweigh later readings of few. procfs drops their numbers, which have gaps where a
    /// CPU is offline.
    fn of(stat: &str, allowed: &CpuSet) -> Result<Self> {
        let lines = stat.lines().filter_map(|line| line.strip_prefix("cpu")?.split_once(' '));
        let is_allowed = |it: usize| it < CpuSet::MAX_CPU && allowed.is_set(it);
        let own = lines.clone().filter(|(cpu, _)| cpu.parse().is_ok_and(is_allowed));
        let mut chosen = Vec::from_iter(own);
        if chosen.len() < allowed.count() as usize {
            chosen = lines.filter(|(cpu, _)| !cpu.is_empty()).collect();
        }
        let (mut mean, count) = (Self::default(), chosen.len() as f64);
        for (_, line) in chosen {
            let ticks = line.split_whitespace().take(8).map(str::parse);
            let ticks: Vec<f64> = ticks.collect::<Result<_, _>>()?;
            let [_, nice, _, idle, iowait] = ticks.first_chunk().context("a line is too short")?;
            // Work of low priority, such as our scans, gives way to migrations.
            mean.idle += (idle + nice + iowait) / count;
            mean.all += ticks.iter().sum::<f64>() / count;
        }
        Ok(mean)
    }
}

impl CpuMeter {
    /// Blocks for some milliseconds.
    pub fn start() -> Result<Self> {
        let boot = blake3::hash(&fs::read(BOOT_ID)?);
        let allowed = sched_getaffinity(Some(getpid()))?;
        Ok(Self {
            kernel: short_id(boot.as_bytes()),
            readings: 0,
            timings: [page_ns()?].into(),
            last: (Ticks::read(&allowed)?, allowed),
            sum: Ticks::default(),
        })
    }

    /// The time since the last reading counts unless the host `is_moving` VMs: the next migrations
    /// get the CPUs of these. Blocks for some milliseconds.
    pub fn read(&mut self, is_moving: bool) -> Result<Cpus> {
        // Both can change while the agent runs.
        let (quota, allowed) = (Quota::read()?, sched_getaffinity(Some(getpid()))?);
        let now = Ticks::read(&allowed)?;
        let (last, were_allowed) = std::mem::replace(&mut self.last, (now, allowed));
        if !is_moving && allowed == were_allowed && now.all > last.all {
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
        let allowed = allowed.count();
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_cpus_that_the_agent_may_use_count() {
        let stat = "cpu  100 0 0 100 0 0 0 0 90 0\ncpu0 100 0 0 0 0 0 0 0 90 0\n\
                    cpu2 0 0 0 100 0 0 0 0 0 0\nintr 7 1\n";
        let idle = |cpus: &[usize]| {
            let mut allowed = CpuSet::new();
            cpus.iter().for_each(|cpu| allowed.set(*cpu));
            Ticks::of(stat, &allowed).map(|ticks| ticks.idle / ticks.all).unwrap()
        };
        assert_eq!([&[0][..], &[2], &[0, 2], &[2, 3]].map(idle), [0.0, 1.0, 0.5, 0.5]);
    }

    #[test]
    fn a_reading_weighs_the_same_however_many_cpus_are_allowed() {
        let stat = "cpu  0 0 0 300 0\ncpu0 0 0 0 100 0\ncpu1 0 0 0 100 0\ncpu2 0 0 0 100 0\n";
        for cpus in [0..1, 0..2, 5..6] {
            let mut allowed = CpuSet::new();
            cpus.for_each(|cpu| allowed.set(cpu));
            assert_eq!(Ticks::of(stat, &allowed).unwrap().all.round(), 100.0);
        }
    }
}
