//! Samples and scans the memory of each VM once, within a share of a core.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine};
use rackferry_agent_core::scan::{PIECE_PAGES, Pass, Share};
use rackferry_dedup_index::{
    DomainKey, PageHasher, SketchBuilder, SketchKey, VmContent, threshold_bits,
};
use rackferry_migrator::memory::GuestMemory;
use rackferry_migrator::stats::CpuMoment;
use rackferry_model::sample::{Scan, VmSample};

use crate::host::cpus::short_id;
use crate::libvirt::assess::warning;
use crate::rack::contents::{Collector, Hashed};
use crate::rack::sample::Sampling;
use crate::rack::scan::lower_priority;
use crate::vm::foreign::ForeignQemu;

/// Less swap than this is usually QEMU's own.
const SWAPPED_BYTES: u64 = 64 << 20;

pub struct Reader {
    pub key: DomainKey,
    pub share: Share,
    /// In the order of the VMs.
    guests: Vec<Result<Guest>>,
}

struct Guest {
    memory: GuestMemory,
    sampling: Sampling,
    scan: Option<Scan>,
}

impl Reader {
    pub fn new(secret: &[u8], share: Share) -> Self {
        let key = DomainKey(blake3::derive_key("rackferry 2026 assess v1", secret));
        Self { key, share, guests: Vec::new() }
    }

    pub fn key_id(&self) -> u32 {
        short_id(&blake3::derive_key("rackferry 2026 assess key id v1", &self.key.0))
    }

    /// Adds the memory of each QEMU to its VM. Blocks.
    pub fn read(
        mut self,
        qemus: &[ForeignQemu],
        mut vms: Vec<VmSample>,
        max_time: Duration,
    ) -> Vec<VmSample> {
        lower_priority();
        let start = Instant::now();
        for qemu in qemus {
            let guest = self.step(|_| {
                let memory = qemu.memory()?;
                Ok(Guest { sampling: Sampling::begin(&memory)?, memory, scan: None })
            });
            self.guests.push(guest);
        }
        // Small VMs first: the operating system, which VMs share, is a larger part of them.
        let mut order: Vec<usize> = (0..self.guests.len()).collect();
        order.sort_by_key(|at| self.guests[*at].as_ref().map_or(0, |guest| guest.memory.pages()));
        for at in order {
            if let Err(error) = self.scan(at, &vms[at], || start.elapsed() < max_time) {
                self.guests[at] = Err(error);
            }
        }
        while let Some(due) = self.guests.iter().flatten().filter_map(|it| it.sampling.due()).min()
        {
            sleep(due.saturating_duration_since(Instant::now()));
            self.step(|_| ());
        }
        for ((vm, guest), qemu) in vms.iter_mut().zip(self.guests).zip(qemus) {
            if let Err(error) = guest.and_then(|guest| guest.describe(qemu, vm)) {
                let cause = format!("its memory could not be read, and is not counted: {error:#}");
                vm.findings
                    .push(warning(cause, "if it has ended or moved meanwhile, assess again"));
            }
        }
        vms
    }

    /// Does some work, continues the samples that are due, and rests.
    fn step<T>(&mut self, work: impl FnOnce(&[Result<Guest>]) -> T) -> T {
        let start = CpuMoment::now();
        let done = work(&self.guests);
        for guest in &mut self.guests {
            if let Ok(Guest { memory, sampling, .. }) = guest
                && sampling.is_due()
                && let Err(error) = sampling.read_again(memory)
            {
                *guest = Err(error);
            }
        }
        sleep(self.share.rest_after(start.elapsed()));
        done
    }

    fn scan(&mut self, at: usize, vm: &VmSample, has_time: impl Fn() -> bool) -> Result<()> {
        let Ok(guest) = &self.guests[at] else { return Ok(()) };
        let pages = guest.memory.pages();
        // By its size, a memory that is mostly empty would get too few hashes.
        let filled = pages - guest.sampling.sample().zero_pages;
        let key = SketchKey::new(&self.key, self.key_id());
        let mut collector =
            Collector::new(SketchBuilder::new(key, threshold_bits(filled.max(pages / 64))), pages)?;
        let hasher = hasher_of(&self.key, vm);
        let mut hashed = Hashed::default();
        for first in (0..pages).step_by(PIECE_PAGES as usize) {
            let piece = first..pages.min(first + u64::from(PIECE_PAGES));
            let read = self.step(|guests| {
                let guest = guests[at].as_ref().ok().filter(|_| has_time())?;
                Some(hashed.read(&guest.memory, piece, &hasher, Some(&mut collector)))
            });
            if read.transpose()?.is_none() {
                return Ok(());
            }
        }
        let pass = Pass { memory: 0, number: 1, seen: pages, changed: 0, since_last: None };
        let content = collector.finish(&pass).context("the scan has left pages out")?;
        if let Ok(guest) = &mut self.guests[at] {
            guest.scan = Some(encoded(&content));
        }
        Ok(())
    }
}

/// Equal pages of different dedup domains get unrelated digests.
pub fn hasher_of(key: &DomainKey, vm: &VmSample) -> PageHasher {
    let derived = |name: &String| blake3::keyed_hash(&key.0, name.as_bytes()).into();
    PageHasher::new(&DomainKey(vm.dedup_domain.as_ref().map_or(key.0, derived)))
}

pub fn encoded(content: &VmContent) -> Scan {
    let sketch = content.sketch.encode();
    Scan {
        zero_pages: content.zero_pages,
        distinct_pages: content.distinct_pages,
        threshold_bits: sketch.threshold_bits,
        tokens: BASE64_STANDARD.encode(sketch.tokens),
        sizes: BASE64_STANDARD.encode(sketch.sizes),
    }
}

impl Guest {
    fn describe(self, qemu: &ForeignQemu, vm: &mut VmSample) -> Result<()> {
        let swapped = qemu.swapped_bytes()?;
        if swapped >= SWAPPED_BYTES {
            let cause = format!("{} MiB of it are in swap, and are not counted", swapped >> 20);
            vm.findings.push(warning(cause, "expect up to that much more with every method"));
        }
        vm.memory = Some(self.sampling.sample());
        vm.scan = self.scan;
        Ok(())
    }
}
