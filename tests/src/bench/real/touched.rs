//! Memory that the lab has touched before a measurement.
//!
//! The lab is a VM, whose host may take its free pages back. Their next use can then take a hundred
//! times as long as on a real host, and stops the whole CPU meanwhile. That would decide the time
//! of every method on a fast link, and the longest waits of clients.

use std::os::fd::OwnedFd;

use anyhow::{Context, Result};
use memmap2::{Advice, MmapMut};
use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, memfd_create};
use rustix::io::pwrite;
use rustix::param::page_size;

use super::Running;
use crate::real::{MEMORY_MIB, SMALL};

/// The host takes only free runs that are longer than this.
const RUN_BYTES: usize = 256 << 10;

impl Running<'_> {
    /// The memory that the guests take at their targets. None for the tests, which move fewer
    /// guests and measure no time.
    fn arriving_bytes(&self) -> Option<usize> {
        let guests = self.case.guests.len();
        // Copied disks pass through the page cache.
        let times = if self.hosts.disks().are_local() { 2 } else { 1 };
        (guests > SMALL).then_some((guests * times * MEMORY_MIB as usize) << 20)
    }

    /// Touches huge pages for the guests, and holds them until the run is timed.
    pub(super) fn touch_memory(&mut self) -> Result<()> {
        let Some(bytes) = self.arriving_bytes().filter(|_| self.touched.is_none()) else {
            return Ok(());
        };
        let memory = MmapMut::map_anon(bytes)?;
        memory.advise(Advice::HugePage).context("cannot ask for huge pages")?;
        memory.advise(Advice::PopulateWrite).context("cannot touch memory for the guests")?;
        self.touched = Some(memory);
        Ok(())
    }

    /// Touches small pages for a preparation, which takes them over minutes. They are freed in short
    /// runs, and the file holds the pages between those.
    pub(super) fn touch_pages(&self) -> Result<OwnedFd> {
        let file = memfd_create("touched", MemfdFlags::CLOEXEC)?;
        let starts = (0..self.arriving_bytes().unwrap_or(0) as u64).step_by(RUN_BYTES);
        let run = vec![1; RUN_BYTES];
        for start in starts.clone() {
            pwrite(&file, &run, start).context("cannot touch memory for the preparation")?;
        }
        let free = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        for start in starts {
            fallocate(&file, free, start, (RUN_BYTES - page_size()) as u64)?;
        }
        Ok(file)
    }
}
