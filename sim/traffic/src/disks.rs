//! Local disks, which are copied before the memory. Their blocks share classes with pages.

use crate::content::{Memory, PAGE, PoolId, Zstd};

/// The local disks of a VM, together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disks {
    /// What they take on storage, by what it is.
    pub blocks: Memory,
    pub zstd: Zstd,
}

impl Disks {
    /// Adds bytes of which nothing is known. They cross raw, as in forecasts.
    #[must_use]
    pub fn with_unread(mut self, bytes: u64) -> Self {
        if bytes > 0 {
            let sent = self.blocks.unique as f64 * self.zstd.own as f64 + bytes as f64 * 100.0;
            self.blocks.unique += bytes;
            self.zstd.own = (sent / self.blocks.unique as f64).round() as u64;
        }
        self
    }
}

/// The disks of a kind of VMs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskMix {
    /// 0: they have none.
    pub bytes: u64,
    /// The part that all VMs of an image have, percent.
    pub shared: u64,
    /// The part of a VM's own memory that is on its disks too, percent.
    pub cached: u64,
}

/// Who has a class of blocks.
#[derive(Clone, Copy, Debug)]
pub enum Class {
    Image,
    PageCache,
}

impl DiskMix {
    /// The disks of a VM. Its page cache becomes a class of both.
    pub fn disks(
        self,
        memory: &mut Memory,
        zstd: Zstd,
        mut pool: impl FnMut(Class, u64) -> PoolId,
    ) -> Option<Disks> {
        let part = |bytes: u64, percent: u64| bytes / PAGE * percent / 100 * PAGE;
        let total = Some(part(self.bytes, 100)).filter(|bytes| *bytes > 0)?;
        let shared = part(total, self.shared).min(total);
        let cached = part(memory.unique, self.cached).min(total - shared);
        let mut blocks = Memory { unique: total - shared - cached, ..Memory::default() };
        if shared > 0 {
            blocks.held.push((pool(Class::Image, shared), shared));
        }
        if cached > 0 {
            let held = (pool(Class::PageCache, cached), cached);
            memory.unique -= cached;
            memory.held.push(held);
            blocks.held.push(held);
        }
        Some(Disks { blocks, zstd })
    }
}
