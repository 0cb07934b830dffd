//! Memory that the lab has touched just before a timed run.
//!
//! The lab is a VM, whose host may take its free pages back. Their next use can then take a hundred
//! times as long as on a real host, which would decide the time of every method on a fast link.

use anyhow::{Context, Result};
use memmap2::{Advice, MmapMut};

use super::Running;
use crate::real::{MEMORY_MIB, SMALL};

impl Running<'_> {
    /// Touches as much memory as arriving guests need, and holds it until the run is timed.
    pub(super) fn touch_memory(&mut self) -> Result<()> {
        let guests = self.case.guests.len();
        // The tests, which move fewer guests, measure no time.
        if self.touched.is_some() || guests <= SMALL {
            return Ok(());
        }
        // Copied disks pass through the page cache.
        let times = if self.hosts.disks().are_local() { 2 } else { 1 };
        let memory = MmapMut::map_anon((guests * times * MEMORY_MIB as usize) << 20)?;
        memory.advise(Advice::HugePage).context("cannot ask for huge pages")?;
        memory.advise(Advice::PopulateWrite).context("cannot touch memory for the guests")?;
        self.touched = Some(memory);
        Ok(())
    }
}
